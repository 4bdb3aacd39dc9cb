"""Two whole Airflow deployments, "old" and "new", each with its own database, its agent and the policy `leader_only`.

The tests share the deployments.  Each test has its own DAG files and its own election, which "old" leads first.
"""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import coord_core
from tests.coord_airflow.releases import needs_loops, needs_watchers
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import COORD, Stack
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

#: A DAG's tag names its election.  A DAG without a tag has no policy.  Airflow fails a try that is rescheduled before the scheduler
#: knows that its process has ended.  That can take 5 s, and more on a busy machine.
LOCAL_SETTINGS = """
from datetime import timedelta
from coord_airflow.policy import leader_only

def dag_policy(dag):
    for election in dag.tags:
        leader_only(election, poke_interval=8, min_remaining=5, retries=10, retry_delay=timedelta(seconds=1))(dag)
"""

#: The start of each DAG file.  `work` writes a line to the DAG's journal, and then waits until the test opens its gate.
PRELUDE = """
import os, time
from datetime import datetime, timedelta
from pathlib import Path
from airflow.sdk import DAG, BaseOperator, task

FOLDER = Path(os.environ["TEST_FOLDER"])

def daily(dag_id, tags=(ELECTION,)):
    retries = {"retries": 1, "retry_delay": timedelta(seconds=1)}
    return DAG(dag_id, schedule=SCHEDULE, start_date=datetime(2020, 1, 1), catchup=False, tags=tags, default_args=retries)

def work(task_id, gate=None, lock=None, fails=False):
    @task(task_id=task_id, **({"retries": 0} if fails else {}))
    def run(ti=None):
        line, supervisor = f"{task_id} in {os.environ['AIRFLOW__COORD__DEPLOYMENT']}", os.getppid()
        if lock:
            import coord_core

            with coord_core.connect(os.environ["COORD_URL"]) as client:
                holder = client.lock(lock).holder()
            line += f" under the lock of {holder and holder.owner.label.partition('.')[0]}"
        with (FOLDER / f"{ti.dag_id}.journal").open("a") as journal:
            journal.write(line + "\\n")
        while gate and not (FOLDER / gate).exists():
            if os.getppid() != supervisor:  # The test has killed the deployment, and this process has its own process group.
                os._exit(1)
            time.sleep(0.2)
        assert not fails

    return run()
"""

#: Once a day, and not within hours of the tests.  So each DAG has one run, with the same id in both deployments.
SCHEDULE = f"0 {(datetime.now(UTC).hour + 12) % 24} * * *"


class Site:
    """One deployment."""

    def __init__(self, name: str, home: Path, stack: Stack, client: coord_core.Client) -> None:
        self.name, self.stack, self.api = name, stack, Api(stack.api)
        self._home, self._client = home, client
        #: The election of the current test.
        self.election = ""

    def deploy(self, name: str, dags: str) -> None:
        draft = self._home / "draft"
        draft.write_text(f"ELECTION, SCHEDULE = {self.election!r}, {SCHEDULE!r}\n{PRELUDE}{dags}")
        draft.replace(self._home / "dags" / f"{name}.py")

    def redeploy(self, dag_id: str, dags: str) -> None:
        """Change the tasks of a DAG that has its own file, and wait until Airflow knows them."""
        before = self.api.task_ids(dag_id)
        self.deploy(dag_id, dags)
        self.api.parse_again(dag_id)
        poll_slowly(lambda: self.api.task_ids(dag_id) != before, f"{dag_id} has a new version")

    def start_agent(self) -> None:
        self.stack.start_agent("--election", self.election, "--group", f"{self.election}/agents", "--ttl=30s", "--min-remaining=5s")

    def wait_until_leader(self) -> None:
        election = self._client.election(self.election)
        poll_slowly(lambda: (leader := election.leader()) is not None and leader.owner.label == self.name, f"{self.name} leads")

    def lead(self) -> None:
        self.start_agent()
        self.wait_until_leader()

    def sensor_log(self, run: Run) -> str:
        return "".join(log.read_text() for log in self._home.glob(f"logs/dag_id={run.dag_id}/*/task_id=coord_leader/*.log"))


class Tasks:
    """The journals and the gates of the tasks of both deployments."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def journal(self, dag_id: str) -> list[str]:
        file = self.folder / f"{dag_id}.journal"
        return file.read_text().splitlines() if file.exists() else []

    def wait_for_start(self, dag_id: str, task_id: str) -> None:
        poll_slowly(lambda: any(line.startswith(f"{task_id} ") for line in self.journal(dag_id)), f"{dag_id}.{task_id} works")

    def open_gate(self, name: str) -> None:
        (self.folder / name).touch()


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Tasks:
    return Tasks(tmp_path_factory.mktemp("tasks"))


@pytest.fixture(scope="module")
def client(node: str) -> Iterator[coord_core.Client]:
    """All tests share one namespace, because Airflow's processes keep their connection from test to test."""
    url = f"coord://{node}/two?timeout=60s"
    connection = {"conn_type": "coord", "host": node, "schema": "two", "extra": {"timeout": "60s"}}
    with pytest.MonkeyPatch.context() as patch, coord_core.connect(f"{url}&ttl=300s") as client:
        patch.setenv("COORD_URL", url)
        patch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        yield client


