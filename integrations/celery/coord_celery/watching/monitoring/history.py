"""`History`: an index of the newest events of a topic, by task.  It is only a cache, and each update reads just the new events.

It has what lists and statistics need.  The full events of one task, with its result and traceback, are read again by their offsets.
Every client that may use the topic can publish events, so all fields are validated and truncated.

Rule: the index does not have the arguments of a call, because any of them can be a secret.  Only its full events have them.
"""

import asyncio
import json
import sys
from collections.abc import Sequence
from datetime import datetime
from itertools import islice
from time import time
from typing import Any

import msgspec

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.events.details import DUPLICATE, IGNORED, PARKED, Details
from coord_celery.events.records import GAP, unregistered_name
from coord_celery.watching.monitoring.arguments import shown_reason
from coord_celery.watching.monitoring.arrivals import Arrivals, Sent
from coord_celery.watching.monitoring.logs import Logs
from coord_celery.watching.monitoring.task_info import TaskInfo
from coord_celery.watching.monitoring.topic_index import TopicIndex
from coord_celery.worker.membership import SECONDS_MAX
from coord_core import AsyncDistributedTopic
from coord_core.client.for_plugins import fetch_records

#: How many events a new index reads, and how many tasks it keeps.  The tasks that ended first are dropped first.
EVENTS_MAX = 300_000
TASKS_MAX = 100_000
#: Limits for each task: its deliveries and events (the first and the latest are kept), and the ids of its latest duplicates.
_DELIVERIES_MAX = 20
TIMELINE_MAX = 100
_DUPLICATES_MAX = 20

_WORKERS_MAX = 10_000
_SENT_EVENTS_MAX = 50_000
_TEXT_MAX = 300
_PATH_MAX = 1_000
_YEAR_S = 366 * 86_400.0

RECEIVED = "task-received"
STARTED = "task-started"
#: The types of events that end a delivery.
_END_EVENTS = frozenset(
    {"task-succeeded", "task-failed", "task-retried", "task-rejected", "task-revoked", "task-cancelled", PARKED, IGNORED}
)

_NO_DETAILS = Details()


class Event(msgspec.Struct, gc=False):
    """The fields of an event that the index uses."""

    type: str
    uuid: str = ""
    hostname: str = ""
    pid: int = 0
    worker_id: str = ""
    timestamp: float = 0
    record_id: tuple[str, str, int, str] = ("", "", 0, "")
    name: str | None = None
    eta: str | None = None
    runtime: float | None = None
    exception: str | None = None
    traceback: str | None = None
    requeue: bool | None = None
    expired: bool | None = None
    count: int = 0
    coord: Details = _NO_DETAILS

    def __post_init__(self) -> None:
        # Stored events of releases before 0.10 can have billiard's wrapper in place of the exception.
        if self.exception == "ExceptionWithTraceback()" and self.traceback:
            self.exception = self.traceback.rstrip('"\n').rpartition("\n")[2].removeprefix("billiard.exceptions.")

    @property
    def retries(self) -> int:
        return self.record_id[2]

    @property
    def attempt(self) -> str:
        """The id that all events of one delivery share."""
        return self.record_id[3]


class FullEvent(Event, gc=False):
    """An event with the additional fields that only the page of a task shows."""

    #: As Celery writes them for people, or the call's `argsrepr` and `kwargsrepr`.
    args: Any = None
    kwargs: Any = None
    result: Any = None
    parent_id: str | None = None
    root_id: str | None = None


class _SentEvent(Event, gc=False):
    """An event of the type `SENT`."""

    uuids: tuple[str, ...] = ()
    queue: str = ""
    caller: str = ""
    project: str = ""
    is_declared: bool = False
    error: str = ""


class SeenWorker(msgspec.Struct, gc=False):
    """A worker that has recorded events."""

    name: str
    #: The worker's id; "" in stored events of releases before 0.4.
    id: str
    pid: int
    #: When the cluster received the worker's last event.
    last: float = 0
    #: The worker's last `worker-online` or `worker-offline` event.  With `--without-heartbeat` there is none.
    status: str = ""
    #: When the worker last dropped events.
    gap: float = 0
    #: Whether another worker has announced that a task was lost with it.
    has_lost_tasks: bool = False


