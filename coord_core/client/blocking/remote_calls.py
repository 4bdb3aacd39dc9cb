"""The blocking forms of the classes in `resources.remote_calls`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from typing import Any

from coord_core.client.arguments import Seconds
from coord_core.client.blocking import by_hand
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.resources.remote_calls import AsyncRemoteMember, AsyncScheduledWork
from coord_core.types import MemberId, WorkId


class RemoteMember(Blocking[AsyncRemoteMember]):
    """Another member of a group, to call the functions that it has registered.

        group = client.group("/workers")
        for each in group.members():
            print(group.member(each).execute("rebuild", "orders", timeout=30))

    Made by `DistributedMembershipGroup.member`.

    Attributes:
        member: Number of the member.
    """

    @property
    def member(self) -> MemberId:
        """Number of the member."""
        return self._inner.member

    def execute(self, name: str, *args: Any, timeout: Seconds | None = None, retry: bool = False) -> Any:
        """Call a function of the member; return its result.

        A function is started at most once, unless `retry` is set.

        Args:
            name: Name under which the member has registered it.
            args: Arguments: None, booleans, numbers, text, bytes, lists and dictionaries; at
                most 16 KiB. The same applies to the result.
            timeout: Seconds to wait; None waits without limit. A call that has not started by
                then is withdrawn; one that has started goes on.
            retry: If the member ends before it has finished, let another member that takes
                calls do it, possibly for the second time.

        Raises:
            RemoteError: The function raised an exception; `details["type"]` names its class.
            TimedOut: No result in time.
            NotFound: There is no such member, or it left before the call started. The function
                was not called, except with `retry` by an earlier member.
            OutcomeUnknown: The member ended after the call started, or this client lost its
                session.
            InvalidRequest: The member takes no calls, or an argument cannot be sent.
            LimitExceeded: Too many calls wait.
        """
        return self._client.run(lambda: self._inner.execute(name, *args, timeout=timeout, retry=retry))

    def schedule(self, delay: Seconds, name: str, *args: Any, retry: bool = False) -> ScheduledWork:
        """Call a function of the member after a delay; return when the call is stored.

            group = client.group("/workers")
            for each in group.members():
                group.member(each).schedule(60, "rebuild", "orders")

        The call is made even if this process ends, as long as the member lives; with `retry`,
        as long as any member that takes calls does.

        Args:
            delay: Seconds from now, by the cluster's clock.
            name, args, retry: As for `execute`.

        Raises:
            CoordError: As `execute` does, if the call is not stored.
        """
        return self._client.acquire(
            lambda: self._inner.schedule(delay, name, *args, retry=retry),
            AsyncScheduledWork.cancel,
            lambda inner: ScheduledWork(self._client, inner),
        )


class ScheduledWork(Blocking[AsyncScheduledWork]):
    """A call that waits in the cluster until it is due.

        group = client.group("/workers")
        for each in group.members():
            work = group.member(each).schedule(3600, "rebuild", "orders")
            work.cancel()

    Made by `RemoteMember.schedule`.

    Attributes:
        work: Number of the call.
    """

    @property
    def work(self) -> WorkId:
        """Number of the call."""
        return self._inner.work

    def result(self, timeout: Seconds | None = None) -> Any:
        """Wait for the result of the call and return it.

        The result can be read once, and only in the session that scheduled the call. The cluster
        drops it when the group's last member leaves, unless this method waits for it already.
        A timeout or a cancellation loses nothing: the next call gets a result that came too late.

        Args:
            timeout: Seconds to wait; None waits without limit.

        Raises:
            TimedOut: No result yet; call `result` again.
            NotFound: The result was read already. Or the call has not started: it was cancelled,
                its member left first, or it is not due yet. With `retry`, an earlier member may
                have started it. After a lost session, a call that is not due yet still runs
                unless you `cancel` it.
            OutcomeUnknown: The call may have run. Its member ended after the start, or the
                cluster has no result for this session any more.
            CoordError: As `RemoteMember.execute` does.
        """
        return by_hand.result(self, timeout)

    def cancel(self) -> bool:
        """Cancel the call; return False if it has started or is over."""
        return self._client.run(self._inner.cancel)
