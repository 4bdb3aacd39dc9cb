"""Publishes the starts and ends of DAG runs and tasks to a topic.  To turn this on, set:

    AIRFLOW__COORD__EVENTS_TOPIC=/airflow/events

Rule: this must not delay Airflow.  Its processes put each event into a queue and continue; a thread publishes it.  Events that the
cluster does not accept in time are dropped, and a process that ends waits for one second at most.  Messages that must not be lost
need a `TopicPublishOperator`.
"""

import json
import logging
import os
import queue
import threading
from typing import TYPE_CHECKING, Any

from airflow.listeners import hookimpl
from airflow.sdk import conf
from airflow.sdk.plugins_manager import AirflowPlugin

from coord_core.errors import CoordError, OutcomeUnknown, SessionClosed
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_airflow.hooks.coord import CoordHook

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Maximum number of events that wait to be published.  Further ones are dropped.
OUTBOX_MAX = 1_000
#: Seconds for which an exiting process waits until its events are published.
FLUSH_S = 1.0


class EventListener:
    """Publishes `{"event", "deployment", "dag_id", "run_id", ...}` as JSON, with the DAG's id as the key."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._outbox: _Outbox | None = None

    @hookimpl
    def on_task_instance_running(self, task_instance: Any) -> None:
        self._publish_event("task_running", **_task_fields(task_instance))

    @hookimpl
    def on_task_instance_success(self, task_instance: Any) -> None:
        self._publish_event("task_success", **_task_fields(task_instance))

    @hookimpl
    def on_task_instance_failed(self, task_instance: Any, error: Any) -> None:
        self._publish_event(
            "task_failed", **_task_fields(task_instance), error=type(error).__name__ if isinstance(error, BaseException) else ""
        )

    @hookimpl
    def on_task_instance_skipped(self, task_instance: Any) -> None:
        self._publish_event("task_skipped", **_task_fields(task_instance))

    @hookimpl
    def on_dag_run_running(self, dag_run: Any) -> None:
        self._publish_event("dag_run_running", dag_id=dag_run.dag_id, run_id=dag_run.run_id)

    @hookimpl
    def on_dag_run_success(self, dag_run: Any) -> None:
        self._publish_event("dag_run_success", dag_id=dag_run.dag_id, run_id=dag_run.run_id)

    @hookimpl
    def on_dag_run_failed(self, dag_run: Any) -> None:
        self._publish_event("dag_run_failed", dag_id=dag_run.dag_id, run_id=dag_run.run_id)

    @hookimpl
    def before_stopping(self) -> None:
        outbox, self._outbox = self._outbox, None
        if outbox is not None and outbox.is_ours():
            outbox.finish()

    def _publish_event(self, event: str, **what: Any) -> None:
        try:
            # A forked process does not have its parent's threads.
            if self._outbox is None or not self._outbox.is_ours():
                self._outbox = _Outbox(self._topic)
            self._outbox.put({"event": event, "deployment": conf.get("coord", "deployment", fallback=""), **what})
        except Exception as error:  # noqa: BLE001 -- no error here may stop Airflow
            logger.warning("the event %s of DAG %s was not published: %s", event, what["dag_id"], error)


class _Outbox:
    def __init__(self, topic: str) -> None:
        from coord_airflow.hooks.coord import CoordHook

        hook = CoordHook()
        # Read the connection here, not in the thread: a task's process can make only one call to Airflow at a time.
        hook._load_connection()
        self._pid = os.getpid()
        self._is_abandoned = False
        self._events: queue.Queue[dict[str, Any] | None] = queue.Queue(OUTBOX_MAX)
        self._thread = threading.Thread(target=self._publish, args=(hook, topic), name="coord-events", daemon=True)
        self._thread.start()

    def is_ours(self) -> bool:
        return self._pid == os.getpid()

    def put(self, event: dict[str, Any]) -> None:
        """Raises `queue.Full`."""
        self._events.put_nowait(event)

    def finish(self) -> None:
        try:
            self._events.put_nowait(None)
        except queue.Full:
            return
        self._thread.join(FLUSH_S)
        self._is_abandoned = True

    def _publish(self, hook: CoordHook, topic: str) -> None:
        hook._owns_topics = True
        while (event := self._events.get()) is not None:
            try:
                hook.publish(topic, json.dumps(event).encode(), key=event["dag_id"])
            except CoordError as error:
                if self._is_abandoned or isinstance(error, SessionClosed):
                    return  # the process is ending
                outcome = "may not have been published" if isinstance(error, OutcomeUnknown) else "was not published"
                logger.warning("the event %s of DAG %s %s: %s", event["event"], event["dag_id"], outcome, error)
        hook.close()


def _task_fields(instance: Any) -> dict[str, Any]:
    names = ("dag_id", "run_id", "task_id", "map_index", "try_number")
    return {name: getattr(instance, name) for name in names}


class EventsPlugin(AirflowPlugin):
    name = "coord_events"
    _topic = conf.get("coord", "events_topic", fallback="")
    listeners = [EventListener(_topic)] if _topic else []
