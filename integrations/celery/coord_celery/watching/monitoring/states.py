"""The state of each task.  The first line that applies decides:

    it holds a lock or a permit                             running
    a worker whose session lives has started it             running, unless it was parked or has yet to get its lock
    the cluster has parked it                               waiting
    its pending call is not sent yet                        queued, waiting
    the cluster reports its run as lost                     lost; queued if the broker delivers it again
    its latest delivery has ended it                        succeeded, failed, skipped, revoked, ignored
    ... has retried it, or sent it back to the broker       retrying, waiting, queued
    ... is in a worker whose session lives                  queued
    ... was started by a worker whose session has ended     the same, but unknown if the cluster would have a record
    its key is reserved, or its pending call is sent        queued

The cluster is read before the events.  So its state does not count for a task that has ended since.
"""

import re
import time
from collections.abc import Iterator, Mapping

from coord_celery.cluster.paths import resource_at
from coord_celery.events.details import IGNORED, PARKED
from coord_celery.watching.monitoring.history import Delivery, SeenWorker, TaskRecord, indexed_key
from coord_celery.watching.monitoring.losses import Loss
from coord_celery.watching.monitoring.snapshot import Gate, Holding, Parked, Reserved, Snapshot
from coord_celery.watching.monitoring.task_info import PENDING, State, TaskInfo

#: A worker that is not in the membership group counts as dead after this many seconds without an event.  Until then, it may be
#: joining.
JOINING_S = 3.0
#: A started task that needs a lock but holds none is shown as running after this many seconds: an operator may have force-released
#: the lock.
ADMISSION_S = 5.0
#: Ended tasks and dead workers count for the problem reports for this many seconds.  A task that is known to be queued only from
#: its events is assumed to be at the broker for at most the same time.
RECENT_S = 24 * 3600.0
#: The detail of a task with `acks_late` that has not started again yet.
REDELIVERED = "its worker died while it ran, and the broker delivers it again"
#: The detail of a task whose message was purged or lost.
VANISHED = "its message has left the queue, and no worker has started it"
#: The detail of a task that a worker has received and dropped.
DROPPED = "its worker lost the broker before its start. The broker delivers it again, unless it has lost its messages"

#: Matches the exception in a stored event of a release before 0.4 whose worker has sent the task back to the broker.
_REQUEUED_EXCEPTION = re.compile(r"(?:SingletonConflict|CoordUnavailable)\(.*, '([^']*)'\)", re.DOTALL)


