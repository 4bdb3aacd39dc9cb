"""Publishes events to the topic, in a thread of the worker's main process with a session of its own.

While one batch is being published, the next one collects in the buffer.  A batch that fails is published again until it succeeds.
So an event can be on the topic twice, with the same record id, and the buffer fills up meanwhile.  At a shutdown, the broker gets
the events that are left (`handover.py`).
"""

import asyncio
import contextlib
import logging
import math
import os
import time
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from uuid import uuid4

from celery.events import Event as new_event
from celery.utils.saferepr import saferepr
from msgspec.structs import replace

from coord_celery.cluster.paths import WORKFLOW_TASK, resource_at
from coord_celery.config.setting_names import with_real_names
from coord_celery.events.buffer import Buffer, Gap, Item
from coord_celery.events.details import IGNORED, PARKED, WORKER_ID, Details
from coord_celery.events.records import Event, TaskDelivery, encode, gap, identify, in_batches
from coord_celery.events.settings import EventsSettings
from coord_celery.messages.copies import is_redelivered
from coord_celery.messages.headers import ENTRY_HEADER, SENT_HEADER, WINDOW_HEADER, Reservation, Ticket
from coord_celery.messages.stamps import call_in
from coord_core import AsyncClient, OutgoingMessage, errors
from coord_core.client.for_plugins import own_topic
from coord_core.system.greenlets import Hub, Thread, current_hub, start_thread
from coord_core.system.thread_loop import new_loop
from coord_core.text import plural

logger = logging.getLogger("coord.celery")

#: Maximum number of events in a batch.
BATCH = 1_000
_RETRY_S = 0.5
#: How long `stop` waits before it hands the events to the broker, in seconds.  Docker kills a worker 10 s after its SIGTERM.
_HANDOVER_AFTER_S = 2.0
#: How long `stop` waits for the thread to close its session, which holds nothing, in seconds.
_CLOSE_S = 1.0
#: How often `stop` checks whether greenlets have sent their acknowledgements to the broker.
_POLL_INTERVAL_S = 0.005

#: The first event that a request sends.  An event of any other type is the request's last.
_FIRST_EVENT = "task-started"
_REVOKED = "task-revoked"

AckCallback = Callable[..., object]


