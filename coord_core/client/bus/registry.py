"""This process's side of the bus's registry: it watches the consumers of all addresses, and registers this process's consumers.

Both continue after lost sessions: the process registers again in the next session. Until then other processes cannot find it, but
it answers messages that it has accepted.
"""

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from coord_core.client.arguments import announce_ms
from coord_core.client.bus.directory import Directory
from coord_core.client.core import CLOSE_TIMEOUT_S
from coord_core.client.resources.group import KIND, AsyncDistributedMembershipGroup, AsyncJoinedMember
from coord_core.client.resources.retries import Retries
from coord_core.client.resources.watch import AsyncWatch
from coord_core.client.runtime import blocks
from coord_core.client.runtime.driver import Driver
from coord_core.errors import (
    CoordError,
    LostError,
    NotHolder,
    OutcomeUnknown,
    RetryableError,
    SessionClosed,
    Unavailable,
)
from coord_core.protocol.bus import Station
from coord_core.protocol.streams import Unacknowledged

if TYPE_CHECKING:
    from coord_core.client.core import Core

logger = logging.getLogger("coord.client")

#: How long to wait for the first list of consumers after subscribing.
_LIST_WAIT_S_MAX = 10.0
#: Retry delay after the cluster could not be reached.
_RETRY_DELAY_S = 0.2
#: A revision number that is greater than that of any change.
_LATEST_REVISION = 2**62


