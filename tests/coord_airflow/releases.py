"""Differences between the releases of Airflow with which these tests run."""

import asyncio
import functools
import re

import pytest
from coord_airflow.compat import AIRFLOW, OPERATORS, WATCHERS

try:
    from airflow.dag_processing.dagbag import DagBag, sync_bag_to_db
except ModuleNotFoundError:  # Airflow 3.1 and older
    from airflow.models import dagbag

    DagBag, sync_bag_to_db = dagbag.DagBag, getattr(dagbag, "sync_bag_to_db", None)

__all__ = [
    "DagBag",
    "close_async_connections",
    "for_this_airflow",
    "has_form",
    "keep_api_server",
    "marks_of",
    "needs_batching",
    "needs_gated_schedules",
    "needs_loops",
    "needs_watchers",
    "sync_bag_to_db",
]

needs_batching = pytest.mark.skipif(AIRFLOW < (3, 4), reason="this Airflow has no `batch_asset_events`")
needs_gated_schedules = pytest.mark.skipif(AIRFLOW < (3, 4), reason="this Airflow has no `AssetAndTimeSchedule`")
needs_loops = pytest.mark.skipif(AIRFLOW < (3, 4), reason="this Airflow has no task loops")
needs_watchers = pytest.mark.skipif(AIRFLOW < WATCHERS, reason="this Airflow has no asset watchers that confirm their events")
has_form = pytest.mark.skipif(AIRFLOW < (3, 2), reason="this Airflow has no form with the fields of a provider")


def marks_of(dag_file: str) -> list[pytest.MarkDecorator]:
    """Return the marks of a test that runs this DAG file."""
    if "AssetTriggeredTimetable" in dag_file:
        return [needs_batching]
    return [needs_watchers] if "triggers.watch" in dag_file else []


def for_this_airflow(dag_file: str) -> str:
    """Follow the comment that tells users of Airflow 3.3 to leave a line out."""
    if AIRFLOW >= (3, 4):
        return dag_file
    return re.sub(r".*# On Airflow 3\.3, leave this line out\.\n", "", dag_file)


def close_async_connections() -> None:
    """Airflow 3.4 would close them at exit without an event loop, and print a traceback after the tests' summary."""
    if AIRFLOW >= (3, 4):
        from airflow.settings import dispose_async_engine

        asyncio.run(dispose_async_engine())


def keep_api_server() -> None:
    """Let `dag.test()` use one API server for all tasks, as Airflow 3.3 does.  Creating one takes seconds."""
    if not OPERATORS <= AIRFLOW < (3, 3):
        return
    from airflow.models.dagbag import DBDagBag
    from airflow.sdk.execution_time import supervisor

    supervisor.in_process_api_server = functools.cache(supervisor.in_process_api_server)
    # Tests have DAGs of the same name, and Airflow would cache the first one.
    DBDagBag._dags = property(lambda _: {}, lambda *_: None)