class Recorder:
    """Publishes events.  Raises `InvalidRequest` for an invalid topic path."""

    def __init__(self, url: str, settings: EventsSettings, hostname: str, worker_id: str = "") -> None:
        #: The task message that the worker received last, and the details for its `task-received` event.
        self.arrived: tuple[TaskDelivery | None, Details] = None, Details()
        self._holds_acks = settings.sync
        self._buffer = Buffer(settings.buffer)
        self._hostname, self._worker_id = hostname, worker_id
        self._url, self._path = url, settings.topic
        self._make_client()
        #: A forked child has a copy of this object, but not the thread.
        self._pid = os.getpid()
        self._thread: Thread | None = None
        #: Acknowledgements and rejections that greenlets are about to send to the broker.
        self._pending_acks: set[Callable[[], object]] = set()
        self._cancel: Callable[[], object] = lambda: None

    @property
    def is_here(self) -> bool:
        """Whether this is the process in which the recorder was created."""
        return self._pid == os.getpid()

    def record(self, event: Event, delivery: TaskDelivery | None = None) -> None:
        """Queue the event for publishing; if the buffer is full, drop and count it.  `delivery`: the one it belongs to."""
        exempt = delivery is not None and delivery.acks_late and self._holds_acks
        self._buffer.put(identify(event | {WORKER_ID: self._worker_id}, delivery), exempt=exempt)

    def acknowledge(self, ack: Callable[[], object]) -> None:
        """Acknowledge or reject a message: with "sync" when all events queued so far are durable, otherwise at once."""
        if not self._holds_acks:
            ack()
            return
        hub = current_hub()
        self._buffer.put(ack if hub is None else partial(self._ack_in_greenlet, hub, ack), exempt=True)

    def start(self) -> None:
        """Start the thread.  Call it after the pool has forked; a second call does nothing."""
        if self._thread is None:
            self._thread = start_thread(self._run, "coord-events")

    def stop(self, timeout: float, hand_over: Callable[[Sequence[OutgoingMessage]], None]) -> None:
        """Publish the remaining events, or else pass them to `hand_over`.  If that fails too, go on for `timeout` seconds.

        Events that remain then are lost; their tasks are not acknowledged.
        """
        self._buffer.close()
        if self._thread is None:
            return
        self._thread.join(_HANDOVER_AFTER_S)
        is_handed_over = self._thread.is_alive() and self._try_handover(hand_over)
        if not is_handed_over:
            self._thread.join(timeout)

        with contextlib.suppress(RuntimeError):  # the thread has ended
            self._cancel()
        self._thread.join(_CLOSE_S)
        if is_handed_over:
            _call_functions(self._buffer.unfinished())
        elif self._buffer.unfinished():
            logger.error("event recorder: events are lost, because neither coord nor the broker has taken them")

        deadline_s = time.monotonic() + timeout
        while self._pending_acks and time.monotonic() < deadline_s:
            time.sleep(_POLL_INTERVAL_S)

    def _try_handover(self, hand_over: Callable[[Sequence[OutgoingMessage]], None]) -> bool:
        records = self._records_of(self._buffer.unfinished())
        if not records:
            return True
        try:
            hand_over(records)
        except Exception as error:  # noqa: BLE001 - each broker has its own
            logger.error("event recorder: cannot hand the remaining events to the broker: %s", type(error).__name__)
            return False
        logger.warning("event recorder: coord has not taken %s, so another worker will record them", plural(len(records), "event"))
        return True

    def _ack_in_greenlet(self, hub: Hub, ack: Callable[[], object]) -> None:
        """Pass an acknowledgement to a greenlet: the recorder's thread must not use the greenlets' connection to the broker."""

        def run() -> None:
            try:
                ack()
            finally:
                self._pending_acks.discard(ack)

        self._pending_acks.add(ack)
        hub.call_soon(partial(hub.spawn, run))

    def _make_client(self) -> None:
        self._client = AsyncClient(self._url, label=self._hostname)
        self._topic = own_topic(self._client.topic(self._path))

    def _run(self) -> None:
        with contextlib.suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(self._publish_all())

    async def _publish_all(self) -> None:
        loop, working = asyncio.get_running_loop(), asyncio.current_task()
        assert working is not None
        self._cancel = lambda: loop.call_soon_threadsafe(working.cancel)
        try:
            while items := await self._buffer.take(BATCH):
                await self._publish(items)
        finally:
            await self._client.close()

    async def _publish(self, items: Sequence[Item]) -> None:
        """Publish the events among the items; then call the functions among them."""
        for batch in in_batches(self._records_of(items)):
            await self._publish_batch(batch)
        _call_functions(items)

    async def _publish_batch(self, batch: list[OutgoingMessage]) -> None:
        """Publish a batch, and try again until it succeeds.  Logs each kind of error once."""
        logged: set[str] = set()
        while True:
            try:
                await self._topic.publish_all(batch)
            except errors.CoordError as error:
                if error.code not in logged:
                    logger.error("event recorder: cannot publish events, trying again: %s", error)
                logged.add(error.code)
                if isinstance(error, errors.WrongCluster):  # the worker goes on with a new cluster, which only a new client accepts
                    await self._client.close()
                    self._make_client()
                await asyncio.sleep(_RETRY_S)
            else:
                return

    def _records_of(self, items: Sequence[Item]) -> list[OutgoingMessage]:
        return [self._record_of(item) for item in items if not callable(item)]

    def _record_of(self, item: Event | Gap) -> OutgoingMessage:
        if isinstance(item, Gap):
            return self._report_dropped(item.lost, with_real_names("the buffer (coord_events_buffer) was full"))
        try:
            return encode(item)
        except (TypeError, ValueError, RecursionError) as error:
            return self._report_dropped(1, str(error))

    def _report_dropped(self, lost: int, why: str) -> OutgoingMessage:
        logger.error("event recorder: %d events were dropped: %s", lost, why)
        return encode(gap(self._hostname, lost))


def _call_functions(items: Sequence[Item]) -> None:
    for item in items:
        if callable(item):
            item()


