"""The blocking forms of the classes in `resources.group`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from collections.abc import Callable, Sequence
from typing import Any

from coord_core.client.arguments import Data, Seconds
from coord_core.client.blocking import by_hand
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.remote_calls import RemoteMember
from coord_core.client.blocking.watch import Watch
from coord_core.client.resources.group import ANNOUNCE_TIMEOUT_S, AsyncDistributedMembershipGroup, AsyncJoinedMember, GroupChange
from coord_core.client.resources.listeners import Listener
from coord_core.protocol.groups import GroupMember
from coord_core.protocol.streams import Unacknowledged
from coord_core.types import MemberId


class JoinedMember(Blocking[AsyncJoinedMember]):
    """This process as a member of a group, until it leaves or an operator removes it.

        member = client.group("/workers").join(b"idle")
        member.update(b"busy")
        member.leave()

    Made by `DistributedMembershipGroup.join`. After a lost session, it joins again: see
    `rejoin` there.

    Attributes:
        member: Number of the member; never reused. It changes when the member joins again.
        unacknowledged: Who had not processed the news of this member when `join` returned.
    """

    @property
    def member(self) -> MemberId:
        """Number of the member; never reused. It changes when the member joins again."""
        return self._inner.member

    @property
    def unacknowledged(self) -> Sequence[Unacknowledged]:
        """Who had not processed the news of this member when `join` returned."""
        return self._inner.unacknowledged

    def is_member_locally(self) -> bool:
        """Return whether this process may assume that it is a member.

        True until it leaves or its session's lease ends, and again when it has rejoined. Sends
        nothing.
        """
        return self._inner.is_member_locally()

    def wait_gone(self) -> None:
        """Wait until this process is not a member any more.

        It ends when the member leaves, an operator removes it, or the client is closed. Unless
        `rejoin=True` was given, it also ends at a lost session. The member may then still come
        back: call `leave` to prevent that.
        """
        self._client.run(self._inner.wait_gone)

    def leave(self) -> None:
        """Leave the group, and do not join again. Does nothing if the member is gone already.

        Raises:
            OutcomeUnknown: Not confirmed in time. The client keeps sending it; do not repeat
                it.
        """
        self._client.end(self._inner.leave)

    def update(self, metadata: Data, timeout: Seconds = 0) -> Sequence[Unacknowledged]:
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
            CoordError: As `DistributedMembershipGroup.join` does.
        """
        return self._client.run(lambda: self._inner.update(metadata, timeout))


class DistributedMembershipGroup(Blocking[AsyncDistributedMembershipGroup]):
    """A membership group: processes join it to find and call each other.

        group = client.group("/workers", label="worker 1")
        member = group.join(b"queue=mail")
        print([each.metadata for each in group.members()])
        member.leave()

    A member leaves when its process dies: at the latest after its session's TTL.

    Made by `Client.group`.
    """

    _KEPT_FOR_SUCCESSOR = ("_callbacks",)

    def join(self, metadata: Data = b"", timeout: Seconds = ANNOUNCE_TIMEOUT_S, *, rejoin: bool | None = None) -> JoinedMember:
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
        return self._client.acquire(
            lambda: self._inner.join(metadata, timeout, rejoin=rejoin),
            AsyncJoinedMember.leave,
            lambda inner: JoinedMember(self._client, inner),
        )

    def callback[C: Callable[..., Any]](self, name: str = "") -> Callable[[C], C]:
        """Register a function that other members can call; a decorator.

            group = client.group("/workers")

            @group.callback("rebuild")
            def rebuild(table):
                return f"{table} rebuilt"

            member = group.join()
            print(group.member(member).execute("rebuild", "orders"))

        Register it before `join`: later functions cannot be called. Plain functions run one
        after the other on the client's callback thread; up to 16 coroutine functions run at a
        time. While they wait for other members, a call from a listener or callback starts anyway.

        Args:
            name: Name under which others call it. Default: the name of the function.
        """
        return self._inner.callback(name)

    def member(self, member: GroupMember | JoinedMember | int) -> RemoteMember:
        """Return a member of the group, to call its functions.

            group = client.group("/workers")
            for each in group.members():
                print(group.member(each).execute("rebuild", "orders", timeout=30))

        Args:
            member: From `members()`, a change, or `join`; or its number.
        """
        return RemoteMember(self._client, by_hand.member(self, member))

    def members(self) -> Sequence[GroupMember]:
        """Return the members, in the order in which they joined.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.members)

    def remove(self, member: GroupMember | int | str) -> None:
        """Remove a member from the group, for operators; for example, a process that hangs.

            group = client.group("/workers", label="worker 7")
            group.join()
            group.remove("worker 7")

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
        self._client.run(lambda: self._inner.remove(member))

    def changes(self) -> Watch[GroupChange]:
        """Iterate over the changes of the group from now on, as `GroupChange`.

            with client.group("/workers").changes() as changes:
                client.group("/workers").join(timeout=0)
                for change in changes:
                    print(change.what, change.member.owner.host)
                    break

        Processes that join wait until you ask for the next change. If you keep the iterator but
        stop reading it, close it; otherwise every `join` waits for its whole timeout.
        """
        return Watch(self._client, self._inner.changes())

    def on_join(self, listener: Listener[GroupMember]) -> Callable[[], None]:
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
        return by_hand.on_join(self, listener)

    def on_leave(self, listener: Listener[GroupMember]) -> Callable[[], None]:
        """Call `listener(member)` for every member that leaves or whose session ends.

        Args:
            listener: As for `on_join`.

        Returns:
            A function that stops the calls.

        Raises:
            CoordError: As `join` does.
        """
        return by_hand.on_leave(self, listener)
