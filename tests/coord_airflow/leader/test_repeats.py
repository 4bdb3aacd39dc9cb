"""A request to repeat work that another deployment has done is no success without that work."""

import asyncio
import time
from typing import Any

import pytest
from airflow.sdk.exceptions import TaskDeferred

from coord_core.client.operators import airflow_claims
from tests.coord_airflow.leader.deployments import campaign, eu, free  # noqa: F401 -- fixtures
from tests.coord_airflow.leader.sensors import Requested, Scheduled
from tests.coord_airflow.triggerer import Triggerer

# ruff: noqa: F811


@pytest.mark.parametrize("kind", ["manual", "backfill"])
def test_repeated_request_waits_in_a_standby_and_then_fails(eu: Any, kind: str):
    Requested("eu", kind=kind).work()
    again = Requested("us", kind=kind)
    again.sensor._started = time.time() + 3600
    assert again.check() == "waits"
    again.sensor._started = 0
    assert (again.check(), "Start it in the deployment that leads" in again.why) == ("fails", True)


def test_standby_skips_a_request_that_the_leader_has_got_too(eu: Any):
    Requested("eu").work()
    assert [Requested("us", created=-10).check(), Requested("us", unscheduled_timeout=None).check()] == ["skips", "skips"]


async def test_deferred_repeat_waits_in_its_trigger_until_the_leader_has_repeated_the_work(eu: Any, monkeypatch: Any):
    await asyncio.to_thread(Requested("eu").work)
    again, reports = Requested("us", deferrable=True, unscheduled_timeout=3600), asyncio.Queue()
    monkeypatch.setattr("coord_airflow.triggers.leader._POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr("coord_airflow.triggers.base.ChangeLogger.report", lambda _, why: reports.put_nowait(why))
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(again.sensor.execute, again.context)
    triggerer = Triggerer(deferral.value.trigger)
    assert "waiting" in await reports.get()
    monkeypatch.setattr("coord_airflow.runs.run_end.time", type("Clock", (), {"time": lambda: time.time() + 3600}))
    await asyncio.to_thread(Requested("eu", cleared=1).work)
    assert await triggerer.event()
    assert await asyncio.to_thread(again.check) == "skips"


def test_cleared_interval_fails_in_the_new_leader_until_the_claim_is_freed(eu: Any):
    Scheduled("eu").work()
    assert [Scheduled("us", cleared=times).check() for times in (0, 1)] == ["skips", "skips"]
    eu.resign()
    assert [Scheduled("us", cleared=times).check() for times in (0, 2, 3)] == ["skips", "fails", "fails"]
    cleared = Scheduled("us", cleared=4)
    assert (cleared.check(), f"coord airflow-claims free {cleared.sensor.claim}" in cleared.why) == ("fails", True)
    free(cleared)
    assert Scheduled("us", cleared=5).check() == "passes"


@pytest.mark.parametrize("has_failed", [False, True], ids=["was running", "had failed"])
def test_interval_that_has_failed_here_follows_the_later_success_at_its_next_clear(eu: Any, has_failed: bool):
    owner = Scheduled("eu")
    assert owner.check() == "passes"
    if has_failed:
        owner.end(False)
    eu.resign()
    assert [Scheduled("us", cleared=times).check() for times in (0, 1)] == ["fails", "fails"]
    owner.end(True)
    assert [Scheduled("us", cleared=times).check() for times in (2, 3)] == ["skips", "fails"]


def test_cleared_interval_waits_while_no_deployment_leads(campaign: Any):
    eu = campaign("eu")
    Scheduled("eu").work()
    eu.resign()
    assert Scheduled("us", cleared=1).check() == "waits"


def test_run_fails_again_if_its_failure_is_no_longer_recorded(eu: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(airflow_claims, "_REFUSED_MAX", 1)
    owner = Scheduled("eu")
    owner.work(False)
    assert [Scheduled(member).check() for member in ("us", "ap")] == ["fails", "fails"]
    owner.end(True)
    eu.resign()
    assert Scheduled("us", cleared=1).check() == "fails"
