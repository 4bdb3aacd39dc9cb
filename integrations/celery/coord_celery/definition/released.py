"""What the released method `gate` of the option classes returns.  The plugin itself uses none of this.

Both classes wrap a handle of the client, whose label is the task id.
"""

from dataclasses import dataclass
from typing import TypeAlias

from coord_core import DistributedLock, DistributedSemaphore, Grant, Job, Owner


@dataclass(slots=True)
class KeyLock:
    """The lock of a key: one run at a time."""

    handle: DistributedLock

    @property
    def grant(self) -> Grant | None:
        return self.handle.grant

    def take(self, timeout: float | None, job: Job | None = None) -> Grant | None:
        return self.handle.acquire(timeout, job=job)

    def holders(self) -> list[Owner]:
        holder = self.handle.holder() or self.handle.closure()
        if holder is None:
            return []
        return [holder.owner]

    def is_second(self) -> bool:
        return False

    def release(self, done_for: float | None = None, *, wait: bool = True, cooldown: float = 0) -> None:
        self.handle.release(quarantine=cooldown, done_for=done_for, wait=wait)


@dataclass(slots=True)
class KeyPermit:
    """A permit of a key: a limited number of runs at a time."""

    handle: DistributedSemaphore
    task_id: str

    @property
    def grant(self) -> Grant | None:
        return self.handle.grant

    def take(self, timeout: float | None, job: Job | None = None) -> Grant | None:
        return self.handle.acquire(timeout, job=job)

    def holders(self) -> list[Owner]:
        return [party.owner for party in self.handle.holders()]

    def is_second(self) -> bool:
        """Return whether an earlier run with the same task id has a permit, too."""
        grant = self.handle.grant
        if grant is None:
            return False
        return any(party.owner.label == self.task_id and party.token < grant.token for party in self.handle.holders())

    def release(self, done_for: float | None = None, *, wait: bool = True, cooldown: float = 0) -> None:
        self.handle.release(done_for=done_for, wait=wait)


RunLock: TypeAlias = KeyLock | KeyPermit
