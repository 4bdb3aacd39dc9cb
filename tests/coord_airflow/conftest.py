"""Runs DAGs with `dag.test()` in this process, against a real node.

Airflow reads its configuration when it is first imported.  So this file sets it, before any test module is imported.
"""

import asyncio
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pytest

import coord_core
from coord_core.server.ports import reserve
from tests.support.dev_cluster import Dev

if TYPE_CHECKING:
    from airflow.models.dagrun import DagRun
    from airflow.sdk import DAG

HOME = Path(tempfile.mkdtemp(prefix="coord-airflow-"))
os.environ |= {
    "AIRFLOW_HOME": str(HOME),
    "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
    "AIRFLOW__CORE__UNIT_TEST_MODE": "False",
    "AIRFLOW__COORD__DEPLOYMENT": "tests",
    "AIRFLOW__LOGGING__LOGGING_LEVEL": "WARNING",
    # Tests have DAGs of the same name, and Airflow would cache the first one for 30 s.
    "AIRFLOW__CORE__MIN_SERIALIZED_DAG_UPDATE_INTERVAL": "0",
}

_namespace_numbers = itertools.count()


@pytest.fixture(scope="session", autouse=True)
def airflow_database() -> Iterator[None]:
    """Create Airflow's tables in a file that is deleted after the tests."""
    from airflow.settings import dispose_async_engine
    from airflow.utils.db import initdb

    (HOME / "dags").mkdir()
    initdb()
    yield
    asyncio.run(dispose_async_engine())  # At exit, Airflow would do this without an event loop, and print a traceback.
    shutil.rmtree(HOME, ignore_errors=True)


@pytest.fixture(scope="session")
def node(shared_cluster: Dev) -> str:
    """The address of the shared cluster's only node."""
    return urlsplit(shared_cluster.url).netloc


@pytest.fixture
def client(node: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[coord_core.Client]:
    """A client in a namespace for this test only.  The DAG's tasks use the same one, through the connection `coord_default`.

    The TTL and the timeout are long, so that no lock is lost and no call fails if the machine stalls for some seconds.
    """
    namespace = f"airflow{next(_namespace_numbers)}"
    connection = {"conn_type": "coord", "host": node, "schema": namespace, "extra": {"ttl": "60s", "timeout": "60s"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
    monkeypatch.setattr("coord_airflow.hooks.coord._TEST_TIMEOUT_S", 60)
    with coord_core.connect(f"coord://{node}/{namespace}?ttl=60s&timeout=60s") as client:
        yield client


@pytest.fixture
def unused_address() -> Iterator[str]:
    """An address where no node listens."""
    with reserve("127.0.0.1") as port:
        yield f"127.0.0.1:{port.getsockname()[1]}"


@pytest.fixture
def run() -> Callable[[DAG], Run]:
    """Run a DAG once, from its first task to its last."""

    def run(dag: DAG) -> Run:
        serialize(dag)
        return Run(dag.test())

    return run


class Run:
    """The states and results of a DAG run."""

    def __init__(self, run: DagRun) -> None:
        self.state = str(run.state)
        self.all_instances = run.get_task_instances()
        self.instances = {instance.task_id: instance for instance in self.all_instances}

    @property
    def states(self) -> dict[str, str]:
        return {name: str(instance.state) for name, instance in self.instances.items()}

    def result(self, task_id: str) -> Any:
        return self.instances[task_id].xcom_pull(task_ids=task_id)


def serialize(dag: DAG) -> None:
    """Store a DAG that is in no file, because `dag.test()` reads it from the database."""
    from airflow.dag_processing.bundles.manager import DagBundlesManager
    from airflow.dag_processing.dagbag import DagBag, sync_bag_to_db

    DagBundlesManager().sync_bundles_to_db()
    bag = DagBag(dag_folder=str(HOME / "dags"))
    bag.bag_dag(dag)
    sync_bag_to_db(bag, "dags-folder", None)