class Recording:
    """The events of one message, which carry its delivery.  The message's request calls it (`adapter/request.py`).

    With "sync" it acknowledges the message last.  Celery acknowledges a finished task first and sends its event afterwards.  If the
    main process is killed between the two, no event of it is recorded.  So this class keeps the acknowledgement until the request
    has sent its last event, and queues it in the recorder behind that event.  When the broker deletes a message, its events are on
    the topic, or in the broker.

    This applies to tasks with `acks_late`.  Other tasks are acknowledged before they run.
    """

    def __init__(self, recorder: Recorder, request: Any) -> None:
        self._recorder, self._task, self._hostname = recorder, request.task, request.hostname
        self._is_done = False
        #: The acknowledgement or rejection, sent to the broker when this request is done.
        self._deferred_ack: Callable[[], object] | None = None
        fields = request.request_dict
        self._delivery = TaskDelivery(fields["id"], fields.get("retries") or 0, uuid4().hex, bool(self._task.acks_late))
        #: The name in `task-received`: the call's `shadow`, if it has one.
        self._name = request.name
        details = _details_at_arrival(request)
        self._key_at_arrival = details.key
        recorder.arrived = self._delivery, details

    @classmethod
    def of(cls, request: Any) -> Recording | None:
        recorder = getattr(request.task.app, "coord_recorder", None)
        return None if recorder is None else cls(recorder, request)

    def send_event(self, send: Callable[..., object], type: str, details: Details | None, process: int | None) -> None:
        if type == _FIRST_EVENT:
            send(delivery=self._delivery, recorded=Details(process=process or 0).field())
            return
        send(delivery=self._delivery, recorded=self._fields_at_end(type, details or Details()))
        self._finish_and_ack()

    def _fields_at_end(self, type: str, details: Details) -> dict[str, Any]:
        """Return what the topic adds to a last event.  It has the name, because a handler may not have seen `task-received`."""
        if self._task.name == WORKFLOW_TASK:  # consoles read the workflow's lock from each event with this name
            details = replace(details, key=self._key_at_arrival)
        name = self._name
        if type == _REVOKED:  # this event has the registered name, even if the call has a shadow
            name = self._task.name
        return {"name": name, **details.field()}

    def failed(self, error: BaseException, details: Details | None) -> None:
        """Record the end if Celery has sent no event for it, as for `Ignore`.  Otherwise the task would seem to run for ever."""
        if not self._is_done and self._task.send_events:
            details = details or Details()
            kind = PARKED if details.comes_again and not details.reason else IGNORED
            fields = {"uuid": self._delivery.task_id, "hostname": self._hostname, "exception": saferepr(error)}
            self._recorder.record(new_event(kind, **fields, **self._fields_at_end(kind, details)), self._delivery)
        self._finish_and_ack()

    def acknowledge(self, ack: AckCallback, *args: Any) -> None:
        if not self._delivery.acks_late:
            ack(*args)
            return
        self._deferred_ack = partial(ack, *args)
        if self._is_done:
            self._finish_and_ack()

    def _finish_and_ack(self) -> None:
        self._is_done = True
        ack, self._deferred_ack = self._deferred_ack, None
        if ack is not None:
            self._recorder.acknowledge(ack)


def _details_at_arrival(request: Any) -> Details:
    task, headers, kwargs = request.task, request.request_dict, request.kwargs
    options = getattr(task, "coord_options", None)
    place = Ticket.from_headers(headers) or Reservation.from_headers(headers) or Reservation.parse(headers.get(WINDOW_HEADER))
    resource = None if place is None else resource_at(place.path)
    try:
        sent = float(headers.get(SENT_HEADER) or 0)
    except TypeError, ValueError, OverflowError:
        sent = 0

    key = ""
    if task.name == WORKFLOW_TASK:
        key = _lock_of_workflow(kwargs)
    elif resource is not None:
        key = resource.key
    workflow_call = call_in(headers)
    return Details(
        sent=sent if math.isfinite(sent) else 0,
        entry=str(headers.get(ENTRY_HEADER) or ""),
        acks_late=bool(task.acks_late),
        locks=options is not None and ((options.rules.locks and not options.rules.is_over_at_start) or bool(options.limits)),
        has_will=options is not None and options.holds_until_end,
        fingerprint=zlib.crc32(f"{request.argsrepr} {request.kwargsrepr}".encode(errors="replace")),
        redelivered=is_redelivered(request),
        rate_limit="" if task.app.conf.worker_disable_rate_limits else str(task.rate_limit or ""),
        queue=str((request.delivery_info or {}).get("routing_key") or ""),
        size=len(request.body) if isinstance(request.body, str | bytes | memoryview) else 0,
        key=key,
        workflow=str(workflow_call["id"]) if workflow_call else "",
    )


def _lock_of_workflow(kwargs: Any) -> str:
    try:
        return str(kwargs["coord_workflow"]["name"])
    except KeyError, TypeError:
        return ""
