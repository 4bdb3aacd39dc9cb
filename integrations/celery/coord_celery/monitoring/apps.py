"""The workers, the broker and the queues of each app, as its workers report them, and what is wrong with these."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from coord_celery.monitoring.problem import LATE_S, LONG_S, START_A_WORKER, Kind, Level, Problem, ago, plural
from coord_celery.monitoring.snapshot import Snapshot, Worker
from coord_celery.project import Project
from coord_celery.reports.queues import BEHIND_S, MEASURE_S, QUEUES_MAX, REFRESH_S, AppReport, QueueReport
from coord_celery.worker.membership import BUSY, DISCONNECTED, IDLE, MORE_QUEUES, WorkerInfo
from coord_core.text import command_line

#: A report counts for this many seconds while its app has a worker that would renew it, and otherwise for `_JUST_MEASURED_S`.
STALE_S, _JUST_MEASURED_S = 2.5 * REFRESH_S, 3 * MEASURE_S
#: A worker may take this many seconds to connect to its broker.
CONNECTING_S = 10.0


@dataclass(frozen=True, slots=True)
class Queue:
    name: str
    #: The workers that consume it now.  They may belong to another app with the same broker.
    workers: Sequence[WorkerInfo]
    #: None: its length is not known.
    report: QueueReport | None
    #: Whether it may have other consumers: the broker counts some, or a worker has more queues than it can list.
    may_have_others: bool

    @property
    def has_worker(self) -> bool:
        return bool(self.workers) or self.may_have_others

    @property
    def stalled_s(self) -> float:
        """For how long it has had messages without getting shorter."""
        return max(0.0, time.time() - self.report.moved_at) if self.report and self.report.messages else 0.0


@dataclass(frozen=True, slots=True)
class App:
    name: str
    workers: Sequence[Worker]
    #: None: no worker reports at the moment.
    report: AppReport | None
    queues: Sequence[Queue]

    @property
    def active(self) -> Sequence[WorkerInfo]:
        """The workers that do not shut down."""
        return _active(self.workers)

    @property
    def disconnected(self) -> Sequence[WorkerInfo]:
        latest = time.time() - CONNECTING_S
        return [each for each in self.active if each.activity == DISCONNECTED and each.activity_since < latest]

    @property
    def is_broker_up(self) -> bool | None:
        """None: that is not known."""
        if (self.report and self.report.broker_error) or (self.active and len(self.disconnected) == len(self.active)):
            return False
        return None if self.report is None else True


def apps_of(snapshot: Snapshot) -> list[App]:
    names = snapshot.reports.keys() | {worker.app for worker in snapshot.workers}
    return [_build_app(name, snapshot) for name in sorted(names)]


def _active(workers: Sequence[Worker]) -> list[WorkerInfo]:
    return [worker.info for worker in workers if worker.info is not None and not worker.info.is_stopping]


def _build_app(name: str, snapshot: Snapshot) -> App:
    own, stored = [worker for worker in snapshot.workers if worker.app == name], snapshot.reports.get(name)
    valid_s = STALE_S if any(worker.info and worker.info.activity for worker in own) else _JUST_MEASURED_S
    report = stored if stored is not None and stored.at > snapshot.taken_at - valid_s else None
    project = Project.of_owner(own[0].owner) if own else None
    others = [each for each in snapshot.workers if project is not None and not project.differs_from(Project.of_owner(each.owner))]
    consumers = dict[str, list[WorkerInfo]]()
    for info in {info.id: info for info in _active([*own, *others])}.values():
        for queue in info.queues:
            consumers.setdefault(queue, []).append(info)
    measured = {queue.name: queue for queue in report.queues if queue.is_measured} if report and not report.broker_error else {}
    names = {queue.name for queue in (stored.queues if stored else ())} | {queue for info in _active(own) for queue in info.queues}
    has_unlisted = MORE_QUEUES in consumers or snapshot.has_more_workers
    queues = [
        Queue(each, consumers.get(each, ()), found := measured.get(each), has_unlisted or bool(found and found.consumers))
        for each in sorted(names - {MORE_QUEUES})
    ]
    return App(name, own, report, queues)


def check_broker(app: App, namespace: str) -> Iterator[Problem]:
    if app.is_broker_up is False:
        if app.report and app.report.broker_error:
            statement, cause = f"The broker of {app.name} is down or refuses work", f"The error is {app.report.broker_error}"
        else:
            statement, cause = f"No worker of {app.name} is connected to the broker", "Their logs have the error"
        to_do = f"{cause}. Check that the broker runs and has memory left, and that the workers can reach it and log in"
        yield Problem("error", Kind.BROKER, statement, to_do, namespace, "workers")
        return
    for worker in app.disconnected:
        statement = f"The worker {worker.name} has had no connection to the broker for {ago(worker.activity_since)}"
        yield Problem("warning", Kind.BROKER, statement, "Its log has the error", namespace, "workers")


def check_queues(app: App, namespace: str, *, is_starving: bool) -> Iterator[Problem]:
    """`is_starving`: no worker has started a periodic task in time.  Then a backlog is a warning at once, and ranks above that."""
    for queue in app.queues:
        if not queue.has_worker and (app.workers or (queue.report and queue.report.messages)):
            yield _without_worker(queue, app, namespace)
        elif queue.report and queue.report.messages and queue.report.filled_at < time.time() - LATE_S:
            yield _with_backlog(queue, queue.report, app, namespace, is_urgent=is_starving)


def _without_worker(queue: Queue, app: App, namespace: str) -> Problem:
    statement, to_do = (
        f"The queue {queue.name} has no worker",
        f"Start one: `{command_line('celery -A APP worker -Q', queue.name)}`",
    )
    if stopping := next((each.info for each in app.workers if each.info and queue.name in each.info.queues), None):
        task = f", and waits for {stopping.long_task.name}" if stopping.long_task else ""
        to_do = f"{stopping.name} shuts down{task}. {to_do}"
    level: Level = "warning"
    if queue.report is not None and queue.report.messages:
        statement += f": {plural(queue.report.messages, 'message waits', 'messages wait')}"
        level = "error" if queue.stalled_s >= LATE_S else "warning"  # until then, it may be a restart
    elif queue.report is not None:
        level, to_do = "notice", f"It is empty now. {to_do}"
    return Problem(level, Kind.QUEUE_WITHOUT_WORKER, statement, to_do, namespace, "workers", queue.name)


def _with_backlog(queue: Queue, report: QueueReport, app: App, namespace: str, *, is_urgent: bool) -> Problem:
    waiting = f"{plural(report.messages, 'message waits', 'messages wait')} in the queue {queue.name}"
    activities, is_stalled = {worker.activity for worker in queue.workers}, queue.stalled_s >= LATE_S
    is_connecting = any(worker.activity_since > time.time() - CONNECTING_S for worker in queue.workers)
    if is_stalled and activities and activities <= {IDLE, DISCONNECTED} and not is_connecting:
        to_do = "They may have lost the broker, hang, or keep as many tasks with an ETA or a `rate_limit` as they may. Restart them"
        return Problem(
            "error", Kind.QUEUE_STALLED, f"{waiting}, and its workers take none", to_do, namespace, "workers", queue.name
        )
    to_do = "Start more workers, or give long tasks a queue of their own"
    if long := min((worker.long_task for worker in queue.workers if worker.long_task), key=lambda task: task.since, default=None):
        to_do = f"{long.name} has run for {ago(long.since)}. {to_do}"
    is_busy = BUSY in activities and activities <= {BUSY, DISCONNECTED}
    statement = (
        f"{waiting}, and its workers are busy" if is_busy else f"{waiting}, which was last empty {ago(report.filled_at)} ago"
    )
    if unused := next((worker.name for worker in app.active if worker.activity and not worker.queues), None):
        statement += f". {unused} consumes no queue"
        to_do = f"Give it this one: `{command_line('celery -A APP control add_consumer', queue.name, '-d', unused)}`. {to_do}"
    is_old = report.filled_at < time.time() - LONG_S
    is_stuck = is_busy and queue.stalled_s >= BEHIND_S  # workers of release 0.5 do not report `behind_from`
    level: Level = "warning" if any((is_urgent, is_old, is_stuck, report.behind_from)) else "notice"
    return Problem(level, Kind.BACKLOG, statement, to_do, namespace, "workers", queue.name)


def check_presence(app: App, namespace: str) -> Iterator[Problem]:
    if not app.workers:
        statement = f"No worker of {app.name} is connected to coord"
        yield Problem("warning", Kind.NO_WORKER, statement, START_A_WORKER, namespace, "workers")


def check_coverage(app: App, namespace: str) -> Iterator[Problem]:
    """Say what could not be checked."""
    silent = [worker for worker in app.workers if worker.info is None or not worker.info.activity]
    unmeasured = [queue.name for queue in app.queues if queue.report is None]
    if silent:
        statement = (
            f"{plural(len(silent), 'worker', 'workers')} of {app.name} {'reports' if len(silent) == 1 else 'report'} nothing"
        )
        to_do = "Failures and missed periodic tasks may be missing here. Workers before release 0.5 do not report: upgrade them"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace, "workers")
    if app.workers and app.is_broker_up is None:
        to_do = "No worker has measured them lately. `celery -A APP coord why` asks the broker itself"
        yield Problem("notice", Kind.UNKNOWN, f"The broker and the queues of {app.name} are not known", to_do, namespace, "workers")
    elif app.is_broker_up and (unmeasured or (app.report and app.report.is_cut)):
        which = f"the queue {unmeasured[0]}" if unmeasured else f"some queues of {app.name}"
        to_do = f"Workers measure up to {QUEUES_MAX} queues, every {MEASURE_S:g} s. At the level debug, they log why they cannot"
        yield Problem("notice", Kind.UNKNOWN, f"The length of {which} is not known", to_do, namespace, "workers")
    if any(MORE_QUEUES in worker.queues for worker in app.active):
        statement = f"It is not known whether each queue of {app.name} has a worker"
        yield Problem("notice", Kind.UNKNOWN, statement, "A worker has more queues than it can list", namespace, "workers")
