"""`leader_only`: a cluster policy that makes a whole Airflow deployment active or standby, without a change to its DAGs."""

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from coord_airflow.default_args import TO_RUN, inheriting_little
from coord_airflow.internals import is_a
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: The id of the sensor that the policy adds.
TASK_ID = "coord_leader"

#: With these defaults, a waiting sensor needs neither a worker slot nor a triggerer.
_DEFAULTS = {"claim": True, "on_unavailable": "wait", "mode": "reschedule", "deferrable": False, "poke_interval": 30, "retries": 3}


def leader_only(election: str, **options: Any) -> Callable[[Any], None]:
    """Return a DAG policy that puts a `LeaderSensor` before all tasks of each DAG.  In `airflow_local_settings.py`:

        dag_policy = leader_only("/airflow/leader")

    `options`: arguments of `LeaderSensor`.  By default it has `claim=True`, and waits in the mode "reschedule", also while the
    cluster does not answer.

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
    assets = [getattr(dag.timetable, "asset_condition", None)]
    for task in dag.tasks:
        assets += [task.inlets, task.outlets]
    names = {watcher.name for watcher in _find_watchers(assets) if _lacks_election(watcher.trigger)}
    for name in sorted(names):
        logger.warning(
            "the asset watcher %s of the DAG %s also takes messages in a standby, where their runs fail:"
            ' pass election="%s" to its trigger',
            name,
            dag.dag_id,
            election,
        )


def _find_watchers(assets: Iterable[Any]) -> Iterator[Any]:
    """Yield the watchers of assets, also within lists and conditions such as `a | b`."""
    from airflow.sdk import Asset, AssetAll, AssetAny

    for asset in assets:
        if isinstance(asset, list | tuple):
            yield from _find_watchers(asset)
        elif isinstance(asset, AssetAll | AssetAny):
            yield from _find_watchers(asset.objects)
        elif isinstance(asset, Asset):
            yield from asset.watchers


def _lacks_election(trigger: Any) -> bool:
    if is_a(type(trigger), "MessageQueueTrigger"):
        return trigger.scheme == "coord" and trigger.kwargs.get("election") is None
    return is_a(type(trigger), "TopicEventTrigger") and getattr(trigger, "election", None) is None
