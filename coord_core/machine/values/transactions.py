"""Transactions that change a lock and a value in one entry.

A client acquires or releases a lock for a job, together with the values that record the job's progress.  So no other client can act
between the two changes: the job is always queued, locked or done.  Locks and values know nothing of each other.
"""

from collections.abc import Callable, Mapping
from typing import Any

from coord_core.machine.base import failures
from coord_core.machine.base.resources import OperationHandler
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.values.values import Values
from coord_core.protocol.operations import AcquireFor, ReleaseFor
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.types import RequestNumber


class Transactions:
    __slots__ = ("_on_granted", "_operations", "_values")

    def __init__(self, operations: Mapping[type[Any], OperationHandler], values: Values, on_granted: Callable[[str], None]) -> None:
        """`operations`: the handlers that acquire and release locks and semaphores.  `on_granted` is called with `done`."""
        self._on_granted = on_granted
        self._operations = operations
        self._values = values

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {AcquireFor: self._acquire, ReleaseFor: self._release}

    def _acquire(self, attachment: Attachment, request: RequestNumber, operation: AcquireFor) -> Result | None:
        acquire = operation.acquire
        if acquire.wait_ms != 0:
            # Waiting is not supported: the values would have to be checked again when the waiting request is granted.
            return failures.invalid("wait_ms", "must be 0 where a lock is for a job")
        if operation.done:
            found = self._values.read(operation.done)
            if isinstance(found, Failed):
                return found
            if found.version:
                return NotGranted("done")
        result = self._operations[type(acquire)](attachment, request, acquire)
        if not isinstance(result, Failed | NotGranted):
            self._on_granted(operation.done)
            if operation.queued is not None:
                self._values.delete(ValueDelete(*operation.queued))
        return result

    def _release(self, attachment: Attachment, request: RequestNumber, operation: ReleaseFor) -> Result | None:
        result = self._operations[type(operation.release)](attachment, request, operation.release)
        if isinstance(result, Done):
            self._values.put(ValueSet(operation.done, b"", operation.done_ms))
        return result
