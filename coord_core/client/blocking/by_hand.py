"""The bodies of the blocking methods that do more than run their async method.

`scripts/blocking.py` reads this file.  A function belongs to the method of the same name, in the class that the type of its first
parameter names.  The generated method passes on `self` and its arguments.  If the function has a docstring, the method gets that
one instead of the docstring of the async method.  If it returns an async class, the method returns the blocking form of that: the
generated modules import this one, so it cannot import them.
"""

from collections.abc import Callable
from typing import Any

from coord_core.client.arguments import ResourcePath, Seconds, check_not_deferred, plain_function, timeout_seconds
from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.leadership import Leadership
from coord_core.client.resources import catalog
from coord_core.client.resources.election import AsyncDistributedLeaderElection
from coord_core.client.resources.group import AsyncDistributedMembershipGroup, AsyncJoinedMember
from coord_core.client.resources.listeners import Listener
from coord_core.client.resources.remote_calls import AsyncRemoteMember, AsyncScheduledWork
from coord_core.client.resources.topic import AsyncDistributedTopic
from coord_core.client.resources.topic_data import From, TopicMessage
from coord_core.protocol.groups import GroupMember
from coord_core.types import Epoch


def lead(election: Blocking[AsyncDistributedLeaderElection], timeout: Seconds | None) -> Leadership:
    """Return a context manager whose body runs when this process leads.

        with client.election("/scheduler").lead(timeout=30) as leadership:
            for step in range(3):
                if not leadership.is_leader_locally():
                    break
                print("step", step, "in epoch", leadership.epoch)

    A thread cannot be interrupted when leadership is lost: check `is_leader_locally`
    between the steps of the body. From then on, each write to coord inside the body raises
    `LockLost`. If an outage ends a session that holds nothing, the wait goes on in the next one.

    Args:
        timeout: Seconds to wait for the election; None waits without limit.

    Raises:
        TimedOut: On entering: not elected in time, or `resign` has ended the wait. This
            process is not a candidate any more.
        CoordError: On entering: as `enter` does.
        LeadershipLost: On leaving: this process stopped leading while the body ran. Not
            raised if the body raised an exception itself.
    """
    return Leadership(election, timeout_seconds(timeout))


def run[**P, T](
    election: Blocking[AsyncDistributedLeaderElection], work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Wait to be elected, call a function, and resign when it returns or raises.

        def schedule(interval):
            print("this process leads, and schedules every", interval, "seconds")

        client.election("/scheduler").run(schedule, 60)

    The function is not interrupted when leadership is lost. Use `lead` if it must notice
    that, or if you need the epoch or a timeout.

    Args:
        work: Function; it runs on the calling thread.
        args, kwargs: Its arguments.

    Returns:
        The result of the function.

    Raises:
        LeadershipLost: This process stopped leading while the function ran. Not raised if the
            function raised an exception itself.
        CoordError: As `enter` does.
    """
    plain_function("work", work)
    with lead(election, None):
        return check_not_deferred(work, work(*args, **kwargs))


def on_election(
    election: Blocking[AsyncDistributedLeaderElection], listener: Listener[Epoch], on_lost: Listener[Epoch] | None, *, wait: bool
) -> None:
    async def enter() -> bool:
        await election._inner.on_election(listener, on_lost, wait=wait)
        return True  # there is something to undo

    election._client.run(enter, lambda _: election._inner.resign())


def member(
    group: Blocking[AsyncDistributedMembershipGroup], member: GroupMember | Blocking[AsyncJoinedMember] | int
) -> AsyncRemoteMember:
    return group._inner.member(member._inner if isinstance(member, Blocking) else member)


def on_join(group: Blocking[AsyncDistributedMembershipGroup], listener: Listener[GroupMember]) -> Callable[[], None]:
    return group._client.run(lambda: group._inner.on_join(listener), _stop_listener)


def on_leave(group: Blocking[AsyncDistributedMembershipGroup], listener: Listener[GroupMember]) -> Callable[[], None]:
    return group._client.run(lambda: group._inner.on_leave(listener), _stop_listener)


async def _stop_listener(stop: Callable[[], None]) -> None:
    """Undo `on_join` or `on_leave` for a caller that was interrupted before it got `stop`."""
    stop()


def result(work: Blocking[AsyncScheduledWork], timeout: Seconds | None) -> Any:
    inner = work._inner
    return inner._decode(work._client.run(lambda: inner._take_outcome(timeout), inner._put_back))


def on_message(
    topic: Blocking[AsyncDistributedTopic], listener: Listener[TopicMessage], from_: From | None, *, group: str | None
) -> Callable[[], None]:
    return topic._client.acquire(
        lambda: topic._inner.on_message(listener, from_, group=group),
        lambda stop: stop(),
        lambda stop: lambda: topic._client.run(stop),
    )


def create[T](client: BaseClient, path: ResourcePath, kind: type[T], /, **options: Any) -> T:
    handle: T = getattr(client, catalog.factory_of(kind))(path, **options)
    client._client.run(lambda: catalog.check(client._inner._core, catalog.path_of(handle, path), kind, must_exist=False))
    if isinstance(handle, Blocking) and isinstance(handle._inner, AsyncDistributedTopic):
        client._client.run(handle._inner.create)
    return handle


def get[T](client: BaseClient, path: ResourcePath, kind: type[T], /, **options: Any) -> T:
    handle: T = getattr(client, catalog.factory_of(kind))(path, **options)
    client._client.run(lambda: catalog.check(client._inner._core, catalog.path_of(handle, path), kind, must_exist=True))
    return handle
