"""Messages and events of topics in a whole Airflow deployment."""

import json
from pathlib import Path

import pytest

import coord_core
from tests.coord_airflow.stack import Stack

DAG_FILE = """
import json
from datetime import timedelta
from airflow.sdk import DAG, Asset, AssetWatcher, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.triggers.watch import TopicEventTrigger

orders = Asset("orders", watchers=[AssetWatcher(name="orders", trigger=TopicEventTrigger(topic="/orders", group="etl"))])

with DAG("load", schedule=[orders]):

    @task(retries=5, retry_delay=timedelta(seconds=1))
    def load(triggering_asset_events=None):
        hook = CoordHook()
        ranges = [event.extra["payload"] for event in triggering_asset_events[orders]]
        offsets = [message.offset for messages in ranges for message in hook.read(**messages)]
        hook.publish("/loaded", json.dumps(offsets).encode())

    load()
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_no_message_is_lost_when_the_triggerer_is_killed(
    client: coord_core.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """DAG runs read each of 500 messages of a burst, also the last ones, after which no further message arrives.

    It also checks the events of the scheduler and the workers, because only here are they processes that load plugins.
    """
    monkeypatch.setenv("AIRFLOW__COORD__EVENTS_TOPIC", "/airflow/events")
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "load.py").write_text(DAG_FILE)
    orders, loaded = client.topic("/orders"), set[int]()
    with Stack(tmp_path) as stack, client.topic("/loaded").subscribe("earliest") as runs:
        for number in range(500):
            orders.publish(b"%d" % number)
            if number == 300:
                loaded.update(json.loads(next(runs).payload))
        stack.kill("triggerer")
        stack.start("triggerer")
        while len(loaded) < 500:
            loaded.update(json.loads(next(runs).payload))
        with client.topic("/airflow/events").subscribe("earliest") as events:
            awaited = {"dag_run_running", "task_running", "task_success", "dag_run_success"}
            while awaited:
                awaited.discard(json.loads(next(events).payload)["event"])
