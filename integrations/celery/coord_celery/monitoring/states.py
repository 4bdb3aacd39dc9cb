"""The state of each task.  The first line that applies decides:

    it holds a lock or a permit                             running
    a worker whose session lives has started it             running, unless it was parked or has yet to get its lock
    the cluster has parked it                               waiting
    its latest delivery has ended it                        succeeded, failed, skipped, revoked, ignored
    ... has retried it, or sent it back to the broker       retrying, waiting, queued
    ... is in a worker whose session lives                  queued
    ... was started by a worker whose session has ended     lost
    its key is reserved                                     queued

The cluster is read before the events.  So its state does not count for a task that has ended since.
"""

import re
import time
from collections.abc import Iterator, Mapping

from coord_celery.events.details import IGNORED, PARKED
from coord_celery.monitoring.history import Delivery, SeenWorker, TaskRecord
from coord_celery.monitoring.snapshot import Parked, Snapshot
from coord_celery.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.paths import resource_at

#: A worker that is not in the membership group counts as dead after this many seconds without an event.  Until then, it may be
#: joining.
JOINING_S = 3.0
#: A started task that needs a lock but holds none is shown as running after this many seconds: an operator may have force-released
#: the lock.
ADMISSION_S = 5.0
#: Ended tasks and dead workers count for the problem reports for this many seconds.  A task that is known to be queued only from
#: its events is assumed to be at the broker for at most the same time.
RECENT_S = 24 * 3600.0

#: Matches the exception with which workers of releases before 0.4 report that they have sent a task back to the broker.
_REQUEUED_EXCEPTION = re.compile(r"(?:SingletonConflict|CoordUnavailable)\(.*, '([^']*)'\)", re.DOTALL)


