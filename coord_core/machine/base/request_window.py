"""Makes each request count exactly once: remembers the requests of an attachment and their answers (dissertation, 6.3).

Each request number is in one of four states.  It moves only down this list:

1. unseen: neither in `answers` nor in `forgotten`.
2. waiting: `answers[number]` is None.
3. answered: `answers[number]` is the answer.  The client gets it again if it asks again.
4. forgotten: the client has acknowledged the answer.  If the request arrives again, it is refused as stale and never applied.

A cancelled request that was unseen moves to state 3 at once: that answer is its tombstone.  If a client acknowledges a request that
still waits (coord's clients do not), it moves to state 4 when it is answered.

Numbers that were refused because the window is full move to state 4 too.  Otherwise, a late copy of such a request could be applied
when the window has space again, and take a lock for a caller that has already received a refusal.
"""

from collections.abc import Iterable

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import ANSWER_BYTES_MAX, ANSWERED_RANGES_MAX, NUMBER_MAX
from coord_core.protocol.commands import WINDOW_FULL
from coord_core.protocol.pending import CallsTaken
from coord_core.protocol.ranges import RequestRanges
from coord_core.protocol.results import Failed
from coord_core.protocol.streams import Announced, AnnouncedStruct, Joined, Updated
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueConflict
from coord_core.types import RequestNumber

Ranges = tuple[tuple[int, int], ...]

#: The approximate snapshot size of one cached response (without values), and of one range of request numbers.
_ANSWER_ROW_BYTES = 16
_RANGE_ROW_BYTES = 12

#: Response types that can be large: `record` counts their bytes.
LARGE_ANSWERS = frozenset({ValueConflict, Joined, Updated, Announced, CallsTaken})
#: The approximate size of one subscriber's id in a response that lists subscribers.
_SUBSCRIPTION_BYTES = 9


class WindowRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A window in a snapshot."""

    low_water: int
    ranges: Ranges
    answers: list[tuple[RequestNumber, Result | None]]


class RequestWindow:
    __slots__ = ("answers", "forgotten", "large_bytes")

    def __init__(self) -> None:
        #: Waiting requests (None) and stored responses, by request number.  At most WINDOW_CONTROL_MAX.
        self.answers: dict[RequestNumber, Result | None] = {}
        #: The request numbers whose responses the client has acknowledged.
        self.forgotten = RequestRanges()
        #: The total size of the cached responses whose type is in LARGE_ANSWERS.
        self.large_bytes = 0

    @classmethod
    def restored(cls, row: WindowRow) -> RequestWindow:
        window = cls()
        window.forgotten = RequestRanges(row.low_water, row.ranges)
        for request, answer in row.answers:
            window.record(request, answer)
        return window

    def row(self) -> tuple[WindowRow, int]:
        """Return the snapshot row, and its approximate size in bytes."""
        row = WindowRow(self.forgotten.low_water, self.forgotten.ranges, list(self.answers.items()))
        return row, self.large_bytes + _ANSWER_ROW_BYTES * len(row.answers) + _RANGE_ROW_BYTES * len(row.ranges)

    @property
    def last(self) -> RequestNumber:
        """The highest request number seen so far.  0: there is none."""
        ranges = self.forgotten.ranges
        return RequestNumber(max(self.forgotten.low_water, ranges[-1][1] if ranges else 0, max(self.answers, default=0)))

    def waiting(self) -> list[RequestNumber]:
        """Return the numbers of the waiting requests, in order."""
        return sorted(request for request, answer in self.answers.items() if answer is None)

    def acknowledge(self, low_water: RequestNumber, answered: Ranges) -> Failed | None:
        """Forget acknowledged answers.  If the ranges are invalid, return the failure and forget nothing."""
        forgotten = self.forgotten
        mark = forgotten.low_water
        if not answered:
            if low_water == mark + 1:
                # Fast path for a client that sends one request at a time.  For such a client, this step takes a fifth of the time
                # of `apply`.
                self._drop_responses((low_water,))
                forgotten.add(low_water)
            elif low_water > mark:
                self._forget_range(mark + 1, low_water)
            return None
        count = len(answered) + forgotten.range_count
        if count > ANSWERED_RANGES_MAX:
            return failures.over_limit("ranges of answered requests", ANSWERED_RANGES_MAX, count)
        if 2 * len(answered) > forgotten.range_count:
            # In stored logs of release 0.1.0, every command repeats all its ranges.  Most of them are known already.
            answered = tuple(sorted(set(answered).difference(forgotten.ranges)))
        if not all(1 <= start <= end <= NUMBER_MAX for start, end in answered):
            return failures.invalid("answered", "must be closed ranges of request numbers")
        if low_water > mark:
            self._forget_range(mark + 1, low_water)
        for start, end in answered:
            for first, last in forgotten.gaps(start, end):
                self._forget_range(first, last)
        return None

    def admit(self, request: RequestNumber, requests_max: int) -> Failed | None:
        """Return the failure if an unseen request must not be applied."""
        forgotten = self.forgotten
        if request in forgotten:
            return failures.stale_request(request)
        if len(self.answers) >= requests_max:
            return self._reject_over_limit(request, WINDOW_FULL, requests_max, len(self.answers) + 1)
        if self.large_bytes >= ANSWER_BYTES_MAX:
            return self._reject_over_limit(request, "bytes of values in unacknowledged answers", ANSWER_BYTES_MAX, self.large_bytes)
        return None

    def is_unseen(self, request: RequestNumber) -> bool:
        return request not in self.answers and request not in self.forgotten

    def record(self, request: RequestNumber, answer: Result | None) -> None:
        """Keep the answer to a request that was just applied.  None: the request waits."""
        self.answers[request] = answer
        if type(answer) in LARGE_ANSWERS:
            self.large_bytes += _large_response_bytes(answer)

    def settle(self, request: RequestNumber, answer: Result) -> None:
        """Replace the answer to a request that has waited, or whose grant was cancelled."""
        if request in self.forgotten:
            self.answers.pop(request, None)
        else:
            self.large_bytes += _large_response_bytes(answer) - _large_response_bytes(self.answers.get(request))
            self.answers[request] = answer

    def _reject_over_limit(self, request: RequestNumber, what: str, limit: int, value: int) -> Failed:
        if self.forgotten.range_count < ANSWERED_RANGES_MAX:
            self.forgotten.add(request)
        return failures.over_limit(what, limit, value)

    def _forget_range(self, start: int, end: int) -> None:
        if end - start < len(self.answers) - 1:
            self._drop_responses(range(start, end + 1))
        else:
            # The usual case of a client that sends many requests at a time: it acknowledges the answers to all of them.
            self.answers = {
                request: answer for request, answer in self.answers.items() if answer is None or not start <= request <= end
            }
            if self.large_bytes:
                self.large_bytes = sum(map(_large_response_bytes, self.answers.values()))
        self.forgotten.add_range(start, end)

    def _drop_responses(self, numbers: Iterable[int]) -> None:
        answers = self.answers
        for number in numbers:
            answer = answers.get(number)  # type: ignore[call-overload]
            if answer is None:
                continue  # The request is unknown, or still waiting.  `settle` drops the response to a waiting one later.
            del answers[number]  # type: ignore[arg-type]
            if type(answer) in LARGE_ANSWERS:
                self.large_bytes -= _large_response_bytes(answer)


def _large_response_bytes(answer: Result | None) -> int:
    if type(answer) is ValueConflict:
        return len(answer.value)
    if type(answer) is CallsTaken:
        return sum(len(call.path) + len(call.message) for call in answer.calls)
    return _SUBSCRIPTION_BYTES * len(answer.audience) if isinstance(answer, AnnouncedStruct) else 0
