"""Finds the task or the DAG run that a label names (`session.label_of`, `TaskSession.of_run`), in Airflow's web interface.

The ids of DAGs and of tasks can both have dots, so a label such as "eu: sales.daily.load run" does not say where the DAG's id ends.
Airflow's database does.  Only the API server may import this module, because tasks have no access to that database.
"""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import quote

from airflow.models.dagrun import DagRun
from airflow.models.taskinstance import TaskInstance
from airflow.sdk import conf
from airflow.utils.session import create_session
from sqlalchemy import select

_LABEL = re.compile(r"(?P<ids>[\w.-]+)(?:\[(?P<index>[0-9]+)\])? (?P<run>[^\0]+)")
#: Maximum number of interpretations of labels to look up, for all labels together.  A query has three parameters for each.
_INTERPRETATIONS_MAX = 10_000


def links_of(labels: Iterable[str]) -> dict[str, str]:
    """Return the address below Airflow's own for each label that names a task or a DAG run of this deployment."""
    readings = list(_interpret_labels(labels))[:_INTERPRETATIONS_MAX]
    if not readings:
        return {}
    dags, tasks, runs = ({ids[place] for _, ids, _ in readings} for place in range(3))
    of_runs = select(DagRun.dag_id, DagRun.run_id).where(DagRun.dag_id.in_(dags), DagRun.run_id.in_(runs))
    columns = TaskInstance.dag_id, TaskInstance.task_id, TaskInstance.run_id
    of_tasks = select(*columns).where(*(column.in_(ids) for column, ids in zip(columns, (dags, tasks, runs), strict=True)))
    with create_session(scoped=False) as session:
        known = {(dag, "", run) for dag, run in session.execute(of_runs)}
        known |= {(dag, task, run) for dag, task, run in session.execute(of_tasks.distinct())}
    return {label: _relative_url(*ids, index) for label, ids, index in readings if ids in known}


def _interpret_labels(labels: Iterable[str]) -> Iterator[tuple[str, tuple[str, str, str], str | None]]:
    """Yield each label of this deployment with each DAG, task and run that it may name, and its map index.  A run has no task."""
    deployment: str = conf.get("coord", "deployment", fallback="")
    start = deployment and f"{deployment}: "
    for label in labels:
        if label.startswith(start) and (found := _LABEL.fullmatch(label, len(start))):
            parts = found["ids"].split(".")
            for end in range(len(parts), 0, -1):
                yield label, (".".join(parts[:end]), ".".join(parts[end:]), found["run"]), found["index"]


def _relative_url(dag: str, task: str, run: str, index: str | None) -> str:
    parts = ["dags", dag, "runs", run, *(["tasks", task] if task else []), *(["mapped", index] if index else [])]
    return "/".join(quote(part, safe="") for part in parts)
