"""Calls that do not reach a worker: they cannot be published, or are lost on their way.

The checks need events, and see only the calls that publishers record (`events/calls.py`).  A publisher records a limited
number of calls a second for each task and queue, and none if the app's class overrides `send_task`.  A pool process leaves out the
calls of its last second.  A call that Celery refuses for its arguments is not recorded.

A call that has reserved a key needs no event if it names its queue, because its reservation has the options of the call.  No
pending call is recorded, because it may never be sent.  The cluster has its route.
"""

import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from coord_celery.config.project import Project
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.watching.monitoring.apps import App, Queue
from coord_celery.watching.monitoring.arrivals import Sent
from coord_celery.watching.monitoring.history import History
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Level, Problem, ago, first_names, quoted
from coord_celery.watching.monitoring.states import DROPPED, VANISHED
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_celery.watching.reports.outcomes import kind_key
from coord_celery.watching.reports.queues import MEASURE_S, ServerReport
from coord_celery.worker.membership import IDLE, MORE_QUEUES
from coord_core.text import command_line, plural

#: Maximum number of queues whose unreceived calls are checked, the newest first.
CHECKED_QUEUES_MAX = 20


def check_unsent_calls(namespace: Namespace) -> Iterator[Problem]:
    """Warn for `LONG_S` after `delay()` has raised an exception because it could not publish a call."""
    since = time.time() - LONG_S
    unsent = list[Sent]()
    for history in namespace.histories.values():
        unsent += [batch for batch in history.arrivals.last_unsent.values() if batch.at > since]

    for error, batches in grouped(unsent, attrgetter("error")).items():
        last = max(batches, key=attrgetter("at"))
        names = first_names(sorted(batch.name for batch in batches))
        statement = f"Calls of {names} could not be published: {last.origin} got {quoted(error)}, last {ago(last.at)} ago"
        if error == "EncodeError":
            to_do = "The serializer cannot encode an argument. Pass ids instead of objects"
        else:
            to_do = f"Its log has the traceback. If a connection fails, check its result backend and broker, {last.project}"
        yield Problem("warning", Kind.UNSENT_CALLS, statement, to_do, namespace.path, about="kind", subject=last.name)


def check_lost_calls(namespace: Namespace) -> Iterator[Problem]:
    """Warn about calls that no worker has received after `LATE_S`, until they are `REPORTED_S` old.

    It is an error if they went to a database of the broker that no worker uses.

    A lost call stays hidden until its queue has been empty.  It is never noticed if it has an ETA, if it expires, or if an
    exchange picks its queue.  The warning ends early if all workers of the queue are replaced.

    A call wrongly seems lost if it goes to another broker with `connection=`, or to a worker that lacks the plugin or uses
    another namespace.
    """
    if not namespace.snapshot.workers:
        return

    known_tasks = namespace.snapshot.runs_by_kind
    misrouted_counts = Counter[Sent]()
    for topic, history in namespace.histories.items():
        call_counts = _count_late_calls(history, namespace)
        own_batches = []
        for batch in reversed(call_counts):
            is_own_task = batch.is_declared or batch.name in known_tasks
            if batch.queue and is_own_task:
                own_batches.append(batch)

        routes = grouped(own_batches, attrgetter("queue", "project"))
        for batches in islice(routes.values(), CHECKED_QUEUES_MAX):
            if _is_misrouted(batches[0], namespace):
                misrouted_counts.update({batch: call_counts[batch] for batch in batches})
            else:
                yield from _check_route(namespace, topic, batches, call_counts)

    yield from _check_misrouted_calls(namespace, misrouted_counts)


def check_dropped_calls(namespace: Namespace) -> Iterator[Problem]:
    """Warn about calls that a worker dropped when it lost its broker, and that the broker has not delivered again.

    The warning starts when all queues have been empty `LATE_S` after the calls were due, and ends after `REPORTED_S`.
    """
    late_before = min(time.time(), oldest_backlog_start(namespace)) - LATE_S
    dropped = []
    for task in namespace.tasks:
        if task.detail not in (DROPPED, VANISHED) or not task.worker:
            continue
        reserved = namespace.snapshot.reserved.get(task.id)
        if task.has_key or (reserved is not None and reserved.is_kept):
            continue  # `check_blocked_keys` reports it, or the cluster sends it again
        if time.time() - REPORTED_S < max(task.since, task.due) < late_before:
            dropped.append(task)
    if not dropped or any(app.is_broker_up is False for app in namespace.apps):
        return

    oldest = min(dropped, key=attrgetter("since"))
    names = first_names(sorted({task.name for task in dropped}))
    cause = describe_restart(namespace, after=oldest.since) or f"{oldest.worker} lost the broker {ago(oldest.since)} ago"
    statement = f"{plural(len(dropped), 'prefetched call')} of {names} did not come back from the broker: {cause}"
    to_do = (
        "If the broker has lost its data, repeat the calls; Redis keeps it with `appendonly`. If not, they run later: Redis "
        "delivers plain tasks again after its `visibility_timeout`, unless `coord_redeliver_after` is set"
    )
    yield Problem("warning", Kind.LOST_CALLS, statement, to_do, namespace.path, about="kind", subject=oldest.name)


