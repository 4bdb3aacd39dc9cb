"""The calls, which are the same in each cell: 40 before the fault, and 20 in the 15 s after it strikes."""

import random
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

APP_NAME = "shop"
KINDS = ("plain", "singleton", "limit_1", "limit_3", "rate")
PERMITS = {"limit_1": 1, "limit_3": 3}
KINDS_WITH_LOCK = ("singleton", *PERMITS)
#: Seconds after the first call.
FAULT_AT_S = 4

BEAT_INTERVAL_S = 2
#: Seconds after the first call.  The longest fault has been over for about 10 s by then.
BEAT_STOPS_AT_S = 36
WORKERS = 2
PROCESSES_PER_WORKER = 4

_LONG_RUN_S, _LONGER_RUN_S = 12, 20
_LONG_KINDS = ("plain", "singleton", "limit_3")


@dataclass(frozen=True, slots=True)
class FaultCall:
    #: Also the task's id.
    name: str
    kind: str
    #: Seconds after the first call.
    at_s: float
    duration_s: float
    countdown_s: float


def name_of(headers: Mapping[str, Any]) -> str:
    """Return the name of a message's call or due time.  Celery's own beat does not name the due time, but gives each a new id."""
    return str(headers.get("coord_due") or headers["id"])


def is_plain(name: str) -> bool:
    """Return whether the call with this name is plain also with coord."""
    return name.startswith("plain-")


def calls(*, fills_workers: bool = False, outlasts_lease: bool = False) -> list[FaultCall]:
    """Return the calls.

    `fills_workers`: add long runs, so that no process is free for 12 s.  They still run when the first process becomes free.
    `outlasts_lease`: the long runs go on until their worker's session has ended, if the fault keeps it from renewing that.
    """
    durations = random.Random(1)
    planned: list[FaultCall] = []

    def add(kind: str, *, at_s: float, countdown_s: float = 0, extra_s: float = 0) -> None:
        duration_s = durations.uniform(0.8, 1.6) + extra_s
        planned.append(FaultCall(f"{kind}-{len(planned):02}", kind, at_s=at_s, duration_s=duration_s, countdown_s=countdown_s))

    # One countdown of each kind ends during the fault, and one after it.
    for kind in KINDS:
        add(kind, at_s=0, countdown_s=FAULT_AT_S + 2)
        add(kind, at_s=0, countdown_s=FAULT_AT_S + 12)
    # These runs outlast the fault.
    for kind in _LONG_KINDS:
        add(kind, at_s=0.5, extra_s=_LONGER_RUN_S if outlasts_lease else _LONG_RUN_S)
    # The backlog.
    for number, kind in enumerate(("limit_1", "rate", *KINDS * 5)):
        add(kind, at_s=1 + number * 0.05)
    for number, kind in enumerate(KINDS * 4, start=1):
        add(kind, at_s=FAULT_AT_S + number * 0.75)
    if fills_workers:
        for number in range(WORKERS * PROCESSES_PER_WORKER - len(_LONG_KINDS)):
            add("plain", at_s=0.6, extra_s=_LONG_RUN_S + 2 + number)
    return planned
