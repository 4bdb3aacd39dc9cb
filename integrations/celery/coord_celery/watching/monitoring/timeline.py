"""The events of one task as sentences."""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from coord_celery.events.details import DUPLICATE, IGNORED, PARKED
from coord_celery.watching.monitoring.arguments import shown_entry, shown_error, shown_reason
from coord_celery.watching.monitoring.history import RECEIVED, STARTED, FullEvent
from coord_core.text import plural

_TEXT_MAX = 300

#: The texts for types of events that need no details.
_FIXED_TEXTS = {"task-succeeded": "Succeeded", "task-cancelled": "Stopped by its worker", STARTED: "Started"}
#: The texts that are followed by the event's exception.
_EXCEPTION_TEXTS = {"task-failed": "Failed", "task-retried": "Retried", IGNORED: "Ended without a result"}


@dataclass(frozen=True, slots=True)
class Step:
    when: float
    text: str
    #: The worker, or the publisher's machine.
    where: str = ""
    #: The lock or limit that was not free, and the task that held it.
    path: str = ""
    other: str = ""


def timeline_of(events: Sequence[FullEvent], namespace: str, *, shows_arguments: bool = False) -> list[Step]:
    """Return the timeline of a task.  `events` must be ordered by time."""
    if not shows_arguments:
        events = [_without_arguments(event) for event in events]
    arrivals = [event for event in events if event.type == RECEIVED]
    steps = _publish_steps(arrivals)

    # Celery reports a start before the task has requested its lock, so hide the starts of deliveries that did not run.
    not_run = {event.attempt for event in events if event.coord.not_run}
    for event in events:
        if event.type == STARTED and event.attempt in not_run:
            continue
        details = event.coord
        path = namespace + details.waits_for if details.waits_for else ""
        other = details.other if details.other != event.uuid else ""
        text = _describe_event(event)[:_TEXT_MAX]
        steps.append(Step(_time_of(event, arrivals), text, where=event.hostname, path=path, other=other))
    return sorted(steps, key=lambda step: step.when)


def _without_arguments(event: FullEvent) -> FullEvent:
    details = replace(event.coord, entry=shown_entry(event.coord.entry), reason=shown_reason(event.coord.reason))
    if _is_replaced(event):
        return replace(event, coord=details)
    return replace(event, coord=details, exception=shown_error(event.exception or ""))


def _is_replaced(event: FullEvent) -> bool:
    return event.type == IGNORED and "Replaced by" in (event.exception or "")


def _publish_steps(arrivals: Sequence[FullEvent]) -> list[Step]:
    """Return one step for each call, however often its message has arrived."""
    steps_by_time = {}
    for arrival in arrivals:
        details = arrival.coord
        has_plausible_time = 0 < details.sent < arrival.timestamp + 3_600
        if has_plausible_time and not arrival.retries:
            text = f"Published by the beat entry {details.entry}" if details.entry else "Published"
            steps_by_time[details.sent] = Step(details.sent, text)
    return list(steps_by_time.values())


def _time_of(event: FullEvent, arrivals: Sequence[FullEvent]) -> float:
    """Return the time to show for an event.  A retry is reported after its publish, so its arrival may have an earlier time."""
    if event.type != "task-retried":
        return event.timestamp

    own_arrivals = (arrival.timestamp for arrival in arrivals if arrival.attempt == event.attempt)
    received_at = next(own_arrivals, event.timestamp)
    when = event.timestamp
    for arrival in arrivals:
        if arrival.timestamp > received_at:
            when = min(when, arrival.timestamp - 1e-6)
    return when


def _describe_event(event: FullEvent) -> str:
    if event.type == RECEIVED:
        return f"Received, retry {event.retries}" if event.retries else "Received"
    if event.type == DUPLICATE:
        return f"{plural(event.count, 'duplicate was', 'duplicates were')} not sent"
    if event.type == PARKED:
        return "Parked"

    details = event.coord
    if details.lost:
        return "Failed, because its worker was lost"
    if details.comes_again:
        return f"Sent back to the broker: {details.reason}"
    if event.type == "task-succeeded" and details.not_run:
        return f"Skipped: {details.reason}" if details.reason else "Took over the result of another task"

    exception = event.exception or ""
    if _is_replaced(event):
        return "Published the tasks that go on with its work"
    if event.type == IGNORED and details.not_run:
        reason = details.reason or event.exception
        return f"This message was dropped: {reason}"

    if event.type == "task-revoked":
        return "Expired" if event.expired else "Revoked"
    if event.type == "task-rejected":
        return "Given back to the broker" if event.requeue else "Rejected"
    if event.type in _FIXED_TEXTS:
        return _FIXED_TEXTS[event.type]
    return f"{_EXCEPTION_TEXTS.get(event.type, event.type)}: {exception}"
