"""The `LeaderSensor` of one run in one deployment, which a test lets check without a scheduler."""

import uuid
from types import SimpleNamespace
from typing import Any

import pendulum
from airflow.sdk import DAG
from airflow.sdk.exceptions import AirflowFailException, AirflowSkipException
from coord_airflow.holding import CLAIM
from coord_airflow.runs.mark import MARK
from coord_airflow.runs.run_end import _follow_hints
from coord_airflow.sensors.leader import LeaderSensor

import coord_core
from tests.coord_airflow.lock_tasks import task_context


class Sensor:
    def __init__(self, member: str, dag: DAG, run: dict[str, Any], task_id: Any = "a", **options: Any) -> None:
        self.xcoms: dict[str, Any] = {}
        self.context = task_context(dag_id=dag.dag_id, run_id=run["run_id"], id=task_id, xcom_push=self.xcoms.__setitem__)
        events = options.pop("events", [])
        self.context |= {"dag": dag, "dag_run": SimpleNamespace(dag_id=dag.dag_id, consumed_asset_events=events, **run)}
        self.sensor = LeaderSensor(**{"task_id": "leads", "election": "/leader", "member": member, **options})
        self.context["task"] = self.sensor
        self.sensor._inspect_dag_run(self.context)
        self.why = ""
        #: The state of the sensor in other runs of this deployment, by run id.  None: it has no such run.  Default: "success".
        self.other_runs: dict[str, str | None] = {}
        self.context["ti"].get_task_states = self._sensor_states

    def _sensor_states(self, run_ids: list[str], **_: Any) -> dict[str, Any]:
        return {run_id: {self.sensor.task_id: state} for run_id in run_ids if (state := self.other_runs.get(run_id, "success"))}

    def check(self) -> str:
        try:
            return "passes" if self.sensor.poke(self.context) else "waits"
        except (AirflowSkipException, AirflowFailException, coord_core.LeadershipLost) as error:
            self.why = str(error)
            return "skips" if isinstance(error, AirflowSkipException) else "fails"

    def end(self, has_succeeded: bool) -> None:
        _follow_hints([value for key, value in self.xcoms.items() if key.startswith((CLAIM, MARK))], has_succeeded)

    def work(self, has_succeeded: bool = True) -> None:
        assert self.check() == "passes"
        self.end(has_succeeded)


class Scheduled(Sensor):
    """Of a scheduled run."""

    def __init__(
        self, member: str, due: Any = None, schedule: Any = "@daily", cleared: int = 0, dag: DAG | None = None, **options: Any
    ) -> None:
        due = due or pendulum.now("UTC").add(days=1).start_of("day")
        run = {"run_id": f"scheduled__{due.isoformat()}", "run_type": "scheduled", "clear_number": cleared}
        run |= dict.fromkeys(("run_after", "logical_date", "data_interval_start"), due)
        super().__init__(member, dag or DAG("d", schedule=schedule), run, **options)


class Requested(Sensor):
    """Of a run that a person or a DAG has asked for.

    `created`, `started`: minutes from now at which Airflow has created this try of the sensor, and has started the run.
    """

    def __init__(
        self,
        member: str,
        run_id: str = "january",
        kind: str = "manual",
        *,
        created: int = 10,
        started: int = 10,
        cleared: int = 0,
        **options: Any,
    ) -> None:
        now = pendulum.now("UTC")
        run = {"run_id": run_id, "run_type": kind, "clear_number": cleared}
        run["start_date"] = now.add(minutes=started)
        uuid7 = uuid.UUID(f"{now.add(minutes=created).int_timestamp * 1000:012x}70008{'0' * 15}")
        super().__init__(member, options.pop("dag", None) or DAG("d", schedule="@daily"), run, uuid7, **options)
