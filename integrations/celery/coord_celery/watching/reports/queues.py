"""The report of an app: the lengths of its queues, and the limits that its tasks declare.

The lengths are the same for all workers.  So only the worker that has the dispatcher (`waiting/task_dispatcher.py`) measures them,
over a broker connection of its own.  It also measures queues that no worker consumes.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Any

import click
import msgspec
from celery import Celery
from msgspec.structs import replace

from coord_celery.brokers import connections
from coord_celery.brokers.redis.adapter.full import warn_full
from coord_celery.cluster.paths import app_path, task_prefixes
from coord_celery.definition.limit import fill_s, limits_of, rate_text, root_of
from coord_celery.throttled_log import ThrottledLog
from coord_celery.watching.reports.outcomes import text_of
from coord_celery.watching.reports.queue_lengths import Length, QueueLengths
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
    #: The name and the `debounce` of the first `LIMITS_MAX` debounced tasks that have no `max_wait`.
    endless_debounces: tuple[tuple[str, Seconds], ...] = ()
    server: ServerReport = ServerReport()
    #: The queues for which the broker does not take the dispatcher's tasks; at most `QUEUES_MAX`.
    down_queues: tuple[str, ...] = ()
    #: The worker's option `-A`, for the commands that pages offer; "" if it had none.
    module: str = ""

    def last_empty(self, queue: QueueReport) -> float:
        """Return when one of the queues was last known to be empty."""
        is_length_known = queue.is_measured and not self.broker_error
        if is_length_known and not queue.messages:
            return self.at
        return queue.empty_at

    @classmethod
    def decode(cls, content: bytes) -> AppReport | None:
        try:
            return msgspec.json.decode(content, type=cls)
        except msgspec.MsgspecError, UnicodeError:
            return None


def report_path(app_name: str | None) -> str:
    return app_path(app_name, "report")


def given_module() -> str:
    """Return the option `-A` of the `celery` command that this thread runs; "" if there is none."""
    context = click.get_current_context(silent=True)
    module = None if context is None else context.find_root().params.get("app")
    return module if isinstance(module, str) else ""


class QueueMeter:
    """Measures the queues of an app.  It connects at the first use, and again after an error."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._lengths: QueueLengths | None = None

    def measure(self, former: AppReport | None, workers: Sequence[WorkerInfo]) -> AppReport:
        """Return the report that follows `former`.  `workers`: those of the app."""
        now = round(time.time(), 1)
        report = AppReport(since=now, at=now, module=self._app.coord_module, limits=tuple(_limits_of(self._app))[:LIMITS_MAX])
        report = replace(report, endless_debounces=tuple(_endless_debounces_of(self._app))[:LIMITS_MAX])
        known = {}
        if former is not None:
            known = {queue.name: replace(queue, empty_at=former.last_empty(queue)) for queue in former.queues}
            report = replace(report, server=former.server, since=former.since, down_queues=former.down_queues)

        consumed = _consumed_queues(workers)
        names = list(dict.fromkeys([*sorted(consumed), *known, *self._declared()]))
        was_connected = self._lengths is not None
        lengths: dict[str, Length | None] = dict.fromkeys(names[:QUEUES_MAX])
        try:
            broker = self._connect()
            for name in lengths:
                if name in consumed or not broker.creates_queues:
                    lengths[name] = broker.measure(name)
        except Exception as error:  # noqa: BLE001 - each transport has its own
            self.close()
            if was_connected:  # only this connection may be broken
                return self.measure(former, workers)
            logger.debug("the lengths of the queues are not known: %r", error)
            # Only the type: the text may have the broker's password.
            error_type = type(error.__cause__ or error).__name__
            return replace(report, broker_error=error_type, queues=tuple(known.values()))

        queues = []
        for name in sorted(lengths):
            queue = _following(known.get(name, QueueReport(name)), lengths[name], now, has_worker=name in consumed)
            if _is_in_use(queue, now):
                queues.append(queue)

        server = _ask_server(broker.connection, report.server, now)
        return replace(report, queues=tuple(queues), is_cut=len(names) > QUEUES_MAX, server=server)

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


def _consumed_queues(workers: Sequence[WorkerInfo]) -> set[str]:
    names = set[str]()
    for worker in workers:
        if not worker.is_stopping:
            names.update(worker.queues)
    return names - {MORE_QUEUES}


