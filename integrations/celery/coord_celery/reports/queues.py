"""The report of an app: the lengths of its queues, and the limits that its tasks declare.

The lengths are the same for all workers.  So only the worker that has the dispatcher (`waiting/task_dispatcher.py`) measures them,
over a broker connection of its own.  It also measures queues that no worker consumes.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Any

import msgspec
from celery import Celery
from msgspec.structs import replace

from coord_celery import connections
from coord_celery.definition.limit import limits_of, rate_text
from coord_celery.paths import app_path, task_prefixes
from coord_celery.reports.outcomes import text_of
from coord_celery.reports.queue_lengths import Length, QueueLengths
from coord_celery.throttled_log import ThrottledLog
from coord_celery.worker.membership import MORE_QUEUES, Count, Seconds, WorkerInfo
from coord_celery.worker.watch import Watch
from coord_core import Client

logger = logging.getLogger("coord.celery")

#: How often the queues are measured, and how often an unchanged report is stored again, in seconds.
MEASURE_S, REFRESH_S = 5.0, 20.0
#: For how long an empty queue is remembered after its last worker has gone, and an app after its last worker has gone, in seconds.
QUEUE_KEPT_S, APP_KEPT_S = 86_400.0, 7 * 86_400.0
#: A queue has fallen behind if it has not got shorter for this many seconds.
BEHIND_S = 60.0
#: A queue that grows also gets a little shorter now and then.  So its length is sampled, and it has also fallen behind if that has
#: risen `_RISES` times in a row.  After the last sample, any backlog is a warning.
_SAMPLE_S, _SAMPLES_MAX, _RISES = 30.0, 10, 4
#: It has caught up when it is down to this share of the length at which it has fallen behind.
_CAUGHT_UP_SHARE = 0.75
QUEUES_MAX, LIMITS_MAX, _TASKS_MAX = 200, 200, 20


class QueueReport(msgspec.Struct, frozen=True, omit_defaults=True):
    name: str
    #: The messages that no worker has taken, and the consumers that the broker counts.  Only RabbitMQ counts them.
    messages: Count = 0
    consumers: Count = 0
    #: While it has messages: since when, and when it last got shorter.
    filled_at: Seconds = 0
    moved_at: Seconds = 0
    #: When its last worker has gone.  0: it has a worker.  None: it has never had one.
    left_at: Seconds | None = None
    #: False: its length is not known.
    is_measured: bool = True
    #: While it has messages: when it was last known to be empty.  That can be long before `filled_at`.
    empty_at: Seconds = 0
    #: Its length when it has fallen behind (`BEHIND_S`); 0 if it has not, or has caught up.
    behind_from: Count = 0
    #: Its lengths since `filled_at`, `_SAMPLE_S` apart.
    samples: tuple[Count, ...] = ()


class LimitReport(msgspec.Struct, frozen=True, omit_defaults=True):
    #: The name of a `Limit`, or of the task that has this limit in its options.
    name: str
    #: The path of its lock or semaphore.  Those of its keys are below it.
    path: str
    #: Whether it is a `Limit`.  Only these can be paused.
    is_shared: bool = False
    #: How many tasks run at a time.  0: any number, or a function decides.
    limit: Count = 0
    rate: str = ""
    has_keys: bool = False
    #: The `keep_s` of a pause.
    fill_s: Seconds = 0
    #: The first `_TASKS_MAX` tasks that have it.
    tasks: tuple[str, ...] = ()


class ServerReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """What Redis says of itself.  It loses messages in two ways."""

    run_id: str = ""
    evicted_keys: Count = 0
    #: When these two were last seen to change.
    restarted_at: Seconds = 0
    evicted_at: Seconds = 0


class AppReport(msgspec.Struct, frozen=True, omit_defaults=True):
    #: Since when all workers of the app report.
    since: Seconds
    #: When the queues were last measured.
    at: Seconds = 0
    #: The type of the error, if the broker has not answered then.  `queues` is from the last measurement that worked.
    broker_error: str = ""
    queues: tuple[QueueReport, ...] = ()
    #: Whether there are more than `QUEUES_MAX` queues.
    is_cut: bool = False
    limits: tuple[LimitReport, ...] = ()
    server: ServerReport = ServerReport()

    def last_empty(self, queue: QueueReport) -> float:
        """Return when one of the queues was last known to be empty."""
        return queue.empty_at if queue.messages or self.broker_error or not queue.is_measured else self.at

    @classmethod
    def decode(cls, content: bytes) -> "AppReport | None":
        try:
            return msgspec.json.decode(content, type=cls)
        except (msgspec.MsgspecError, UnicodeError):
            return None


def report_path(app_name: str | None) -> str:
    return app_path(app_name, "report")


class QueueMeter:
    """Measures the queues of an app.  It connects at the first use, and again after an error."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._lengths: QueueLengths | None = None

    def measure(self, former: AppReport | None, workers: Sequence[WorkerInfo]) -> AppReport:
        """Return the report that follows `former`.  `workers`: those of the app."""
        now = round(time.time(), 1)
        known = {queue.name: replace(queue, empty_at=former.last_empty(queue)) for queue in former.queues} if former else {}
        consumed = {queue for worker in workers if not worker.is_stopping for queue in worker.queues} - {MORE_QUEUES}
        since = former.since if former and all(worker.activity for worker in workers) else now
        report = AppReport(
            since, now, limits=tuple(_limits_of(self._app))[:LIMITS_MAX], server=former.server if former else ServerReport()
        )
        names = list(dict.fromkeys([*sorted(consumed), *known, *self._declared()]))
        is_new = self._lengths is None
        lengths: dict[str, Length | None] = dict.fromkeys(names[:QUEUES_MAX])
        try:
            broker = self._connect()
            for name in lengths:
                if name in consumed or not broker.creates_queues:
                    lengths[name] = broker.measure(name)
        except Exception as error:  # noqa: BLE001 - each transport has its own
            self.close()
            if not is_new:  # only this connection may be broken
                return self.measure(former, workers)
            logger.debug("the lengths of the queues are not known: %r", error)
            # Only the type: the text may have the broker's password.
            kind = type(error.__cause__ or error).__name__
            return replace(report, broker_error=kind, queues=tuple(known.values()))
        queues = (
            _following(known.get(name, QueueReport(name)), lengths[name], now, has_worker=name in consumed)
            for name in sorted(lengths)
        )
        kept = (each for each in queues if each.messages or each.left_at == 0 or (each.left_at or -math.inf) > now - QUEUE_KEPT_S)
        server = _ask_server(broker.connection, report.server, now)
        return replace(report, queues=tuple(kept), is_cut=len(names) > QUEUES_MAX, server=server)

    def close(self) -> None:
        lengths, self._lengths = self._lengths, None
        if lengths is not None:
            connections.abort(lengths.connection)

    def _declared(self) -> list[str]:
        try:
            return sorted(set(declared_queues(self._app)))
        except Exception as error:  # noqa: BLE001 - the settings can be anything
            logger.debug("the declared queues are not known: %r", error)
            return []

    def _connect(self) -> QueueLengths:
        if self._lengths is None:
            self._lengths = QueueLengths(connections.for_reading(self._app))
        connections.connect(self._lengths.connection)
        return self._lengths


