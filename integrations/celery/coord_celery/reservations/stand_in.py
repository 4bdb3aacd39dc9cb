"""A *stand-in*: a call that is sent although a task has its lock, because that task's worker may be dead (ADR 94).

    publisher   finds the holder silent, reserves the key for the call, and sends it
    worker      lets it wait until the lock is free.  If the last holder has released the lock, the call is a duplicate.  Otherwise
                it runs (`running/standing_in.py`)

Rule: other calls are duplicates of a stand-in only while the holder that it stands in for is silent, or once it has to run.
"""

from dataclasses import dataclass
from typing import Any

from coord_celery.cluster.paths import is_direct_call
from coord_celery.messages.headers import JOINED_HEADER, STAND_IN_HEADER
from coord_core.protocol.locks import LastHolder, LockState


@dataclass(frozen=True, slots=True)
class SilentHolder:
    """The run that a call stands in for."""

    token: int
    task_id: str

    def text(self) -> str:
        return f"{self.token} {self.task_id}"

    @classmethod
    def parse(cls, text: Any) -> SilentHolder | None:
        if not isinstance(text, str):
            return None
        token, _, task_id = text.partition(" ")
        if not token.isdecimal():
            return None
        return cls(int(token), task_id)

    def headers(self) -> dict[str, str]:
        """Return the headers of the stand-in.  If that holder still has the lock, the stand-in joins it."""
        return {STAND_IN_HEADER: self.text(), JOINED_HEADER: self.task_id}

    def last_hold(self, state: LockState) -> LastHolder | None:
        """Return how this run, or a later one, has ended; None if the leader does not know."""
        if state.last is None or state.last.token < self.token:
            return None
        return state.last

    def is_lost(self, state: LockState, stand_in_id: str) -> bool:
        """Whether the stand-in has to run: the lock is free, and no task is known to have finished with it."""
        last = self.last_hold(state)
        if state.holder is not None or last is None:
            return False
        if last.how != "released" or is_direct_call(last.owner.label):
            return True
        # The stand-in itself releases the lock if it has to wait for a shared limit.
        return last.owner.label == stand_in_id
