"""Warns of a handler whose event type is probably a mistake.

Rule: an app may have types of its own.  So no type is refused, and an unknown type is only logged if it resembles a known one.
"""

import logging
import re
from collections.abc import Iterable
from difflib import SequenceMatcher

from coord_celery.events.details import DUPLICATE, IGNORED, PARKED
from coord_celery.events.records import GAP

logger = logging.getLogger("coord.celery")

#: Matches all event types.
ANY = "*"

#: The types of Celery and of the plugin, each with the signals, states and verbs that are mistaken for it.
_KNOWN_TYPES = {
    "task-sent": ("before-task-publish", "after-task-publish", "task-send"),
    "task-received": (),
    "task-started": ("task-prerun", "task-start", "task-starting"),
    "task-succeeded": ("task-success", "task-successful", "task-succeed", "task-postrun"),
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

#: A word counts as misspelt above this similarity.
_MISSPELLING_CUTOFF = 0.8


def warn_of_mistaken_types(types: Iterable[object], owner: str) -> None:
    """Log a warning for each type that is probably a mistake.  `owner`: names the handlers in the warning."""
    for event_type in types:
        if not isinstance(event_type, str):
            continue
        if problem := _problem_of(event_type):
            logger.warning("%s: the event type %r %s", owner, event_type, problem)


def _problem_of(event_type: str) -> str | None:
    if event_type in _UNRECORDED:
        return f"never reaches the topic: use {_UNRECORDED[event_type]}"
    if event_type in (ANY, *_KNOWN_TYPES):
        return None
    if re.search(r"[*#?|,]", event_type):
        return f"is compared as it is, without patterns or lists: give each type separately, or {ANY!r} for all"

    similar = []
    for known, other_names in _KNOWN_TYPES.items():
        if any(_resembles(event_type, name) for name in (known, *other_names)):
            similar.append(known)
    if not similar:
        return None
    if similar[0] in _UNRECORDED:
        return f"is unknown, and {similar[0]!r} {_problem_of(similar[0])}"
    return f"is not one of Celery's; did you mean {' or '.join(map(repr, similar))}?"


def _resembles(event_type: str, name: str) -> bool:
    """Return whether a type differs from the name only in case and separators, by a missing "task-", or by typos."""
    words = re.findall(r"[^\W_]+", event_type.lower())
    if "".join(words) in (name.replace("-", ""), name.removeprefix("task-")):
        return True

    # Compare word by word, because a common prefix would make all types similar.
    known_words = name.split("-")
    if len(words) != len(known_words):
        return False
    return all(map(_is_spelling_of, words, known_words))


def _is_spelling_of(word: str, known: str) -> bool:
    if sorted(word) == sorted(known):
        return True
    if word[0] != known[0]:  # "mailed" is not "failed"
        return False
    if abs(len(word) - len(known)) > 1:  # "retrieved" is not "retried"
        return False
    return SequenceMatcher(a=word, b=known).ratio() > _MISSPELLING_CUTOFF
