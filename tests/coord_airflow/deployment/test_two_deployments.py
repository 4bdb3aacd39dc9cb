"""Takeovers and deploys in two whole Airflow deployments."""

# ruff: noqa: F811 -- fixtures are imported

from datetime import UTC, datetime, timedelta

import pytest

import coord_core
from tests.coord_airflow.deployment.sites import (  # noqa: F401 -- some are fixtures
    Site,
    Tasks,
    claim_of,
    claims,
    client,
    deployments,
    sites,
    take_over,
    tasks,
    wait_for_outcome,
)
from tests.coord_airflow.runs import Run, poll_slowly
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

MOVED = """
with daily("moved", tags=TAGS):
    work("charge")
"""


def test_move_repeats_no_interval_until_a_user_clears_it(sites: list[Site], tasks: Tasks):
    old, new = sites
    old.deploy("moved", MOVED.replace("TAGS", "[]"))
    old.api.scheduled_run("moved").wait()
    old.lead()
    old.redeploy("moved", MOVED.replace("TAGS", "[ELECTION]"))
    new.start_agent()
    take_over(old, new)
    new.deploy("moved", MOVED.replace("TAGS", "[ELECTION]"))

    run = new.api.scheduled_run("moved")
    run.wait("failed")
    assert "old may have done it" in new.sensor_log(run)
    assert claims("first", new.election)["first"] == "old"
    assert tasks.journal("moved") == ["charge in old"]

    run.clear_all()
    run.wait()
    assert tasks.journal("moved") == ["charge in old", "charge in new"]
    wait_for_outcome(run, "success")
    assert claim_of(run) == ("new", "success")


PAUSED = """
with DAG("next_year", schedule="@monthly", start_date=datetime(2100, 1, 1), tags=[ELECTION], is_paused_upon_creation=True):
    work("report")
"""


def test_standby_reports_a_dag_that_is_unpaused_only_in_the_leader_and_an_agent_with_a_wrong_url(sites: list[Site]):
    old, new = sites
    old.lead()
    new.stack.start_agent("--election", new.election, "--health-url", f"{new.stack.api}/api/v2/wrong")
    for site in sites:
        site.deploy("next_year", PAUSED)
    poll_slowly(lambda: all(site.api.has_parsed("next_year") for site in sites), "both deployments have the DAG")
    old.api.pause("next_year", False)

    warning = "paused in new but not in old, so they do not run while new leads: next_year."
    poll_slowly(lambda: warning in new.log("scheduler"), "the standby's scheduler names the DAG")
    assert '<a href="../dags/next_year">next_year</a></td><td>old</td>' in new.api.status_page()
    assert "next_year" not in old.api.status_page()
    poll_slowly(lambda: "/api/v2/wrong has never answered" in new.api.status_page(), "the page shows the agent's error")

    old.api.pause("next_year")
    poll_slowly(lambda: "next_year" not in new.api.status_page(), "the DAG is no longer listed")


INTERRUPTED = """
with daily("interrupted"):
    work("load", gate="interrupted") >> work("publish")
"""


def test_run_of_a_killed_leader_fails_in_the_new_leader_until_it_has_an_outcome(sites: list[Site], tasks: Tasks):
    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy("interrupted", INTERRUPTED)
    original, second = (site.api.scheduled_run("interrupted") for site in sites)
    tasks.wait_for_start("interrupted", "load")
    poll_slowly(lambda: "which has not ended" in new.sensor_log(second), "the standby waits for the outcome")

    with old.stack.down():
        old.stack.kill("agent")
        second.wait("failed")
        assert "may still finish" in new.sensor_log(second)
        assert claim_of(second) == ("old", "running")
    old.start_agent()
    tasks.open_gate("interrupted")
    original.wait()
    wait_for_outcome(original, "success")

    second.clear_all()
    second.wait()
    assert set(second.states().values()) == {"skipped"}
    assert tasks.journal("interrupted") == ["load in old", "load in old", "publish in old"]


LOADS = """
for name in ("good", "bad"):
    with daily(f"{name}_load"):
        work("load", gate="loads", fails=name == "bad")
"""
REPORTS = """
from airflow.providers.standard.sensors.external_task import ExternalTaskSensor

AWAITED = {
    "dag": {"failed_states": ["failed"]},
    "task": {"external_task_id": "load", "allowed_states": ["success", "skipped"], "failed_states": ["failed", "upstream_failed"]},
}
for name in ("good", "bad"):
    for kind, options in AWAITED.items():
        with daily(f"{name}_{kind}_report"):
            ExternalTaskSensor(task_id="loaded", external_dag_id=f"{name}_load", retries=0, **options) >> work("report")
"""


