"""The metrics about Celery, for the console's /metrics.

Rule: labels have names from the app's code, and never keys, arguments or task ids.  `project` is the app's namespace: in
Kubernetes, Prometheus uses the label `namespace` itself.
"""

import time
from collections.abc import Iterator
from itertools import islice

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from coord_celery.monitoring.monitor import Overview
from coord_celery.monitoring.namespace import Namespace
from coord_celery.reports.outcomes import Outcome, Runs, text_of

#: Maximum number of kinds of tasks, of periodic entries and of limits that have series, in each namespace.  Those in trouble
#: come first.
NAMES_MAX = 500

_GAUGES = {
    "workers": ("Workers whose session with the cluster lives.", "app"),
    "broker_up": ("Whether the workers reach the broker.  Missing if that is not known.", "app"),
    "queue_workers": ("Workers that consume the queue.  Missing if that is not known.", "app", "queue"),
    "queue_messages": ("Messages that no worker has taken.  Missing if that is not known.", "app", "queue"),
    "queue_stalled_seconds": ("For how long the queue has had messages without getting shorter.", "app", "queue"),
    "waiting_tasks": ("Tasks that wait in the cluster for a limit, or for the lock of a kind of task.", "limit"),
    "oldest_wait_seconds": ("For how long the oldest of these tasks has waited.", "limit"),
    "limit_taken": ("How much of the limit is taken; with keys, of the fullest one.", "limit"),
    "limit_size": ("How much of the limit can be taken at a time.", "limit"),
    "limit_paused": ("Whether the limit, or one of its keys, is paused or set to 0.", "limit"),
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
    gauges = {
        name: GaugeMetricFamily(f"coord_celery_{name}", text, labels=("project", *labels))
        for name, (text, *labels) in _GAUGES.items()
    }
    runs = CounterMetricFamily("coord_celery_runs", "Runs of a kind of task, by outcome.", labels=("project", "task", "outcome"))
    for found in overview.namespaces:
        project = found.path or "/"
        # Names can differ only in what a label cannot have, and Prometheus refuses a series that comes twice.
        for (name, *labels), value in {(name, *labels): value for name, value, *labels in _samples(found)}.items():
            if value is not None:
                gauges[name].add_metric((project, *labels), value)
        for name, own in _kinds(found):
            for outcome in Outcome:
                if outcome in own.counts or outcome in (Outcome.SUCCEEDED, Outcome.FAILED):
                    runs.add_metric((project, name, outcome), own.counts.get(outcome, 0))
    return [*gauges.values(), runs]


def _kinds(found: Namespace) -> list[tuple[str, Runs]]:
    return sorted(found.snapshot.runs_by_kind.items(), key=lambda each: (each[1].failure is None, each[0]))[:NAMES_MAX]


def _samples(found: Namespace) -> Iterator[tuple[str, float | None, *tuple[str, ...]]]:
    """Yield the name, value and labels of each sample."""
    now = time.time()
    for app in found.apps:
        yield "workers", len(app.workers), app.name
        yield "broker_up", app.is_broker_up, app.name
        for queue in app.queues:
            workers = max(len(queue.workers), queue.report.consumers if queue.report else 0)
            yield "queue_workers", None if queue.has_worker and not workers else workers, app.name, queue.name
            if queue.report is not None:
                yield "queue_messages", queue.report.messages, app.name, queue.name
                yield "queue_stalled_seconds", queue.stalled_s, app.name, queue.name
    for limit in found.limits[:NAMES_MAX]:
        name = limit.info.name
        yield "waiting_tasks", limit.waiting, name
        yield "oldest_wait_seconds", max(0.0, now - (limit.waits_since or now)), name
        yield "limit_paused", bool(limit.paused), name
        if limit.size is not None and limit.info.path:
            yield "limit_taken", limit.taken, name
            yield "limit_size", limit.size, name
    for name, runs in _kinds(found):
        yield "last_success_timestamp_seconds", runs.success.at if runs.success else None, name
        yield "last_failure_timestamp_seconds", runs.failure.at if runs.failure else None, name
    entries = [(path, state) for path, states in found.entries.items() for state in states if not state.entry.inactive]
    for path, state in islice(sorted(entries, key=lambda each: (not each[1].is_missed, each[1].entry.name)), NAMES_MAX):
        labels = path.removeprefix(found.path).removeprefix("/celery/beat/"), text_of(state.entry.name)
        yield "periodic_last_success_timestamp_seconds", state.runs.success.at if state.runs.success else None, *labels
        yield "periodic_missed_seconds", max(0.0, now - (state.due or now)) if state.is_missed else 0, *labels
