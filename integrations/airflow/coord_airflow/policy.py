"""`leader_only`: a cluster policy that makes a whole Airflow deployment active or standby, without a change to its DAGs."""

import logging
from collections.abc import Callable
from typing import Any

from coord_airflow.default_args import TO_RUN, inheriting_little
from coord_airflow.watchers import topic_watchers
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: The id of the sensor that the policy adds.
TASK_ID = "coord_leader"

#: The sensor needs no triggerer, and its claim has the same name whatever other sensors a DAG has.
_DEFAULTS = {"claim": True, "deferrable": False}


def leader_only(election: str, **options: Any) -> Callable[[Any], None]:
    """Return a DAG policy that puts a `LeaderSensor` before all tasks of each DAG.  In `airflow_local_settings.py`:

        dag_policy = leader_only("/airflow/leader")

    `options`: arguments of `LeaderSensor`.

    A DAG that starts with its own sensor for `election` keeps it.  Only its other first tasks get the new one.

    The policy logs a warning for each `TopicEventTrigger` of the DAG that has no `election`.
    """

    def dag_policy(dag: Any) -> None:
        # Imported late, because Airflow reads its local settings while it is still being imported itself.
        from coord_airflow.sensors.leader import LeaderSensor

        def is_gate(task: Any) -> bool:
            return isinstance(task, LeaderSensor) and (task.election, task.scope) == (election, "deployment")

        _warn_of_watchers(dag, election)
        roots = [task for task in dag.roots if not is_gate(task)]
        if not roots:
            return
        own = {"task_id": TASK_ID, "owner": roots[0].owner}
        with inheriting_little(dag, names=TO_RUN):
            sensor = LeaderSensor(election=election, dag=dag, **{**own, **_DEFAULTS, **options})
        sensor.prepare_template()  # Airflow has called this for the DAG's own tasks.
        for root in roots:
            if not root.is_teardown:
                # The task's own trigger rule had no effect so far, because the task had no upstream tasks.
                root.trigger_rule = type(sensor.trigger_rule)("all_success")
            sensor.set_downstream(root)

    return dag_policy


def _warn_of_watchers(dag: Any, election: str) -> None:
    """Log a warning for each asset watcher that would also take a topic's messages in a standby."""
    names = {watcher.name for watcher in topic_watchers(dag) if watcher.election is None}
    for name in sorted(names):
        logger.warning(
            "the asset watcher %s of the DAG %s also takes messages in a standby, where their runs fail or are skipped:"
            ' pass election="%s" to its trigger',
            name,
            dag.dag_id,
            election,
        )
