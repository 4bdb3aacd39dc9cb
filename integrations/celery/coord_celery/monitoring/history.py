"""`History`: an index of the newest events of a topic, by task.  It is only a cache, and each update reads just the new events.

It has what lists and statistics need.  The full events of one task, with its result and traceback, are read again by their offsets.
Every client that may use the topic can publish events, so all fields are validated and truncated.
"""

import asyncio
import contextlib
import json
import re
import sys
from collections.abc import Sequence
from datetime import datetime
from itertools import islice
from time import time
from typing import Any

import msgspec

from coord_celery.events.details import DUPLICATE, IGNORED, PARKED, Details
from coord_celery.events.records import GAP
from coord_celery.monitoring.arrivals import Arrivals, Sent
from coord_celery.monitoring.logs import Logs
from coord_celery.monitoring.task_info import TaskInfo
from coord_celery.monitoring.topic_index import TopicIndex
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.worker.membership import SECONDS_MAX
from coord_core import AsyncDistributedTopic
from coord_core.client.for_plugins import fetch_records

#: How many events a new index reads, and how many tasks it keeps.  The tasks that ended first are dropped first.
EVENTS_MAX, TASKS_MAX = 300_000, 100_000
#: Limits for each task: its deliveries and events (the first and the latest are kept), and the ids of its latest duplicates.
_DELIVERIES_MAX, TIMELINE_MAX, _DUPLICATES_MAX = 20, 100, 20
_WORKERS_MAX, _SENT_EVENTS_MAX = 10_000, 50_000
_TEXT_MAX = 300

RECEIVED, STARTED = "task-received", "task-started"
#: The types of events that end a delivery.
_END_EVENTS = frozenset(
    {"task-succeeded", "task-failed", "task-retried", "task-rejected", "task-revoked", "task-cancelled", PARKED, IGNORED}
)

_NO_DETAILS = Details()
#: Extracts the name of an unregistered task from the exception in its only event.
_NOT_REGISTERED = re.compile(r"NotRegistered\('(.+)'\)")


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
    args: Any = None
    kwargs: Any = None
    eta: str | None = None
    runtime: float | None = None
    exception: str | None = None
    traceback: str | None = None
    requeue: bool | None = None
    expired: bool | None = None
    count: int = 0
    coord: Details = _NO_DETAILS

    def __post_init__(self) -> None:
        # After a time limit, or the death of a pool process, Celery reports billiard's wrapper in place of the exception.
        if self.exception == "ExceptionWithTraceback()" and self.traceback:
            self.exception = self.traceback.rstrip('"\n').rpartition("\n")[2].removeprefix("billiard.exceptions.")


class FullEvent(Event, gc=False):
    """An event with the additional fields that only the page of a task shows."""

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
    #: The worker's id; "" if the worker runs a release of coord before 0.4.
    id: str
    pid: int
    #: When the cluster received the worker's last event.
    last: float = 0
    #: The worker's last `worker-online` or `worker-offline` event.  With `--without-heartbeat` there is none.
    status: str = ""
    #: When the worker last dropped events.
    gap: float = 0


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
    #: When the call was published, if its publisher has said so; and when it was published or, with an ETA, due.
    sent: float = 0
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
    redelivered: bool = False
    rate_limit: str = ""
    endless_debounce: float = 0
    process: int = 0
    #: The details of the event that has ended the delivery.
    details: Details = _NO_DETAILS


class TaskRecord(msgspec.Struct, gc=False):
    """The indexed events of one task id."""

    id: str
    name: str = ""
    arguments: str = ""
    key: str = ""
    #: The beat entry that has published the task.
    entry: str = ""
    #: For a step of a workflow: the id of the workflow's call.  For the call: the name of its last step, which has the same id.
    workflow: str = ""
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


