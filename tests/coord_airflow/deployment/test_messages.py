"""Messages and asset events in two whole Airflow deployments: a takeover loses none of them in silence."""

# ruff: noqa: F811 -- fixtures are imported

from pathlib import Path

import pytest

import coord_core
from tests.coord_airflow.deployment.sites import (  # noqa: F401 -- some are fixtures
    Site,
    Tasks,
    claims,
    client,
    deployments,
    sites,
    take_over,
    tasks,
    transfer_to,
    wait_for_outcome,
)
from tests.coord_airflow.runs import Run, poll_slowly

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

WATCHED = """
from airflow.sdk import Asset, AssetWatcher
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.triggers.watch import TopicEventTrigger

trigger = TopicEventTrigger(topic="/NAME", group="warehouse")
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


GATED = """
from airflow.sdk import Asset, AssetAndTimeSchedule, AssetWatcher, CronDataIntervalTimetable
from coord_airflow.triggers.watch import TopicEventTrigger

trigger = TopicEventTrigger(topic="/gated", group="warehouse")
assets = {"of_watcher": Asset("of_watcher", watchers=[AssetWatcher(name="gated", trigger=trigger)]), "of_task": Asset("of_task")}

with DAG("produce", schedule=None, tags=[ELECTION]):
    task(lambda: None, task_id="produce", outlets=[assets["of_task"]])()

for name, asset in assets.items():
    schedule = AssetAndTimeSchedule(timetable=CronDataIntervalTimetable(SCHEDULE, timezone="UTC"), assets=[asset])
    with DAG(name, schedule=schedule, start_date=datetime(2020, 1, 1), tags=[ELECTION]):

        @task
        def load(dag_run=None):
            with (FOLDER / f"{dag_run.dag_id}.journal").open("a") as journal:
                journal.write(f"{len(dag_run.consumed_asset_events)} in {os.environ['AIRFLOW__COORD__DEPLOYMENT']}\\n")

        load()
"""


def test_run_with_local_events_fails_in_a_finished_interval_and_its_advice_works(
    sites: list[Site], tasks: Tasks, client: coord_core.Client
):
    old, new = sites
    old.lead()
    new.start_agent()
    for site in sites:
        site.deploy("gated", GATED)

    def create_events(site: Site) -> list[Run]:
        site.api.run("produce").wait()
        publish_event(client.topic("/gated"))
        return [site.api.scheduled_run(name) for name in ("of_watcher", "of_task")]

    for run in create_events(old):
        run.wait()
        wait_for_outcome(run, "success")
    transfer_to(new)
    repeated, marked = create_events(new)
    for run in (repeated, marked):
        run.wait("failed")
        assert "asset events that exist only in the deployment new" in new.sensor_log(run)

    marked.mark_all("success")
    claims("free", f"{repeated.dag_id}/{repeated.run_id}")
    repeated.clear_all()
    for run in (repeated, marked):
        run.wait()
    assert tasks.journal("of_watcher") == ["1 in old", "1 in new"]
    assert tasks.journal("of_task") == ["1 in old"]


PAUSED = """
from airflow.sdk import Asset, AssetWatcher
from coord_airflow.triggers.watch import TopicEventTrigger

def watched(name, group):
    return Asset(name, watchers=[AssetWatcher(name=name, trigger=TopicEventTrigger(topic="/paused", group=group))])

schedules = {
    "active": watched("first", "warehouse"),
    "same_asset": watched("first", "warehouse"),
    "catches_up": watched("first", "warehouse"),
    "same_trigger": watched("second", "warehouse"),
    "own_group": watched("third", "own"),
}
for name, asset in schedules.items():
    with DAG(name, schedule=[asset], catchup=name in ("catches_up", "same_trigger"), start_date=datetime(2020, 1, 1)):

        @task
        def load(dag_run=None):
            with (FOLDER / f"{dag_run.dag_id}.journal").open("a") as journal:
                for event in dag_run.consumed_asset_events:
                    for offset in range(event.extra["payload"]["start"], event.extra["payload"]["end"]):
                        journal.write(f"{offset}\\n")

        load()