def describe_restart(namespace: Namespace, *, after: float) -> str:
    """Return a sentence about a restart of Redis since then; "" if there was none."""
    restarted_at = max((app.report.server.restarted_at for app in namespace.apps if app.report), default=0)
    if restarted_at <= after:
        return ""
    return f"Redis has restarted {ago(restarted_at)} ago"


def oldest_backlog_start(namespace: Namespace) -> float:
    """Return when the queue with the oldest backlog was last empty; infinity if no queue has messages."""
    empty_at = math.inf
    for app in namespace.apps:
        for queue in app.queues:
            if queue.report is not None and queue.report.messages:
                empty_at = min(empty_at, queue.report.empty_at)
    return empty_at


def check_stuck_routes(namespace: Namespace) -> Iterator[Problem]:
    """Report an error if pending calls are due, and no dispatcher sends them.  Other checks report a lack of workers or brokers."""
    snapshot = namespace.snapshot
    if any(app.is_broker_up is False for app in namespace.apps):
        return

    for route, since in snapshot.stuck_routes.items():
        project = Project.parse(route.project)
        queue = route.queue or route.routing_key
        statement = f"Calls of {route.task} have been due for {ago(since)}"
        if snapshot.has_only_other_workers(project):
            kind = Kind.BROKER
            statement += f", but were published to {project}, which no worker uses"
            to_do = "Give their caller the `broker_url` of the workers, and repeat them. Or start a worker for that broker"
        elif all(project.differs_from(sender) for sender in snapshot.senders):
            kind = Kind.NO_WORKER
            statement += ", and no worker sends debounced and replaceable calls"
            to_do = "Workers of release 0.9 cannot, so upgrade one. If one is newer, its log says why it does not"
        else:
            kind = Kind.BROKER
            statement += f", and cannot be sent to the queue {queue}"
            to_do = (
                "The queue is down, or the workers may not write to it: a worker's log has the error. The calls stay in the "
                "cluster, and run when the queue is back. If no log has an error, no worker of their app runs"
            )
        yield Problem("error", kind, statement, to_do, namespace.path, about="kind", subject=route.task)


def _check_misrouted_calls(namespace: Namespace, unreserved_counts: Counter[Sent]) -> Iterator[Problem]:
    """Report each queue that only calls name: the given calls, and those that have reserved a key.

    A call with a key is reported from `LATE_S` after it was due until its reservation ends.  If it has duplicates, it is reported
    as soon as it is due: as a notice until it is `LATE_S` old.
    """
    late_before = time.time() - LATE_S
    call_counts = unreserved_counts.copy()
    key_holders = dict[str, TaskInfo]()
    reserved_tasks = [task for task in namespace.tasks if task.id in namespace.snapshot.reserved]
    for task in sorted(reserved_tasks, key=attrgetter("since")):
        call = misrouted_call_of(task, namespace)
        if call is None:
            continue
        is_late = max(task.due, task.since) < late_before
        blocks_calls = task.has_key and task.is_due_with_duplicates
        if is_late or blocks_calls:
            call_counts[call] += 1
            if task.has_key:
                key_holders.setdefault(call.queue, task)

    for queue, batches in grouped(call_counts, attrgetter("queue")).items():
        names, source = _describe_calls(batches, call_counts)
        statement = f"Calls of {names} were sent to the queue {queue}, which no worker with the plugin consumes"
        command = command_line("celery -A APP worker", options={"-Q": queue})
        to_do = f"{source}. Check the queue's name, or start a worker: `{command}`"
        if holder := key_holders.get(queue):
            to_do += f". These calls keep their keys. If the name was wrong, clear each key, as in {clear_command(holder)}"

        level: Level = "warning" if min(batch.at for batch in batches) < late_before else "notice"
        yield Problem(level, Kind.QUEUE_WITHOUT_WORKER, statement, to_do, namespace.path, about="workers", subject=queue)


def misrouted_call_of(task: TaskInfo, namespace: Namespace) -> Sent | None:
    """Return the call of a task with a reserved key, if it went to a queue that no worker consumes or measures."""
    reserved = namespace.snapshot.reserved.get(task.id)
    if reserved is None or task.is_in_worker:
        return None
    if task.state not in (State.QUEUED, State.RETRYING):
        return None
    if namespace.snapshot.has_only_other_workers(reserved.queued.project):
        return None  # its broker is wrong

    call = _recorded_call(task, namespace) or _reserved_call(task, reserved.queued)
    if call is not None and _is_misrouted(call, namespace):
        return call
    return None


