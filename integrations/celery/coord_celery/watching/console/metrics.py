"""The metrics about Celery, for the console's /metrics.

Rule: labels have names from the app's code, and never keys, arguments or task ids.  `project` is the app's namespace: in
Kubernetes, Prometheus uses the label `namespace` itself.
"""

import time
from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from coord_celery.watching.monitoring.apps import App
from coord_celery.watching.monitoring.checks.deaths import reported_losses
from coord_celery.watching.monitoring.limits import LimitState
from coord_celery.watching.monitoring.monitor import Overview
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.task_info import State
from coord_celery.watching.reports.outcomes import Outcome, Runs, text_of

#: Maximum number of kinds of tasks, of periodic entries and of limits that have series, in each namespace.  Those in trouble
#: come first.
NAMES_MAX = 500

#: The name of a gauge, its value and its labels.  A sample whose value is None is left out.
_Sample = tuple[str, float | None, *tuple[str, ...]]

_GAUGES = {
    "workers": ("Workers whose session with the cluster lives.", "app"),
    "broker_up": ("Whether the workers reach the broker.  Missing if that is not known.", "app"),
    "queue_workers": ("Workers that consume the queue.  Missing if that is not known.", "app", "queue"),
    "queue_messages": ("Messages that no worker has taken.  Missing if that is not known.", "app", "queue"),
    "queue_stalled_seconds": ("For how long the queue has had messages without getting shorter.", "app", "queue"),
    "waiting_tasks": ("Tasks that wait in the cluster: for a limit or a lock, or as pending calls of a kind of task.", "limit"),
    "counts_incomplete": ("Whether the cluster has more locks or keys than are read, so that `waiting_tasks` may be too low.",),
    "oldest_wait_seconds": ("For how long the oldest of these tasks has waited.", "limit"),
    "limit_taken": ("How much of the limit is taken; with keys, of the fullest one.", "limit"),
    "limit_size": ("How much of the limit can be taken at a time.", "limit"),
    "limit_paused": ("Whether the limit, or one of its keys, is paused or set to 0.", "limit"),
    "lost_tasks": ("Tasks that were lost with their worker, and are neither repeated nor dismissed.", "task"),
    "last_success_timestamp_seconds": ("When a task of this kind last succeeded.", "task"),
    "last_failure_timestamp_seconds": ("When a task of this kind last failed or expired.", "task"),
    "periodic_last_success_timestamp_seconds": ("When the periodic task last succeeded.", "schedule", "entry"),
    "periodic_missed_seconds": (
        "For how long the periodic task has been due without a success; 0 if in time.",
        "schedule",
        "entry",
    ),
}


def metrics_of(overview: Overview) -> list[Metric]:
    return [*_gauges(overview), _runs_counter(overview)]


def _gauges(overview: Overview) -> list[Metric]:
    gauges = {}
    for name, (text, *label_names) in _GAUGES.items():
        gauges[name] = GaugeMetricFamily(f"coord_celery_{name}", text, labels=("project", *label_names))

    for namespace in overview.namespaces:
        project = namespace.path or "/"
        # Remove duplicate series, which Prometheus refuses.  Two names may differ only in characters that a label cannot have.
        series = {(name, *labels): value for name, value, *labels in _samples(namespace)}
        for (name, *labels), value in series.items():
            if value is not None:
                gauges[name].add_metric((project, *labels), value)
    return list(gauges.values())


def _runs_counter(overview: Overview) -> Metric:
    counter = CounterMetricFamily("coord_celery_runs", "Runs of a kind of task, by outcome.", labels=("project", "task", "outcome"))
    for namespace in overview.namespaces:
        project = namespace.path or "/"
        for name, runs in _kinds(namespace):
            for outcome in Outcome:
                if outcome in runs.counts or outcome in (Outcome.SUCCEEDED, Outcome.FAILED):
                    counter.add_metric((project, name, outcome), runs.counts.get(outcome, 0))
    return counter


