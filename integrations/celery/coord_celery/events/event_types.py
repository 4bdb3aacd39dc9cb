"""Finds the event types of handlers that are a mistake.

Rule: an app may have types of its own.  So `@on_event` refuses only a type that no event can have.  An unknown type is only logged,
if it resembles a known one.
"""

import logging
import re
from collections.abc import Iterable
from difflib import get_close_matches

from coord_celery.events.details import DUPLICATE, IGNORED, PARKED
from coord_celery.events.records import GAP

logger = logging.getLogger("coord.celery")

#: Matches all event types.
ANY = "*"

#: The types of Celery and of the plugin, each with the signals, states, verbs and spellings that are mistaken for it.
_KNOWN_TYPES = {
    "task-sent": ("before-task-publish", "after-task-publish", "task-send"),
    "task-received": (),
    "task-started": ("task-prerun", "task-start", "task-starting"),
    "task-succeeded": ("task-success", "task-successful", "task-succeed", "task-succeded", "task-postrun"),
    "task-failed": ("task-failure", "task-fail", "task-error", "task-internal-error", "task-unknown", "task-postrun"),
    "task-retried": ("task-retry", "task-retrying"),
    "task-rejected": ("task-reject",),
    "task-revoked": (),
    "task-cancelled": ("task-cancel",),
    "worker-online": ("worker-ready", "worker-init"),
    "worker-offline": ("worker-shutdown", "worker-shutting-down"),
    "worker-heartbeat": ("heartbeat-sent",),
    "worker-elect": (),
    "worker-elect-ack": (),
    PARKED: (),
    IGNORED: (),
    DUPLICATE: (),
    GAP: (),
}

#: The types that never reach the topic, and what to use instead.
_UNRECORDED = {"task-sent": "'task-received'", "worker-heartbeat": "'worker-online' and 'worker-offline'"}

#: Minimum similarity at which a type counts as misspelt.
_MISSPELLING_CUTOFF = 0.82


def warn_of_mistaken_types(types: Iterable[object], owner: str) -> None:
    """Log a warning for each type that is probably a mistake.  `owner`: names the handlers in the warning."""
    for event_type in types:
        if not isinstance(event_type, str):
            continue
        if problem := _problem_of(event_type):
            logger.warning("%s: the event type %r %s", owner, event_type, problem)


def reject_impossible_types(types: Iterable[str], owner: str) -> None:
    """Raise `ValueError` for a type for which a handler would never be called."""
    for event_type in types:
        if problem := _why_impossible(event_type):
            raise ValueError(f"{owner}: the event type {event_type!r} {problem}")


def _why_impossible(event_type: str) -> str | None:
    if event_type in _UNRECORDED:
        return f"never reaches the topic: use {_UNRECORDED[event_type]}"
    if event_type != ANY and re.search(r"[*#?|,]", event_type):
        return f"is compared as it is, without patterns or lists: give each type separately, or {ANY!r} for all"
    return None


def _problem_of(event_type: str) -> str | None:
    if problem := _why_impossible(event_type):
        return problem
    if event_type in (ANY, *_KNOWN_TYPES):
        return None

    similar = _similar_types(event_type)
    if not similar:
        return None
    if similar[0] in _UNRECORDED:
        return f"is unknown, and {similar[0]!r} {_problem_of(similar[0])}"
    return f"is not one of Celery's; did you mean {' or '.join(map(repr, similar))}?"


def _similar_types(event_type: str) -> list[str]:
    """Return the known types that were probably meant."""
    given = _normalize(event_type)
    candidates: dict[str, list[str]] = {}
    for known, other_names in _KNOWN_TYPES.items():
        for name in map(_normalize, (known, *other_names)):
            if name[0] == given[:1] and abs(len(name) - len(given)) <= 1:  # "mailed" is not "failed", nor "retrieved" "retried"
                candidates.setdefault(name, []).append(known)
    matches = get_close_matches(given, candidates, n=1, cutoff=_MISSPELLING_CUTOFF)
    return candidates[matches[0]] if matches else []


def _normalize(event_type: str) -> str:
    """Remove case, separators and the prefix "task", which would make all types similar."""
    return re.sub(r"^task(s\b)?|[\W_]", "", event_type.lower())
