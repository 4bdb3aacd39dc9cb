"""Read-write locks: many readers, or one writer.

A read-write lock is a semaphore with PERMITS_MAX permits.  A reader takes one, and a writer takes all.  So the rules of the queue
are the same, and no writer starves.  It has a type of its own, so that clients cannot use its name for a semaphore, set its
limit, or hold a part of it.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base.resources import OperationHandler, QueryHandler
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.locks.semaphores import Semaphore, Semaphores
from coord_core.protocol.locks import ListedLock
from coord_core.protocol.read_write import (
    ReadWriteAcquire,
    ReadWriteGranted,
    ReadWriteInfo,
    ReadWriteParty,
    ReadWriteRelease,
    ReadWriteState,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.semaphores import PERMITS_MAX, SemaphoreAcquire, SemaphoreInfo, SemaphoreParty
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber


class ReadWriteLock(Semaphore):
    __slots__ = ()

    kind: ClassVar[str] = "read-write lock"


class ReadWriteLocks(Semaphores):
    __slots__ = ()

    noun = "read-write lock"
    named = ReadWriteLock
    granted = ReadWriteGranted

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {ReadWriteAcquire: self._acquire_read_write, ReadWriteRelease: self._release}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {ReadWriteInfo: self._read_write_info}

    def _acquire_read_write(self, attachment: Attachment, request: RequestNumber, operation: ReadWriteAcquire) -> Result | None:
        permits = PERMITS_MAX if operation.writes else 1
        acquire = SemaphoreAcquire(operation.path, operation.wait_ms, operation.owner, permits, PERMITS_MAX)
        return self._acquire(attachment, request, acquire)

    def listed(self, path: str, lock: Semaphore) -> ListedLock:
        """Return the row for a listing, with the current and the maximum number of holders."""
        holders = len(lock.holders)
        limit = 1 if holders == 1 and lock.taken == PERMITS_MAX else PERMITS_MAX
        return msgspec.structs.replace(super().listed(path, lock), limit=limit, taken=holders)

    def _read_write_info(self, query: ReadWriteInfo) -> ReadWriteState | Failed:
        state = self._query_info(SemaphoreInfo(query.path, query.holders_max, query.waiters_max, query.token, query.skip))
        if isinstance(state, Failed):
            return state
        holders, waiters = (
            tuple(map(_convert_to_reader_or_writer, state.holders)),
            tuple(map(_convert_to_reader_or_writer, state.waiters)),
        )
        return ReadWriteState(holders, state.holders_total, waiters, state.waiters_total)


def _convert_to_reader_or_writer(party: SemaphoreParty) -> ReadWriteParty:
    writes = party.permits == PERMITS_MAX
    return ReadWriteParty(party.session, party.attachment, party.owner, party.since_ms, party.token, writes, party.dismissed)
