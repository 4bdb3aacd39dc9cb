"""The workers, the broker and the queues of each app, as its workers report them, and what is wrong with these."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from coord_celery.config.project import Project
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, START_A_WORKER, Kind, Level, Problem, ago, first_names
from coord_celery.watching.monitoring.snapshot import Snapshot, Worker
from coord_celery.watching.reports.queues import MEASURE_S, QUEUES_MAX, REFRESH_S, AppReport, QueueReport
from coord_celery.worker.membership import BUSY, DISCONNECTED, IDLE, MORE_QUEUES, WorkerInfo
from coord_core.text import command_line, plural

#: A report counts for this many seconds while its app has a worker that would renew it, and otherwise for `_JUST_MEASURED_S`.
STALE_S = 2.5 * REFRESH_S
_JUST_MEASURED_S = 3 * MEASURE_S
#: A worker may take this many seconds to connect to its broker.
CONNECTING_S = 10.0


@dataclass(frozen=True, slots=True)
class Queue:
    name: str
    #: The workers that consume it now.  They may belong to another app with the same broker.
    workers: Sequence[WorkerInfo]
    #: None: its length is not known.
    report: QueueReport | None
    #: Whether it may have other consumers: the broker counts some, a worker is silent, or one has more queues than it can list.
    may_have_others: bool

    @property
    def has_worker(self) -> bool:
        return bool(self.workers) or self.may_have_others

    @property
    def stalled_s(self) -> float:
        """For how long it has had messages without getting shorter."""
        if self.report is None or not self.report.messages:
            return 0.0
        return max(0.0, time.time() - self.report.moved_at)


@dataclass(frozen=True, slots=True)
class App:
    name: str
    workers: Sequence[Worker]
    #: None: no worker reports at the moment.
    report: AppReport | None
    queues: Sequence[Queue]

    @property
    def active(self) -> Sequence[WorkerInfo]:
        """The workers that are neither silent nor shutting down."""
        return _active(self.workers)

    @property
    def disconnected(self) -> Sequence[WorkerInfo]:
        cutoff = time.time() - CONNECTING_S
        return [worker for worker in self.active if worker.activity == DISCONNECTED and worker.activity_since < cutoff]

    @property
    def is_broker_up(self) -> bool | None:
        """Whether the workers can use the broker; None if that is not known."""
        if self.report and self.report.broker_error:
            return False
        if self.active and len(self.disconnected) == len(self.active):
            return False
        if self.report is None:
            return None
        return True


def apps_of(snapshot: Snapshot) -> list[App]:
    names = snapshot.reports.keys() | {worker.app for worker in snapshot.workers}
    return [_build_app(name, snapshot) for name in sorted(names)]


def _active(workers: Sequence[Worker]) -> list[WorkerInfo]:
    infos = [worker.info for worker in workers if worker.info is not None and not worker.is_silent]
    return [info for info in infos if not info.is_stopping]


def _silent(workers: Sequence[Worker]) -> list[WorkerInfo]:
    infos = [worker.info for worker in workers if worker.info is not None and worker.is_silent]
    return [info for info in infos if not info.is_stopping]


def _build_app(name: str, snapshot: Snapshot) -> App:
    workers = [worker for worker in snapshot.workers if worker.app == name]
    report = _current_report(name, workers, snapshot)
    consumers = _consumers_by_queue(workers, snapshot)
    has_unlisted_consumers = MORE_QUEUES in consumers or snapshot.has_more_workers
    of_silent_workers = {queue for info in _silent(workers) for queue in info.queues}

    queue_reports = {}
    if report and not report.broker_error:
        queue_reports = {queue.name: queue for queue in report.queues if queue.is_measured}

    queues = []
    for queue_name in _queue_names(workers, snapshot.reports.get(name)):
        queue_report = queue_reports.get(queue_name)
        broker_counts_consumers = queue_report is not None and queue_report.consumers != 0
        may_have_others = has_unlisted_consumers or broker_counts_consumers or queue_name in of_silent_workers
        queues.append(Queue(queue_name, consumers.get(queue_name, ()), queue_report, may_have_others))
    return App(name, workers, report, queues)


def _current_report(app_name: str, workers: Sequence[Worker], snapshot: Snapshot) -> AppReport | None:
    """Return the app's report, unless it is stale."""
    report = snapshot.reports.get(app_name)
    is_renewed = any(worker.info is not None for worker in workers)
    valid_s = STALE_S if is_renewed else _JUST_MEASURED_S
    if report is not None and report.at > snapshot.taken_at - valid_s:
        return report
    return None


