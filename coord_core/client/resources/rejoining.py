"""`Rejoiner`: the requests of a member that joins again, after its membership has ended.  `group` has the member itself.

Rules (ADR 103):
- A member counts as removed only if the cluster says so in the session in which it has joined.
- The old entry leaves the group before the new one joins.  A listener that knows members by their address would otherwise drop a
  live one.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from coord_core.client.resources.feed import Feed
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.retries import Retries
from coord_core.client.session.session import BY_LEASE
from coord_core.errors import CoordError, NotHolder, PermissionDenied, WrongType
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.groups import GroupJoin, GroupLeave, GroupUpdate
from coord_core.protocol.streams import Joined
from coord_core.types import MemberId

#: How often a member asks whether its old entry has left the group.  That takes at most a TTL.
POLL_INTERVAL_S = 1.0


class Rejoiner:
    """Each method retries until it succeeds or is cancelled.  `feed` is the ended subscription of the last membership."""

    def __init__(self, group: Handle, first_join: GroupJoin, *, hides_losses: bool) -> None:
        #: Whether `rejoin=True` was given, so that the program leaves lost sessions to the client.
        self.hides_losses = hides_losses
        #: The latest metadata that the program has set, whether the cluster has it or not.
        self.metadata = first_join.metadata
        # This reference also keeps an unpickled client open, which closes itself when its handles are gone.
        self._group = group
        self._client = group._client
        self._driver = self._client.driver()
        self._full_path = first_join.path
        self._join = replace(first_join, announce_ms=0, from_listener=False)
        self._updating: asyncio.Task[None] | None = None

    def has_had(self, metadata: bytes) -> bool:
        """Return whether this is the member's first or latest metadata."""
        return metadata in (self._join.metadata, self.metadata)

    async def was_removed(self, feed: Feed) -> bool:
        """Return whether an operator has removed the member.  Its subscription also ends with its session, or with its rights."""
        if not feed.has_session:
            return False
        return await self._retry("is no member of", partial(self._ask_if_removed, feed))

    async def join_again(self, feed: Feed) -> MemberId:
        """Join when the old entry has left; return the new number."""
        await self._retry("is no member of", partial(self._remove_old_entry, feed))
        return await self._retry("is no member of", self._join_once)

    def update_soon(self, member: MemberId) -> None:
        """Write the latest metadata in the background."""
        self.stop_updating()
        updating = self._retry("has outdated metadata in", partial(self._update_once, member))
        self._updating = asyncio.get_running_loop().create_task(updating)

    def stop_updating(self) -> None:
        if self._updating is not None:
            self._updating.cancel()
            self._updating = None

    async def _retry[T](self, problem: str, attempt: Callable[[], Awaitable[T]]) -> T:
        retries = Retries(f"this process {problem} {self._group.path}")
        while True:
            try:
                await self._client.wait_connected()  # unlike a call, this lets the client back off during an outage
                return await attempt()
            except CoordError as error:
                await retries.pause(error)

    async def _ask_if_removed(self, feed: Feed) -> bool:
        if not feed.has_session:
            return False
        try:
            await self._write_metadata(MemberId(feed.subscription))
        except NotHolder, WrongType:
            return True
        except PermissionDenied:
            return False
        return False

    async def _remove_old_entry(self, feed: Feed) -> None:
        while True:
            try:
                await self._driver.run(GroupLeave(self._full_path, MemberId(feed.subscription)), self._full_path)
                return
            except NotHolder:  # The entry belongs to the lost session, which the cluster still has.
                await self._close_lost_session(feed)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _close_lost_session(self, feed: Feed) -> None:
        """Close a session whose lease has ended.  The client does that by itself only after a short outage.

        A session that an operator ends must stay until its lease ends, because work under its locks may still run.
        """
        if feed.session_id is None or feed.ended is None:
            return
        if feed.ended.details.get("by") == BY_LEASE:
            with contextlib.suppress(PermissionDenied):  # the access token has another name now, so the session has to expire
                await self._driver.command(CloseSession(feed.session_id))

    async def _join_once(self) -> MemberId:
        """If the outcome is unknown, the session withdraws the request, so the next attempt adds no second entry."""
        operation = replace(self._join, metadata=self.metadata)
        joined: Joined = await self._driver.run(operation, self._full_path)
        if operation.metadata != self.metadata:
            self.update_soon(joined.member)
        return joined.member

    async def _update_once(self, member: MemberId) -> None:
        with contextlib.suppress(NotHolder):  # the membership has ended, and the next one starts with the latest metadata
            await self._write_metadata(member)

    async def _write_metadata(self, member: MemberId) -> None:
        await self._driver.run(GroupUpdate(self._full_path, member, self.metadata), self._full_path)