def _is_in_use(queue: QueueReport, now: float) -> bool:
    """Return whether a queue has messages, or has had a worker within `QUEUE_KEPT_S`."""
    has_worker = queue.left_at == 0
    if queue.messages or has_worker:
        return True
    return queue.left_at is not None and queue.left_at > now - QUEUE_KEPT_S


def _ask_server(connection: Any, former: ServerReport, now: float) -> ServerReport:
    if connections.driver_of(connection) != "redis":
        return former
    try:
        with connection.default_channel.conn_or_acquire() as client:
            info = client.info()
        run_id = text_of(info["run_id"])
        evicted_keys = int(info["evicted_keys"])
    except Exception:  # noqa: BLE001 - a proxy or an ACL may refuse the command
        return former

    report = replace(former, run_id=run_id, evicted_keys=evicted_keys)
    if former.run_id not in ("", run_id):
        return replace(report, restarted_at=now)
    if former.run_id == run_id and evicted_keys > former.evicted_keys:
        return replace(report, evicted_at=now)
    return report


def _following(former: QueueReport, length: Length | None, now: float, *, has_worker: bool) -> QueueReport:
    """Return the report of a queue that follows `former`.  `length`: None if it is not known."""
    messages, consumers = length or (0, 0)
    left_at = former.left_at
    if has_worker or consumers:
        left_at = 0
    elif left_at == 0:
        left_at = now

    report = QueueReport(former.name, messages, consumers, left_at=left_at, is_measured=length is not None)
    if not messages:
        return report

    filled_at = former.filled_at or now
    moved_at = former.moved_at or now
    if messages < former.messages:
        moved_at = now
    is_behind = now - moved_at >= BEHIND_S

    samples = former.samples
    next_sample_at = filled_at + len(samples) * _SAMPLE_S
    if len(samples) < _SAMPLES_MAX and now >= next_sample_at:
        samples += (messages,)
        if _keeps_rising(samples):
            is_behind = True

    behind_from = former.behind_from
    if messages <= _CAUGHT_UP_SHARE * behind_from:
        behind_from = 0
    elif is_behind and not behind_from:
        behind_from = messages
    return replace(
        report, filled_at=filled_at, moved_at=moved_at, empty_at=former.empty_at, behind_from=behind_from, samples=samples
    )


def _keeps_rising(samples: Sequence[int]) -> bool:
    last_steps = list(pairwise(samples))[-_RISES:]
    if len(last_steps) < _RISES:
        return False
    return all(later > earlier for earlier, later in last_steps)


def declared_queues(app: Celery) -> Iterator[str]:
    """Yield the queues in the app's settings and tasks.  Those that only a call or a routing function names are not known."""
    routes = list(_static_routes(app.conf.task_routes or ()))
    for entry in app.conf.beat_schedule.values():
        options = entry.get("options") if isinstance(entry, Mapping) else entry.options
        routes.append(options)

    # A route is either a mapping of options, or only the queue.
    queues = [route.get("queue") if isinstance(route, Mapping) else route for route in routes]
    queues += list(app.amqp.queues.values())
    queues += [getattr(task, "queue", None) for task in list(app.tasks.values())]

    for queue in queues:
        name = getattr(queue, "name", queue)
        if not name or not isinstance(name, str):
            continue
        if not getattr(queue, "auto_delete", False):
            yield name


def _static_routes(routers: Any) -> Iterator[Any]:
    """Yield the routes of `task_routes`.  A router is a mapping, a list of pairs of a pattern and a route, or a function."""
    if not isinstance(routers, list | tuple):
        routers = [routers]
    for router in routers:
        if isinstance(router, list | tuple):
            yield from (pair[1] for pair in map(tuple, router) if len(pair) == 2)
        elif isinstance(router, Mapping):
            yield from router.values()


def _endless_debounces_of(app: Celery) -> Iterator[tuple[str, float]]:
    for name, task in sorted(app.tasks.items()):
        options: Any = getattr(task, "coord_options", None)
        if getattr(options, "debounce", None) and not options.max_wait:
            yield text_of(name), options.debounce


