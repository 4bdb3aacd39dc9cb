"""A run is not skipped if it has asset events that only its deployment has got."""

# ruff: noqa: F811 -- fixtures are imported

import itertools
import json
import os
import random
from types import SimpleNamespace
from typing import Any

import pendulum
import pytest
from airflow.sdk import DAG, Asset, AssetWatcher
from airflow.sdk.exceptions import AirflowFailException, AirflowSkipException
from coord_airflow.standby import _mark_triggered_runs, _marking_started_runs, event_marker_paths

import coord_core
from tests.coord_airflow.leader.deployments import campaign, eu, free  # noqa: F401 -- fixtures
from tests.coord_airflow.leader.sensors import Requested, Scheduled
from tests.support.tiers import more

ORDERS = {"topic": "/orders", "group": "warehouse"}
RANGE = {"topic": "/orders", "start": 0, "end": 1}
_source_runs = itertools.count()


def event(extra: Any, source_run: str | None = None) -> Any:
    source = dict.fromkeys(("source_dag_id", "source_run_id", "source_task_id"), source_run)
    return SimpleNamespace(asset=SimpleNamespace(name="orders"), extra=extra, **source)


def watcher_event(payload: Any = RANGE) -> Any:
    return event({"from_trigger": True, "payload": payload})


def task_event(passed_in: str | None) -> Any:
    """Return the event of a task that has passed a sensor in this deployment, or that has no sensor."""
    source = f"source{next(_source_runs)}"
    if passed_in is not None:
        output = {"election": "/leader", "member": passed_in, "epoch": 1, "session": None, "coord_conn_id": "coord_default"}
        _mark_triggered_runs([output], (source, source, source))
    return event({}, source)


@pytest.mark.parametrize("source", ["watcher", "task"])
@pytest.mark.parametrize("options", [{}, {"on_not_leader": "skip"}, {"claim": "day"}], ids=str)
def test_run_of_a_finished_interval_fails_until_the_claim_is_freed(client: coord_core.Client, eu: Any, source: str, options: Any):
    Scheduled("eu", **options).work()
    events = [event({"file": "usage.csv"}), watcher_event() if source == "watcher" else task_event("us")]
    run = Scheduled("us", events=events, **options)
    claim = client.value(f"/airflow/claims/{run.sensor.claim}")
    before = claim.get()
    assert run.check() == "fails"
    eu.resign()
    assert run.check() == "fails"
    for advice in ("coord airflow-claims free", "Freeing the claim repeats the interval", "needs no events, mark it as a success"):
        assert advice in run.why
    assert claim.get() == before
    free(run)
    assert Scheduled("us", events=events, cleared=1, **options).check() == "passes"


def test_run_is_skipped_if_both_deployments_may_have_its_events(eu: Any):
    Scheduled("eu").work()
    eu.resign()
    reported = [event({}), event({"file": "usage.csv"}), event({"payload": RANGE, "from_rest_api": True})]
    other_triggers = [watcher_event(payload) for payload in (None, True, "text", ["topic", "start", "end"], {"topic": "/orders"})]
    tasks = [task_event(None), task_event("eu")]
    assert Scheduled("us", events=[*reported, *other_triggers, *tasks]).check() == "skips"


def watched(*triggers: dict[str, Any], name: str = "orders", through_queue: bool = False) -> Asset:
    from airflow.providers.common.messaging.triggers.msg_queue import MessageQueueTrigger
    from coord_airflow.triggers.watch import TopicEventTrigger

    made = [MessageQueueTrigger(scheme="coord", **each) if through_queue else TopicEventTrigger(**each) for each in triggers]
    return Asset(name, watchers=[AssetWatcher(name=f"watcher{number}", trigger=each) for number, each in enumerate(made)])


ELECTED = ORDERS | {"election": "/leader"}


@pytest.mark.parametrize(
    ("assets", "result"),
    [
        pytest.param(lambda: [watched(ELECTED)], "fails", id="election"),
        pytest.param(lambda: [watched(ELECTED, through_queue=True)], "fails", id="queue with election"),
        pytest.param(lambda: Asset("other") | (Asset("third") & watched(ELECTED)), "fails", id="condition"),
        pytest.param(lambda: [watched(ORDERS | {"group": "other"}, ELECTED)], "fails", id="two watchers"),
        pytest.param(lambda: [Asset.ref(name="orders"), watched(ORDERS, name="other")], "fails", id="reference"),
        pytest.param(lambda: [Asset("orders")], "fails", id="watcher in another file"),
        pytest.param(lambda: [watched(ORDERS)], "skips", id="no election"),
        pytest.param(lambda: [watched(ORDERS, through_queue=True)], "skips", id="queue without election"),
        pytest.param(lambda: [watched(ORDERS, ELECTED | {"topic": "/returns"})], "skips", id="election of another topic"),
    ],
)
def test_event_of_a_topic_fails_the_run_unless_its_watcher_is_known_to_have_no_election(eu: Any, assets: Any, result: str):
    from airflow.sdk import AssetAndTimeSchedule, CronTriggerTimetable

    dag = DAG("d", schedule=AssetAndTimeSchedule(timetable=CronTriggerTimetable("@daily", timezone="UTC"), assets=assets()))
    Scheduled("eu", dag=dag).work()
    eu.resign()
    assert Scheduled("us", dag=dag, events=[watcher_event()]).check() == result


@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize(("on_not_leader", "result"), [("wait", "waits"), ("skip", "fails")])
def test_standby_fails_where_it_would_skip_and_still_waits(eu: Any, is_claimed: bool, on_not_leader: str, result: str):
    if is_claimed:
        assert Scheduled("eu").check() == "passes"
    run = Scheduled("us", events=[watcher_event()], on_not_leader=on_not_leader)
    assert run.check() == result
    assert "needs no events" not in run.why