class Liveness:
    """Decides whether the session of a worker is alive."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._infos = {worker.info.id: worker.info for worker in snapshot.workers if worker.info is not None}
        #: The pids of workers that are not in the membership group, for example because the cluster has refused to add them.
        self._other_pids = {worker.owner.pid for worker in snapshot.workers if worker.info is None}

    def is_alive(self, worker: SeenWorker) -> bool:
        if worker.id in self._infos or worker.pid in self._other_pids:
            return True
        if worker.status == "worker-offline":
            return False
        may_be_joining = worker.last > self._snapshot.taken_at - JOINING_S
        return may_be_joining or self._snapshot.has_more_workers

    def disconnected_at(self, worker: SeenWorker) -> float:
        """Return when a worker that is alive last lost its broker; 0 if it has not."""
        info = self._infos.get(worker.id)
        return 0 if info is None else info.disconnected_at


def tasks_of(snapshot: Snapshot, records: Mapping[str, TaskRecord], parked: Mapping[str, Parked]) -> Iterator[TaskInfo]:
    """Yield each task of which the cluster or the events know.  The caller must not change them."""
    for task_id in sorted(parked.keys() & records.keys()):
        path = parked[task_id].path
        if snapshot.gates[path].unlisted:
            snapshot.long_queues[records[task_id].name] = path

    in_cluster = snapshot.holdings.keys() | parked.keys() | snapshot.reserved.keys() | snapshot.losses.records.keys()
    liveness = Liveness(snapshot)
    for record in records.values():
        if record.ended is not None and record.id not in in_cluster:
            yield record.ended
        elif record.deliveries or record.id in in_cluster:
            yield _build_task_info(snapshot, liveness, record, parked.get(record.id))

    for task_id in in_cluster - records.keys():
        yield _build_task_info(snapshot, liveness, TaskRecord(task_id), parked.get(task_id))


def _build_task_info(snapshot: Snapshot, liveness: Liveness, record: TaskRecord, parked: Parked | None) -> TaskInfo:
    task = TaskInfo(
        namespace=snapshot.namespace,
        id=record.id,
        name=record.name,
        key=record.key,
        duplicates=record.duplicates,
        last_duplicate=record.last_duplicate,
        entry=record.entry,
        workflow=record.workflow,
    )

    # Start with the state that the events show.
    ended_at = 0.0
    latest = _latest_delivery(record, liveness)
    if latest is not None:
        _set_from_events(task, record, latest, snapshot, liveness)
        if _is_final(latest):
            ended_at = task.since

    holding = snapshot.holdings.get(task.id)
    reserved = snapshot.reserved.get(task.id)
    loss = snapshot.losses.records.get(task.id)
    if holding is not None:
        _fill_name_and_key(task, holding.path, holding.name)
    if parked is not None:
        _fill_name_and_key(task, parked.first_need, parked.name)
    if reserved is not None:
        _fill_name_and_key(task, reserved.path, reserved.resource.task)

    # The cluster overrides the events, unless they are newer.
    if holding is not None and _is_still_held(holding, latest):
        _set_from_holding(task, holding, snapshot)
    elif parked is not None and ended_at < max(parked.since, snapshot.taken_at):
        _set_from_parking(task, parked, snapshot)
    elif reserved is not None and _reservation_decides(task, reserved, latest, snapshot):
        _set_from_reservation(task, reserved, snapshot)
    elif loss is not None and _loss_decides(loss, latest, liveness):
        _set_from_loss(task, loss)
    elif ended_at:
        record.ended = task
    elif reserved is None and _is_long_undelivered(task, snapshot):
        _set_state(task, State.UNKNOWN, task.since, "no worker has received its message for a day")

    if task.state not in PENDING:
        return task
    if snapshot.is_revoked(task.id):
        _set_state(task, State.REVOKED, task.since, "a worker drops its message when it gets it", path=task.path)
    elif reserved is not None:
        task.has_key = reserved.next_call == "duplicate"
        task.due = reserved.queued.due
    return task


def _fill_name_and_key(task: TaskInfo, path: str, name: str) -> None:
    """Fill in a missing name, and take a missing key from the path of the task's lock or reservation."""
    task.name = task.name or name
    resource = resource_at(path)
    if resource is not None:
        task.key = task.key or resource.key


def _is_still_held(holding: Holding, latest: Delivery | None) -> bool:
    """Whether no later event shows that the holder of a lock has ended, was retried or has to wait."""
    if latest is None or not latest.end:
        return True
    if latest.end == "task-revoked":  # proves nothing, because a task can survive `terminate`
        return True
    return holding.since > latest.last


def _reservation_decides(task: TaskInfo, reserved: Reserved, latest: Delivery | None, snapshot: Snapshot) -> bool:
    """Whether the events give the task no state, are about an earlier message, or its id was called again after its end."""
    if latest is None or task.state is State.UNKNOWN:
        return True
    if reserved.state != "sent" and task.state is not State.RUNNING:
        return latest.last < snapshot.taken_at
    return _is_final(latest) and task.since < reserved.queued.since


def _loss_decides(loss: Loss, latest: Delivery | None, liveness: Liveness) -> bool:
    """Whether the events show neither that the run has ended after all, nor that a worker has the task now."""
    if latest is None or latest.is_lost or _is_dropped(latest):
        return True
    if latest.end:
        return latest.last < loss.summary.started
    return not liveness.is_alive(latest.worker)


def _is_long_undelivered(task: TaskInfo, snapshot: Snapshot) -> bool:
    """Whether the task's message should have been at the broker for more than `RECENT_S`."""
    if task.state not in PENDING:
        return False
    if task.is_in_worker or task.path:
        return False
    return task.since < snapshot.taken_at - RECENT_S


def _set_from_holding(task: TaskInfo, holding: Holding, snapshot: Snapshot) -> None:
    path = holding.path if resource_at(holding.path) else ""
    _set_state(task, State.RUNNING, holding.since, path=path)
    task.worker = task.worker or _name_of_worker(snapshot, holding)
    task.is_in_worker = True


def _set_from_loss(task: TaskInfo, loss: Loss) -> None:
    summary = loss.summary
    if loss.is_redelivered:
        _set_state(task, State.QUEUED, loss.at, REDELIVERED)
    else:
        _set_state(task, State.LOST, loss.at, "it does not run again")
    task.name = task.name or summary.task
    task.key = task.key or indexed_key(summary.key)
    task.worker = summary.worker
    task.retries = summary.retries
    task.exception = ""