def _consumers_by_queue(workers: Sequence[Worker], snapshot: Snapshot) -> dict[str, list[WorkerInfo]]:
    """Return the active consumers of each queue: an app's `workers`, and those of other apps with the same broker."""
    if not workers:
        return {}

    project = Project.of_owner(workers[0].owner)
    project_workers = [worker for worker in snapshot.workers if not project.differs_from(Project.of_owner(worker.owner))]
    workers_by_id = {info.id: info for info in _active([*workers, *project_workers])}

    consumers: dict[str, list[WorkerInfo]] = {}
    for info in workers_by_id.values():
        for queue in info.queues:
            consumers.setdefault(queue, []).append(info)
    return consumers


def _queue_names(workers: Sequence[Worker], last_report: AppReport | None) -> list[str]:
    """Return the queues that the workers consume, and those of the last report, even if it is stale."""
    names: set[str] = set()
    if last_report is not None:
        names.update(queue.name for queue in last_report.queues)
    for info in (*_active(workers), *_silent(workers)):
        names.update(info.queues)
    return sorted(names - {MORE_QUEUES})


def check_broker(app: App, namespace: str) -> Iterator[Problem]:
    if app.is_broker_up is False:
        if app.report and app.report.broker_error:
            statement = f"The broker of {app.name} is down or refuses work"
            cause = f"The error is {app.report.broker_error}"
        else:
            statement = f"No worker of {app.name} is connected to the broker"
            cause = "Their logs have the error"
        to_do = f"{cause}. Check that the broker runs and has memory left, and that the workers can reach it and log in"
        yield Problem("error", Kind.BROKER, statement, to_do, namespace, about="workers")
        return

    for queue in app.report.down_queues if app.report else ():
        statement = f"The broker of {app.name} does not take the waiting tasks of the queue {queue}"
        to_do = (
            "The queue is missing, full or without its nodes, or the workers may not write to it. A worker's log has the error. "
            "The tasks run when the queue is back"
        )
        yield Problem("error", Kind.BROKER, statement, to_do, namespace, about="workers", subject=queue)

    for worker in app.disconnected:
        statement = f"The worker {worker.name} has had no connection to the broker for {ago(worker.activity_since)}"
        yield Problem("warning", Kind.BROKER, statement, "Its log has the error", namespace, about="workers")


def check_queues(app: App, namespace: str, *, is_starving: bool) -> Iterator[Problem]:
    """Report queues without a worker, and backlogs.

    `is_starving`: no worker has started a periodic task in time.  A backlog is then a warning at once, so that it ranks above
    the problem of that task.
    """
    for queue in app.queues:
        report = queue.report
        if report is None or not report.messages:
            if app.workers and not queue.has_worker:
                yield _no_worker_problem(queue, app, namespace)
        elif not queue.has_worker:
            yield _no_worker_problem(queue, app, namespace)
        elif report.filled_at < time.time() - LATE_S:
            yield _backlog_problem(queue, report, app, namespace, is_urgent=is_starving)


def _no_worker_problem(queue: Queue, app: App, namespace: str) -> Problem:
    statement = f"The queue {queue.name} has no worker"
    to_do = f"Start one: `{command_line('celery -A APP worker', options={'-Q': queue.name})}`"

    # The queue has no active worker, so a worker that still lists it is shutting down.
    for worker in app.workers:
        info = worker.info
        if info is not None and queue.name in info.queues:
            delay = f", and waits for {info.long_task.name}" if info.long_task else ""
            to_do = f"{info.name} shuts down{delay}. {to_do}"
            break

    level: Level
    if queue.report is None:
        level = "warning"
    elif queue.report.messages:
        statement += f": {plural(queue.report.messages, 'message waits', 'messages wait')}"
        level = "error" if queue.stalled_s >= LATE_S else "warning"  # until then, the worker may be restarting
    else:
        level = "notice"
        to_do = f"It is empty now. {to_do}"
    return Problem(level, Kind.QUEUE_WITHOUT_WORKER, statement, to_do, namespace, about="workers", subject=queue.name)


