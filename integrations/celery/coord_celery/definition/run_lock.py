"""The lock of a key, or one of the key's permits, as a direct call or another program takes it.

Both use a handle of the client, labelled with the task id.  The same round trip that takes or releases them also updates the
values that record that the task is queued or has run.
"""

from dataclasses import dataclass
from typing import Protocol

from coord_core import Client, DistributedLock, DistributedSemaphore, Grant, Job
from coord_core.protocol.base import Owner


class RunLock(Protocol):
    """The lock or the permit of one run."""

    @property
    def grant(self) -> Grant | None: ...

    def take(self, timeout: float | None, job: Job | None = None) -> Grant | None:
        """Acquire it, waiting in its queue for at most `timeout` seconds.  With a job there is no waiting."""

    def holders(self) -> list[Owner]:
        """Return the holders, whose labels are task ids."""

    def is_second(self) -> bool:
        """Return whether an earlier run with the same task id holds it, too."""

    def release(self, done_for: float | None = None, *, wait: bool = True, cooldown: float = 0) -> None:
        """Release it.

        `done_for`: also record for this many seconds that the job is done.  `wait`: wait until the cluster has confirmed the
        release.  `cooldown`: keep the lock closed for this many seconds.
        """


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
        found = self.handle.holder() or self.handle.closure()
        return [] if found is None else [found.owner]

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
        grant, label = self.handle.grant, self.task_id
        return grant is not None and any(
            party.owner.label == label and party.token < grant.token for party in self.handle.holders()
        )

    def release(self, done_for: float | None = None, *, wait: bool = True, cooldown: float = 0) -> None:
        self.handle.release(done_for=done_for, wait=wait)


def key_lock(client: Client, path: str, task_id: str, *, after_parked: bool) -> KeyLock:
    return KeyLock(client.lock(path, label=task_id, after_parked=after_parked))


def key_permit(client: Client, path: str, task_id: str, *, after_parked: bool, limit: int, permits: int = 1) -> KeyPermit:
    """Return the permit of a limited task.  The limit that was given last counts, so it can change while tasks run."""
    return KeyPermit(client.semaphore(path, limit, permits=permits, label=task_id, after_parked=after_parked, adjust=True), task_id)