def _set_from_parking(task: TaskInfo, parked: Parked, snapshot: Snapshot) -> None:
    gate = snapshot.gates[parked.path]
    detail = "; ".join(filter(None, (gate.obstacle, _describe_position(parked.position, gate))))
    _set_state(task, State.WAITING, parked.since, detail, path=parked.path)
    task.is_in_worker = False
    if gate.holder != task.id:
        task.other = gate.holder


def _describe_position(position: int, gate: Gate) -> str:
    """Only the position in the task's own queue is known."""
    if gate.queues > 1:
        return f"at least {position:,} ahead of it" if position else ""
    return f"{position:,} ahead of it" if position else "it is next"


def _set_from_reservation(task: TaskInfo, reserved: Reserved, snapshot: Snapshot) -> None:
    since = reserved.queued.since or snapshot.taken_at
    gate = snapshot.gates.get(reserved.lock_path)
    if gate is not None and reserved.state == "locked":
        _set_state(task, State.WAITING, reserved.queued.due, gate.obstacle or _describe_position(0, gate), path=gate.path)
        task.other = gate.holder
    elif reserved.state == "delayed":
        _set_state(task, State.QUEUED, since, "the cluster keeps it until it is due")
    elif reserved.state == "due":
        _set_state(task, State.QUEUED, since, "no worker has sent it to the broker yet")
    elif awaited := snapshot.unlisted_at.get(reserved.lock_path):  # presumably one of the waiting tasks whose ids were not read
        _set_state(task, State.WAITING, since, _describe_wait(snapshot.gates[awaited]), path=awaited)
    elif snapshot.has_more_queues:
        _set_state(task, State.UNKNOWN, since, "it is queued or waits: more tasks wait than were read")
    else:
        state = State.RETRYING if reserved.queued.is_retry else State.QUEUED
        _set_state(task, state, since, "it was sent to the broker")
    task.is_in_worker = False


def _set_state(task: TaskInfo, state: State, since: float, detail: str = "", *, path: str = "") -> None:
    task.state = state
    task.since = since
    task.detail = detail
    task.path = path
    task.runtime = None
    task.other = ""


def _name_of_worker(snapshot: Snapshot, holding: Holding) -> str:
    """Return the name of the holder's worker, or else of its machine."""
    for worker in snapshot.workers:
        if worker.info is not None and worker.session == holding.session:
            return worker.info.name

    host = holding.owner.host
    names = [worker.info.name for worker in snapshot.workers if worker.info is not None and worker.owner.host == host]
    if len(names) == 1:
        return names[0]
    return host.partition(" ")[0]


def _latest_delivery(record: TaskRecord, liveness: Liveness) -> Delivery | None:
    """Return the delivery that determines the task's state.

    Workers record concurrently, and their clocks differ.  So a delivery counts as later than an end only if the offsets and the
    clocks agree.
    """
    if not record.deliveries:
        return None
    if len(record.deliveries) == 1:
        return record.deliveries[0]

    final_offset = max((delivery.last_offset for delivery in record.deliveries if _is_final(delivery)), default=-1)

    def rank(delivery: Delivery) -> tuple[int, float]:
        """Return a priority, and a time that decides between deliveries of the same priority."""
        if _is_running(delivery, liveness):
            return 2, -delivery.started
        if _is_final(delivery):
            return 1, delivery.last
        if _is_dropped(delivery) or delivery.first_offset < final_offset:
            return 0, delivery.first
        return 1, delivery.first

    return max(record.deliveries, key=rank)


def _is_running(delivery: Delivery, liveness: Liveness) -> bool:
    if delivery.end:
        return False
    worker = delivery.worker
    # Stored events of releases before 0.4 have no worker id, and do not show when a started task had to wait for its lock.  So
    # such a delivery can look as if it were running when it is not.
    if not worker.id:
        return False
    return delivery.started > worker.gap and liveness.is_alive(worker)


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
    if delivery.end == "task-rejected":
        return not delivery.flag  # a requeued message is delivered again
    return True


