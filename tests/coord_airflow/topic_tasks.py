"""Helpers for tests of topic tasks: the contexts of a task's tries, and a task that clears another one."""

from types import SimpleNamespace
from typing import Any
from uuid import uuid4

from airflow.sdk import task

from tests.coord_airflow.lock_tasks import task_context


class StateStore(dict[str, Any]):
    set = dict.__setitem__


def first_try(task_id: str = "t", **other: Any) -> Any:
    """Return the context of a task in a new DAG run."""
    context = task_context(task_id=task_id, id=uuid4(), max_tries=1, **other)
    return context | {"task_state_store": StateStore(), "dag_run": SimpleNamespace(clear_number=0)}


def retried(context: Any) -> Any:
    ti = context["ti"]
    return context | {"ti": SimpleNamespace(**vars(ti) | {"id": uuid4(), "try_number": ti.try_number + 1})}


def cleared(context: Any, *, keeps_state: bool = False) -> Any:
    """Airflow keeps a task's state if its whole run is cleared."""
    later = retried(context) | {"dag_run": SimpleNamespace(clear_number=context["dag_run"].clear_number + 1)}
    later["ti"].max_tries = later["ti"].try_number
    return later if keeps_state else later | {"task_state_store": StateStore()}


@task(retries=0)
def clear_once(task_id: str, dag_run=None):
    """Clear all instances of a task, as a user does while the run is going."""
    from airflow.models.taskinstance import TaskInstance, clear_task_instances
    from airflow.utils.session import create_session
    from sqlalchemy import select

    if not dag_run.clear_number:
        with create_session(scoped=False) as session:
            found = select(TaskInstance).filter_by(dag_id=dag_run.dag_id, run_id=dag_run.run_id, task_id=task_id, working_set=True)
            clear_task_instances(list(session.scalars(found)), session)