@pytest.fixture(scope="module")
def deployments(client: coord_core.Client, tasks: Tasks, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Site]]:
    with contextlib.ExitStack() as cleanup:
        sites = {}
        for name in ("old", "new"):
            home = tmp_path_factory.mktemp(name)
            (home / "dags").mkdir()
            (home / "config").mkdir()
            (home / "config" / "airflow_local_settings.py").write_text(LOCAL_SETTINGS)
            stack = Stack(home, parallelism=4)
            stack.environment |= {
                "TEST_FOLDER": str(tasks.folder),
                "AIRFLOW__COORD__DEPLOYMENT": name,
                "AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT": "300",
                "AIRFLOW__CORE__MIN_SERIALIZED_DAG_UPDATE_INTERVAL": "0",
                "AIRFLOW__DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL": "3600",
                "AIRFLOW__SCHEDULER__ORPHANED_TASKS_CHECK_INTERVAL": "10",
            }
            sites[name] = Site(name, home, cleanup.enter_context(stack), client)
        yield sites


@pytest.fixture
def sites(deployments: dict[str, Site], request: pytest.FixtureRequest) -> Iterator[list[Site]]:
    """The deployments "old" and "new", without agents."""
    for site in deployments.values():
        site.election = f"/{request.node.name[5:45]}/leader"
    yield list(deployments.values())
    for site in deployments.values():
        site.stack.kill("agent")


def claims(*words: str) -> dict:
    """Run `coord airflow-claims`, and return its output."""
    return json.loads(subprocess.run([COORD, "airflow-claims", *words, "-o", "json"], stdout=subprocess.PIPE, check=True).stdout)


def claim_of(run: Run) -> tuple[str, str]:
    """Return the deployment that has claimed the run's interval, and the outcome."""
    [claim] = claims("ls", f"{run.dag_id}/{run.run_id}")["claims"]
    return claim["deployment"], claim["outcome"]


def wait_for_outcome(run: Run, outcome: str) -> None:
    poll_slowly(lambda: claim_of(run)[1] == outcome, f"the claim of {run.dag_id} has the outcome {outcome}")


def take_over(old: Site, new: Site) -> None:
    old.stack.stop("agent")
    new.wait_until_leader()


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


WATCHED = """
from airflow.sdk import Asset, AssetWatcher
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.triggers.watch import TopicEventTrigger

trigger = TopicEventTrigger(topic="/NAME", group="warehouse", election=ELECTION)
orders = Asset("NAME", watchers=[AssetWatcher(name="NAME", trigger=trigger)])

with DAG("NAME", schedule=[orders], tags=[ELECTION]):

    @task
    def load(triggering_asset_events=None):
        with (FOLDER / "NAME.journal").open("a") as journal:
            for event in triggering_asset_events[orders]:
                for message in CoordHook().read(**event.extra["payload"]):
                    journal.write(f"{message.offset:02} in {os.environ['AIRFLOW__COORD__DEPLOYMENT']}\\n")

    load()
"""


def start_watchers(sites: list[Site], name: str) -> None:
    """Let "old" lead, and deploy a DAG that watches the topic of this name."""
    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy(name, WATCHED.replace("NAME", name))
    poll_slowly(lambda: all(site.api.has_parsed(name) for site in sites), "both have the DAG")


def publish_event(topic: coord_core.DistributedTopic) -> None:
    """Publish a message, and wait until a deployment has stored its event."""
    offset = topic.publish(b"an order").offset
    poll_slowly(lambda: topic.committed("warehouse") == offset + 1, "the message is committed")


def transfer_to(site: Site) -> None:
    subprocess.run([COORD, "elections", "transfer", site.election], check=True)
    site.wait_until_leader()


@needs_watchers
def test_watcher_gives_all_messages_to_the_leader(sites: list[Site], tasks: Tasks, client: coord_core.Client):
    old, new = sites
    start_watchers(sites, "watched")
    for _ in range(10):
        publish_event(client.topic("/watched"))
    poll_slowly(lambda: len(tasks.journal("watched")) >= 10, "the runs have passed their sensors")
    transfer_to(new)
    for _ in range(10):
        publish_event(client.topic("/watched"))
    poll_slowly(lambda: len(tasks.journal("watched")) >= 20, "all messages are processed")
    for run in (*old.api.runs("watched"), *new.api.runs("watched")):
        run.wait()
    assert sorted(tasks.journal("watched")) == [f"{offset:02} in {'old' if offset < 10 else 'new'}" for offset in range(20)]


@needs_watchers
def test_event_from_before_a_takeover_fails_its_run_and_can_be_repeated(sites: list[Site], tasks: Tasks, client: coord_core.Client):
    """Both ways of topics.md: copy the event to the leader, or clear the run when its deployment leads again."""
    old, new = sites
    start_watchers(sites, "stranded")
    publish_event(client.topic("/stranded"))
    first = old.api.scheduled_run("stranded")
    first.wait()
    old.stack.kill("scheduler")
    try:
        publish_event(client.topic("/stranded"))
        take_over(old, new)
    finally:
        old.stack.start("scheduler")
    poll_slowly(lambda: len(old.api.runs("stranded")) == 2, "the event has a run")
    [run] = [run for run in old.api.runs("stranded") if run.run_id != first.run_id]
    run.wait("failed")
    assert tasks.journal("stranded") == ["00 in old"]
    assert "Create its asset events" in old.sensor_log(run)

    [event] = old.api.call("GET", f"/api/v2/dags/stranded/dagRuns/{run.run_id}/upstreamAssetEvents")["asset_events"]
    [asset] = new.api.call("GET", "/api/v2/assets?name_pattern=stranded")["assets"]
    new.api.call("POST", "/api/v2/assets/events", {"asset_id": asset["id"], "extra": event["extra"]})
    new.api.scheduled_run("stranded").wait()

    old.start_agent()
    take_over(new, old)
    run.clear_all()
    run.wait()
    assert tasks.journal("stranded") == ["00 in old", "01 in new", "01 in old"]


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


@needs_loops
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
