"""The events of one task as sentences."""

from collections.abc import Sequence
from dataclasses import dataclass

from coord_celery.events.details import DUPLICATE, IGNORED, PARKED
from coord_celery.monitoring.history import RECEIVED, STARTED, FullEvent

_TEXT_MAX = 300

#: The texts for types of events that need no details.
_FIXED_TEXTS = {"task-succeeded": "Succeeded", "task-cancelled": "Stopped by its worker", STARTED: "Started"}


@dataclass(frozen=True, slots=True)
class Step:
    when: float
    text: str
    #: The worker, or the publisher's machine.
    where: str = ""
    #: The lock or limit that was not free, and the task that held it.
    path: str = ""
    other: str = ""


def timeline_of(events: Sequence[FullEvent], namespace: str) -> list[Step]:
    """Return the timeline of a task.  `events` must be ordered by time."""
    # Celery reports a start before the task has requested its lock, so hide the starts of deliveries that did not run.
    not_run = {event.record_id[3] for event in events if event.coord.not_run}
    arrivals = [event for event in events if event.type == RECEIVED]
    calls = {
        each.coord.sent: each.coord.entry
        for each in arrivals
        if not each.record_id[2] and 0 < each.coord.sent < each.timestamp + 3_600
    }
    steps = [Step(sent, f"Published by the beat entry {entry}" if entry else "Published") for sent, entry in calls.items()]
    for event in events:
        if not (event.type == STARTED and event.record_id[3] in not_run):
            details = event.coord
            path, other = details.waits_for and namespace + details.waits_for, details.other if details.other != event.uuid else ""
            steps.append(Step(_time_of(event, arrivals), _describe_event(event)[:_TEXT_MAX], event.hostname, path, other))
    return sorted(steps, key=lambda step: step.when)


def _time_of(event: FullEvent, arrivals: Sequence[FullEvent]) -> float:
    """Return the time to show for an event.  A retry is reported after its publish, so its arrival may have an earlier time."""
    if event.type != "task-retried":
        return event.timestamp
    own = next((each.timestamp for each in arrivals if each.record_id[3] == event.record_id[3]), event.timestamp)
    return min([event.timestamp, *(each.timestamp - 1e-6 for each in arrivals if each.timestamp > own)])


def _describe_event(event: FullEvent) -> str:
    details, retries = event.coord, event.record_id[2]
    if event.type == RECEIVED:
        return f"Received, retry {retries}" if retries else "Received"
    if event.type == DUPLICATE:
        return "1 duplicate was not sent" if event.count == 1 else f"{event.count:,} duplicates were not sent"
    if event.type == PARKED:
        return "Parked"
    if details.comes_again:
        return f"Sent back to the broker: {details.reason}"
    if details.not_run and event.type == "task-succeeded":
        return f"Skipped: {details.reason}" if details.reason else "Took over the result of another task"
    if event.type == IGNORED and "Replaced by" in (event.exception or ""):
        return "Published the tasks that go on with its work"
    if details.not_run and event.type == IGNORED:
        return f"This message was dropped: {details.reason or event.exception}"
    if event.type == "task-revoked":
        return "Expired" if event.expired else "Revoked"
    if event.type == "task-rejected":
        return "Given back to the broker" if event.requeue else "Rejected"
    with_exception = {"task-failed": "Failed", "task-retried": "Retried", IGNORED: "Ended without a result"}
    return _FIXED_TEXTS.get(event.type) or f"{with_exception.get(event.type, event.type)}: {event.exception or ''}"