"""


def test_paused_dags_get_the_messages_that_the_manual_says(sites: list[Site], tasks: Tasks, client: coord_core.Client):
    old, _ = sites
    topic = client.topic("/paused")
    expected = {"same_asset": ["0", "2"], "catches_up": ["0", "1", "2"], "same_trigger": ["0", "2"], "own_group": ["0", "1", "2"]}

    def watched_assets() -> set[str]:
        assets = old.api.call("GET", "/api/v2/assets")["assets"]
        return {asset["name"] for asset in assets if asset["watchers"]} & {"first", "second", "third"}

    def pause(is_paused: bool) -> None:
        for name in expected:
            old.api.pause(name, is_paused)
        old.api.parse_again("active")
        poll_slowly(lambda: len(watched_assets()) == (1 if is_paused else 3), "Airflow has updated the watchers")

    def has_own_consumer() -> bool:
        return any(group.owner is not None for group in topic.info().groups if group.name == "own")

    old.deploy("paused", PAUSED)
    publish_event(topic)
    poll_slowly(lambda: all(tasks.journal(name) for name in expected), "each DAG has the first message")
    pause(True)
    poll_slowly(lambda: not has_own_consumer(), "a watcher has stopped")
    publish_event(topic)
    pause(False)
    poll_slowly(has_own_consumer, "the triggerer has started the watchers")
    publish_event(topic)
    poll_slowly(lambda: all("2" in tasks.journal(name) for name in expected), "each DAG has the last message")
    for name in expected:
        for run in old.api.runs(name):
            run.wait()
    assert {name: sorted(tasks.journal(name)) for name in expected} == expected


EXAMPLE = Path(__file__).parents[3] / "integrations" / "airflow" / "examples" / "standby_topic.py"
#: Follows the example in its file.  A task stops at message 6 until the first transfer, and at 71 until "old" is killed.
PROCESS = """
SUPERVISOR = os.getppid()

def must_wait(offset):
    if offset == 6:
        return not (FOLDER / "transferred").exists()
    return offset == 71 and os.environ["AIRFLOW__COORD__DEPLOYMENT"] == "old"

def process(message):
    while must_wait(message.offset):
        if os.getppid() != SUPERVISOR:  # The test has killed the deployment, and this process has its own process group.
            os.kill(os.getpid(), 9)
        time.sleep(0.2)
    with (FOLDER / "import_orders.journal").open("a") as journal:
        journal.write(f"{message.offset} {os.environ['AIRFLOW__COORD__DEPLOYMENT']}\\n")
"""


def test_example_processes_each_message_in_order_through_two_transfers_and_a_kill(
    sites: list[Site], tasks: Tasks, client: coord_core.Client
):
    old, new = sites
    topic = client.topic("/orders")
    for site in sites:
        site.election = "/airflow/leader"
        site.stack.start_agent("--election", site.election)
        old.wait_until_leader()
        site.deploy("import_orders", EXAMPLE.read_text() + PROCESS)

    def offsets() -> list[int]:
        return [int(line.split()[0]) for line in tasks.journal("import_orders")]

    def publish(number: int) -> None:
        for _ in range(number):
            end = topic.publish(b"an order").offset + 1
        poll_slowly(lambda: topic.committed("watcher") == end, "the messages are events")

    def wait_for(offset: int) -> None:
        poll_slowly(lambda: offset in offsets(), f"message {offset} is processed")

    # The first transfer leaves a run at work.
    publish(30)
    wait_for(5)
    transfer_to(new)
    tasks.open_gate("transferred")
    publish(10)
    wait_for(39)

    # The second one leaves events without a run, and no further message arrives.
    poll_slowly(lambda: all(run.state() in ("success", "failed") for run in new.api.runs("import_orders")), "no run reads")
    new.stack.kill("scheduler")
    try:
        publish(20)
        transfer_to(old)
    finally:
        new.stack.start("scheduler")
    wait_for(59)

    publish(40)
    wait_for(70)
    with old.stack.down():
        old.stack.kill("agent")
        wait_for(99)
        poll_slowly(lambda: topic.committed("load") == 100, "all messages are committed")
    for site in sites:
        site.api.pause("import_orders")
    print(f"{len(offsets()) - 100} messages were repeated")
    assert list(dict.fromkeys(offsets())) == list(range(100))
    assert tasks.journal("import_orders")[-1] == "99 new"
