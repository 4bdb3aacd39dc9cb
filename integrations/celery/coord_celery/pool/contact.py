"""Whether a worker can reach the cluster, so that its messages do not wait for the same outage one after the other.

A message that waits keeps a pool process from other tasks.  So its wait counts from the start of the outage, and not from its own
start: after that time, messages go back to the broker at once.  Only speed depends on this.
"""

import time

from coord_core import errors
from coord_core.system.clocks import clock_ns

_POLL_S = 0.02


class Contact:
    """The main process writes it, and all processes of the worker read it."""

    def __init__(self, words: memoryview[int] | None = None) -> None:
        """`words`: its part of the shared state; None in a worker without pool processes."""
        #: One word: when the contact was lost, on the clock `clock_ns`.  0: it is not lost.
        self._words = memoryview(bytearray(8)).cast("q") if words is None else words

    @property
    def is_lost(self) -> bool:
        return bool(self._words[0])

    def record(self, *, is_lost: bool) -> None:
        if not is_lost:
            self._words[0] = 0
        elif not self.is_lost:
            self._words[0] = clock_ns()

    def left_s(self, outage_s_max: float) -> float:
        """Return how long it takes until an outage has lasted this many seconds: the present one, or one that starts now."""
        lost_at_ns = self._words[0]
        if not lost_at_ns:
            return outage_s_max
        return max(0.0, outage_s_max - (clock_ns() - lost_at_ns) / 1e9)

    def wait(self, outage_s_max: float) -> None:
        """Return when the worker has contact.  Raises `Unavailable` once it has had none for this many seconds."""
        while self.is_lost:
            if not self.left_s(outage_s_max):
                raise errors.Unavailable("the worker has no session with coord, or gets no answer; its log says why")
            time.sleep(_POLL_S)