def _recorded_call(task: TaskInfo, namespace: Namespace) -> Sent | None:
    for history in namespace.histories.values():
        if call := history.arrivals.unreceived.get(task.id):
            return replace(call, at=min(call.at, task.since))  # a call that is sent again keeps its age
    return None


def _reserved_call(task: TaskInfo, queued: QueuedTask) -> Sent | None:
    """Return the call as its reservation describes it; None if that does not tell its queue."""
    options = queued.options or {}
    queue = options.get("queue")
    if not isinstance(queue, str) or options.get("exchange"):
        return None
    return Sent(at=task.since, recorded=task.since, is_declared=True, name=task.name, queue=queue, project=queued.project.text)


def _is_misrouted(call: Sent, namespace: Namespace) -> bool:
    """Return whether the call's broker has workers, and none of them consumes or measures its queue."""
    apps = _possible_receivers(Project.parse(call.project), namespace)
    if not call.queue or not apps:
        return False
    _, queue = _find_queue(call.queue, apps)
    return queue is None and _are_all_queues_known(namespace)


def clear_command(task: TaskInfo) -> str:
    """Return the command that frees the key of a queued task."""
    return f"`{command_line('celery -A APP coord queue clear', task.name, task.shown_key or '*')}`"


def _count_late_calls(history: History, namespace: Namespace) -> Counter[Sent]:
    """Return how many calls of each batch no worker has received in time, the oldest batch first."""
    now = time.time()
    call_counts = Counter[Sent]()
    for task_id, batch in history.arrivals.unreceived.items():
        if task_id in namespace.snapshot.reserved:
            continue  # left to `_check_misrouted_calls` and `check_blocked_keys`
        if now - REPORTED_S < batch.at < now - LATE_S:
            call_counts[batch] += 1

    for task in namespace.tasks:
        call = _sent_pending_call(task, namespace)
        if call is not None and max(history.since, now - REPORTED_S) < call.at < now - LATE_S:
            call_counts[call] += 1
    return call_counts


def _sent_pending_call(task: TaskInfo, namespace: Namespace) -> Sent | None:
    """Return a pending call that no worker has received, and that the cluster cannot send again."""
    reserved = namespace.snapshot.reserved.get(task.id)
    if reserved is None or reserved.call is None or reserved.is_kept:
        return None
    is_unreceived = task.state is State.QUEUED or task.detail == VANISHED
    if not is_unreceived or task.worker:
        return None
    call = _reserved_call(task, reserved.queued)
    if call is None or _is_misrouted(call, namespace):
        return None
    return replace(call, at=task.due, recorded=task.due)


def _check_route(namespace: Namespace, topic: str, batches: Sequence[Sent], call_counts: Counter[Sent]) -> Iterator[Problem]:
    """Check the unreceived calls that were sent to one queue of one broker."""
    queue_name = batches[0].queue
    project = Project.parse(batches[0].project)
    apps = _possible_receivers(project, namespace)
    app, queue = _find_queue(queue_name, apps)

    lost = batches
    if app is not None and queue is not None:
        lost = list(_lost_batches(batches, app, queue, namespace, topic))
    if not lost:
        return

    names, source = _describe_calls(lost, call_counts)
    last = max(lost, key=attrgetter("at"))

    if not apps:
        workers_project = Project.of_owner(namespace.snapshot.workers[0].owner)
        statement = f"Calls of {names} were published to {project}, but the workers use {workers_project}"
        to_do = f"{source}. Give it the `broker_url` of the workers, and repeat the calls"
        yield Problem("error", Kind.BROKER, statement, to_do, namespace.path, about="workers")
    elif app is not None:
        cause, advice = _explain_loss(lost, app, namespace)
        statement = f"Calls of {names} were sent to the queue {queue_name}, and never reached a worker: {cause}"
        to_do = f"{source}. {advice}"
        yield Problem("warning", Kind.LOST_CALLS, statement, to_do, namespace.path, about="kind", subject=last.name)


def _describe_calls(batches: Sequence[Sent], call_counts: Mapping[Sent, int]) -> tuple[str, str]:
    """Return the names of their tasks, and a sentence with their number and origin."""
    names = first_names(sorted({batch.name for batch in batches}))
    last = max(batches, key=attrgetter("at"))
    count = sum(call_counts[batch] for batch in batches)
    source = f"At least {count:,} of them, the last {ago(last.at)} ago"
    if last.caller or last.host:
        source += f" from {last.origin}"
    return names, source