class Delivery(msgspec.Struct, gc=False):
    """One delivery of a task's message to a worker.  A time is 0 if there is no such event."""

    attempt: str
    retries: int
    worker: SeenWorker
    #: The times of the delivery's first and last event.
    first: float
    last: float
    #: The offsets of the delivery's first and last event in the topic.
    first_offset: int
    last_offset: int
    #: When the call was published, if its message has that time.
    sent: float = 0
    #: When the task could have started: at its ETA, or else when it was published.
    due: float = 0
    started: float = 0
    #: The type of the event that has ended the delivery.
    end: str = ""
    runtime: float | None = None
    exception: str = ""
    #: For `task-rejected`: whether the message is requeued.  For `task-revoked`: whether it has expired.
    flag: bool = False
    acks_late: bool = False
    locks: bool = False
    has_will: bool = False
    #: Whether its end is the announcement of its loss.  If its worker was only cut off, the real end follows.
    is_lost: bool = False
    redelivered: bool = False
    rate_limit: str = ""
    process: int = 0
    #: The details of the event that has ended the delivery.
    details: Details = _NO_DETAILS


class TaskRecord(msgspec.Struct, gc=False):
    """The indexed events of one task id."""

    id: str
    name: str = ""
    key: str = ""
    #: `Details.fingerprint` of its latest call.
    fingerprint: int = 0
    #: The beat entry that has published the task.
    entry: str = ""
    #: For a step of a workflow: the id of the workflow's call.
    workflow: str = ""
    #: For the call of a workflow: the name of its last step, which has the same id.
    last_step: str = ""
    deliveries: list[Delivery] = []
    offsets: list[int] = []
    #: The number of calls that were dropped as duplicates of this task, the time of the last one, and their task ids where they
    #: have any.
    duplicates: int = 0
    last_duplicate: float = 0
    duplicate_ids: tuple[str, ...] = ()
    #: The cached state of the task, once it has ended (`states.py`).  The next event resets it.
    ended: TaskInfo | None = None


_decode = msgspec.json.Decoder(Event).decode
_decode_sent = msgspec.json.Decoder(_SentEvent).decode
_decode_full = msgspec.json.Decoder(FullEvent).decode


def indexed_key(key: str) -> str:
    return key[:_TEXT_MAX]


def _parse_event(payload: bytes, decode: Any) -> Any:
    """Decode an event; return None if the payload is not one."""
    try:
        return decode(payload)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        pass

    try:  # Python writes lone surrogates and NaN, which are not valid JSON
        fields = json.loads(payload, parse_constant=lambda _: None)
        return decode(json.dumps(fields, ensure_ascii=False).encode(errors="replace"))
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