def test_reports_in_the_new_leader_follow_the_outcome_of_loads_in_the_old_one(sites: list[Site], tasks: Tasks):
    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy("loads", LOADS)
    good, bad = (new.api.scheduled_run(f"{name}_load") for name in ("good", "bad"))
    poll_slowly(lambda: all("which has not ended" in new.sensor_log(run) for run in (good, bad)), "the standby waits")
    assert [run.state() for run in (good, bad)] == ["running", "running"]
    tasks.open_gate("loads")
    good.wait()
    bad.wait("failed")
    assert (good.states()["load"], bad.states()["load"]) == ("skipped", "upstream_failed")
    assert (claim_of(good), claim_of(bad)) == (("old", "success"), ("old", "failed"))

    take_over(old, new)
    claims("first", new.election, "new")  # The interval of the reports was due before the test started.
    new.deploy("reports", REPORTS)
    for kind in ("dag", "task"):
        new.api.scheduled_run(f"good_{kind}_report").wait()
        assert tasks.journal(f"good_{kind}_report") == ["report in new"]
    blocked = [new.api.scheduled_run(f"bad_{kind}_report") for kind in ("dag", "task")]
    for report in blocked:
        report.wait("failed")
        assert report.states() == {"coord_leader": "success", "loaded": "failed", "report": "upstream_failed"}

    old.api.scheduled_run("bad_load").mark_all("success")
    wait_for_outcome(bad, "success")
    bad.clear_all()
    bad.wait()
    for report in blocked:
        report.clear_all()
    for report in blocked:
        report.wait()
        assert tasks.journal(report.dag_id) == ["report in new"]
    assert tasks.journal("good_load") == tasks.journal("bad_load") == ["load in old"]


PRICES = """
with DAG(
    "prices",
    schedule="* * * * *",
    start_date=datetime(2020, 1, 1),
    catchup=False,
    max_active_runs=1,
    tags=[ELECTION],
    is_paused_upon_creation=os.environ["AIRFLOW__COORD__DEPLOYMENT"] == "old",
):
    work("publish")
"""


def test_interval_that_the_leader_has_left_out_blocks_no_run_and_works_only_when_cleared(sites: list[Site]):
    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy("prices", PRICES)
    left_out = new.api.scheduled_run("prices")
    due = datetime.fromisoformat(left_out.run_id.removeprefix("scheduled__"))
    poll_slowly(lambda: datetime.now(UTC) > due + timedelta(minutes=1) and old.api.has_parsed("prices"), "the interval is over")
    old.api.parse_again("prices")
    poll_slowly(lambda: old.api.next_run_time("prices") > due, "the leader plans a later interval")
    old.api.pause("prices", False)

    left_out.wait("failed")
    assert "old has run a later one" in new.sensor_log(left_out)
    assert left_out.states()["publish"] == "upstream_failed"
    poll_slowly(lambda: any(run.state() == "success" for run in new.api.runs("prices")), "the standby follows a later run")

    take_over(old, new)
    old.api.pause("prices")
    left_out.clear_all()
    left_out.wait()
    new.api.pause("prices")
    assert left_out.states()["publish"] == "success"


REQUESTS = """
from airflow.providers.standard.operators.trigger_dagrun import TriggerDagRunOperator

with DAG("history", schedule="@daily", start_date=datetime(2020, 1, 1), end_date=datetime(2020, 2, 1), tags=[ELECTION]):
    work("rebuild")

with DAG("parent", schedule=None, tags=[ELECTION]):
    TriggerDagRunOperator(task_id="start", trigger_dag_id="child", trigger_run_id="january", reset_dag_run=True)

for name in ("child", "both"):
    with DAG(name, schedule=None, tags=[ELECTION]):
        work("load")
"""