class BusRegistry:
    """This process's view of the registry.  It stops when nothing refers to it any more, unless this process is registered."""

    def __init__(self, client: Core, group: AsyncDistributedMembershipGroup) -> None:
        self.directory = Directory()
        self._client = client
        self._group = group
        #: Called when this process is no longer registered: the client has ended, or the bus or the event loop is closed.
        self.on_unregistered: Callable[[], object] = lambda: None
        self._watch: AsyncWatch[None] | None = None
        self._following: asyncio.Task[None] | None = None
        # Set while the directory is up to date.
        self._up_to_date = asyncio.Event()
        self._describe: Callable[[], Station]
        self._member: AsyncJoinedMember | None = None
        self._keep_registered_task: asyncio.Task[None] | None = None
        # Set while it is unknown whether the registry has this process's current consumers.
        self._needs_registration = asyncio.Event()
        # These locks let only one task register at a time, and only one subscribe.
        self._registering, self._subscribing = asyncio.Lock(), asyncio.Lock()
        self._closed = False

    # --- watching the consumers ---------------------------------------------------------------------------------------------------

    async def follow(self, deadline: float | None = None) -> None:
        """Return when the list of consumers is known; it is kept up to date from then on. `deadline`: by the event loop's clock.

        Raises as every call does.
        """
        self._check_open()
        if self._up_to_date.is_set():
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._subscribe()
                async with asyncio.timeout(_LIST_WAIT_S_MAX):
                    await self._up_to_date.wait()
        except TimeoutError:
            last_error = self._client.driver().session.last_error
            description = f"the cluster did not send the list of consumers of {self._group.path} in time"
            raise Unavailable(last_error.explain(description), **last_error.details) from None
        self._check_open()

    async def _subscribe(self) -> None:
        async with self._subscribing:
            if self._following is None or self._following.done():
                path = self._client.full_path(self._group.path)
                watch = self._watch = AsyncWatch(self._client, KIND, path, self.directory)
                await watch.start()
                self._check_open()  # This raises if the bus was closed during the wait, which has also closed the watch.
                following = _watch_directory(watch, self._up_to_date, self.directory, self._client, self._group.path)
                self._following = asyncio.get_running_loop().create_task(following)
                weakref.finalize(self, self._client.driver().run_soon, self._following.cancel).atexit = False

    def driver(self) -> Driver:
        return self._client.driver()

    def _check_open(self) -> None:
        self._client.driver().check_loop()  # Raises if the client is closed, or belongs to another process or event loop.
        if self._closed:
            raise SessionClosed(f"the bus {self._group.path} was closed: get a new handle with client.bus()")

    # --- registering this process -------------------------------------------------------------------------------------------------

    async def register(
        self, describe: Callable[[], Station], timeout: float, change: Callable[[], object] = lambda: None
    ) -> Sequence[Unacknowledged]:
        """Register the entry that `describe` returns, now and in every later session; return the clients that missed the timeout.

        `change`: applied first, while no other task registers. Otherwise one task's registration could be refused because of
        another's consumer.

        Raises as every call does. Then other processes may or may not know the consumers; they soon get the entry that `describe`
        returns by then.
        """
        self._describe = describe
        async with self._registering:
            change()
            try:
                await self._write_entry(0)
            except BaseException:
                self._needs_registration.set()
                raise
            if self._keep_registered_task is None:
                self._keep_registered_task = asyncio.get_running_loop().create_task(self._keep_registered())
        try:
            return await self.announce(timeout)
        except BaseException:
            self._needs_registration.set()  # the caller undoes its change to the consumers, so the registry needs an update
            raise

    async def announce(self, timeout: float) -> Sequence[Unacknowledged]:
        """Wait until the other processes have processed the registration; return those that have not.

        Other tasks can register meanwhile: a listener for which this waits may be one of them.
        """
        if not timeout:
            return ()
        if self._member is not None:
            with contextlib.suppress(NotHolder, LostError):
                return await self._member._update_metadata(b"", announce_ms(timeout), up_to=_LATEST_REVISION)
        # The session was lost, and the registry entry with it.
        async with self._registering:
            return await self._write_entry(timeout)

    def register_soon(self) -> None:
        """Register this process's consumers again, without waiting."""
        self._needs_registration.set()

    async def close(self) -> None:
        """Remove this process from the registry, and stop following it."""
        self._closed = True
        self._up_to_date.set()  # Wake the waiting tasks, so that they see that the bus is closed.
        for task in (self._keep_registered_task, self._following):
            if task is not None:
                task.cancel()
        # Close the watch here, because the task that would close it may not have started. Other processes would keep waiting for an
        # open watch to acknowledge changes.
        if self._watch is not None:
            await self._watch.aclose()
        self.directory.close("the bus was closed")
        if self._member is not None:
            await self._leave_group(self._member)

    async def _write_entry(self, timeout: float) -> Sequence[Unacknowledged]:
        self._check_open()
        metadata = msgspec.msgpack.encode(self._describe())
        if self._member is not None and self._member.is_member_locally():
            try:
                missing = await self._member.update(metadata, timeout)
                self._needs_registration.clear()
                return missing
            except NotHolder, LostError:
                # If the bus is still open, the error means that the session was lost, which has ended the group membership. So join
                # the group again.
                self._check_open()
        member = await self._group.join(metadata, timeout, rejoin=False)
        if self._closed:  # The bus was closed during the join. Leave the group here, because no other task will.
            await self._leave_group(member)
            self._check_open()
        self._member = member
        self._needs_registration.clear()
        return member.unacknowledged

    async def _leave_group(self, member: AsyncJoinedMember) -> None:
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await member.leave()
        except (CoordError, TimeoutError) as error:
            logger.debug(
                "bus %s: cannot unregister now; the consumers are removed when the session ends: %s", self._group.path, error
            )

    async def _keep_registered(self) -> None:
        """Register again after every lost session or missing answer, for as long as the client lives."""
        blocks.leave_all()
        refusals = Retries(f"this process cannot register its consumers of the bus {self._group.path}")
        try:
            while self._member is not None and not self._client.is_over():
                await self._wait_until_stale(self._member)
                await self._register_again(refusals)
        finally:
            self.on_unregistered()

    async def _wait_until_stale(self, member: AsyncJoinedMember) -> None:
        waiting = [asyncio.ensure_future(member.wait_gone()), asyncio.ensure_future(self._needs_registration.wait())]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in waiting:
                each.cancel()

    async def _register_again(self, refusals: Retries) -> None:
        try:
            async with self._registering:
                if self._needs_registration.is_set() or self._member is None or not self._member.is_member_locally():
                    await self._write_entry(0)
        except (RetryableError, OutcomeUnknown, LostError) as error:
            logger.debug("bus %s: cannot register the consumers yet; trying again: %s", self._group.path, error.message)
            await asyncio.sleep(_RETRY_DELAY_S)
        except CoordError as error:
            await refusals.pause(error)


async def _watch_directory(
    watch: AsyncWatch[None], up_to_date: asyncio.Event, directory: Directory, client: Core, path: str
) -> None:
    """Keep the directory up to date. Does not refer to the `BusRegistry`, which its user may drop."""
    try:
        async for _ in watch:
            up_to_date.set()
    except CoordError as error:  # no caller waits for this task, so the error is handled here
        logger.error("bus %s: lost the list of consumers: %s", path, error.message)
    except asyncio.CancelledError:
        directory.close("the bus was closed")
        raise
    finally:
        up_to_date.clear()
        await watch.aclose()
        if client.is_over():
            directory.close("the client was closed")
