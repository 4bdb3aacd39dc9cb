"""Lets a call that is probably a duplicate read before it writes.

A new call writes its reservation at once: a read before that would make it slower.  For a duplicate, that write fails and still
costs a commit.  So a process remembers the keys for which its last call was a duplicate, and the task that was in the way.  The
next call reads the reservation, the lock and the record of revoked tasks in one round trip.

Rule: what is remembered only chooses the reads.  A call is judged by what the cluster has answered during this call.
"""

from typing import Any

from coord_celery.revoked import record_path
from coord_core import Client, Versioned
from coord_core.protocol.locks import LockParty

#: How many keys a process remembers.  Then it forgets all, and the next duplicate of each costs a commit.
KEYS_MAX = 4_096


class Reads:
    """Reads values and holders of locks.  An answer that it has got in advance is used once."""

    __slots__ = ("_answers", "_client")

    def __init__(self, client: Client, answers: dict[str, Any] | None = None) -> None:
        self._client = client
        self._answers = answers or {}

    def has(self, path: str) -> bool:
        return path in self._answers

    def value(self, path: str) -> Versioned | None:
        return self._answers.pop(path) if self.has(path) else self._client.value(path).get()

    def holder(self, path: str) -> LockParty | None:
        return self._answers.pop(path) if self.has(path) else self._client.lock(path).holder()


#: By the path of the reservation: the id of the task that had the key; "" if it is not known.
_taken: dict[str, str] = {}


def remember(reservation: str, task_id: str = "") -> None:
    """Note that a key is taken."""
    if len(_taken) >= KEYS_MAX:
        _taken.clear()
    _taken[reservation] = task_id or _taken.get(reservation, "")


def forget(reservation: str) -> None:
    _taken.pop(reservation, None)


def reads_for(client: Client, reservation: str, lock: str | None) -> Reads:
    """Return the reads of a call.  If its key was taken, forget that, and read all that shows whether it still is."""
    task_id = _taken.pop(reservation, None)
    if task_id is None:
        return Reads(client)
    values, locks = [reservation, record_path(task_id)] if task_id else [reservation], [lock] if lock else []
    answers = client.gather(lambda each: [each.value(path).get() for path in values] + [each.lock(path).holder() for path in locks])
    return Reads(client, dict(zip(values + locks, without_errors(answers), strict=True)))


def without_errors(answers: list[Any]) -> list[Any]:
    """Return what `Client.gather` has returned, or raise the first error in it."""
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
    return answers
