"""Lets each task after a `LeaderSensor` check that its run has passed the sensor: see `coord_airflow.standby`.

Rule: Airflow calls this in the process of each task.  In a DAG without a sensor, it imports nothing and asks nobody.
"""

import sys
from typing import Any

from airflow.listeners import hookimpl

from coord_airflow.interception import failing_task

#: The run of `airflow tasks test` has such an id.  It has only that task.
_TEST_RUN = "__airflow_temporary_run_"


class StandbyListener:
    @hookimpl(trylast=True)  # the check that is added last runs first, so a task of a standby takes no lock
    def on_task_instance_running(self, task_instance: Any) -> None:
        module: Any = sys.modules.get("coord_airflow.sensors.leader")
        if module is None or task_instance.run_id.startswith(_TEST_RUN):
            return
        with failing_task(task_instance, "whether its run has passed the LeaderSensor"):
            sensors = [task for task in task_instance.task.dag.tasks if module._is_leader_sensor(task)]
            if sensors:
                from coord_airflow.standby import guard

                guard(task_instance, sensors)
