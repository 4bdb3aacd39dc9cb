"""Calls that do not reach a worker: they cannot be published, or are lost on their way."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import attrgetter

from coord_celery.monitoring.apps import App, Queue
from coord_celery.monitoring.arrivals import Sent
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Problem, ago, first_names, quoted
from coord_celery.monitoring.statistics import grouped
from coord_celery.project import Project
from coord_celery.reports.outcomes import Runs, kind_key
from coord_celery.reports.queues import MEASURE_S, ServerReport
from coord_celery.worker.membership import IDLE, MORE_QUEUES
from coord_core.text import command_line

#: Maximum number of queues whose unreceived calls are checked, the newest first.
CHECKED_QUEUES_MAX = 20

_NO_RUNS = Runs()


def check_unsent_calls(found: Namespace) -> Iterator[Problem]:
    failed = (sent for history in found.histories.values() for sent in history.arrivals.last_unsent.values())
    for error, kinds in grouped((sent for sent in failed if sent.at > time.time() - LONG_S), attrgetter("error")).items():
        last, names = max(kinds, key=attrgetter("at")), first_names(sorted(sent.name for sent in kinds))
        statement = f"Calls of {names} could not be published: {last.origin} got {quoted(error)}, last {ago(last.at)} ago"
        if error == "EncodeError":
            to_do = "The serializer cannot encode an argument. Pass ids instead of objects"
        else:
            to_do = f"Its log has the traceback. If a connection fails, check its result backend and broker, {last.project}"
        yield Problem("warning", Kind.UNSENT_CALLS, statement, to_do, found.path, "kind", last.name)


def check_lost_calls(found: Namespace) -> Iterator[Problem]:
    """Report calls that no worker has received, unless they may still be in their queue."""
    snapshot, now = found.snapshot, time.time()
    kinds = snapshot.runs_by_kind
    for topic, history in found.histories.items() if snapshot.workers else ():
        unreceived = (sent for id, sent in history.arrivals.unreceived.items() if id not in snapshot.reserved)
        late = Counter(sent for sent in unreceived if now - REPORTED_S < sent.at < now - LATE_S)
        own = (sent for sent in reversed(late) if sent.queue and (sent.is_declared or sent.name in kinds))
        for batches in islice(grouped(own, attrgetter("queue", "project")).values(), CHECKED_QUEUES_MAX):
            yield from _check_route(found, topic, batches, late)


def _check_route(found: Namespace, topic: str, batches: Sequence[Sent], numbers: Counter[Sent]) -> Iterator[Problem]:
    """`batches`: unreceived calls that were sent to one queue of one broker."""
    name, project = batches[0].queue, Project.parse(batches[0].project)
    # A broker can have several names, so only another database rules an app out.
    apps = sorted((app for app in found.apps if app.workers), key=lambda app: project.differs_from(_project_of(app)))
    apps = [app for app in apps if not Project(database=project.database).differs_from(_project_of(app))]
    app, queue = next(((app, each) for app in apps for each in app.queues if each.name == name), (None, None))
    lost = batches if app is None or queue is None else list(_lost_of(batches, app, queue, found, topic))
    if not lost:
        return
    names, last = first_names(sorted({each.name for each in lost})), max(lost, key=attrgetter("at"))
    source = f"At least {sum(numbers[each] for each in lost):,} of them, the last {ago(last.at)} ago from {last.origin}"
    if not apps:
        statement = (
            f"Calls of {names} were published to {project}, but the workers use {Project.of_owner(found.snapshot.workers[0].owner)}"
        )
        to_do = f"{source}. Give it the `broker_url` of the workers, and repeat the calls"
        yield Problem("error", Kind.BROKER, statement, to_do, found.path, "workers")
    elif app is not None:
        cause, advice = _explain_loss(lost, app, found)
        statement = f"Calls of {names} were sent to the queue {name}, and never reached a worker: {cause}"
        yield Problem("warning", Kind.LOST_CALLS, statement, f"{source}. {advice}", found.path, "kind", last.name)
    elif _are_all_queues_known(found):
        statement = f"Calls of {names} were sent to the queue {name}, which no worker with the plugin consumes"
        to_do = f"{source}. Check the queue's name, or start a worker: `{command_line('celery -A APP worker -Q', name)}`"
        yield Problem("warning", Kind.QUEUE_WITHOUT_WORKER, statement, to_do, found.path, "workers", name)


def _lost_of(batches: Sequence[Sent], app: App, queue: Queue, found: Namespace, topic: str) -> Iterator[Sent]:
    """Yield the calls after which the queue has been empty, if the worker that got them would have recorded that."""
    history, ids = found.histories[topic], {worker.id for worker in queue.workers}
    # A solo worker reports no message while it runs a task.
    is_silent = any(
        found.path + each.events_topic != topic or (each.pool == "solo" and each.activity != IDLE) for each in queue.workers
    )
    if app.report is None or queue.report is None or is_silent:
        return
    # Earlier workers may have recorded no events.
    oldest = min((each.since or 0 for each in found.snapshot.workers if each.info and each.info.id in ids), default=0)
    empty_at = app.report.last_empty(queue.report)
    for sent in (sent for sent in batches if sent.at > max(history.gap, oldest) and sent.recorded < empty_at - 1):
        failure = found.snapshot.outcomes.get(kind_key(sent.name), _NO_RUNS).failure
        # Celery sends no event for a message that it discards because it cannot read it.
        if not (failure and failure.at > sent.at and failure.task_id in history.arrivals.unreceived):
            yield sent


def _are_all_queues_known(found: Namespace) -> bool:
    reports = [app.report for app in found.apps if app.workers]
    has_unlisted = found.snapshot.has_more_workers or any(MORE_QUEUES in each.queues for app in found.apps for each in app.active)
    return all(report is not None and not report.is_cut for report in reports) and not has_unlisted


def _project_of(app: App) -> Project:
    return Project.of_owner(app.workers[0].owner)


def _explain_loss(lost: Sequence[Sent], app: App, found: Namespace) -> tuple[str, str]:
    first, last = min(each.at for each in lost), max(lost, key=attrgetter("at"))
    server, used = app.report.server if app.report else ServerReport(), Project.parse(last.project).broker
    if server.evicted_at > first:
        return "Redis is full, and evicts keys", "Give it more memory, set `maxmemory-policy` to `noeviction`, and repeat the calls"
    if server.restarted_at > last.at:
        return f"Redis has restarted {ago(server.restarted_at)} ago", "Repeat the calls, and set `appendonly` to keep messages"
    if used and all(Project.of_owner(worker.owner).broker not in ("", used) for worker in found.snapshot.workers):
        cause = f"the caller uses the broker {used}, and the workers {_project_of(app).broker}"
        return cause, "If these are two servers, give the caller the `broker_url` of the workers, and repeat the calls"
    others = "`celery -A APP inspect active_queues` lists workers that lack the plugin, or belong to another deployment"
    of_kind = (record for record in found.records_since(first) if record.name == last.name)
    if any(first + MEASURE_S < record.deliveries[0].due < last.at - MEASURE_S for record in of_kind):
        return "others have, so something else takes a part of the messages", others
    return "the queue was purged, or something else has taken them", f"Repeat the calls, unless they have run elsewhere: {others}"
