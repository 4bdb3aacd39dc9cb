"""The membership group: `AsyncDistributedMembershipGroup`, and `AsyncJoinedMember` for this process's membership. `blocking.group`
has the blocking forms.

A process is a member for as long as its session lives, whatever connections break. If the session is lost, the membership is
over.  Unless `rejoin=False` was given, the member then joins again: `rejoining` has the requests for that.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from coord_core.client.arguments import Data, Seconds, announce_ms, check_bool, check_int, data, function, text
from coord_core.client.core import Core
from coord_core.client.forms import ends, undone_by
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.feed import Feed, end
from coord_core.client.resources.handle import Handle, makes_handle
from coord_core.client.resources.listeners import Listener, call_listener, is_inside
from coord_core.client.resources.rejoining import Rejoiner
from coord_core.client.resources.remote_calls import AsyncRemoteMember, Callbacks, Callee
from coord_core.client.resources.retries import ADVICE_AT_END, OUTAGE_ERRORS, Retries
from coord_core.client.resources.watch import AsyncWatch
from coord_core.client.runtime import blocks
from coord_core.client.runtime.nested_calls import announce
from coord_core.client.session.effects import SessionState
from coord_core.errors import (
    CoordError,
    InvalidRequest,
    LimitExceeded,
    LockLost,
    LostError,
    NotFound,
    NotHolder,
    OutcomeUnknown,
    PermissionDenied,
    RequestError,
    SubscriptionLost,
)
from coord_core.protocol.base import Owner
from coord_core.protocol.bus import station_of
from coord_core.protocol.groups import (
    MEMBER_METADATA_BYTES_MAX,
    GroupInfo,
    GroupJoin,
    GroupLeave,
    GroupMember,
    GroupRemove,
    GroupState,
    GroupUpdate,
    MemberJoined,
    MemberLeft,
    MemberUpdated,
)
from coord_core.protocol.streams import Joined, Unacknowledged, Updated
from coord_core.protocol.unions import Answer, Change
from coord_core.system.clocks import clock_ms
from coord_core.types import LogIndex, MemberId, SubscriptionId

logger = logging.getLogger("coord.client")


KIND = "group"

#: How long a join waits for the other members to process it.
ANNOUNCE_TIMEOUT_S = 30.0

#: Maximum number of members that an error message lists.
_LISTED_MEMBERS_MAX = 10


@dataclass(frozen=True, slots=True)
class GroupChange:
    """A change of a membership group, from `DistributedMembershipGroup.changes`.

        with client.group("/workers").changes() as changes:
            client.group("/workers").join(b"queue=mail", timeout=0)
            change = next(changes)
            print(change.what, change.member.metadata)

    Attributes:
        what: "joined", "updated" or "left".
        member: The member that it is about.
        reason: Why a member left: "left", "closed" (its client was closed), "expired" (its
            process died or was cut off), "removed" (by an operator), or "unknown" (it left while
            this client had no session).
    """

    what: str
    member: GroupMember
    reason: str = ""


class AsyncJoinedMember:
    """This process as a member of a group, until it leaves or an operator removes it.

        member = await client.group("/workers").join(b"idle")
        await member.update(b"busy")
        await member.leave()

    Made by `AsyncDistributedMembershipGroup.join`. After a lost session, it joins again: see
    `rejoin` there.

    Attributes:
        member: Number of the member; never reused. It changes when the member joins again.
        unacknowledged: Who had not processed the news of this member when `join` returned.
    """

    member: MemberId
    unacknowledged: Sequence[Unacknowledged]

    def __init__(self, client: Core, path: str, joined: Joined, callbacks: Callbacks, rejoiner: Rejoiner | None = None) -> None:
        self.path = path
        self.unacknowledged = joined.unacknowledged
        self._client = client
        self._full_path = client.url.namespace + path
        self._callbacks = callbacks
        # None: this member does not join again.
        self._rejoiner = rejoiner
        # Set when the membership has ended, and no other one will follow.
        self._gone = asyncio.Event()
        # Set while `wait_gone` returns: when the member is gone, and by default also until it has joined again.
        self._out = asyncio.Event()
        self._first_member = joined.member
        # Whether the last thing that the program has learned from this object is that it is no member.
        self._is_reported_out = False
        self._unregister: Callable[[], None] = lambda: None
        self._work = client.driver().work
        self._start_membership(joined.member)
        self._following = asyncio.get_running_loop().create_task(self._follow_group())
        client.roles.add(self)
        if rejoiner is not None:
            self._work.on_stop.append(self._on_client_closing)
        if self._work.is_stopping:
            self._stop_rejoining()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.member} of {self.path}{'' if self._is_leased() else ', gone'}>"

    def is_member_locally(self) -> bool:
        """Return whether this process may assume that it is a member.

        True until it leaves or its session's lease ends, and again when it has rejoined. Sends
        nothing.
        """
        is_member = self._is_leased()
        self._is_reported_out = not is_member
        return is_member

    async def wait_gone(self) -> None:
        """Wait until this process is not a member any more.

        It ends when the member leaves, an operator removes it, or the client is closed. Unless
        `rejoin=True` was given, it also ends at a lost session. The member may then still come
        back: call `leave` to prevent that.
        """
        self._client.check_loop()
        await self._out.wait()
        self._is_reported_out = True

    @ends
    async def leave(self) -> None:
        """Leave the group, and do not join again. Does nothing if the member is gone already.

        Raises:
            OutcomeUnknown: Not confirmed in time. The client keeps sending it; do not repeat
                it.
        """
        if self._gone.is_set() or self._client.has_lost_loop():
            return
        self._client.check_loop()
        operation, was_member = GroupLeave(self._full_path, self.member), self._is_held()
        self._stop_membership()
        if was_member:
            await end(self._client.driver(), operation)
            return
        # The cancelled task withdraws a join that is under way.  The answer to the next request confirms that.
        await asyncio.wait([self._following])
        if self._client.session.state is SessionState.CONNECTED:
            with contextlib.suppress(RequestError, LostError):
                await end(self._client.driver(), operation)

    async def update(self, metadata: Data, timeout: Seconds = 0) -> Sequence[Unacknowledged]:
        """Replace this member's metadata.

        If the member joins again, the client keeps the metadata in an outage, and sends it afterwards.
        The call then raises nothing, except `OutcomeUnknown` if you pass a `timeout`. It can wait
        until the lease ends. Just after an operator has removed the member, it may raise nothing
        either: use `wait_gone` to learn of that.

        Args:
            metadata: At most 4 KiB.
            timeout: Seconds to wait until the others have processed the change; 0 does not
                wait.

        Returns:
            Who has not processed it in time; empty with `timeout=0`.

        Raises:
            NotHolder: This process is not a member any more. Join again.
            CoordError: As `AsyncDistributedMembershipGroup.join` does.
        """
        content, wait_ms = data("metadata", metadata), announce_ms(timeout)
        if self._rejoiner is None:
            return await self._update_metadata(content, wait_ms)
        return await self._update_now_or_later(self._rejoiner, content, wait_ms)

    async def _update_now_or_later(self, rejoiner: Rejoiner, metadata: bytes, wait_ms: int) -> Sequence[Unacknowledged]:
        self._client.check_loop()
        self._client.driver().blocks.check()
        _check_size(metadata)
        former, rejoiner.metadata = rejoiner.metadata, metadata
        try:
            if self._is_held():
                return await self._update_metadata(metadata, wait_ms)
        except asyncio.CancelledError:
            self._update_later()
            raise
        except CoordError as error:
            if isinstance(error, LockLost) or not isinstance(error, (*OUTAGE_ERRORS, PermissionDenied)):
                if rejoiner.metadata is metadata:
                    rejoiner.metadata = former
                raise
            if self._rejoiner is None:
                raise
            self._update_later()
        if wait_ms:
            raise OutcomeUnknown(f"the others in {self.path} may not know the metadata yet; the client sends it as soon as it can")
        return ()

    def _update_later(self) -> None:
        if self._rejoiner is not None and self._is_held():
            self._rejoiner.update_soon(self.member)

    async def _update_metadata(self, metadata: bytes, wait_ms: int, up_to: int = 0) -> Sequence[Unacknowledged]:
        operation = GroupUpdate(self._full_path, self.member, metadata, wait_ms, is_inside(), up_to)
        updated = await announce(self._client.driver(), operation, self._full_path, wait_ms)
        return updated.unacknowledged if isinstance(updated, Updated) else ()

    async def _announce_join(self, wait_ms: int) -> None:
        """Wait until the subscribers have processed the join.  Leaves the group if it raises."""
        try:
            self.unacknowledged = await self._update_metadata(b"", wait_ms, up_to=self.member)
        except NotHolder:  # The member was removed already, or its session has ended.
            if self._feed.ended is not None and not isinstance(self._feed.ended, SubscriptionLost):
                self._stop_membership()
                raise self._feed.ended from None
        except BaseException:
            if self._is_leased() and not self._client.is_over():
                self._client.driver().submit_and_forget(GroupLeave(self._full_path, self.member))
            self._stop_membership()
            raise

    def _is_held(self) -> bool:
        return self._feed.ended is None

    def _is_leased(self) -> bool:
        deadline_ms = self._client.lease_deadline_ms()
        return self._is_held() and deadline_ms is not None and clock_ms() < deadline_ms

    def _is_replaced_by(self, join: GroupJoin) -> bool:
        """Return whether a new join of this client is the program's own way to come back after a loss of this member."""
        if self._rejoiner is None or self._rejoiner.hides_losses or join.path != self._full_path:
            return False
        if self._is_reported_out:
            return True
        was_lost = self.member != self._first_member or not self._is_leased()
        return was_lost and self._rejoiner.has_had(join.metadata)

    def _start_membership(self, member: MemberId) -> None:
        self.member = member
        self._out.clear()
        # Notifications for the member are acknowledged at once, without waiting for listeners. Each listener gets the changes
        # through a separate subscription.
        self._feed = Feed(self._client.driver(), SubscriptionId(member), LogIndex(member))
        self._callee = Callee(self._client, self._full_path, member, self._callbacks) if self._callbacks else None

    def _stop_membership(self) -> None:
        self._following.cancel()
        self._mark_gone()

    def _mark_gone(self) -> None:
        if self._gone.is_set():
            return
        self._gone.set()
        self._out.set()
        self._unregister()
        self._stop_rejoining()
        self._stop_calls()
        if self._feed.ended is not None:
            self._feed.clean_up(GroupLeave(self._full_path, self.member))
        self._feed.close()

    def _stop_calls(self) -> None:
        if self._callee is not None:
            self._callee.stop()

    def _stop_rejoining(self) -> None:
        if self._rejoiner is not None:
            self._rejoiner.stop_updating()
            self._rejoiner = None
            self._work.on_stop.remove(self._on_client_closing)

    def _on_client_closing(self) -> None:
        """A member stays until the session ends, so that its running calls can finish."""
        self._stop_rejoining()
        if not self._is_held():
            self._stop_membership()

    async def _follow_group(self) -> None:
        blocks.leave_all()
        error = await self._acknowledge_notifications()
        while (rejoiner := self._rejoiner) is not None:
            self._stop_calls()
            rejoiner.stop_updating()
            if not rejoiner.hides_losses:
                self._out.set()
            if await rejoiner.was_removed(self._feed):
                logger.warning("an operator has removed member %d from %s, so it does not join again", self.member, self.path)
                break
            logger.warning("the membership in %s has ended; joining again: %s", self.path, error.message)
            self._start_membership(await rejoiner.join_again(self._feed))
            logger.info("this process has joined %s again, as member %d", self.path, self.member)
            error = await self._acknowledge_notifications()
        self._mark_gone()

    async def _acknowledge_notifications(self) -> LostError:
        """Return the reason when the membership has ended."""
        try:
            while True:
                self._feed.acknowledge(await self._feed.get())
        except LostError as error:
            return error