def _backlog_problem(queue: Queue, report: QueueReport, app: App, namespace: str, *, is_urgent: bool) -> Problem:
    backlog = f"{plural(report.messages, 'message waits', 'messages wait')} in the queue {queue.name}"
    if queue.stalled_s >= LATE_S and _are_idle(queue.workers):
        statement = f"{backlog}, and its workers take none"
        to_do = "They may have lost the broker, hang, or keep as many tasks with an ETA or a `rate_limit` as they may. Restart them"
        return Problem("error", Kind.QUEUE_STALLED, statement, to_do, namespace, about="workers", subject=queue.name)

    if _are_busy(queue.workers):
        statement = f"{backlog}, and its workers are busy"
    else:
        statement = f"{backlog}, which was last empty {ago(report.filled_at)} ago"

    to_do = "Start more workers, or give long tasks a queue of their own"
    silent_names = [worker.name for worker in _silent(app.workers) if queue.name in worker.queues]
    if silent_names:
        to_do = f"Check whether {first_names(silent_names)} still runs"
    long_tasks = [worker.long_task for worker in queue.workers if worker.long_task]
    if long_tasks:
        longest = min(long_tasks, key=lambda task: task.since)
        to_do = f"{longest.name} has run for {ago(longest.since)}. {to_do}"

    unused_workers = (worker.name for worker in app.active if not worker.queues)
    if unused := next(unused_workers, None):
        statement += f". {unused} consumes no queue"
        command = command_line("celery -A APP control add_consumer", queue.name, options={"-d": unused})
        to_do = f"Give it this one: `{command}`. {to_do}"

    level = _backlog_level(queue, report, is_urgent=is_urgent)
    return Problem(level, Kind.BACKLOG, statement, to_do, namespace, about="workers", subject=queue.name)


def _backlog_level(queue: Queue, report: QueueReport, *, is_urgent: bool) -> Level:
    if is_urgent or report.behind_from:
        return "warning"
    if report.filled_at < time.time() - LONG_S:
        return "warning"
    return "notice"


def _are_idle(workers: Sequence[WorkerInfo]) -> bool:
    """Whether there are workers, and each has been idle or disconnected for longer than it takes to connect."""
    if not workers:
        return False
    if any(worker.activity_since > time.time() - CONNECTING_S for worker in workers):
        return False
    return all(worker.activity in (IDLE, DISCONNECTED) for worker in workers)


def _are_busy(workers: Sequence[WorkerInfo]) -> bool:
    """Whether there are connected workers, and all of them are busy."""
    activities = {worker.activity for worker in workers}
    return activities - {DISCONNECTED} == {BUSY}


def check_presence(app: App, namespace: str) -> Iterator[Problem]:
    if not app.workers:
        statement = f"No worker of {app.name} is connected to coord"
        yield Problem("warning", Kind.NO_WORKER, statement, START_A_WORKER, namespace, about="workers")


def check_coverage(app: App, namespace: str) -> Iterator[Problem]:
    """Report what could not be checked."""
    if silent_names := sorted(worker.name for worker in _silent(app.workers)):
        statement = f"coord has no sign of life from {first_names(silent_names)}"
        to_do = "A worker that is cut off, was killed, or has shut down while coord was down stays listed until its session expires"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, about="workers")

    unregistered = [worker for worker in app.workers if worker.info is None]
    if unregistered:
        verb = "reports" if len(unregistered) == 1 else "report"
        statement = f"{plural(len(unregistered), 'worker')} of {app.name} {verb} nothing"
        to_do = "Failures and missed periodic tasks may be missing here. Unless such a worker is just starting, read its log"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, about="workers")

    unmeasured = _describe_unmeasured_queues(app)
    if app.workers and app.is_broker_up is None:
        statement = f"The broker and the queues of {app.name} are not known"
        to_do = "No worker has measured them lately. `celery -A APP coord why` asks the broker itself"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, about="workers")
    elif app.is_broker_up and unmeasured:
        statement = f"The length of {unmeasured} is not known"
        to_do = f"Workers measure up to {QUEUES_MAX} queues, every {MEASURE_S:g} s. At the level debug, they log why they cannot"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, about="workers")

    if any(MORE_QUEUES in worker.queues for worker in app.active):
        statement = f"It is not known whether each queue of {app.name} has a worker"
        to_do = "A worker has more queues than it can list"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, about="workers")


def _describe_unmeasured_queues(app: App) -> str:
    """Return a phrase for the queues whose length is not known; "" if there are none."""
    for queue in app.queues:
        if queue.report is None:
            return f"the queue {queue.name}"
    if app.report and app.report.is_cut:
        return f"some queues of {app.name}"
    return ""