def _set_from_events(task: TaskInfo, record: TaskRecord, latest: Delivery, snapshot: Snapshot, liveness: Liveness) -> None:
    task.worker = latest.worker.name
    task.retries = latest.retries
    if _is_final(latest):
        _set_ended_state(task, latest)
    elif latest.end:
        _set_pending_state(task, latest, snapshot)
    elif latest.last <= latest.worker.gap:
        _set_state(task, State.UNKNOWN, latest.last, "its worker has dropped events since")
    elif not latest.started and latest.first < liveness.disconnected_at(latest.worker):
        _set_state(task, State.QUEUED, liveness.disconnected_at(latest.worker), DROPPED)
        task.due = latest.due
    elif liveness.is_alive(latest.worker):
        _set_in_worker_state(task, record, latest, snapshot)
    else:
        _set_orphaned_state(task, latest)

    if record.last_step and _is_final(latest):
        task.runtime = _workflow_runtime(record, latest)
    elif _has_run(latest):
        task.waited = _waiting_time(record, latest)


def _has_run(delivery: Delivery) -> bool:
    return bool(delivery.started) and not delivery.details.not_run


def _workflow_runtime(record: TaskRecord, last_step: Delivery) -> float | None:
    """Return the seconds from the start of a workflow's call to the end of its last step."""
    starts = [delivery.started for delivery in record.deliveries if _has_run(delivery)]
    if not starts:
        return None
    return max(0.0, last_step.last - min(starts))


def _waiting_time(record: TaskRecord, latest: Delivery) -> float | None:
    """Return the seconds from when the latest call or retry was first due to its start."""
    due_times = []
    for delivery in record.deliveries:
        is_same_try = delivery.retries == latest.retries and _is_same_call(latest, delivery)
        if is_same_try and delivery.due:
            due_times.append(delivery.due)

    if not due_times:
        return None
    return max(0.0, latest.started - min(due_times))


def _is_same_call(latest: Delivery, earlier: Delivery) -> bool:
    """Whether both belong to one call.  A caller can use an id again, and the calls of a debounced task share one."""
    if earlier is latest:
        return True
    return not _is_final(earlier) and not _is_dropped(earlier)


def _set_ended_state(task: TaskInfo, delivery: Delivery) -> None:
    details = delivery.details
    path = task.namespace + details.waits_for if details.waits_for else ""
    match delivery.end:
        case "task-succeeded" if details.not_run:
            reason = details.reason or "it has the result of another task"
            _set_state(task, State.SKIPPED, delivery.last, reason, path=path)
        case "task-succeeded":
            _set_state(task, State.SUCCEEDED, delivery.last)
        case "task-revoked" if delivery.flag:
            _set_state(task, State.REVOKED, delivery.last, "it has expired")
        case "task-revoked":
            _set_state(task, State.REVOKED, delivery.last)
        case "task-cancelled":
            _set_state(task, State.LOST, delivery.last, "its worker has stopped it")
        case "task-rejected":
            _set_state(task, State.FAILED, delivery.last, "its worker has rejected the message")
        case "task-failed":
            _set_state(task, State.FAILED, delivery.last, path=path)
        case _ if delivery.exception.startswith("Ignore"):
            _set_state(task, State.IGNORED, delivery.last)
        case _:
            _set_state(task, State.FAILED, delivery.last)

    task.other = details.other
    task.exception = delivery.exception
    if _has_run(delivery) and not delivery.is_lost:
        task.runtime = delivery.runtime
        if task.runtime is None:
            task.runtime = max(0.0, delivery.last - delivery.started)


def _set_pending_state(task: TaskInfo, delivery: Delivery, snapshot: Snapshot) -> None:
    """Set the state of a task whose delivery has ended, and that will be delivered again."""
    old_requeue = _REQUEUED_EXCEPTION.fullmatch(delivery.exception)
    is_old_requeue = old_requeue is not None and delivery.end == "task-retried"

    if delivery.end == PARKED:
        _set_parked_state(task, delivery, snapshot)
    elif delivery.details.comes_again or is_old_requeue:
        reason = delivery.details.reason
        if old_requeue and not reason:
            reason = old_requeue[1]
        _set_state(task, State.WAITING, delivery.last, reason)
    elif delivery.end == "task-retried":
        _set_state(task, State.RETRYING, delivery.last)
        task.exception = delivery.exception
        task.retries = delivery.retries + 1
    elif _is_dropped(delivery):
        _set_state(task, State.UNKNOWN, delivery.last, "a worker has dropped a message of it, because another one does the work")
    elif delivery.end == IGNORED:
        # Do not show the task as queued: if an earlier task of its replacement fails, no message with this id follows.
        _set_state(task, State.REPLACED, delivery.last, "the last task of its replacement gets this id")
    else:
        _set_state(task, State.QUEUED, delivery.last, "its message has gone back to the broker")


