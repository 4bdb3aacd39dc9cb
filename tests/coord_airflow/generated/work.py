"""The tasks of generated DAGs.  Each records in a journal when it starts and ends, and the cluster's state at that moment.

They use no part of the provider.  `COORD_SHAPE_URL` names the cluster, and `COORD_SHAPE_FOLDER` has the journal and the gates.
"""

import json
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

from airflow.providers.standard.operators.branch import BaseBranchOperator
from airflow.providers.standard.triggers.temporal import TimeDeltaTrigger
from airflow.sdk import BaseOperator
from airflow.sdk.exceptions import AirflowFailException

import coord_core

FIRST_RUN = "first"
#: Seconds between the mapped tasks of one run, so that another run can take a lock in between.
_STAGGER_S = 8
_BLOCK_S_MAX = 900


def name_of(task_id: str) -> str:
    return task_id.rpartition(".")[2]


def holders(client: coord_core.Client, path: str) -> list[str]:
    """Return the labels of the tasks that have a lock or permits."""
    _, is_semaphore, limit = path.partition("permits")
    found = client.semaphore(path, int(limit)).holders() if is_semaphore else [client.lock(path).holder()]
    return [holder.owner.label for holder in found if holder is not None]


class Work(BaseOperator):
    """A generated task.  `fails`: in the first try of the first run.  `paths`: return one, another for each item and run."""

    def __init__(self, *, item=None, seconds=0.5, fails=False, defers=False, paths=(), **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.item, self.seconds, self.fails, self.defers, self.paths = item, seconds, fails, defers, paths

    def execute(self, context: Any) -> Any:
        ti = context["ti"]
        _record_event(ti, "begins")
        gate = Path(os.environ["COORD_SHAPE_FOLDER"], f"{ti.dag_id}.{_run_name(ti)}.{name_of(ti.task_id)}.gate")
        deadline_s = time.monotonic() + _BLOCK_S_MAX
        while gate.exists() and time.monotonic() < deadline_s:
            time.sleep(0.2)
        time.sleep(_STAGGER_S * ti.map_index if self.paths else self.seconds)
        if self.defers:
            self.defer(trigger=TimeDeltaTrigger(timedelta(seconds=3)), method_name="finish")
        return self.finish(context)

    def finish(self, context: Any, event: Any = None) -> Any:
        ti = context["ti"]
        _record_event(ti, "ends")
        if self.fails and _run_name(ti) == FIRST_RUN and ti.try_number == 1:
            raise AirflowFailException("this task was drawn to fail")
        return self.paths[(ti.map_index + (ti.run_id == FIRST_RUN)) % len(self.paths)] if self.paths else None


class Branch(BaseBranchOperator):
    """A generated branch.  `follow`: the last parts of the ids of the tasks to follow."""

    def __init__(self, *, follow: list[str], **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.follow = follow

    def choose_branch(self, context: Any) -> list[str]:
        _record_event(context["ti"], "begins")
        _record_event(context["ti"], "ends")
        return [task_id for task_id in self.dag.task_ids if name_of(task_id) in self.follow]


def _run_name(ti: Any) -> str:
    """Return the run's id.  A DAG with a schedule has only one run, which counts as the first."""
    return FIRST_RUN if ti.run_id.startswith("scheduled__") else ti.run_id


def _record_event(ti: Any, event: str) -> None:
    folder = Path(os.environ["COORD_SHAPE_FOLDER"])
    dag_id = ti.dag_id.removesuffix("_twin")
    paths = json.loads((folder / f"{dag_id}.paths").read_text())[name_of(ti.task_id)]
    entry = {"event": event, "run": ti.run_id, "task_id": ti.task_id, "item": ti.map_index, "try": ti.try_number}
    entry |= {"deployment": os.environ["AIRFLOW__COORD__DEPLOYMENT"], "is_twin": dag_id != ti.dag_id}
    with coord_core.connect(os.environ["COORD_SHAPE_URL"]) as client:
        leader = client.election(f"/{dag_id}/leader").leader()
        entry |= {"holders": {path: holders(client, path) for path in paths}, "leader": leader and leader.owner.label}
    with (folder / f"{dag_id}.journal").open("a") as journal:
        journal.write(json.dumps(entry) + "\n")