def _possible_receivers(project: Project, namespace: Namespace) -> list[App]:
    """Return the apps whose workers may use the publisher's broker, those with the same name for it first."""
    # A broker can have several names, so only another database rules an app out.
    database = Project(database=project.database)
    running = [app for app in namespace.apps if app.workers]
    apps = [app for app in running if not database.differs_from(_project_of(app))]
    return sorted(apps, key=lambda app: project.differs_from(_project_of(app)))


def _find_queue(name: str, apps: Sequence[App]) -> tuple[App, Queue] | tuple[None, None]:
    for app in apps:
        for queue in app.queues:
            if queue.name == name:
                return app, queue
    return None, None


def _lost_batches(batches: Sequence[Sent], app: App, queue: Queue, namespace: Namespace, topic: str) -> Iterator[Sent]:
    """Yield the calls that have left their queue, and whose receipt a worker would have recorded."""
    if app.report is None or queue.report is None:
        return
    if not _are_receipts_recorded(queue, namespace, topic):
        return

    history = namespace.histories[topic]
    # Earlier workers may have recorded no events.
    recorded_since = max(history.gap, _oldest_worker_start(queue, namespace))
    empty_at = app.report.last_empty(queue.report)
    for batch in batches:
        may_be_queued = batch.recorded >= empty_at - 1
        if may_be_queued or batch.at <= recorded_since:
            continue
        if not _was_discarded(batch, history, namespace):
            yield batch


def _are_receipts_recorded(queue: Queue, namespace: Namespace, topic: str) -> bool:
    """Return whether each worker of the queue records at once in this topic that it has received a message."""
    for worker in queue.workers:
        if namespace.path + worker.events_topic != topic:
            return False
        if worker.pool == "solo" and worker.activity != IDLE:
            return False  # a solo worker reports no message while it runs a task
    return True


def _oldest_worker_start(queue: Queue, namespace: Namespace) -> float:
    worker_ids = {worker.id for worker in queue.workers}
    starts = []
    for worker in namespace.snapshot.workers:
        if worker.info is not None and worker.info.id in worker_ids:
            starts.append(worker.since or 0)
    return min(starts, default=0)


def _was_discarded(batch: Sent, history: History, namespace: Namespace) -> bool:
    """Return whether a worker has since discarded a message of this task as unreadable.  Celery sends no event for that."""
    runs = namespace.snapshot.outcomes.get(kind_key(batch.name))
    if runs is None or runs.failure is None:
        return False
    return runs.failure.at > batch.at and runs.failure.task_id in history.arrivals.unreceived


def _are_all_queues_known(namespace: Namespace) -> bool:
    if namespace.snapshot.has_more_workers:
        return False
    for app in namespace.apps:
        if not app.workers:
            continue
        if app.report is None or app.report.is_cut:
            return False
        if any(MORE_QUEUES in worker.queues for worker in app.active):
            return False
    return True


def _project_of(app: App) -> Project:
    return Project.of_owner(app.workers[0].owner)


def _explain_loss(lost: Sequence[Sent], app: App, namespace: Namespace) -> tuple[str, str]:
    """Return the likely cause, and the advice."""
    first_at = min(batch.at for batch in lost)
    last = max(lost, key=attrgetter("at"))

    server = app.report.server if app.report else ServerReport()
    if server.evicted_at > first_at:
        return "Redis is full, and evicts keys", "Give it more memory, set `maxmemory-policy` to `noeviction`, and repeat the calls"
    if server.restarted_at > last.at:
        return f"Redis has restarted {ago(server.restarted_at)} ago", "Repeat the calls, and set `appendonly` to keep messages"

    caller_broker = Project.parse(last.project).broker
    if _is_unused_broker(caller_broker, namespace):
        cause = f"the caller uses the broker {caller_broker}, and the workers {_project_of(app).broker}"
        return cause, "If these are two servers, give the caller the `broker_url` of the workers, and repeat the calls"

    advice = "`celery -A APP inspect active_queues` lists workers that lack the plugin, or belong to another deployment"
    received = (record for record in namespace.records_since(first_at) if record.name == last.name)
    if any(first_at + MEASURE_S < record.deliveries[0].due < last.at - MEASURE_S for record in received):
        return "others have, so something else takes a part of the messages", advice
    return "the queue was purged, or something else has taken them", f"Repeat the calls, unless they have run elsewhere: {advice}"


def _is_unused_broker(broker: str, namespace: Namespace) -> bool:
    """Return whether all workers name another broker.  An unknown name, which is empty, matches every broker."""
    if not broker:
        return False
    return all(Project.of_owner(worker.owner).broker not in ("", broker) for worker in namespace.snapshot.workers)
