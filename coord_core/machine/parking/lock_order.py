"""The order of the jobs that need one lock, across their queues.  `scheduler` lets the earlier ones go first.

It lists only the first job of each queue, and the jobs that have a turn.  A restore rebuilds it.
"""

from collections.abc import Iterator
from heapq import merge
from operator import attrgetter
from typing import NamedTuple

from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.parking.jobs import Job
from coord_core.protocol.jobs import LOCK, Need

#: Each job is in the list of all jobs of its lock, and in that of its group.
_ALL = "all"
_NO_GROUP = "no group"


class ListedJob(NamedTuple):
    """A job in one of the lists of a lock."""

    lock: str
    list_name: str
    arrival: tuple[int, int]
    job: Job

    @property
    def is_without_group(self) -> bool:
        """Whether it was found in the list of the jobs that have no group."""
        return self.list_name == _NO_GROUP


class LockOrder:
    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries: SortedList[ListedJob] = SortedList()

    def add(self, job: Job) -> None:
        for entry in entries_of(job):
            self._entries.add(entry)

    def remove(self, job: Job) -> None:
        for entry in entries_of(job):
            self._entries.remove(entry[:-1])

    def before(self, arrival: tuple[int, int], needs: tuple[Need, ...], group: str) -> Iterator[ListedJob]:
        """Yield the earlier jobs that need one of these locks, the oldest first.  Leaves out the jobs of other groups."""
        lists = []
        for lock in _locks_in(needs):
            own = _list_of(group, lock)
            names = (_ALL,) if own == _NO_GROUP else (own, _NO_GROUP)
            lists += [self._before(arrival, lock.path, name) for name in names]
        return iter(merge(*lists, key=attrgetter("arrival")))

    def _before(self, arrival: tuple[int, int], lock: str, list_name: str) -> Iterator[ListedJob]:
        for entry in self._entries.since((lock, list_name)):
            if entry[:-1] >= (lock, list_name, arrival):
                return
            yield entry


def entries_of(job: Job) -> Iterator[ListedJob]:
    for lock in _locks_in(job.terms.needs):
        yield ListedJob(lock.path, _ALL, job.arrival, job)
        yield ListedJob(lock.path, _list_of(job.terms.group, lock), job.arrival, job)


def _locks_in(needs: tuple[Need, ...]) -> list[Need]:
    return [need for need in needs if need.kind == LOCK]


def _list_of(group: str, lock: Need) -> str:
    if not group or lock.ignores_group:
        return _NO_GROUP
    return f"group {group}"
