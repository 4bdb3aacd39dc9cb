"""Starts a DAG when a topic gets messages.  Each run reads the messages of all events since the previous run, in order."""

from datetime import timedelta
from typing import Any

from airflow.sdk import DAG, Asset, AssetTriggeredTimetable, AssetWatcher, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.triggers.watch import TopicEventTrigger

orders = Asset("orders", watchers=[AssetWatcher(name="orders", trigger=TopicEventTrigger(topic="/orders", group="warehouse"))])
# Without this timetable, Airflow starts one run for each event.
schedule = AssetTriggeredTimetable(assets=orders, batch_asset_events=True)

with DAG("load_orders_that_came", schedule=schedule, max_active_runs=1) as dag:

    @task(retries=3, retry_delay=timedelta(seconds=10))
    def load(triggering_asset_events: Any = None) -> int:
        hook = CoordHook()
        # A run gets its events in any order.
        events = sorted(triggering_asset_events[orders], key=lambda event: event.extra["payload"]["start"])
        messages = [message for event in events for message in hook.read(**event.extra["payload"])]
        return len(messages)

    load()