def test_repeated_request_fails_in_the_new_leader_but_one_for_both_deployments_runs_once(sites: list[Site], tasks: Tasks):
    def ask(site: Site) -> list[Run]:
        site.api.run("parent").wait()
        return [site.api.backfill("history", "2020-01-10"), Run(site.api, "child", "january")]

    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy("requested", REQUESTS)
    poll_slowly(lambda: all(site.api.has_parsed("both") for site in sites), "the DAGs were read")
    new.api.pause("both")  # So its run stays in the queue until after the takeover.
    for site in (new, old):
        site.api.call("POST", "/api/v2/dags/both/dagRuns", {"dag_run_id": "once", "logical_date": None})
    for run in (*ask(old), Run(old.api, "both", "once")):
        run.wait()
        wait_for_outcome(run, "success")

    take_over(old, new)
    new.api.pause("both", False)
    Run(new.api, "both", "once").wait()
    assert tasks.journal("both") == ["load in old"]

    backfill, child = ask(new)
    for run in (backfill, child):
        run.wait("failed")
        assert f"coord airflow-claims free {run.dag_id}/{run.run_id}" in new.sensor_log(run)
        assert claim_of(run) == ("old", "success")
    child.mark_all("success")
    new.api.run("parent").wait()
    child.wait("failed")

    for run in (backfill, child):
        claims("free", f"{run.dag_id}/{run.run_id}")
        run.clear_all()
        run.wait()
    assert tasks.journal("history") == ["rebuild in old", "rebuild in new"]
    assert tasks.journal("child") == ["load in old", "load in new"]


def warehouse(dag_id: str, *, has_dimensions: bool) -> str:
    """Return a DAG file.  The task "lock" belongs to the first section, so the section of the facts has "lock" or "lock__1"."""
    return f"""
from coord_airflow.sections import locked_section

with daily("{dag_id}"):
    if {has_dimensions}:
        with locked_section("/{dag_id}/dimensions"):
            work("dimensions", lock="/{dag_id}/dimensions")
    with locked_section("/{dag_id}/facts"):
        work("facts", gate="{dag_id}", lock="/{dag_id}/facts") >> work("check", lock="/{dag_id}/facts")
"""


def test_section_that_is_added_during_a_run_waits_for_its_own_lock(sites: list[Site], tasks: Tasks, client: coord_core.Client):
    old, _ = sites
    old.lead()
    with client.lock("/added/dimensions"):
        old.deploy("added", warehouse("added", has_dimensions=False))
        tasks.wait_for_start("added", "facts")
        old.redeploy("added", warehouse("added", has_dimensions=True))
        poll_slowly(lambda: bool(client.lock("/added/dimensions").waiters()), "the new task waits for its lock")
        tasks.open_gate("added")
        tasks.wait_for_start("added", "check")
    old.api.scheduled_run("added").wait()
    assert tasks.journal("added") == [f"{name} in old under the lock of old: added" for name in ("facts", "check", "dimensions")]
    poll_slowly(lambda: not any(client.lock(f"/added/{name}").holder() for name in ("facts", "dimensions")), "the locks are free")


def test_run_keeps_its_lock_when_another_section_is_removed(sites: list[Site], tasks: Tasks, client: coord_core.Client):
    old, _ = sites
    old.lead()
    old.deploy("removed", warehouse("removed", has_dimensions=True))
    run, facts = old.api.scheduled_run("removed"), client.lock("/removed/facts")
    tasks.wait_for_start("removed", "facts")
    poll_slowly(lambda: run.states()["unlock"] == "success", "the first section has ended")
    old.redeploy("removed", warehouse("removed", has_dimensions=False))
    tasks.open_gate("removed")
    run.wait()
    assert sorted(tasks.journal("removed")) == [
        f"{name} in old under the lock of old: removed" for name in ("check", "dimensions", "facts")
    ]
    poll_slowly(lambda: facts.holder() is None, "the lock is free")


ENDS_FROM_TRIGGER = """
from airflow.providers.standard.sensors.date_time import DateTimeSensorAsync

def wait():
    soon = "{{ macros.datetime.now(macros.dateutil.tz.UTC) + macros.timedelta(seconds=10) }}"
    return DateTimeSensorAsync(task_id="wait", target_time=soon, end_from_trigger=True)
"""
WITHOUT_COORD = """
with daily("without_coord", tags=[]):
    wait() >> work("load")
"""
WITH_COORD = """
from coord_airflow.sections import locked_section

with daily("beside_coord", tags=[]):
    wait() >> work("load")

with daily("with_coord"), locked_section("/with_coord"):
    wait() >> work("load", lock="/with_coord")
"""


