"""`HeldGrants`: the grants that one handle of a lock, a semaphore or a read-write lock holds, for each task or thread."""

from collections.abc import Hashable
from typing import TYPE_CHECKING

import msgspec

from coord_core.client.core import Core
from coord_core.client.runtime import callers

if TYPE_CHECKING:
    from coord_core.client.resources.lock_handle import AsyncGrant


class HeldGrant(msgspec.Struct, eq=False):
    """The grant that a handle holds for one task or thread."""

    #: The task or thread that holds the grant; for a reentrant handle, an `Entry` for each acquire.
    holder: Hashable
    #: The task that has called `acquire`, if `holder` is only a helper task that runs this call; otherwise the same as `holder`.
    caller: Hashable
    grant: AsyncGrant
    #: Full path of the value that records that the job is done, if the lock was acquired for a job.
    done_path: str | None
    site: callers.CallSite
    #: Whether a `with` statement will release the grant.
    is_in_statement: bool = False


class HeldGrants(dict[Hashable, HeldGrant]):
    """The grants of one handle, by holder, the latest last.  Change it only with its own methods.

    All lookups take constant time.
    """

    __slots__ = ("_by_caller", "_by_grant", "client")

    def __init__(self, client: Core) -> None:
        self.client = client
        # This holds the grants that a helper task acquired on behalf of another task, as happens with `asyncio.gather`. The outer
        # key is the task that called `acquire`, and the inner key is the helper task.
        self._by_caller: dict[Hashable, dict[Hashable, HeldGrant]] = {}
        # By the `id` of the grant: the entries of a reentrant lock have equal grants.
        self._by_grant: dict[int, HeldGrant] = {}

    def add(self, held: HeldGrant) -> None:
        self[held.holder] = self._by_grant[id(held.grant)] = held
        if held.caller is not held.holder:
            self._by_caller.setdefault(held.caller, {})[held.holder] = held

    def remove(self, held: HeldGrant) -> None:
        del self[held.holder], self._by_grant[id(held.grant)]
        if held.caller is not held.holder:
            of_caller = self._by_caller[held.caller]
            del of_caller[held.holder]
            if not of_caller:
                del self._by_caller[held.caller]

    def detach(self, held: HeldGrant) -> None:
        """Detach a grant from its thread, which has started another job.  The lock stays held."""
        HeldGrants.remove(self, held)
        held.holder = held.caller = callers.EarlierJob()
        HeldGrants.add(self, held)

    def latest(self) -> HeldGrant | None:
        return _latest_grant(self)

    def latest_of_caller(self, caller: Hashable) -> HeldGrant | None:
        """Return the latest grant that `caller` has acquired, itself or through another task."""
        found = filter(None, (self.get(caller), _latest_grant(self._by_caller.get(caller, {}))))
        return max(found, key=lambda held: held.grant.token, default=None)

    def with_grant(self, grant: AsyncGrant) -> HeldGrant | None:
        return self._by_grant.get(id(grant))


def _latest_grant(grants: dict[Hashable, HeldGrant]) -> HeldGrant | None:
    while True:
        try:
            return next(reversed(grants.values()), None)
        except RuntimeError:  # the client's thread has changed the dict while another thread reads a blocking handle's grant
            continue