def _check_size(metadata: bytes) -> None:
    """Refuse metadata with which the member could never join again."""
    if len(metadata) > MEMBER_METADATA_BYTES_MAX:
        message = f"metadata has {len(metadata)} bytes, but at most {MEMBER_METADATA_BYTES_MAX} are allowed"
        raise LimitExceeded(message, limit=MEMBER_METADATA_BYTES_MAX)


class _GroupListener(NamedTuple):
    #: The kind of change that it is called for, as in `GroupChange`.
    what: str
    function: Listener[GroupMember]
    unregister: Callable[[], None]


@made_by("group")
class AsyncDistributedMembershipGroup(Handle):
    """A membership group: processes join it to find and call each other.

        group = client.group("/workers", label="worker 1")
        member = await group.join(b"queue=mail")
        print([each.metadata for each in await group.members()])
        await member.leave()

    A member leaves when its process dies: at the latest after its session's TTL.

    Made by `AsyncClient.group`.
    """

    _KEPT_FOR_SUCCESSOR = ("_callbacks",)

    def __init__(self, client: Core, path: str, owner: Owner) -> None:
        super().__init__(client, path)
        self._owner = owner
        self._callbacks: dict[str, Callable[..., Any]] = {}
        self._listeners: dict[object, _GroupListener] = {}
        self._watch: AsyncWatch[GroupChange] | None = None
        self._dispatching: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    @undone_by("leave")
    async def join(
        self, metadata: Data = b"", timeout: Seconds = ANNOUNCE_TIMEOUT_S, *, rejoin: bool | None = None
    ) -> AsyncJoinedMember:
        """Join the group; return when all that listen to it know of this member.

        That means: every `on_join` listener has returned, and every `changes()` iterator has
        asked for the next change. They can call this member meanwhile.

        Args:
            metadata: Bytes that the others can read, at most 4 KiB.
            timeout: Seconds to wait for the others; 0 does not wait. `unacknowledged` of the
                result lists those that did not finish in time. This process is a member in any
                case.
            rejoin: After a lost session, join again in the background, with the latest metadata
                and a new number. This ends when the member leaves, an operator removes it, or
                the client is closed. If this first call raises, nothing joins later. None: do
                so unless the session is shared or detached, or the program joins again itself.
                True: `wait_gone` also waits through a lost session.

        Raises:
            InvalidRequest: `rejoin` is True, but the session is shared or detached.
            Unavailable, DiskFull, Busy: This process is not a member; try again.
            SessionExpired: The session was lost. This process is not a member; join again.
            OutcomeUnknown: Sent, but not confirmed in time.
            WrongType: The path belongs to a resource of another type.
            LimitExceeded: There are too many members, or too many bytes of metadata.
        """
        self._follow_successor()
        callbacks = dict(self._callbacks)
        content, wait_ms = data("metadata", metadata), announce_ms(timeout)
        hides_losses = rejoin is not None and check_bool("rejoin", rejoin)
        if hides_losses and not self._client.has_own_session:
            message = "rejoin=True cannot work in a shared or detached session, because the client ends with it: use another client"
            raise InvalidRequest(message, field="rejoin")
        # Other members' listeners may call the new member, and the new member can accept calls only once it knows its member id. So
        # a member with callbacks joins without waiting, and then waits for the listeners in a second request.
        first_ms = 0 if callbacks else wait_ms
        operation = GroupJoin(self._full_path, content, self._owner, first_ms, is_inside(), bool(callbacks))
        await self._leave_replaced_members(operation)
        joined = await announce(self._client.driver(), operation, self._full_path, first_ms)
        assert isinstance(joined, Joined)
        rejoins = self._client.has_own_session if rejoin is None else rejoin
        rejoiner = Rejoiner(self, operation, hides_losses=hides_losses) if rejoins else None
        member = AsyncJoinedMember(self._client, self.path, joined, callbacks, rejoiner)
        if station_of(content) is None:  # a bus joins a group, too, but registers its consumers instead
            member._unregister = self._client.registrations.add(f"member of {self.path}")
        if wait_ms != first_ms:
            await member._announce_join(wait_ms)
        return member

    async def _leave_replaced_members(self, join: GroupJoin) -> None:
        """A program that joins again itself after a loss must not be listed twice."""
        members = (role for role in self._client.roles if isinstance(role, AsyncJoinedMember))
        for member in [each for each in members if each._is_replaced_by(join)]:
            await member.leave()

    def callback[C: Callable[..., Any]](self, name: str = "") -> Callable[[C], C]:
        """Register a function that other members can call; a decorator.

            group = client.group("/workers")

            @group.callback("rebuild")
            def rebuild(table):
                return f"{table} rebuilt"

            member = await group.join()
            print(await group.member(member).execute("rebuild", "orders"))

        Register it before `join`: later functions cannot be called. Plain functions run one
        after the other on the client's callback thread; up to 16 coroutine functions run at a
        time. While they wait for other members, a call from a listener or callback starts anyway.

        Args:
            name: Name under which others call it. Default: the name of the function.
        """

        known_as = text("name", name)

        def register(function: C) -> C:
            self._callbacks[known_as or function.__name__] = function
            return function

        return register

    def member(self, member: GroupMember | AsyncJoinedMember | int) -> AsyncRemoteMember:
        """Return a member of the group, to call its functions.

            group = client.group("/workers")
            for each in await group.members():
                print(await group.member(each).execute("rebuild", "orders", timeout=30))

        Args:
            member: From `members()`, a change, or `join`; or its number.
        """
        return self._member_by_number(check_int("member", getattr(member, "member", member)))

    @makes_handle
    def _member_by_number(self, number: int) -> AsyncRemoteMember:
        return AsyncRemoteMember(self._client, self.path, MemberId(number))

    async def members(self) -> Sequence[GroupMember]:
        """Return the members, in the order in which they joined.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: GroupState = await self._client.driver().ask(GroupInfo(self._full_path))
        return state.members

    async def remove(self, member: GroupMember | int | str) -> None:
        """Remove a member from the group, for operators; for example, a process that hangs.

            group = client.group("/workers", label="worker 7")
            await group.join()
            await group.remove("worker 7")

        The process is notified: `is_member_locally()` is false, and `wait_gone()` returns. It is
        not stopped, and may call `join` again; `rejoin=True` does not do that. Its locks are kept;
        to free them, use `end_session`.

        Args:
            member: From `members()`, or its number, or its name (the `label` of its owner).

        Raises:
            NotFound: The group has no such member.
            InvalidRequest: Several members have this name. The message has their numbers.
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time. The client keeps sending it.
        """
        number = (
            await self._find_member_id(member)
            if isinstance(member, str)
            else check_int("member", getattr(member, "member", member))
        )
        await self._client.driver().call(GroupRemove(self._full_path, MemberId(number)))[1]

    def changes(self) -> AsyncWatch[GroupChange]:
        """Iterate over the changes of the group from now on, as `GroupChange`.

            async with client.group("/workers").changes() as changes:
                await client.group("/workers").join(timeout=0)
                async for change in changes:
                    print(change.what, change.member.owner.host)
                    break

        Processes that join wait until you ask for the next change. If you keep the iterator but
        stop reading it, close it; otherwise every `join` waits for its whole timeout.
        """
        return AsyncWatch(self._client, KIND, self._full_path, GroupView(), is_awaited=True)

    async def on_join(self, listener: Listener[GroupMember]) -> Callable[[], None]:
        """Call `listener(member)` for every member that joins from now on.

        Processes that join wait until the listener has returned.

        Args:
            listener: Function or coroutine function. A plain function runs on the client's
                callback thread. If it raises, the exception is logged.

        Returns:
            A function that stops the calls.

        Raises:
            CoordError: As `join` does.
        """
        return await self._add_listener("on_join", "joined", listener)

    async def on_leave(self, listener: Listener[GroupMember]) -> Callable[[], None]:
        """Call `listener(member)` for every member that leaves or whose session ends.

        Args:
            listener: As for `on_join`.

        Returns:
            A function that stops the calls.

        Raises:
            CoordError: As `join` does.
        """
        return await self._add_listener("on_leave", "left", listener)

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _is_in_use(self) -> bool:
        return bool(self._callbacks or self._listeners)

    async def _find_member_id(self, name: str) -> int:
        found = [member.member for member in await self.members() if member.owner.label == name]
        if not found:
            raise NotFound(f"{self.path} has no member with the name {name!r}", path=self.path)
        if len(found) > 1:
            numbers = ", ".join(map(str, found[:_LISTED_MEMBERS_MAX])) + (", ..." if len(found) > _LISTED_MEMBERS_MAX else "")
            message = f"{len(found)} members of {self.path} have the name {name!r}: pass the number of one of them, {numbers}"
            raise InvalidRequest(message, field="member")
        return found[0]

    async def _add_listener(self, method: str, what: str, listener: Listener[GroupMember]) -> Callable[[], None]:
        self._follow_successor()
        function("listener", listener)
        async with self._starting:
            if self._dispatching is None or self._dispatching.done():
                watch = AsyncWatch(self._client, KIND, self._full_path, GroupView())
                await watch.start()
                watch._retries = Retries(f"this process cannot listen to group {self.path}")
                self._watch = watch
                self._dispatching = asyncio.get_running_loop().create_task(self._dispatch(watch))
        key, unregister = object(), self._client.registrations.add(f"{method} of {self.path}")
        self._listeners[key] = _GroupListener(what, listener, unregister)

        driver = self._client.driver()

        def end() -> None:
            self._listeners.pop(key, None)
            unregister()
            # This is scheduled on the event loop, because users of the blocking client may call `end` on any thread.
            driver.run_soon(self._unsubscribe_if_unused)

        return end

    def _unsubscribe_if_unused(self) -> None:
        """End the subscription if no listener is left: other processes would wait for it when they join."""
        if not self._listeners and self._watch is not None:
            self._watch._end()
            self._watch = self._dispatching = None

    async def _dispatch(self, watch: AsyncWatch[GroupChange]) -> None:
        blocks.leave_all()
        try:
            async for change in watch:
                for what, listener, _ in list(self._listeners.values()):
                    if what == change.what:
                        await call_listener(self._client.callbacks, listener, change.member, blocked=watch._blocked_subscriptions)
                watch.done()
        except CoordError as error:  # no caller waits for this task, so the error is handled here
            logger.error("the listeners of group %s are not called any more: %s; %s", self.path, error.message, ADVICE_AT_END)
        if watch is self._watch:
            for each in list(self._listeners.values()):
                each.unregister()


class GroupView:
    """Turns the records of a group into `GroupChange` items.  It remembers the last list of members."""

    def __init__(self) -> None:
        # The last known members. None: no state was received yet. The members in the first state are not reported as changes.
        self._members: dict[MemberId, GroupMember] | None = None

    def state(self, state: Answer, revision: LogIndex) -> Iterable[GroupChange]:
        assert isinstance(state, GroupState)
        present = {member.member: member for member in state.members}
        before, self._members = self._members, present
        if before is None:
            return ()
        left = [GroupChange("left", member, "unknown") for number, member in before.items() if number not in present]
        joined = [GroupChange("joined", member) for number, member in present.items() if number not in before]
        updated = [
            GroupChange("updated", member)
            for number, member in present.items()
            if number in before and before[number].metadata != member.metadata
        ]
        return [*left, *joined, *updated]

    def change(self, change: Change, revision: LogIndex) -> Iterable[GroupChange]:
        members = self._members = {} if self._members is None else self._members
        match change:
            case MemberJoined(member):
                members[member.member] = member
                return (GroupChange("joined", member),)
            case MemberLeft(number, reason):
                gone = members.pop(number, None)
                return () if gone is None else (GroupChange("left", gone, reason),)
            case MemberUpdated(number, metadata):
                return self._apply_update(members, number, metadata)
        raise AssertionError(f"{change!r} does not happen to groups")

    @staticmethod
    def _apply_update(members: dict[MemberId, GroupMember], number: MemberId, metadata: bytes) -> Iterable[GroupChange]:
        former = members.get(number)
        if former is None:
            return ()
        member = members[number] = GroupMember(
            former.member, former.session, former.attachment, former.owner, metadata, former.since_ms
        )
        return (GroupChange("updated", member),)