class Liveness:
    """Decides whether the session of a worker is alive."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._ids = {worker.info.id for worker in snapshot.workers if worker.info is not None}
        #: The pids of workers that are not in the membership group: those of older releases, and those that the cluster has refused
        #: to add.
        self._other_pids = {worker.owner.pid for worker in snapshot.workers if worker.info is None}

    def is_alive(self, worker: SeenWorker) -> bool:
        if worker.id in self._ids or worker.pid in self._other_pids:
            return True
        is_joining = worker.last > self._snapshot.taken_at - JOINING_S
        return worker.status != "worker-offline" and (is_joining or self._snapshot.has_more_workers)


def tasks_of(snapshot: Snapshot, records: Mapping[str, TaskRecord], parked: Mapping[str, Parked]) -> Iterator[TaskInfo]:
    """Yield each task of which the cluster or the events know.  The caller must not change them."""
    in_cluster = snapshot.holdings.keys() | parked.keys() | snapshot.reserved.keys()
    liveness = Liveness(snapshot)
    in_long_queues = (id for id in parked.keys() & records.keys() if snapshot.gates[parked[id].path].unnamed)
    snapshot.long_queues = {records[id].name: parked[id].path for id in sorted(in_long_queues)}
    for record in records.values():
        if record.ended is not None and record.id not in in_cluster:
            yield record.ended
        elif record.deliveries or record.id in in_cluster:
            yield _build_task_info(snapshot, liveness, record, parked.get(record.id))
    for task_id in in_cluster - records.keys():
        yield _build_task_info(snapshot, liveness, TaskRecord(task_id), parked.get(task_id))


def _build_task_info(snapshot: Snapshot, liveness: Liveness, record: TaskRecord, parked: Parked | None) -> TaskInfo:
    task = TaskInfo(
        snapshot.namespace, record.id, record.name, record.key, record.arguments, entry=record.entry, workflow=record.workflow
    )
    task.duplicates, task.last_duplicate = record.duplicates, record.last_duplicate
    holding, reserved = snapshot.holdings.get(task.id), snapshot.reserved.get(task.id)
    latest = _latest_delivery(record, liveness)
    if latest is not None:
        _set_from_events(task, record, latest, snapshot, liveness)
    ended = task.since if latest is not None and _is_final(latest) else 0
    for resource in filter(None, (resource_at(each.path) for each in (holding, parked, reserved) if each is not None)):
        task.name, task.key = task.name or resource.task, task.key or resource.key
    # A task that holds its lock is running, unless a later event shows that it was retried or has to wait.  `task-revoked` proves
    # nothing, because a task can survive `terminate`.
    if holding is not None and (latest is None or latest.end in ("", "task-revoked") or holding.since > latest.last):
        _set_state(task, State.RUNNING, holding.since, path=holding.path if resource_at(holding.path) else "")
        task.worker, task.is_in_worker = task.worker or _name_of_worker(snapshot, holding.owner.host), True
    elif parked is not None and ended < max(parked.since, snapshot.taken_at):
        awaited, place = snapshot.gates[parked.path], f"{parked.position:,} ahead of it" if parked.position else "it is next"
        _set_state(task, State.WAITING, parked.since, "; ".join(filter(None, (awaited.obstacle, place))), parked.path)
        task.other, task.is_in_worker = awaited.holder if awaited.holder != task.id else "", False
    elif reserved is not None and (task.state is State.UNKNOWN or reserved.queued.since > ended > 0):
        queued = reserved.queued
        _set_state(
            task, State.RETRYING if queued.is_retry else State.QUEUED, queued.since or snapshot.taken_at, "no worker has it yet"
        )
        gate = snapshot.gates.get(f"{reserved.path.rpartition('/')[0]}/lock")
        if gate is not None and gate.unnamed:
            _set_state(task, State.WAITING, task.since, path=gate.path)
    elif ended:
        record.ended = task
    elif task.state in PENDING and not (task.is_in_worker or task.path or reserved) and task.since < snapshot.taken_at - RECENT_S:
        _set_state(task, State.UNKNOWN, task.since, "no worker has received its message for a day")
    if task.state in PENDING and snapshot.is_revoked(task.id):
        _set_state(task, State.REVOKED, task.since, "a worker drops its message when it gets it", task.path)
    if task.state in PENDING and reserved is not None:
        task.has_key, task.due = reserved.resource.part == "queued" and not reserved.queued.is_replaceable, reserved.queued.due
    return task


def _set_state(task: TaskInfo, state: State, since: float, detail: str = "", path: str = "") -> None:
    task.state, task.since, task.detail, task.path = state, since, detail, path
    task.runtime, task.other = None, ""


def _name_of_worker(snapshot: Snapshot, host: str) -> str:
    """Return the name of the worker on a host.  Without events, only the machine is known, because the holder is a pool process."""
    names = [worker.info.name for worker in snapshot.workers if worker.info is not None and worker.owner.host == host]
    return names[0] if len(names) == 1 else host.partition(" ")[0]


def _latest_delivery(record: TaskRecord, liveness: Liveness) -> Delivery | None:
    """Return the delivery that determines the task's state.

    Workers record concurrently, and their clocks differ.  So a delivery counts as later than an end only if the offsets and the
    clocks agree.
    """
    if len(record.deliveries) <= 1:
        return next(iter(record.deliveries), None)

    ended_at = max((each.last_offset for each in record.deliveries if _is_final(each)), default=-1)

    def rank(delivery: Delivery) -> tuple[int, float]:
        worker = delivery.worker
        # Workers before release 0.4 have no id, and record no event when a started task has to wait for its lock.  So a delivery on
        # such a worker can look as if it were running when it is not.
        if not delivery.end and worker.id and delivery.started > worker.gap and liveness.is_alive(worker):
            return 2, -delivery.started
        if _is_final(delivery):
            return 1, delivery.last
        return 0 if _is_dropped(delivery) or delivery.first_offset < ended_at else 1, delivery.first

    return max(record.deliveries, key=rank)


def _is_dropped(delivery: Delivery) -> bool:
    """Whether the message was dropped: as a copy, or because a later call with the same id has replaced it."""
    return delivery.end == IGNORED and delivery.details.not_run and not delivery.details.comes_again


def _is_final(delivery: Delivery) -> bool:
    """Whether no further message of the task follows."""
    if delivery.details.comes_again or delivery.end in ("", PARKED, "task-retried"):
        return False
    if delivery.end == "task-cancelled":
        return not delivery.acks_late
    if delivery.end == IGNORED:
        return not _is_dropped(delivery) and "Replaced by" not in delivery.exception
    return not (delivery.end == "task-rejected" and delivery.flag)


def _set_from_events(task: TaskInfo, record: TaskRecord, latest: Delivery, snapshot: Snapshot, liveness: Liveness) -> None:
    task.worker, task.retries = latest.worker.name, latest.retries
    if _is_final(latest):
        _set_ended_state(task, latest)
    elif latest.end:
        _set_pending_state(task, latest, snapshot)
    else:
        _set_in_worker_state(task, record, latest, snapshot, liveness.is_alive(latest.worker))
    if record.last_step and _is_final(latest):  # a workflow takes from the start of its call to the end of its last step
        first = min((each.started for each in record.deliveries if each.started and not each.details.not_run), default=0)
        task.runtime = max(0.0, latest.last - first) if first else None
    elif latest.started and not latest.details.not_run:
        due = min(
            (each.due for each in record.deliveries if each.due and each.retries == latest.retries and _is_same_call(latest, each)),
            default=0,
        )
        task.waited = max(0.0, latest.started - due) if due else None


def _is_same_call(latest: Delivery, earlier: Delivery) -> bool:
    """Whether both belong to one call.  A caller can use an id again, and the calls of a debounced task share one."""
    return earlier is latest or not (_is_final(earlier) or _is_dropped(earlier))


def _set_ended_state(task: TaskInfo, end: Delivery) -> None:
    details, path = end.details, end.details.waits_for and task.namespace + end.details.waits_for
    match end.end:
        case "task-succeeded" if details.not_run:
            _set_state(task, State.SKIPPED, end.last, details.reason or "it has the result of another task", path)
        case "task-succeeded":
            _set_state(task, State.SUCCEEDED, end.last)
        case "task-revoked":
            _set_state(task, State.REVOKED, end.last, "it has expired" if end.flag else "")
        case "task-cancelled":
            _set_state(task, State.LOST, end.last, "its worker has stopped it")
        case "task-rejected":
            _set_state(task, State.FAILED, end.last, "its worker has rejected the message")
        case "task-failed":
            _set_state(task, State.FAILED, end.last, path=path)
        case _:
            _set_state(task, State.IGNORED if end.exception.startswith("Ignore") else State.FAILED, end.last)
    task.other, task.exception = details.other, end.exception
    if end.started and not details.not_run:
        task.runtime = max(0.0, end.last - end.started) if end.runtime is None else end.runtime


def _set_pending_state(task: TaskInfo, end: Delivery, snapshot: Snapshot) -> None:
    """Set the state of a task whose delivery has ended, and that will be delivered again."""
    details, older = end.details, _REQUEUED_EXCEPTION.fullmatch(end.exception)
    if end.end == PARKED:
        _set_parked_state(task, end, snapshot)
    elif details.comes_again or (older and end.end == "task-retried"):
        _set_state(task, State.WAITING, end.last, details.reason or (older[1] if older else ""))
    elif end.end == "task-retried":
        _set_state(task, State.RETRYING, end.last)
        task.exception, task.retries = end.exception, end.retries + 1
    elif _is_dropped(end):
        _set_state(task, State.UNKNOWN, end.last, "a worker has dropped a message of it, because another one does the work")
    # Do not show the task as queued: if an earlier task of its replacement fails, no message with this id follows.
    elif end.end == IGNORED:
        _set_state(task, State.REPLACED, end.last, "the last task of its replacement gets this id")
    else:
        _set_state(task, State.QUEUED, end.last, "its message has gone back to the broker")


def _set_parked_state(task: TaskInfo, end: Delivery, snapshot: Snapshot) -> None:
    """Set the state of a parked task that the snapshot may lack: it is far back, was parked since, or its turn has come."""
    path = snapshot.namespace + end.details.waits_for
    gate = snapshot.gates.get(path)
    if not (gate and (gate.unnamed or gate.called)) and task.name in snapshot.long_queues:  # its queue waits for another limit now
        gate = snapshot.gates[path := snapshot.long_queues[task.name]]
    if end.last > snapshot.taken_at or (gate is not None and gate.unnamed) or (gate is None and snapshot.is_cut):
        _set_state(
            task, State.WAITING, end.last, (gate.obstacle if gate.has_dispatcher else "no worker sends it") if gate else "", path
        )
    elif gate is not None and gate.called:
        _set_state(task, State.QUEUED, end.last, "its turn has come, and the broker has its message", path)
    else:
        _set_state(task, State.UNKNOWN, end.last, "it is not parked any more: its message is behind a backlog, or was dropped")


def _set_in_worker_state(task: TaskInfo, record: TaskRecord, latest: Delivery, snapshot: Snapshot, is_alive: bool) -> None:
    """Set the state of a task whose delivery has not ended."""
    if latest.last <= latest.worker.gap:
        _set_state(task, State.UNKNOWN, latest.last, "its worker has dropped events since")
    elif not is_alive and not latest.started:
        _set_state(task, State.QUEUED, latest.last, "its worker is gone, and the broker delivers it again")
    elif not is_alive and not latest.worker.id and latest.worker.status == "worker-offline":
        _set_state(task, State.UNKNOWN, latest.last, "its worker has shut down, and its release does not record Ignore")
    elif not is_alive:
        _set_state(
            task, State.LOST, latest.worker.last, "the broker delivers it again" if latest.acks_late else "its end was not recorded"
        )
    elif not latest.started:
        earlier = [each for each in record.deliveries if each.end and each.first <= latest.first and not _is_dropped(each)]
        before = max(earlier, key=lambda each: each.first, default=None)
        if before is not None and before.end == "task-retried":
            _set_pending_state(task, before, snapshot)
        else:
            _set_state(task, State.QUEUED, latest.first, "its worker has not started it yet" if latest.due <= time.time() else "")
        task.is_in_worker, task.due = True, latest.due
    elif latest.locks and latest.started > snapshot.taken_at - ADMISSION_S and not snapshot.is_cut:
        _set_state(task, State.QUEUED, latest.first, "its worker asks for its lock")
        task.is_in_worker = True
    else:
        _set_state(task, State.RUNNING, latest.started)
        task.is_in_worker = True