class History(TopicIndex):
    """The index of one topic."""

    def __init__(self) -> None:
        super().__init__(EVENTS_MAX)

    def _reset(self, number: int, start: int) -> None:
        super()._reset(number, start)
        #: The tasks by id, ordered by their newest event, oldest first.
        self.tasks: dict[str, TaskRecord] = {}
        self.workers: dict[tuple[str, str, int], SeenWorker] = {}
        self.arrivals = Arrivals()
        #: Fills `arrivals`.  Update it after the history, because it looks up which calls workers have received.
        self.sent_calls = _SentCalls(self)
        self.logs = Logs()
        #: When any worker last dropped events.
        self.gap = 0.0
        #: The history is complete from this time on; tasks that ended earlier may be missing.  0: there is no event.
        self.since = 0.0

    async def events_of(self, topic: AsyncDistributedTopic, task_id: str) -> Sequence[FullEvent]:
        """Return the events of a task that the topic still has, in the order of their times."""
        offsets = list(self.tasks[task_id].offsets) if task_id in self.tasks else []
        batches = await asyncio.gather(*(fetch_records(topic, offset, 1) for offset in offsets))

        # The keys remove duplicates: a batch that was retried after a lost response is on the topic twice.
        events = {}
        for offset, batch in zip(offsets, batches, strict=True):
            for record in batch.records:
                if record.offset != offset:
                    continue
                event = _parse_event(record.payload, _decode_full)
                if event is None:
                    continue
                age_s = (batch.time_ms - record.time_ms) / 1000
                event.timestamp = _time_of(event, published=time() - age_s)
                events[event.type, event.record_id] = event
        return sorted(events.values(), key=lambda event: event.timestamp)

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        if (event := _parse_event(payload, _decode)) is not None:
            self.add(event, offset, published)

    def add(self, event: Event, offset: int, published: float) -> None:
        when = _time_of(event, published)
        if not self.since:
            self.since = when

        if event.type == GAP:
            self._add_gap(event.hostname, when)
        elif event.type in ("worker-online", "worker-offline"):
            worker = self._update_worker(event, published)
            worker.status = event.type
        elif not 0 < len(event.uuid) <= _TEXT_MAX:
            return
        elif event.type == DUPLICATE:
            record = self._update_task_record(event, offset)
            record.duplicates += min(max(0, event.count), 2**31)
            record.last_duplicate = when
        elif event.coord.lost and event.type in _END_EVENTS:
            record = self._update_task_record(event, offset)
            self._apply_event(record, self._lost_delivery(record, event, when), event, when)
            self.arrivals.unreceived.pop(record.id, None)
        elif event.type in _END_EVENTS or event.type in (RECEIVED, STARTED):
            record = self._update_task_record(event, offset)
            delivery = self._get_or_add_delivery(record, event, when, published)
            self._apply_event(record, delivery, event, when)
            self.arrivals.unreceived.pop(record.id, None)

    def _add_gap(self, worker_name: str, when: float) -> None:
        """Record that a worker has dropped events."""
        self.gap = max(self.gap, when)
        for worker in self.workers.values():
            if worker.name == worker_name:
                worker.gap = when

    def _update_worker(self, event: Event, published: float) -> SeenWorker:
        worker_id = event.worker_id[:_TEXT_MAX]
        name = event.hostname[:_TEXT_MAX]
        pid = 0 if worker_id else event.pid  # only workers without an id are told apart by their pids
        key = (worker_id, name, pid)

        worker = self.workers.get(key)
        if worker is None:
            worker = self.workers[key] = SeenWorker(name, worker_id, event.pid)
        worker.last = published
        worker.pid = worker.pid or event.pid
        return worker

    def _update_task_record(self, event: Event, offset: int) -> TaskRecord:
        record = self.tasks.pop(event.uuid, None)  # inserted again, to move it to the end
        if record is None:
            record = TaskRecord(event.uuid)
        self.tasks[event.uuid] = record

        record.ended = None
        _update_name(record, event)
        # "*" is the key of a task whose calls all share one key.  A workflow keeps the path of its lock.
        if event.coord.key not in ("", "*") and _describes_call(record, event):
            record.key = indexed_key(event.coord.key)

        record.offsets.append(offset)
        if len(record.offsets) > TIMELINE_MAX:
            del record.offsets[TIMELINE_MAX // 2]
        return record

    def _get_or_add_delivery(self, record: TaskRecord, event: Event, when: float, published: float) -> Delivery:
        worker = self._update_worker(event, published)
        attempt = event.attempt[:_TEXT_MAX]
        for delivery in reversed(record.deliveries):
            if delivery.attempt == attempt and delivery.worker is worker:
                return delivery

        return _add_delivery(record, event, worker, when)

    def _lost_delivery(self, record: TaskRecord, event: Event, when: float) -> Delivery:
        """Return the delivery whose loss the event announces.  Another worker has published it, so it is no sign of life."""
        name = event.hostname[:_TEXT_MAX]
        for delivery in reversed(record.deliveries):
            if delivery.worker.name == name and not _has_own_end(delivery):
                delivery.worker.has_lost_tasks = True
                return delivery

        # The worker has died before it could record the task's first event.
        for worker in self.workers.values():
            if worker.name == name and worker.last <= when:
                worker.has_lost_tasks = True
        return _add_delivery(record, event, SeenWorker(name, id="", pid=0, last=when), when)

    def _apply_event(self, record: TaskRecord, delivery: Delivery, event: Event, when: float) -> None:
        if _has_own_end(delivery):  # ignore events after the end, such as `task-rejected` after `task-failed`
            return

        delivery.last = when
        delivery.last_offset = record.offsets[-1]
        if event.type == RECEIVED:
            _apply_received(record, delivery, event, when)
        elif event.type == STARTED:
            delivery.started = when
            delivery.process = event.coord.process
        else:
            _apply_end(delivery, event)
            if _is_replaced(delivery, record):
                delivery.end = "task-succeeded"
            if _is_duplicate(delivery):
                self._count_duplicate(record, delivery)

    def _count_duplicate(self, record: TaskRecord, delivery: Delivery) -> None:
        """Count a message that was not run as a duplicate of the task that did its work."""
        original_id = delivery.details.other
        original = self.tasks.get(original_id)
        if original is None:
            original = self.tasks[original_id] = TaskRecord(original_id, record.name, key=record.key)

        original.duplicates += 1
        original.last_duplicate = delivery.last
        original.ended = None
        if original is not record:
            original.duplicate_ids = (*original.duplicate_ids, record.id)[-_DUPLICATES_MAX:]

    def _drop_oldest(self) -> None:
        self.arrivals.drop_oldest()
        if len(self.workers) > _WORKERS_MAX:
            oldest_first = sorted(self.workers.items(), key=lambda item: item[1].last)
            self.workers = dict(oldest_first[-_WORKERS_MAX // 2 :])

        excess = len(self.tasks) - TASKS_MAX
        if excess <= 0:
            return
        ended = (record for record in self.tasks.values() if not record.deliveries or record.deliveries[-1].end)
        for record in list(islice(ended, excess)):
            del self.tasks[record.id]
            for delivery in record.deliveries:
                self.since = max(self.since, delivery.last)

        # If too few tasks have ended, drop the oldest of the others.
        for task_id in list(islice(self.tasks, len(self.tasks) - TASKS_MAX)):
            del self.tasks[task_id]


class _SentCalls(TopicIndex):
    """Reads the topic on which publishers record their calls, into the `arrivals` of a history."""

    def __init__(self, history: History) -> None:
        super().__init__(_SENT_EVENTS_MAX)
        self._history = history
        self._arrivals = history.arrivals

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        event = _parse_event(payload, _decode_sent)
        if event is None:
            return

        name = event.name or ""
        sent = Sent(
            _time_of(event, published),
            published,
            event.is_declared,
            name[:_TEXT_MAX],
            event.queue[:_TEXT_MAX],
            event.project[:_TEXT_MAX],
            event.caller[:_TEXT_MAX],
            event.hostname[:_TEXT_MAX],
            event.error[:_TEXT_MAX],
        )

        unreceived = []
        if sent.at > self._history.since:  # for an earlier call, the worker's events may be missing
            for task_id in event.uuids:
                record = self._history.tasks.get(task_id)
                if record is None or not record.deliveries:
                    unreceived.append(task_id[:_TEXT_MAX])
        self._arrivals.add(sent, unreceived)

    def _drop_oldest(self) -> None:
        self._arrivals.drop_oldest()


def _add_delivery(record: TaskRecord, event: Event, worker: SeenWorker, when: float) -> Delivery:
    attempt = event.attempt[:_TEXT_MAX]
    delivery = Delivery(attempt, event.retries, worker, first=when, last=when, first_offset=record.offsets[-1], last_offset=0)
    deliveries = record.deliveries
    deliveries.append(delivery)
    if len(deliveries) > _DELIVERIES_MAX:
        # Keep the first delivery.  Of the others, drop the oldest that has ended, or else the oldest.
        ended = (index for index in range(1, len(deliveries)) if deliveries[index].end)
        del deliveries[next(ended, 1)]
    return delivery


def _has_own_end(delivery: Delivery) -> bool:
    return bool(delivery.end) and not delivery.is_lost


def _update_name(record: TaskRecord, event: Event) -> None:
    if not event.name:
        if not record.name:
            record.name = unregistered_name(event.exception or "")[:_TEXT_MAX]
        return

    if event.type == IGNORED and record.name:  # a task that replaces itself may end after its successor has arrived
        return

    if not _describes_call(record, event):
        record.last_step = event.name[:_TEXT_MAX]
        return

    if event.name == WORKFLOW_TASK and record.name != WORKFLOW_TASK:
        # The events of the last step may have been recorded first.
        record.last_step = record.last_step or record.name
    record.name = sys.intern(event.name[:_TEXT_MAX])


def _describes_call(record: TaskRecord, event: Event) -> bool:
    """Whether the event is certainly about the call itself, and not about a workflow's last step, which has the same id."""
    return record.name != WORKFLOW_TASK or event.name == WORKFLOW_TASK


def _apply_received(record: TaskRecord, delivery: Delivery, event: Event, when: float) -> None:
    details = event.coord
    if _describes_call(record, event):
        record.entry = details.entry[:_TEXT_MAX]
        record.fingerprint = details.fingerprint
    record.workflow = details.workflow[:_TEXT_MAX] if details.workflow != record.id else ""

    delivery.acks_late = details.acks_late
    delivery.locks = details.locks
    delivery.has_will = details.has_will
    delivery.redelivered = details.redelivered
    delivery.rate_limit = details.rate_limit[:_TEXT_MAX]
    delivery.sent = details.sent if 0 < details.sent < SECONDS_MAX else 0

    called_at = details.sent if 0 < details.sent < when else when
    delivery.due = max(called_at, _eta_of(event))


def _apply_end(delivery: Delivery, event: Event) -> None:
    delivery.end = sys.intern(event.type)
    delivery.is_lost = event.coord.lost
    delivery.details = _truncate_details(event.coord)
    delivery.exception = (event.exception or "")[:_TEXT_MAX]
    delivery.flag = bool(event.requeue or event.expired)
    if event.runtime is not None and 0 <= event.runtime < _YEAR_S:
        delivery.runtime = event.runtime


def _is_replaced(delivery: Delivery, record: TaskRecord) -> bool:
    """Whether the message was dropped because a call with another id does its work.  A dispatcher stores its result."""
    if delivery.end != IGNORED or delivery.details.waits_for:
        return False
    return _is_duplicate(delivery) and delivery.details.other != record.id


def _is_duplicate(delivery: Delivery) -> bool:
    """Whether the message was not run because the task `details.other` does its work."""
    details = delivery.details
    if not details.not_run or details.comes_again:
        return False
    if not details.other:
        return False
    if not details.waits_for:
        return True
    # A task that was skipped at a concurrency limit, and not at its lock, is no duplicate of the holder.
    return details.waits_for.endswith("/lock") and delivery.end in ("task-succeeded", IGNORED)


def _time_of(event: Event, published: float) -> float:
    """Return the worker's time of the event, if that is plausible.  The event may have waited in its buffer."""
    if published - _YEAR_S < event.timestamp < published:
        return event.timestamp
    return published


def _eta_of(event: Event) -> float:
    if not event.eta:
        return 0
    try:
        eta = datetime.fromisoformat(event.eta).timestamp()
    except ValueError, OverflowError, OSError:
        return 0
    return min(eta, time() + 100 * _YEAR_S)


def _truncate_details(details: Details) -> Details:
    """Return the details that the index keeps of a delivery's last event."""
    if not (details.not_run or details.comes_again):
        return _NO_DETAILS
    return Details(
        not_run=details.not_run,
        comes_again=details.comes_again,
        waits_for=details.waits_for[:_PATH_MAX],
        other=details.other[:_TEXT_MAX],
        reason=shown_reason(details.reason[:_TEXT_MAX]),
    )
