"""Records a publisher's calls: those that it has sent, and those that it has not sent because another task had their key.
The same thread records the log messages of a worker's processes (`logs.py`).

A call must not wait for a write.  So a thread publishes them, at most once a second, and the last ones when the program exits.
A pool process leaves out its last ones, or one that is replaced after each task would attach to its session only for that.
They are only informational: if the cluster does not answer, or the process is killed, they are lost.

The thread lasts as long as the process.  gevent and eventlet give each thread that waits an event loop, and never close its files.
"""

import atexit
import contextlib
import logging
import socket
import time
from collections import Counter, defaultdict
from queue import Empty
from typing import NamedTuple
from weakref import WeakSet

from msgspec import Struct
from msgspec.structs import asdict

from coord_celery.cluster.link import AppLink, ProcessConnection, Role
from coord_celery.events.details import DUPLICATE, LOGGED, LOGS_TOPIC, SENT, SENT_TOPIC, Details
from coord_celery.events.records import Event, encode, identify, in_batches
from coord_core import errors
from coord_core.client.for_plugins import own_topic
from coord_core.system import forks
from coord_core.system.greenlets import RLock, SimpleQueue, Thread, start_thread

logger = logging.getLogger("coord.celery")

PAUSE_S = 1.0
#: How long a program that exits waits for the last write.
EXIT_S = 1.0
#: Between two writes: the maximum numbers of tasks whose duplicates are counted, of routes, and of sent calls on each route.
TASKS_MAX, ROUTES_MAX, SENT_MAX = 1_000, 100, 100
#: The same for the sources of log messages.
SOURCES_MAX = 20
#: What the topics of sent calls and of log messages keep.
SENT_BYTES, SENT_AGE_S = 64 * 2**20, 86_400.0


class Route(Struct, frozen=True):
    """What sent calls have in common."""

    name: str
    queue: str
    #: The task that has made the calls, if any.
    caller: str
    #: Whether the publisher's app has the task.  If not, it may be that of a service without the plugin.
    is_declared: bool
    #: The type of the exception, if the calls could not be sent.  Its text may have the broker's password.
    error: str = ""


class LogSource(Struct, frozen=True):
    """What log messages have in common."""

    #: The task that was running, if any.
    name: str
    logger: str
    #: Tells the statements of a logger apart.
    place: str
    is_error: bool


class _OriginalTask(NamedTuple):
    """The task that has the key."""

    name: str
    key: str
    task_id: str
    #: The beat entry that made the call, if any.
    entry: str


class Calls:
    """The calls of this process that are not recorded yet."""

    def __init__(self) -> None:
        self._reset()
        forks.in_child(self._reset)

    def _reset(self) -> None:
        self._duplicates = Counter[tuple[AppLink, _OriginalTask]]()
        self._sent = dict[tuple[AppLink, Route], Event]()
        self._logged = dict[tuple[AppLink, LogSource], Event]()
        self._has_topic = defaultdict[str, WeakSet[ProcessConnection]](WeakSet)
        # The lock is reentrant, because a signal handler may publish a task.
        self._counting = RLock()
        #: An item in `_work` wakes the thread.  An item in `_stopping` cuts its pause short and makes it exit.
        self._work, self._stopping = SimpleQueue[None](), SimpleQueue[None]()
        self._thread: Thread | None = None

    def add_duplicate(self, link: AppLink, name: str, key: str, task_id: str, entry: str = "") -> None:
        """Count a call of the task `name` that was not sent because of the task with this id."""
        if not (task_id and link.settings.events_topic):
            return
        place = link, _OriginalTask(name, key, task_id, entry)
        with contextlib.suppress(RuntimeError), self._counting:  # no thread can be started
            self._wake()
            if place in self._duplicates or len(self._duplicates) < TASKS_MAX:
                self._duplicates[place] += 1

    def add_sent(self, link: AppLink, route: Route, task_id: str) -> None:
        """The broker has taken a call, or its route has an error."""
        with contextlib.suppress(RuntimeError), self._counting:
            self._wake()
            if (link, route) not in self._sent and len(self._sent) < ROUTES_MAX:
                self._sent[link, route] = _event(SENT, **asdict(route), project=str(link.settings.project), uuids=[])
            if (event := self._sent.get((link, route))) is not None and len(event["uuids"]) < SENT_MAX:
                event["uuids"].append(task_id)

    def add_logged(self, link: AppLink, source: LogSource, text: str) -> None:
        with contextlib.suppress(RuntimeError), self._counting:
            self._wake()
            if (link, source) not in self._logged and len(self._logged) < SOURCES_MAX:
                self._logged[link, source] = _event(LOGGED, **asdict(source), text=text, count=0)
            if (event := self._logged.get((link, source))) is not None:
                event["count"] += 1

    def stop(self) -> None:
        """Record what is left, for at most `EXIT_S`.  Nobody would close an attachment that a pool process is just opening."""
        forks.generation()  # This call resets the object in a child process that was forked without running the at-fork hooks.
        if self._thread is not None:
            self._stopping.put(None)
            self._work.put(None)
            self._thread.join(EXIT_S)

    def _wake(self) -> None:
        if self._thread is None:
            self._thread = start_thread(self._run, "coord-calls")
        if not (self._duplicates or self._sent or self._logged):
            self._work.put(None)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._work.get()
            with contextlib.suppress(Empty):
                self._stopping.get(timeout=PAUSE_S)
                is_last = True
            self._publish(is_last=is_last)

    def _publish(self, *, is_last: bool) -> None:
        with self._counting:
            duplicates, sent, self._duplicates, self._sent = self._duplicates, self._sent, Counter(), {}
            logged, self._logged = self._logged, {}
        events = defaultdict[tuple[AppLink, str], list[Event]](list)
        for (link, task), count in duplicates.items():
            details = Details(key=task.key, entry=task.entry).field()
            events[link, ""].append(_event(DUPLICATE, uuid=task.task_id, name=task.name, count=count, **details))
        for (link, _), event in sent.items():
            events[link, SENT_TOPIC].append(event)
        for (link, _source), event in logged.items():
            events[link, LOGS_TOPIC].append(event)
        for (link, suffix), own in events.items():
            # Not `link.client()`: that would open a new session if the program has closed its own meanwhile.
            if (connection := link.open_connection) is None or (is_last and link.role is Role.POOL_PROCESS):
                continue
            try:
                topic = own_topic(connection.client().topic(connection.settings.events_topic + suffix))
                if suffix and connection not in self._has_topic[suffix]:
                    topic.create(max_bytes=SENT_BYTES, max_age=SENT_AGE_S)
                    self._has_topic[suffix].add(connection)
                for batch in in_batches(map(encode, own)):
                    topic.publish_all(batch)
            except (errors.CoordError, OSError, RuntimeError) as error:  # the last: a program that exits cannot start threads
                logger.debug("%d events about calls may be lost: %s", len(own), error)


def _event(kind: str, **fields: object) -> Event:
    return identify({"type": kind, "hostname": socket.gethostname(), "timestamp": time.time(), **fields})


calls = Calls()
atexit.register(calls.stop)