def test_dags_with_end_from_trigger_load_and_run(sites: list[Site], tasks: Tasks):
    """Airflow refuses such a DAG in a process that has a listener, and the processes of tasks fork from the scheduler."""
    old, _ = sites
    old.lead()
    old.deploy("without_coord", ENDS_FROM_TRIGGER + WITHOUT_COORD)
    old.deploy("with_coord", ENDS_FROM_TRIGGER + WITH_COORD)
    for dag_id in ("without_coord", "beside_coord", "with_coord"):
        old.api.scheduled_run(dag_id).wait()
    assert tasks.journal("without_coord") == tasks.journal("beside_coord") == ["load in old"]
    assert tasks.journal("with_coord") == ["load in old under the lock of old: with_coord"]
    wait_for_outcome(old.api.scheduled_run("with_coord"), "success")


COPIED = """
from airflow.providers.standard.triggers.file import FileTrigger
from coord_airflow.sections import locked_section

class Deferring(BaseOperator):
    def execute(self, context):
        self.defer(trigger=FileTrigger(str(FOLDER / "copied"), poke_interval=1), method_name="finish")

    def finish(self, context, event):
        pass

with daily("working"), locked_section("/working"):
    work("charge", gate="copied", lock="/working")

with daily("deferred"), locked_section("/deferred"):
    Deferring(task_id="wait") >> work("charge", lock="/deferred")

with daily("no_sensor", tags=[]), locked_section("/no_sensor"):
    work("charge", gate="copied", lock="/no_sensor")
"""


def test_standby_with_a_snapshot_of_the_leader_leaves_its_locks_and_claims_alone(
    sites: list[Site], tasks: Tasks, client: coord_core.Client
):
    old, new = sites
    old.lead()
    old.deploy("copied", COPIED)
    originals = {dag_id: old.api.scheduled_run(dag_id) for dag_id in ("working", "deferred", "no_sensor")}
    tasks.wait_for_start("working", "charge")
    tasks.wait_for_start("no_sensor", "charge")
    poll_slowly(lambda: originals["deferred"].states()["wait"] == "deferred", "the task is deferred")
    tokens = [client.lock(f"/{dag_id}").holder().token for dag_id in originals]

    with new.stack.down():
        new.deploy("copied", COPIED)
        new.stack.restore(old.stack.snapshot())
    new.start_agent()
    copies = {dag_id: new.api.scheduled_run(dag_id) for dag_id in originals}
    # Without a sensor, the copy is one more run that needs the lock.
    poll_slowly(lambda: bool(client.lock("/no_sensor").waiters()), "the copy waits for the lock")
    copies["working"].wait("failed")
    copies["deferred"].wait("failed")
    copies["working"].mark_all("success")  # The api-server has a listener, too.
    assert [claim_of(copies[dag_id]) for dag_id in ("working", "deferred")] == [("old", "running")] * 2
    assert [client.lock(f"/{dag_id}").holder().token for dag_id in originals] == tokens

    tasks.open_gate("copied")
    for run in (*originals.values(), copies["no_sensor"]):
        run.wait()
    for dag_id in ("working", "deferred"):
        assert tasks.journal(dag_id) == [f"charge in old under the lock of old: {dag_id}"]
        wait_for_outcome(originals[dag_id], "success")
    assert tasks.journal("no_sensor") == [f"charge in {name} under the lock of {name}: no_sensor" for name in ("old", "new")]


LOOPED = """
from airflow.sdk import task_group
from coord_airflow.sections import locked_section

with DAG("looped", schedule=None, tags=[ELECTION]):

    @task(retries=0)
    def load():
        (FOLDER / "looped.busy").touch(exist_ok=False)
        time.sleep(2)
        (FOLDER / "looped.busy").unlink()

    @task_group
    def pages():
        with locked_section("/looped"):
            load()

    pages.loop(max_iterations=7)
"""


def test_section_in_a_loop_excludes_another_run_and_no_unlock_fails(sites: list[Site], client: coord_core.Client):
    old, _ = sites
    old.lead()
    old.deploy("looped", LOOPED)
    runs = [old.api.run("looped") for _ in range(2)]
    until(lambda: all(run.state() in ("success", "failed") for run in runs), "both runs have ended", timeout_s=900, poll_s=2)
    for run in runs:
        tries = [(task["state"], task["try_number"]) for task in run.tasks() if task["task_id"] in ("pages.load", "pages.unlock")]
        assert tries == [("success", 1)] * 14
    poll_slowly(lambda: client.lock("/looped").holder() is None, "the lock is free")