def test_asset_triggered_run_is_not_left_to_a_deployment_without_its_events(eu: Any):
    options = {"kind": "asset_triggered", "events": [watcher_event()]}
    stranded = Requested("us", on_not_leader="skip", unscheduled_timeout=None, **options)
    assert (stranded.check(), "coord elections transfer" in stranded.why) == ("fails", True)
    Requested("eu", "asset_triggered__1", claim="day", **options).work()
    eu.resign()
    assert Requested("us", "asset_triggered__2", claim="day", **options).check() == "fails"


def test_template_still_skips_the_second_run_of_one_deployment(eu: Any):
    options = {"kind": "asset_triggered", "claim": "day", "events": [task_event("eu"), watcher_event()]}
    Requested("eu", "asset_triggered__1", **options).work()
    assert Requested("eu", "asset_triggered__2", **options).check() == "skips"


def test_run_that_is_a_candidate_is_still_skipped_while_another_run_leads(eu: Any):
    assert Scheduled("eu", scope="dag_run", on_not_leader="skip", events=[watcher_event()]).check() == "skips"


def test_copy_of_the_leaders_run_is_skipped_because_that_run_had_its_events(eu: Any):
    options = {"run_id": "asset_triggered__1", "kind": "asset_triggered", "created": -10, "events": [watcher_event()]}
    Requested("eu", **options).work()
    assert Requested("us", **options).check() == "skips"


def test_other_failures_mention_the_events(eu: Any):
    """Their advice alone would lose the events.  The work may not be done, so they don't offer to mark the run."""
    Scheduled("eu").work(has_succeeded=False)
    eu.resign()
    old = pendulum.now("UTC").subtract(days=3).start_of("day")
    for run in (Scheduled("us", events=[watcher_event()]), Scheduled("us", old, claim="old", events=[watcher_event()])):
        assert (run.check(), "asset events that exist only in the deployment us" in run.why) == ("fails", True)
        assert "needs no events" not in run.why


@pytest.mark.parametrize("deferrable", [False, True])
def test_soft_fail_does_not_skip_the_sensor(eu: Any, deferrable: bool):
    Scheduled("eu").work()
    run = Scheduled("us", events=[watcher_event()], soft_fail=True, deferrable=deferrable)
    with pytest.raises(coord_core.LeadershipLost, match="asset events"):
        run.sensor.execute(run.context)


@pytest.mark.parametrize("deferrable", [False, True])
@pytest.mark.parametrize("has_succeeded", [True, False])
def test_never_fail_skips_the_sensor(eu: Any, deferrable: bool, has_succeeded: bool):
    Scheduled("eu").work(has_succeeded)
    run = Scheduled("us", events=[watcher_event()], never_fail=True, deferrable=deferrable)
    with pytest.raises(AirflowSkipException):
        run.sensor.execute(run.context)


def test_task_after_a_marked_sensor_fails_too(eu: Any):
    Scheduled("eu").work()
    eu.resign()
    run = Scheduled("us", events=[watcher_event()])
    with pytest.raises(AirflowFailException, match="asset events that exist only in the deployment us"):
        run.sensor._check_leadership_for_later_task(run.context, "success")


@pytest.mark.parametrize("seeds", [range(3), more(range(3, 40))], ids=["quick", "more"])
def test_no_history_skips_local_events_or_runs_an_interval_twice(campaign: Any, seeds: range):
    """Three deployments check and end their runs of one interval in any order, while the leadership moves."""
    candidacies = {name: campaign(name) for name in ("eu", "us", "ap")}
    for seed in seeds:
        draw, runs, has_local_events, worked = random.Random(seed), {}, {}, set()
        for name in candidacies:
            local = draw.choice([[], [watcher_event()], [task_event(name)]])
            shared = draw.choice([[], [event({})], [task_event(None)]])
            options = {"on_not_leader": draw.choice(["wait", "skip"])}
            runs[name] = Scheduled(name, claim=f"history{seed}", events=shared + local, **options)
            has_local_events[name] = bool(local)
        for _ in range(15):
            name, action = draw.choice(list(runs)), draw.choice(["check", "check", "check", "end", "move"])
            if action == "move":
                candidacies[name].resign()
                candidacies[name] = campaign(name)
            elif action == "end" and name in worked:
                runs[name].end(draw.random() < 0.7)
            elif (result := runs[name].check()) == "passes":
                worked.add(name)
            elif result != "waits":
                assert ("asset events" in runs[name].why) is has_local_events[name], f"seed {seed}"
                assert result == "fails" or not has_local_events[name], f"seed {seed}"
        assert len(worked) <= 1, f"seed {seed}"


def test_task_that_starts_during_an_outage_marks_its_event_at_its_end(
    client: coord_core.Client, unused_address: str, monkeypatch: pytest.MonkeyPatch
):
    output = {"election": "/leader", "member": "eu", "epoch": 1, "session": None, "coord_conn_id": "flaky"}
    ti = SimpleNamespace(dag_id="late", run_id="late", task_id="late", task=SimpleNamespace(outlets=[Asset("orders")]))
    monkeypatch.setenv(
        "AIRFLOW_CONN_FLAKY", json.dumps({"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}})
    )
    with _marking_started_runs([output], {"ti": ti}):
        monkeypatch.setenv("AIRFLOW_CONN_FLAKY", os.environ["AIRFLOW_CONN_COORD_DEFAULT"])
    [path] = event_marker_paths("/leader", "eu", SimpleNamespace(consumed_asset_events=[event({}, "late")]))
    assert client.value(path).get() is not None
