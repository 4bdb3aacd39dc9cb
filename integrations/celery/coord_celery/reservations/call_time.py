"""The time of an *unchecked* call: one that was sent without a reservation, because the cluster did not answer or was full.

The cluster compares it with the last run of the call's key (`running/unchecked.py`).

Rule: each moment here is one by which the call had been made, and was due.  A moment that is too late costs a needless run, but one
that is too early would lose the call.  So a call has up to two, and any of them may show that a run has served it:

    the publisher's   exact on its own machine.  Elsewhere it counts `PUBLISHER_SKEW_S` later
    a worker's        when the first worker has received the message, less the time for which the publisher had waited
"""

import hashlib
import time
from functools import cache
from typing import Any

import msgspec

from coord_celery.messages.headers import CALL_TIME_HEADER
from coord_core.protocol.base import Moment
from coord_core.protocol.jobs import MOMENTS_MAX, SKEW_US_MAX
from coord_core.system.clocks import boot_id, clock_ns

#: How far the wall clock of a publisher may be behind those of the workers, in seconds.
PUBLISHER_SKEW_S = 10.0

_US = 1_000_000


class CallTime(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of the header."""

    moments: tuple[Moment, ...]
    #: For how many seconds the publisher has waited for the cluster.  None: a worker has added its moment.
    waited_s: float | None = None
    #: The id of the queued task that the call lets go first, and the Unix time until which it does that.
    follows: str = ""
    follows_until: float = 0

    @classmethod
    def of_call(cls, called: Moment, delay_s: float) -> CallTime:
        """Return the time of a call that is sent now.  `delay_s`: how long after `called` it is due."""
        due = shifted(called, delay_s)
        extra_skew_us = round(PUBLISHER_SKEW_S * _US) - SKEW_US_MAX
        moment = Moment(due.clock, due.clock_us, due.wall_us + extra_skew_us)
        return cls((moment,), waited_s=(now().clock_us - called.clock_us) / _US)

    def header(self) -> str:
        return msgspec.json.encode(self).decode()

    @classmethod
    def from_headers(cls, headers: dict[str, Any]) -> CallTime | None:
        text = headers.get(CALL_TIME_HEADER)
        if not isinstance(text, str):
            return None
        try:
            found = msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError:
            return None
        return found if 0 < len(found.moments) < MOMENTS_MAX else None


def now() -> Moment:
    return Moment(_clock_id(), clock_ns() // 1000, time.time_ns() // 1000)


def shifted(moment: Moment, seconds: float) -> Moment:
    shift_us = round(seconds * _US)
    return Moment(moment.clock, moment.clock_us + shift_us, moment.wall_us + shift_us)


@cache
def _clock_id() -> int:
    name = boot_id()
    if not name:
        return 0
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:7])