def _set_parked_state(task: TaskInfo, delivery: Delivery, snapshot: Snapshot) -> None:
    """Set the state of a parked task that the snapshot may lack: it is far back, was parked since, or its turn has come."""
    path = _awaited_path(task, delivery, snapshot)
    gate = snapshot.gates.get(path)
    is_parked_after_snapshot = delivery.last > snapshot.taken_at
    may_be_unread = snapshot.has_more_queues or (gate is not None and bool(gate.unlisted))

    if is_parked_after_snapshot or may_be_unread:
        _set_state(task, State.WAITING, delivery.last, _describe_wait(gate), path=path)
    elif gate is not None and gate.called:
        _set_state(task, State.QUEUED, delivery.last, "its turn has come, and the broker has its message", path=path)
    else:
        _set_state(task, State.UNKNOWN, delivery.last, "it is not parked any more: its message is behind a backlog, or was dropped")


def _awaited_path(task: TaskInfo, delivery: Delivery, snapshot: Snapshot) -> str:
    """Return the path of the lock or limit that a parked task waits for now."""
    path = snapshot.namespace + delivery.details.waits_for
    gate = snapshot.gates.get(path)
    if gate is not None and (gate.unlisted or gate.called):
        return path
    # The task is not at the gate where it was parked.  Its queue may wait for another limit now.
    return snapshot.long_queues.get(task.name, path)


def _describe_wait(gate: Gate | None) -> str:
    if gate is None:
        return ""
    if not gate.has_dispatcher:
        return "no worker sends it"
    return gate.obstacle


def _set_orphaned_state(task: TaskInfo, latest: Delivery) -> None:
    """Set the state of a task whose delivery has not ended, and whose worker is gone."""
    worker = latest.worker
    if not latest.started:
        _set_state(task, State.QUEUED, latest.last, "its worker is gone, and the broker delivers it again")
    elif not worker.id and worker.status == "worker-offline":
        _set_state(task, State.UNKNOWN, latest.last, "its worker has shut down, and its release does not record Ignore")
    elif latest.acks_late:
        _set_state(task, State.QUEUED, worker.last, REDELIVERED)
    elif latest.has_will:
        _set_state(task, State.UNKNOWN, worker.last, "its worker is gone or cut off")
    else:
        _set_state(task, State.LOST, worker.last, "its end was not recorded")


def _set_in_worker_state(task: TaskInfo, record: TaskRecord, latest: Delivery, snapshot: Snapshot) -> None:
    """Set the state of a task whose delivery has not ended, and whose worker is alive."""
    task.is_in_worker = True
    if latest.started:
        _set_started_state(task, record, latest, snapshot)
        return

    task.due = latest.due
    previous = _previous_delivery(record, latest)
    if previous is not None and previous.end == "task-retried":
        _set_pending_state(task, previous, snapshot)
    elif latest.due <= time.time():
        _set_state(task, State.QUEUED, latest.first, "its worker has not started it yet")
    else:
        _set_state(task, State.QUEUED, latest.first)


def _set_started_state(task: TaskInfo, record: TaskRecord, latest: Delivery, snapshot: Snapshot) -> None:
    lacks_lock = latest.locks and record.id not in snapshot.holdings and State.RUNNING not in snapshot.cut_states
    if lacks_lock and latest.started > snapshot.taken_at - ADMISSION_S:
        _set_state(task, State.QUEUED, latest.first, "its worker asks for its lock")
    elif lacks_lock and _is_key_held(record, snapshot):
        _set_state(task, State.UNKNOWN, latest.started, "another task has its lock, and its worker has not reported its end yet")
    else:
        _set_state(task, State.RUNNING, latest.started)


def _is_key_held(record: TaskRecord, snapshot: Snapshot) -> bool:
    resources = filter(None, (resource_at(holding.path) for holding in snapshot.holdings.values()))
    return any((resource.task, indexed_key(resource.key)) == (record.name, record.key) for resource in resources)


def _previous_delivery(record: TaskRecord, latest: Delivery) -> Delivery | None:
    """Return the last delivery that arrived before `latest` and has ended.  Dropped messages do not count."""
    ended = [delivery for delivery in record.deliveries if delivery.end and not _is_dropped(delivery)]
    earlier = [delivery for delivery in ended if delivery.first <= latest.first]
    return max(earlier, key=lambda delivery: delivery.first, default=None)