def _limits_of(app: Celery) -> Iterator[LimitReport]:
    """Yield the app's shared limits, and then those that tasks have in their own options."""
    options_by_task = {}
    for name, task in sorted(app.tasks.items()):
        if hasattr(task, "coord_options"):
            options_by_task[text_of(name)] = task.coord_options

    yield from _shared_limits(app, options_by_task)
    yield from _task_limits(options_by_task)


def _shared_limits(app: Celery, options_by_task: Mapping[str, Any]) -> Iterator[LimitReport]:
    for path, limit in sorted(limits_of(app).items()):
        tasks = []
        for name, options in options_by_task.items():
            if any(root_of(task_limit) == path for task_limit in options.limits):
                tasks.append(name)

        yield LimitReport(
            name=path[1:],
            path=path,
            is_shared=True,
            limit=int(limit.limit or 0),
            rate=str(limit.rate_limit or ""),
            has_keys=limit.key is not None,
            fill_s=fill_s(limit),
            tasks=tuple(tasks[:_TASKS_MAX]),
        )


def _task_limits(options_by_task: Mapping[str, Any]) -> Iterator[LimitReport]:
    for name, options in options_by_task.items():
        size = getattr(options, "limit", None)
        rate = getattr(options, "rate_limit", None)
        if size is None and not rate:
            continue

        _, permits_prefix = task_prefixes(name)
        fixed_size = size if isinstance(size, int) else 0
        yield LimitReport(
            name=name,
            path=permits_prefix.removesuffix("/"),
            limit=fixed_size,
            rate=rate_text(rate),
            has_keys=options.key is not None or options.rules.key_names != (),
            tasks=(name,),
        )


def _measure(meter: QueueMeter, app: Celery, client: Client) -> tuple[AppReport | None, AppReport]:
    """Return the stored report, and the one that follows it."""
    members = client.group(app_path(app.main, "workers")).members()
    stored = client.value(report_path(app.main)).get()
    former = None if stored is None else AppReport.decode(stored.value)
    decoded = (WorkerInfo.decode(member.metadata) for member in members)
    workers = [worker for worker in decoded if worker is not None]
    return former, meter.measure(former, workers)


def measure_once(app: Celery, client: Client) -> AppReport:
    """Return a new report without storing it.  If only this machine cannot reach the broker, return that of the workers."""
    with closing(QueueMeter(app)) as meter:
        former, report = _measure(meter, app, client)
    if former is None or not report.broker_error:
        return report

    is_former_recent = former.at > report.at - 2 * REFRESH_S
    if is_former_recent and not former.broker_error:
        return former
    return report


def _is_up_to_date(stored: AppReport | None, report: AppReport) -> bool:
    """Return whether the stored report is recent, and differs from the new one only in its time."""
    if stored is None:
        return False
    is_recent = 0 <= report.at - stored.at < REFRESH_S
    return is_recent and replace(report, at=stored.at) == stored


class BrokerUnavailable(Exception):
    """The broker has told no lengths.  The message is the `broker_error` of the report."""


class QueueWatch(Watch):
    """Stores the app's report.  `down_queues` returns `AppReport.down_queues`."""

    def __init__(self, app: Celery, client: Client, *, down_queues: Callable[[], list[str]] = list) -> None:
        super().__init__(thread_name="coord-queues", job="measure the queues", interval_s=MEASURE_S)
        self._app = app
        self._client = client
        self._meter = QueueMeter(app)
        self._down_queues = down_queues

    def check(self) -> None:
        """Measure the queues, and store the report if it has changed.  Raises `BrokerUnavailable` and the errors of the cluster."""
        former, report = _measure(self._meter, self._app, self._client)
        report = replace(report, down_queues=tuple(self._down_queues()[:QUEUES_MAX]))
        if self._stopping.is_set():  # the next dispatcher may have stored a newer one
            return
        if not _is_up_to_date(former, report):
            self._client.value(report_path(self._app.main)).set(msgspec.json.encode(report), APP_KEPT_S)
        if report.broker_error == "OutOfMemoryError":  # no other worker could measure them either
            warn_full()
        elif report.broker_error:
            raise BrokerUnavailable(report.broker_error)

    def _run(self, log: ThrottledLog, on_failure: Callable[[], None]) -> None:
        with closing(self._meter):
            super()._run(log, on_failure)