def _kinds(namespace: Namespace) -> list[tuple[str, Runs]]:
    runs = namespace.snapshot.runs_by_kind
    names = sorted(runs, key=lambda name: (runs[name].failure is None, name))
    return [(name, runs[name]) for name in names[:NAMES_MAX]]


def _samples(namespace: Namespace) -> Iterator[_Sample]:
    now = time.time()
    yield "counts_incomplete", namespace.snapshot.is_cut
    for app in namespace.apps:
        yield from _app_samples(app)
    for limit in namespace.limits[:NAMES_MAX]:
        yield from _limit_samples(limit)
    yield from _waiting_samples(namespace, now)
    for name, runs in _kinds(namespace):
        if runs.success:
            yield "last_success_timestamp_seconds", runs.success.at, name
        if runs.failure:
            yield "last_failure_timestamp_seconds", runs.failure.at, name
    yield from _lost_samples(namespace)
    yield from _periodic_samples(namespace, now)


def _lost_samples(namespace: Namespace) -> Iterator[_Sample]:
    """Tasks whose names were not read count under the name ""."""
    counts = Counter({name: 0 for name, _ in _kinds(namespace)})
    counts.update(text_of(task.name) for task in reported_losses(namespace))
    if unread := namespace.snapshot.losses.unread:
        counts[""] += unread
    for name, count in counts.most_common(NAMES_MAX):
        yield "lost_tasks", count, name


def _app_samples(app: App) -> Iterator[_Sample]:
    yield "workers", len(app.workers), app.name
    yield "broker_up", app.is_broker_up, app.name
    for queue in app.queues:
        workers = len(queue.workers)
        if queue.report is not None:
            workers = max(workers, queue.report.consumers)
            yield "queue_messages", queue.report.messages, app.name, queue.name
            yield "queue_stalled_seconds", queue.stalled_s, app.name, queue.name

        is_count_known = workers > 0 or not queue.has_worker
        if is_count_known:
            yield "queue_workers", workers, app.name, queue.name


def _waiting_samples(namespace: Namespace, now: float) -> Iterator[_Sample]:
    """A pending call counts under the name of its task, unless it waits for a lock or a limit."""
    counts = Counter({limit.info.name: limit.waiting for limit in namespace.limits})
    waits_since = {limit.info.name: limit.waits_since or now for limit in namespace.limits}
    for task in namespace.tasks:
        reserved = namespace.snapshot.reserved.get(task.id)
        if reserved is None or not reserved.is_kept or task.state is not State.QUEUED:
            continue
        name = text_of(reserved.resource.task)
        counts[name] += 1
        if reserved.state == "due":
            waits_since[name] = min(waits_since.get(name, now), reserved.queued.due)

    for name, count in counts.most_common(NAMES_MAX):
        yield "waiting_tasks", count, name
        yield "oldest_wait_seconds", max(0.0, now - waits_since.get(name, now)), name


def _limit_samples(limit: LimitState) -> Iterator[_Sample]:
    name = limit.info.name
    yield "limit_paused", bool(limit.paused), name
    if limit.size is not None and limit.info.path:
        yield "limit_taken", limit.taken, name
        yield "limit_size", limit.size, name


def _periodic_samples(namespace: Namespace, now: float) -> Iterator[_Sample]:
    entries = []
    for path, states in namespace.entries.items():
        entries += [(path, state) for state in states if not state.entry.inactive]
    entries.sort(key=lambda row: (not row[1].is_missed, row[1].entry.name))

    for path, state in entries[:NAMES_MAX]:
        schedule = path.removeprefix(namespace.path).removeprefix("/celery/beat/")
        entry = text_of(state.entry.shown_name)
        last_success = state.runs.success.at if state.runs.success else None
        yield "periodic_last_success_timestamp_seconds", last_success, schedule, entry

        missed_s = 0.0
        if state.is_missed and state.due:
            missed_s = max(0.0, now - state.due)
        yield "periodic_missed_seconds", missed_s, schedule, entry
