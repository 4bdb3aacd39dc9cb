"""`leader_only`: a cluster policy that makes a whole Airflow deployment active or standby, without a change to its DAGs.

Rule: this module is the entry point for `[coord] election`, which Airflow loads while it is still being imported itself.  So the
module imports nothing of Airflow before a policy is applied.
"""

from collections.abc import Callable
from typing import Any

import pluggy

from coord_airflow.default_args import TO_RUN, inheriting_little
from coord_core.errors import InvalidRequest

#: The id of the sensor that the policy adds.
TASK_ID = "coord_leader"

#: The sensor needs no triggerer, and its claim has the same name whatever other sensors a DAG has.
_DEFAULTS = {"claim": True, "mode": "reschedule", "deferrable": False}
#: Retries of a sensor that fails in an outage.  It inherits none from `default_args`.
_OUTAGE_RETRIES = 3


def leader_only(election: str, **options: Any) -> Callable[[Any], None]:
    """Return a DAG policy that puts a `LeaderSensor` before all tasks of each DAG.  In `airflow_local_settings.py`:

        dag_policy = leader_only("/airflow/leader")

    `options`: arguments of `LeaderSensor`.

    A DAG that starts with its own sensor for `election` keeps it.  Only its other first tasks get the new one.

    The setting `[coord] election` applies this policy without options.
    """

    def dag_policy(dag: Any) -> None:
        from coord_airflow.sensors.leader import LeaderSensor

        def is_gate(task: Any) -> bool:
            return isinstance(task, LeaderSensor) and (task.election, task.scope) == (election, "deployment")

        roots = [task for task in dag.roots if not is_gate(task)]
        if not roots:
            return
        own = {"task_id": TASK_ID, "owner": roots[0].owner}
        if options.get("on_unavailable") == "fail":
            own["retries"] = _OUTAGE_RETRIES
        if (own | options)["task_id"] in dag.task_dict:
            problem = f"{dag.dag_id} has the sensor of another policy"
            raise InvalidRequest(f"{problem}: give [coord] election and leader_only the same election", field="election")
        with inheriting_little(dag, names=TO_RUN):
            sensor = LeaderSensor(election=election, dag=dag, **{**own, **_DEFAULTS, **options})
        for root in roots:
            if not root.is_teardown:
                # The task's own trigger rule had no effect so far, because the task had no upstream tasks.
                root.trigger_rule = type(sensor.trigger_rule)("all_success")
            sensor.set_downstream(root)
        sensor.prepare_template()  # Airflow has called this for the DAG's own tasks.

    return dag_policy


@pluggy.HookimplMarker("airflow.policy")(specname="dag_policy")
def _apply_setting(dag: Any) -> None:
    """Airflow calls this after the `dag_policy` of `airflow_local_settings.py`, whose sensor for the same election then stays."""
    from airflow.sdk import conf

    if election := conf.get("coord", "election", fallback=""):
        leader_only(election)(dag)