def _ask_server(connection: Any, former: ServerReport, now: float) -> ServerReport:
    if connections.driver_of(connection) != "redis":
        return former
    try:
        info = connection.default_channel.client.info()
        run_id, evicted = text_of(info["run_id"]), int(info["evicted_keys"])
    except Exception:  # noqa: BLE001 - a proxy or an ACL may refuse the command
        return former
    restarted_at = now if former.run_id not in ("", run_id) else former.restarted_at
    evicted_at = now if former.run_id == run_id and evicted > former.evicted_keys else former.evicted_at
    return replace(former, run_id=run_id, evicted_keys=evicted, restarted_at=restarted_at, evicted_at=evicted_at)


def _following(former: QueueReport, length: Length | None, now: float, *, has_worker: bool) -> QueueReport:
    messages, consumers = length or (0, 0)
    left_at = former.left_at
    if has_worker or consumers:
        left_at = 0
    elif left_at == 0:
        left_at = now
    report = QueueReport(former.name, messages, consumers, left_at=left_at, is_measured=length is not None)
    if not messages:
        return report
    filled_at, moved_at, samples = former.filled_at or now, former.moved_at or now, former.samples
    if messages < former.messages:
        moved_at = now
    is_behind = now - moved_at >= BEHIND_S
    if len(samples) < _SAMPLES_MAX and now >= filled_at + len(samples) * _SAMPLE_S:
        samples += (messages,)
        is_behind |= _keeps_rising(samples)
    behind_from = former.behind_from
    if messages <= _CAUGHT_UP_SHARE * behind_from:
        behind_from = 0
    elif is_behind and not behind_from:
        behind_from = messages
    return replace(
        report, filled_at=filled_at, moved_at=moved_at, empty_at=former.empty_at, behind_from=behind_from, samples=samples
    )


