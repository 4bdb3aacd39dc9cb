"""The deadline of a lease, as one process shares it with others that use the same session.

A program passes on a plain number (`session.lease_deadline`), often by shared memory.  The process that keeps the session may lose
it and open another one, whose deadlines look the same.  So each deadline is *tagged* with its session: see `tricks.tagged_float`.
"""

from coord_core.client.tricks.tagged_float import has_session, with_session
from coord_core.system.clocks import Clock
from coord_core.types import SessionId


def shared_deadline_s(deadline_ms: int, session: SessionId, own: Clock) -> float:
    """Convert a deadline on this process's clock to seconds of `clock`, tagged with its session, for other processes."""
    return with_session(deadline_ms / 1000 - own.lead_ns() / 1e9, session)


class SharedLeaseDeadline:
    """Reads the lease deadline that the session's owner shares.

    Some programs round the number.  Then it never has the session's tag (`is_tagged`).  Such a number is accepted only while the
    last one is valid, because after a gap it may belong to another session.
    """

    def __init__(self, session: SessionId, own: Clock) -> None:
        self._session = session
        self._own = own
        #: Whether a lease deadline was received whose low bits identify this session (see `tagged_float`).
        self.is_tagged = False
        # This tuple holds the last lease deadline as it was received, the same deadline on this process's clock, and the offset of
        # that clock at the time. A single tuple lets all three be replaced atomically.
        self._last: tuple[float | None, int, int] = (None, 0, own.lead_ns())

    def own_ms(self, deadline_s: float | None) -> int | None:
        """Return the deadline, given in seconds of `clock`, in milliseconds of this process's clock.

        None: the deadline is missing, or may belong to another session.
        """
        if not deadline_s:
            return None
        last_s, last_ms, _ = self._last
        if has_session(deadline_s, self._session):
            self.is_tagged = True
        elif self.is_tagged or (last_s is not None and deadline_s != last_s and self._own.now_ms() >= last_ms):
            return None
        return self._on_own_clock_ms(deadline_s)

    def _on_own_clock_ms(self, deadline_s: float) -> int:
        """The other process may not have seen a pause yet that this one has, or the deadline may be older than the pause."""
        last_s, deadline_ms, lead_before_ns = self._last
        lead_ns = self._own.lead_ns()
        if deadline_s != last_s:
            # The deadline comes from the process that keeps the session alive. If the deadline has moved earlier, that process has
            # already subtracted a pause of the machine. If the deadline has moved later, it may have been computed before the
            # pause, so the pause must be subtracted here.
            is_corrected = last_s is not None and deadline_s < last_s
            deadline_ms = int(deadline_s * 1000) + (lead_ns if is_corrected else lead_before_ns) // 1_000_000
        self._last = deadline_s, deadline_ms, lead_ns
        return deadline_ms
