"""The calls, which are the same in each cell: 40 before the fault, and 20 in the 15 s after it strikes."""

import random
from dataclasses import dataclass

APP_NAME = "shop"
KINDS = ("plain", "singleton", "limit_1", "limit_3", "rate")
PERMITS = {"limit_1": 1, "limit_3": 3}
KINDS_WITH_LOCK = ("singleton", *PERMITS)
#: Seconds after the first call.
FAULT_AT_S = 4

_LONG_RUN_S = 12


@dataclass(frozen=True, slots=True)
class FaultCall:
    #: Also the task's id.
    name: str
    kind: str
    #: Seconds after the first call.
    at_s: float
    duration_s: float
    countdown_s: float


def calls() -> list[FaultCall]:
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
    for kind in ("plain", "singleton", "limit_3"):
        add(kind, at_s=0.5, extra_s=_LONG_RUN_S)
    # The backlog.
    for number, kind in enumerate(("limit_1", "rate", *KINDS * 5)):
        add(kind, at_s=1 + number * 0.05)
    for number, kind in enumerate(KINDS * 4, start=1):
        add(kind, at_s=FAULT_AT_S + number * 0.75)
    return planned
