"""The exceptions that the manual names for "no run is skipped while the leader is uncertain"."""

import json
from typing import Any

import pendulum
import pytest
from airflow.sdk.exceptions import AirflowSkipException

import coord_core
from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture
from tests.coord_airflow.leader.sensors import Scheduled

# ruff: noqa: F811


@pytest.mark.parametrize(("outcome", "result"), [(True, "skips"), (False, "fails"), (None, "waits")])
def test_run_follows_a_recorded_outcome_while_no_deployment_leads(campaign: Any, outcome: bool | None, result: str):
    due = pendulum.now("UTC").add(days=1).start_of("day")
    eu, first = campaign("eu"), Scheduled("eu", due)
    assert first.check() == "passes"
    if outcome is not None:
        first.end(outcome)
    eu.resign()
    assert Scheduled("us", due).check() == result


@pytest.mark.parametrize(("option", "deferrable"), [("soft_fail", False), ("soft_fail", True), ("never_fail", True)])
def test_timeout_without_a_leader_is_a_skip_with_soft_fail_or_never_fail(client: coord_core.Client, option: str, deferrable: bool):
    run = Scheduled("us", timeout=0, deferrable=deferrable, **{option: True})
    with pytest.raises(AirflowSkipException):
        run.sensor.execute(run.context)


@pytest.mark.parametrize(("deferrable", "error"), [(False, AirflowSkipException), (True, coord_core.Unavailable)])
def test_never_fail_skips_in_an_outage_unless_the_sensor_is_deferrable(
    unused_address: str, monkeypatch: pytest.MonkeyPatch, deferrable: bool, error: type[BaseException]
):
    nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))
    run = Scheduled("us", never_fail=True, on_unavailable="fail", deferrable=deferrable)
    with pytest.raises(error):
        run.sensor.execute(run.context)