def _parse_event(payload: bytes, decode: Any) -> Any:
    """Decode an event; return None if the payload is not one."""
    try:
        return decode(payload)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        pass
    try:  # Python writes lone surrogates and NaN, which are no valid JSON
        return decode(json.dumps(json.loads(payload, parse_constant=lambda _: None), ensure_ascii=False).encode(errors="replace"))
    except (ValueError, msgspec.MsgspecError, RecursionError):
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
        #: Update it after this index.
        self.sent_calls = _SentCalls(self)
        self.logs = Logs()
        #: When any worker last dropped events.
        self.gap = 0.0
        #: The history is complete from this time on; tasks that ended earlier may be missing.  0: there is no event.
        self.since = 0.0

    async def events_of(self, topic: AsyncDistributedTopic, task_id: str) -> Sequence[FullEvent]:
        """Return the events of a task that the topic still has, in the order of their times."""
        offsets = list(self.tasks[task_id].offsets) if task_id in self.tasks else []
        events = list[FullEvent]()
        for offset, fetched in zip(
            offsets, await asyncio.gather(*(fetch_records(topic, each, 1) for each in offsets)), strict=True
        ):
            for record in fetched.records:
                if record.offset == offset and (event := _parse_event(record.payload, _decode_full)) is not None:
                    event.timestamp = _time_of(event, time() - (fetched.time_ms - record.time_ms) / 1000)
                    events.append(event)
        # Remove duplicates: a batch that was retried after a lost response is on the topic twice.
        return sorted({(each.type, each.record_id): each for each in events}.values(), key=lambda each: each.timestamp)

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        if (event := _parse_event(payload, _decode)) is not None:
            self.add(event, offset, published)

    def add(self, event: Event, offset: int, published: float) -> None:
        kind, when = event.type, _time_of(event, published)
        self.since = self.since or when
        if kind == GAP:
            self.gap = max(self.gap, when)
            for worker in self.workers.values():
                if worker.name == event.hostname:
                    worker.gap = when
        elif kind in ("worker-online", "worker-offline"):
            self._update_worker(event, published).status = kind
        elif not 0 < len(event.uuid) <= _TEXT_MAX:
            return
        elif kind == DUPLICATE:
            record = self._update_task_record(event, offset)
            record.duplicates, record.last_duplicate = record.duplicates + min(max(0, event.count), 2**31), when
        elif kind in _END_EVENTS or kind in (RECEIVED, STARTED):
            record = self._update_task_record(event, offset)
            self._apply_event(record, self._get_or_add_delivery(record, event, when, published), event, when)
            self.arrivals.unreceived.pop(record.id, None)

    def _update_worker(self, event: Event, published: float) -> SeenWorker:
        place = event.worker_id[:_TEXT_MAX], event.hostname[:_TEXT_MAX], 0 if event.worker_id else event.pid
        worker = self.workers.get(place)
        if worker is None:
            worker = self.workers[place] = SeenWorker(place[1], place[0], event.pid)
        worker.last = published
        worker.pid = worker.pid or event.pid
        return worker

    def _update_task_record(self, event: Event, offset: int) -> TaskRecord:
        record = self.tasks.pop(event.uuid) if event.uuid in self.tasks else TaskRecord(event.uuid)
        self.tasks[event.uuid] = record
        record.ended = None
        if event.name and record.name == WORKFLOW_TASK != event.name:
            record.last_step = event.name[:_TEXT_MAX]
        elif event.name:
            # The events of the last step may have been recorded first.
            record.last_step = record.last_step or (record.name if event.name == WORKFLOW_TASK != record.name else "")
            record.name = sys.intern(event.name[:_TEXT_MAX])
        elif not record.name and (unknown := _NOT_REGISTERED.fullmatch(event.exception or "")):
            record.name = unknown[1][:_TEXT_MAX]
        # "*" is the key of a task whose calls all share one key.  A workflow keeps the path of its lock.
        if event.coord.key not in ("", "*") and (record.name != WORKFLOW_TASK or event.name == WORKFLOW_TASK):
            record.key = event.coord.key[:_TEXT_MAX]
        record.offsets.append(offset)
        if len(record.offsets) > TIMELINE_MAX:
            del record.offsets[TIMELINE_MAX // 2]
        return record

    def _get_or_add_delivery(self, record: TaskRecord, event: Event, when: float, published: float) -> Delivery:
        worker, (_, _, retries, attempt) = self._update_worker(event, published), event.record_id
        for delivery in reversed(record.deliveries):
            if delivery.attempt == attempt[:_TEXT_MAX] and delivery.worker is worker:
                return delivery
        record.deliveries.append(Delivery(attempt[:_TEXT_MAX], retries, worker, when, when, record.offsets[-1], 0))
        if len(record.deliveries) > _DELIVERIES_MAX:
            del record.deliveries[next((at for at, each in enumerate(record.deliveries) if at and each.end), 1)]
        return record.deliveries[-1]

    def _apply_event(self, record: TaskRecord, delivery: Delivery, event: Event, when: float) -> None:
        details = event.coord
        if delivery.end:  # ignore events after the end, such as `task-rejected` after `task-failed`
            return
        delivery.last, delivery.last_offset = when, record.offsets[-1]
        if event.type == RECEIVED:
            arguments = " ".join(str(each) for each in (event.args, event.kwargs) if each not in (None, "", "()", "[]", "{}"))
            if record.name != WORKFLOW_TASK or event.name == WORKFLOW_TASK:
                record.arguments, record.entry = arguments[:_TEXT_MAX], details.entry[:_TEXT_MAX]
            record.workflow = details.workflow[:_TEXT_MAX] if details.workflow != record.id else ""
            delivery.acks_late, delivery.locks = details.acks_late, details.locks
            delivery.redelivered, delivery.rate_limit = details.redelivered, details.rate_limit[:_TEXT_MAX]
            delivery.sent, delivery.endless_debounce = (
                details.sent if 0 < details.sent < SECONDS_MAX else 0,
                details.endless_debounce,
            )
            delivery.due = max(details.sent if 0 < details.sent < when else when, _eta_of(event))
        elif event.type == STARTED:
            delivery.started, delivery.process = when, details.process
        else:
            delivery.end, delivery.details = sys.intern(event.type), _truncate_details(details)
            delivery.exception, delivery.flag = (event.exception or "")[:_TEXT_MAX], bool(event.requeue or event.expired)
            delivery.runtime = event.runtime if event.runtime is not None and 0 <= event.runtime < _YEAR_S else None
            self._count_duplicate(record, delivery)

    def _count_duplicate(self, record: TaskRecord, delivery: Delivery) -> None:
        """Count a message that was not run as a duplicate of the task that did its work."""
        details = delivery.details
        is_served = delivery.end in ("task-succeeded", IGNORED) or not details.waits_for
        if not (details.not_run and details.other and is_served) or details.comes_again:
            return
        if details.waits_for and not details.waits_for.endswith("/lock"):
            return  # The task was skipped because a concurrency limit was reached, so it is not a duplicate of the other task.
        other = self.tasks.get(details.other)
        if other is None:
            other = self.tasks[details.other] = TaskRecord(details.other, record.name, key=record.key)
        other.duplicates, other.last_duplicate, other.ended = other.duplicates + 1, delivery.last, None
        if other is not record:
            other.duplicate_ids = (*other.duplicate_ids, record.id)[-_DUPLICATES_MAX:]

    def _drop_oldest(self) -> None:
        self.arrivals.drop_oldest()
        if len(self.workers) > _WORKERS_MAX:
            self.workers = dict(sorted(self.workers.items(), key=lambda item: item[1].last)[-_WORKERS_MAX // 2 :])
        if (excess := len(self.tasks) - TASKS_MAX) <= 0:
            return
        ended = (record for record in self.tasks.values() if all(each.end for each in record.deliveries[-1:]))
        for record in list(islice(ended, excess)):
            del self.tasks[record.id]
            self.since = max([self.since, *(each.last for each in record.deliveries)])
        for task_id in list(islice(self.tasks, len(self.tasks) - TASKS_MAX)):
            del self.tasks[task_id]


class _SentCalls(TopicIndex):
    """Reads the topic on which publishers record their calls, into the `arrivals` of a history."""

    def __init__(self, history: History) -> None:
        super().__init__(_SENT_EVENTS_MAX)
        self._history, self._arrivals = history, history.arrivals

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        if (event := _parse_event(payload, _decode_sent)) is None:
            return
        texts = event.name, event.queue, event.project, event.caller, event.hostname, event.error
        sent = Sent(_time_of(event, published), published, event.is_declared, *[(text or "")[:_TEXT_MAX] for text in texts])
        ids = event.uuids if sent.at > self._history.since else ()  # a worker's events from before that may be missing
        tasks = self._history.tasks
        self._arrivals.add(sent, (id[:_TEXT_MAX] for id in ids if not (id in tasks and tasks[id].deliveries)))

    def _drop_oldest(self) -> None:
        self._arrivals.drop_oldest()


_YEAR_S = 366 * 86_400.0


def _time_of(event: Event, published: float) -> float:
    """Return the worker's time of the event, if that is plausible.  The event may have waited in its buffer."""
    return event.timestamp if published - _YEAR_S < event.timestamp < published else published


def _eta_of(event: Event) -> float:
    with contextlib.suppress(ValueError, OverflowError, OSError):
        if event.eta:
            return min(datetime.fromisoformat(event.eta).timestamp(), time() + 100 * _YEAR_S)
    return 0


def _truncate_details(details: Details) -> Details:
    """Return what the index keeps of the details of an end."""
    if not details.not_run:
        return _NO_DETAILS
    texts = details.waits_for[:1_000], details.other[:_TEXT_MAX], details.reason[:_TEXT_MAX]
    return Details(not_run=True, comes_again=details.comes_again, waits_for=texts[0], other=texts[1], reason=texts[2])