def _keeps_rising(samples: Sequence[int]) -> bool:
    rises = [later > earlier for earlier, later in pairwise(samples)]
    return sum(rises[-_RISES:]) == _RISES


def declared_queues(app: Celery) -> Iterator[str]:
    """Yield the queues in the app's settings and tasks.  Those that only a call or a routing function names are not known."""
    routes = app.conf.task_routes or ()
    tables = [dict([each]) if isinstance(each, tuple) and len(each) == 2 else each for each in _flattened(routes)]
    options = [route for table in tables if isinstance(table, Mapping) for route in table.values()]
    options += [each.get("options") if isinstance(each, Mapping) else each.options for each in app.conf.beat_schedule.values()]
    queues = [each.get("queue") if isinstance(each, Mapping) else each for each in options]
    queues += [*list(app.amqp.queues.values()), *(getattr(task, "queue", None) for task in list(app.tasks.values()))]
    for queue in queues:
        name = getattr(queue, "name", queue)
        if name and isinstance(name, str) and not getattr(queue, "auto_delete", False):
            yield name


def _flattened(routes: Any) -> Iterator[Any]:
    """Yield the routers of `task_routes`.  A list among them has pairs of a pattern and a route."""
    for router in routes if isinstance(routes, list | tuple) else [routes]:
        yield from map(tuple, router) if isinstance(router, list | tuple) else [router]


def _limits_of(app: Celery) -> Iterator[LimitReport]:
    guarded = {text_of(name): task.coord_options for name, task in sorted(app.tasks.items()) if hasattr(task, "coord_options")}
    for path, limit in sorted(limits_of(app).items()):
        numbers = int(limit.limit or 0), str(limit.rate_limit or "")
        tasks = tuple(name for name, options in guarded.items() if any(each._root == path for each in options.limits))
        yield LimitReport(path[1:], path, True, *numbers, limit.key is not None, limit._fill_s, tasks[:_TASKS_MAX])
    for name, options in guarded.items():
        size, rate = getattr(options, "limit", None), getattr(options, "rate_limit", None)
        if size is not None or rate:
            path, has_keys = task_prefixes(name)[1].removesuffix("/"), options.key is not None or options._key_names != ()
            yield LimitReport(name, path, False, size if isinstance(size, int) else 0, rate_text(rate), has_keys, tasks=(name,))


def _measure(meter: QueueMeter, app: Celery, client: Client) -> tuple[AppReport | None, AppReport]:
    """Return the stored report, and the one that follows it."""
    members = client.group(app_path(app.main, "workers")).members()
    stored = client.value(report_path(app.main)).get()
    former = None if stored is None else AppReport.decode(stored.value)
    return former, meter.measure(former, list(filter(None, (WorkerInfo.decode(member.metadata) for member in members))))


def measure_once(app: Celery, client: Client) -> AppReport:
    """Return a new report without storing it.  If only this machine cannot reach the broker, return that of the workers."""
    with closing(QueueMeter(app)) as meter:
        former, report = _measure(meter, app, client)
    is_former_better = report.broker_error and former and not former.broker_error and former.at > report.at - 2 * REFRESH_S
    return former if former and is_former_better else report


class BrokerUnavailable(Exception):
    """The broker has told no lengths.  The message is the `broker_error` of the report."""


class QueueWatch(Watch):
    """Stores the app's report."""

    def __init__(self, app: Celery, client: Client) -> None:
        super().__init__(thread_name="coord-queues", job="measure the queues", interval_s=MEASURE_S)
        self._app, self._client, self._meter = app, client, QueueMeter(app)

    def check(self) -> None:
        """Measure the queues, and store the report if it has changed.  Raises `BrokerUnavailable` and the errors of the cluster."""
        former, report = _measure(self._meter, self._app, self._client)
        if self._stopping.is_set():  # the next dispatcher may have stored a newer one
            return
        if former is None or not 0 <= report.at - former.at < REFRESH_S or replace(report, at=former.at) != former:
            self._client.value(report_path(self._app.main)).set(msgspec.json.encode(report), APP_KEPT_S)
        if report.broker_error:
            raise BrokerUnavailable(report.broker_error)

    def _run(self, log: ThrottledLog, on_failure: Callable[[], None]) -> None:
        with closing(self._meter):
            super()._run(log, on_failure)
