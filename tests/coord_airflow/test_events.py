"""Airflow publishes events to a topic, and does not wait for the cluster."""

import json
import queue
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.listeners.listener import get_listener_manager as listeners_of_server
from airflow.plugins_manager import get_plugin_info
from airflow.sdk import DAG, task
from airflow.sdk.listener import get_listener_manager as listeners_of_tasks
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.plugins import events
from coord_airflow.plugins.events import EventListener

import coord_core


@pytest.fixture
def listener() -> Iterator[EventListener]:
    """Register the listener as Airflow does if `[coord] events_topic` is set."""
    listener = EventListener("/airflow/events")
    managers = {listeners_of_server(), listeners_of_tasks()}
    for manager in managers:
        manager.add_listener(listener)
    yield listener
    for manager in managers:
        manager.pm.unregister(listener)


def small_dag() -> DAG:
    with DAG("small", schedule=None) as dag:

        @task
        def work() -> None: ...

        work()
    return dag


@pytest.mark.more
def test_task_and_run_events_are_published_to_the_topic(
    client: coord_core.Client, run: Any, listener: EventListener, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(events, "FLUSH_S", 60)  # long enough for a slow machine
    run(small_dag())
    listener.before_stopping()
    events_seen = [json.loads(message.payload) for message in client.topic("/airflow/events").read()]
    assert [each["event"] for each in events_seen] == ["task_running", "task_success", "dag_run_success"]
    assert events_seen[0].items() >= {"dag_id": "small", "task_id": "work", "try_number": 1, "deployment": "tests"}.items()


def test_airflow_is_not_blocked_when_the_cluster_does_not_answer(
    client: coord_core.Client, run: Any, listener: EventListener, monkeypatch: pytest.MonkeyPatch
):
    """Airflow waits only when a process ends, for one second."""
    answer = threading.Event()
    monkeypatch.setattr(CoordHook, "publish", lambda *_, **__: answer.wait())
    try:
        assert run(small_dag()).states == {"work": "success"}
        listener.before_stopping()
        assert not answer.is_set()
    finally:
        answer.set()


def test_events_plugin_is_loaded_without_listeners_if_no_topic_is_set():
    """Airflow finds the plugin through its entry point; most deployments do not read the provider's own list."""
    found = {plugin["name"]: plugin["listeners"] for plugin in get_plugin_info(["name", "listeners"])}
    assert found["coord_events"] == []


def test_failures_and_skips_are_published_without_the_text_of_the_error(
    client: coord_core.Client, listener: EventListener, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(events, "FLUSH_S", 60)  # long enough for a slow machine
    dag_run = {"dag_id": "small", "run_id": "r"}
    instance = {**dag_run, "task_id": "work", "map_index": -1, "try_number": 2}
    listener.on_dag_run_running(SimpleNamespace(**dag_run))
    listener.on_task_instance_failed(SimpleNamespace(**instance), ValueError("a password"))
    listener.on_task_instance_failed(SimpleNamespace(**instance), "a password")
    listener.on_task_instance_skipped(SimpleNamespace(**instance))
    listener.on_dag_run_failed(SimpleNamespace(**dag_run))
    listener.before_stopping()
    expected = [
        {"event": "dag_run_running", **dag_run},
        {"event": "task_failed", **instance, "error": "ValueError"},
        {"event": "task_failed", **instance, "error": ""},
        {"event": "task_skipped", **instance},
        {"event": "dag_run_failed", **dag_run},
    ]
    published = [json.loads(message.payload) for message in client.topic("/airflow/events").read()]
    assert published == [each | {"deployment": "tests"} for each in expected]
    assert not client.topic("/airflow/events").info().keeps_unread


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(coord_core.OutcomeUnknown, "may not have been published"), (coord_core.Unavailable, "was not published")],
)
def test_warning_says_whether_the_event_may_be_on_the_topic(error, outcome, monkeypatch):
    warnings = queue.SimpleQueue()

    def publish(*_, **__):
        raise error("why")

    monkeypatch.setattr(CoordHook, "_load_connection", lambda _: None)
    monkeypatch.setattr(CoordHook, "publish", publish)
    monkeypatch.setattr(events.logger, "warning", lambda text, *values: warnings.put(text % values))
    listener = EventListener("/airflow/events")
    listener.on_dag_run_failed(SimpleNamespace(dag_id="small", run_id="run"))
    assert warnings.get(timeout=90) == f"the event dag_run_failed of DAG small {outcome}: why"
    listener.before_stopping()
