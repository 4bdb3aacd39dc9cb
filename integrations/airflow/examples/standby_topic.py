"""Processes a topic's messages in order, in the deployment that leads.  A takeover loses none of them."""

import time
from datetime import timedelta

from airflow.sdk import (
    DAG,
    Asset,
    AssetOrTimeSchedule,
    AssetWatcher,
    CronTriggerTimetable,
    task,
)
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.triggers.watch import TopicEventTrigger

ELECTION = "/airflow/leader"

# The watcher only starts a run.  It needs another group than the task.
trigger = TopicEventTrigger(topic="/orders", group="watcher")
orders = Asset("orders", watchers=[AssetWatcher(name="orders", trigger=trigger)])
# The timetable starts a run for messages whose event went to the former leader.
schedule = AssetOrTimeSchedule(
    timetable=CronTriggerTimetable("* * * * *", timezone="UTC"),
    assets=[orders],
    batch_asset_events=True,
)


def process(message):
    print(message.offset, message.payload)


with DAG("import_orders", schedule=schedule, max_active_runs=1) as dag:
    our_turn = LeaderSensor(task_id="our_turn", election=ELECTION, on_not_leader="skip")

    # The next run is the retry.  A task that hangs must not keep the group.
    @task(retries=0, execution_timeout=timedelta(minutes=10))
    def load():
        deadline = time.monotonic() + 60
        with CoordHook().open() as client:
            topic = client.topic("/orders")
            with topic.subscribe(group="load") as messages:
                while time.monotonic() < deadline:
                    message = messages.wait_message(timeout=5)
                    if message is None:
                        break
                    process(message)
                    messages.worked_off()

    our_turn >> load()
