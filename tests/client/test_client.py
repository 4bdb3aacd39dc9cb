"""What both clients promise, on the fake cluster and on a real node."""

import asyncio
import contextlib
import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import coord_core
from coord_core import (
    AttachmentClosed,
    Consistency,
    InvalidRequest,
    LimitExceeded,
    LockLost,
    NotHolder,
    OutcomeUnknown,
    SessionClosed,
    SessionExpired,
    SessionState,
    WrongType,
)
from coord_core.client import clock
from coord_core.client.blocking.subscription import Subscription
from coord_core.client.blocking.watch import Watch
from coord_core.protocol.semaphores import SemaphoreRelease
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster, refusing_address
from tests.support.waiting import until_async

Addresses = list[str]


async def waiting(shell: Shell, lock: object, count: int) -> None:
    """Wait until this many clients wait for the lock."""
    async with asyncio.timeout(TIMEOUT_S):
        while len(await shell.go(lock.waiters)) != count:  # type: ignore[attr-defined]
            pass


# --- locks -----------------------------------------------------------------------------------------------------------------------


async def test_lock_is_granted_released_and_granted_again_with_a_higher_token(shell: Shell, addresses: Addresses) -> None:
    """The token rises over the lock's whole life."""
    lock = shell.connect(addresses).lock("/a")
    first = await shell.go(lock.acquire)
    assert lock.token == first.token
    assert first.path == "/a"
    await shell.go(lock.release)
    assert lock.token is None
    second = await shell.go(lock.acquire)
    assert second.token > first.token


async def test_release_without_waiting_returns_at_once_and_logs_errors(
    shell: Shell, fake: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It returns although no response comes."""
    client = shell.connect(fake.addresses)
    lock, permits = client.lock("/a"), client.semaphore("/s", 1)
    await shell.go(permits.acquire)
    grant = await shell.go(lock.acquire)
    await shell.go(lock.break_, grant.token, "a test", force=True)
    await shell.go(partial(lock.release, wait=False))
    await until_async(lambda: "/a was lost before it was released" in caplog.text)
    fake.holds = True
    await shell.go(partial(permits.release, wait=False))
    await until_async(lambda: isinstance(fake.calls[-1].operation, SemaphoreRelease))
    assert not permits.is_held_locally()
    fake.holds = False
    await shell.close_all()
    assert len([record for record in caplog.records if record.levelname == "ERROR"]) == 1


@pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)
async def test_release_without_waiting_logs_an_error_if_the_lock_was_lost(
    shell: Shell, fake: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Another process may have worked at the same time."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    grant = await shell.go(lock.acquire)
    fake.lose(grant.session_id)
    await until_async(lambda: client.session.state is SessionState.LOST)
    await shell.go(partial(lock.release, wait=False))
    await until_async(
        lambda: [record for record in caplog.records if record.levelname == "ERROR" and "/a was lost" in record.message]
    )


async def test_two_handles_of_one_client_exclude_each_other(shell: Shell, addresses: Addresses) -> None:
    """A handle is a holder, not the process."""
    client = shell.connect(addresses)
    one, two = client.lock("/a"), client.lock("/a")
    await shell.go(one.acquire)
    assert await shell.go(two.try_lock) is None
    assert await shell.go(two.acquire, 0.01) is None
    await shell.go(one.release)
    assert await shell.go(two.try_lock) is not None


async def test_waiters_are_served_in_order_of_arrival(shell: Shell, addresses: Addresses) -> None:
    """Whatever client they come from."""
    holder = shell.connect(addresses).lock("/a")
    await shell.go(holder.acquire)
    locks = [shell.connect(addresses).lock("/a", label=f"waiter {number}") for number in range(3)]
    calls = []
    for count, lock in enumerate(locks, 1):
        calls.append(shell.start(lock.acquire))
        await waiting(shell, holder, count)
    assert [party.owner.label for party in await shell.go(holder.waiters)] == ["waiter 0", "waiter 1", "waiter 2"]
    await shell.go(holder.release)
    tokens = []
    for call, lock in zip(calls, locks, strict=True):
        tokens.append((await call).token)
        await shell.go(lock.release)
    assert tokens == sorted(tokens)


async def test_wait_that_times_out_leaves_the_queue(shell: Shell, addresses: Addresses) -> None:
    """A timed-out waiter that stays would be granted a lock that nobody releases (atomix 500)."""
    client = shell.connect(addresses)
    holder, waiter = client.lock("/a"), client.lock("/a")
    await shell.go(holder.acquire)
    assert await shell.go(waiter.acquire, 0.02) is None
    assert await shell.go(holder.waiters) == ()
    await shell.go(holder.release)
    assert await shell.go(holder.holder) is None


async def test_with_block_acquires_and_releases_the_lock(shell: Shell, addresses: Addresses) -> None:
    """The common case in one line."""
    client = shell.connect(addresses)
    lock = client.lock("/a")
    seen = []
    await shell.inside(lock, lambda grant: seen.append((grant.is_held_locally(), lock.token == grant.token)))
    assert seen == [(True, True)]
    assert await shell.go(lock.holder) is None


async def test_with_block_releases_if_its_body_raises(shell: Shell, addresses: Addresses) -> None:
    """The body's exception propagates."""
    lock = shell.connect(addresses).lock("/a")

    def fail(_: object) -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await shell.inside(lock, fail)
    assert await shell.go(lock.holder) is None


async def test_holder_is_reported_with_its_label(shell: Shell, addresses: Addresses) -> None:
    """A user who finds a lock busy first wants to know the holder (redisson 2116)."""
    lock = shell.connect(addresses).lock("/a", label="task 17")
    grant = await shell.go(lock.acquire)
    holder = await shell.go(lock.holder)
    assert (holder.owner.label, holder.token, holder.session) == ("task 17", grant.token, grant.session_id)
    assert await shell.go(lock.is_held, grant.token)
    assert not await shell.go(lock.is_held, grant.token - 1)


async def test_handle_that_holds_cannot_acquire_again(shell: Shell, addresses: Addresses) -> None:
    """It would wait for itself for ever."""
    lock = shell.connect(addresses).lock("/a")
    with pytest.raises(InvalidRequest, match="already holds /a"):
        await shell.go_in_turn(lock.acquire, lock.acquire)


async def test_release_without_a_grant_is_an_error(shell: Shell, addresses: Addresses) -> None:
    """Somebody else may hold it."""
    with pytest.raises(NotHolder):
        await shell.go(shell.connect(addresses).lock("/a").release)


async def test_check_passes_while_held_and_raises_after_release(shell: Shell, addresses: Addresses) -> None:
    """`check` is about the grant itself, whichever task uses the handle now."""
    lock = shell.connect(addresses).lock("/a")
    grant = await shell.go(lock.acquire)
    await shell.go(grant.check)
    await shell.go(lock.check)
    await shell.go(lock.release)
    assert not grant.is_held_locally()
    for check in (grant.check, lock.check):
        with pytest.raises(LockLost):
            await shell.go(check)


async def test_namespaces_do_not_share_names(shell: Shell, addresses: Addresses) -> None:
    """The namespace is a prefix of every path."""
    one, two = shell.connect(addresses, "/one").lock("/a"), shell.connect(addresses, "/two").lock("/a")
    assert await shell.go(one.try_lock) is not None
    assert await shell.go(two.try_lock) is not None


@pytest.mark.parametrize("path", ["", "a", "/", "/jobs//lock", "/jobs/nightly/", "/" + "x" * 600])
async def test_bad_path_is_refused_before_anything_is_sent(path: str, shell: Shell) -> None:
    """So the error is raised where the mistake was made."""
    client = shell.connect([refusing_address()])
    with pytest.raises(InvalidRequest):
        client.lock(path)


@pytest.mark.parametrize("timeout", [-2, float("nan")])
async def test_bad_timeout_is_refused(timeout: float, shell: Shell, addresses: Addresses) -> None:
    """It is not treated as "no limit"."""
    with pytest.raises(InvalidRequest):
        await shell.go(shell.connect(addresses).lock("/a").acquire, timeout)


# --- values ----------------------------------------------------------------------------------------------------------------------


async def test_value_is_written_read_compared_and_deleted(shell: Shell, addresses: Addresses) -> None:
    """The whole life cycle of a value."""
    value = shell.connect(addresses).value("/v")
    assert await shell.go(value.get) is None
    version = await shell.go(value.set, b"one")
    assert await shell.go(value.get) == (version, b"one")
    assert await shell.go(value.compare_and_set, 0, b"two") is None
    second = await shell.go(value.compare_and_set, version, b"two")
    assert second is not None
    assert second > version
    assert await shell.go(value.delete, version) is False
    assert await shell.go(value.delete) is True
    assert await shell.go(value.get) is None


async def test_only_one_of_several_deletes_returns_true(shell: Shell, node: Addresses) -> None:
    """So a value can represent a job that one client does."""
    values = [shell.connect(node).value("/ticket") for _ in range(4)]
    await shell.go(values[0].set, b"job 17")
    deleted = await asyncio.gather(*(shell.start(value.delete) for value in values))
    assert sorted(deleted) == [False, False, False, True]
    written = await shell.go(values[0].set, b"job 18")
    assert not await shell.go(values[1].delete, written - 1)
    assert not await shell.go(values[1].delete, 0)
    assert await shell.go(values[1].delete, written)
    assert not await shell.go(values[1].delete, written)
    await shell.close_all()


async def test_value_is_deleted_after_its_ttl(shell: Shell, addresses: Addresses) -> None:
    """In cluster time, by itself."""
    value = shell.connect(addresses).value("/v")
    await shell.go(value.set, b"x", 0.05)
    other = shell.connect(addresses).value("/other")
    async with asyncio.timeout(TIMEOUT_S):
        while await shell.go(value.get) is not None:
            await shell.go(other.set, b"time passes with entries")


async def test_lock_and_value_cannot_share_a_path(shell: Shell, addresses: Addresses) -> None:
    """A clear error, not a surprise."""
    client = shell.connect(addresses)
    await shell.go(client.lock("/a").acquire)
    with pytest.raises(WrongType):
        await shell.go(client.value("/a").set, b"x")


async def test_value_over_the_size_limit_is_refused(shell: Shell) -> None:
    """Before anything is sent."""
    value = shell.connect([refusing_address()]).value("/v")
    with pytest.raises(LimitExceeded):
        await shell.go(value.set, b"x" * (256 * 1024 + 1))
    with pytest.raises(InvalidRequest):
        await shell.go(value.set, "text")


# --- session and cluster ---------------------------------------------------------------------------------------------------------


async def test_session_is_opened_with_the_first_use(shell: Shell, addresses: Addresses) -> None:
    """Not before: a client at module level costs nothing."""
    client = shell.connect(addresses, "/ns?ttl=60s")
    assert (client.session.state, client.session.session_id) == (SessionState.CONNECTING, None)
    await shell.go(client.wait_connected, TIMEOUT_S)
    assert client.session.state is SessionState.CONNECTED
    assert client.session.session_id == client.session.attachment_id
    assert client.session.ttl == 60
    assert 0 < client.session.lease_deadline - clock() < 60


async def test_state_listener_gets_states_in_order_on_a_separate_thread(shell: Shell, addresses: Addresses) -> None:
    """A callback that blocks must not starve keep-alives."""
    client = shell.connect(addresses)
    heard: list[tuple[SessionState, str]] = []
    client.session.on_state_change(lambda state: heard.append((state, threading.current_thread().name)))
    await shell.go(client.wait_connected, TIMEOUT_S)
    await shell.go(client.close)
    await until_async(lambda: len(heard) == 2)
    assert heard == [(SessionState.CONNECTED, "coord-callbacks"), (SessionState.CLOSED, "coord-callbacks")]


async def test_listener_that_raises_does_not_silence_the_others(shell: Shell, addresses: Addresses) -> None:
    """Its exception is logged."""
    client = shell.connect(addresses)
    heard: list[SessionState] = []

    def fail(_: SessionState) -> None:
        raise ZeroDivisionError

    client.session.on_state_change(fail)
    client.session.on_state_change(heard.append)
    await shell.go(client.wait_connected, TIMEOUT_S)
    await until_async(lambda: heard == [SessionState.CONNECTED])


async def test_close_releases_the_clients_locks(shell: Shell, addresses: Addresses) -> None:
    """Waiters get them at once."""
    one, two = shell.connect(addresses), shell.connect(addresses)
    grant = await shell.go(one.lock("/a").acquire)
    wait = shell.start(two.lock("/a").acquire)
    await waiting(shell, two.lock("/a"), 1)
    await shell.go(one.close)
    assert (await wait).token > grant.token


async def test_closed_client_refuses_calls_and_can_be_closed_again(shell: Shell, addresses: Addresses) -> None:
    """`close` in a finally block must not hide the error before it."""
    client = shell.connect(addresses)
    lock = client.lock("/a")
    await shell.go(lock.acquire)
    await shell.go(client.close)
    await shell.go(client.close)
    with pytest.raises(SessionClosed):
        await shell.go(lock.holder)
    with pytest.raises(SessionClosed):
        await shell.go(client.lock("/b").acquire)


async def test_waiting_acquire_raises_session_closed_when_the_client_closes(shell: Shell, addresses: Addresses) -> None:
    """Nothing is held, and nobody waits for ever."""
    holder, client = shell.connect(addresses), shell.connect(addresses)
    await shell.go(holder.lock("/a").acquire)
    wait = shell.start(client.lock("/a").acquire)
    await waiting(shell, holder.lock("/a"), 1)
    await shell.go(client.close)
    with pytest.raises(SessionClosed):
        await wait


async def test_status_and_members_need_no_session(shell: Shell, addresses: Addresses) -> None:
    """Any node answers, whether it leads or not; nodes that do not are reported."""
    client = shell.connect([*addresses, refusing_address()])
    report = await shell.go(client.status, TIMEOUT_S)
    assert report.leader is not None
    assert [node.error is None for node in report.nodes] == [True, False]
    assert {member.name for member in await shell.go(client.members)} == {"n1"}
    assert client.session.session_id is None


# --- several processes under one session -----------------------------------------------------------------------------------------


async def test_attached_client_holds_locks_under_the_owners_session(shell: Shell, addresses: Addresses) -> None:
    """Each worker has one session, and each child process one attachment."""
    session_owner = shell.connect(addresses)
    await shell.go(session_owner.wait_connected, TIMEOUT_S)
    child = shell.connect(
        addresses, session_id=session_owner.session.session_id, lease=lambda: session_owner.session.lease_deadline
    )
    grant = await shell.go(child.lock("/a").acquire)
    assert grant.session_id == session_owner.session.session_id
    assert grant.attachment_id != session_owner.session.attachment_id
    assert grant.is_held_locally()
    assert await shell.go(session_owner.lock("/a").try_lock) is None


async def test_closing_an_attached_client_frees_its_locks_and_refuses_its_commands(shell: Shell, addresses: Addresses) -> None:
    """A worker does this for a dead child: a command of it that is still in flight must not take effect."""
    session_owner = shell.connect(addresses)
    await shell.go(session_owner.wait_connected, TIMEOUT_S)
    child = shell.connect(
        addresses, session_id=session_owner.session.session_id, lease=lambda: session_owner.session.lease_deadline
    )
    lock = child.lock("/a")
    await shell.go(lock.acquire)
    await shell.go(session_owner.close_attachment, child.session.attachment_id)
    assert await shell.go(session_owner.lock("/a").try_lock) is not None
    with pytest.raises((AttachmentClosed, LockLost)):
        await shell.go(lock.release)
    with pytest.raises(AttachmentClosed):
        await shell.go(child.lock("/b").acquire)


async def test_attached_client_is_lost_when_the_sessions_owner_closes(shell: Shell, addresses: Addresses) -> None:
    """And does not open a session of its own."""
    session_owner = shell.connect(addresses)
    await shell.go(session_owner.wait_connected, TIMEOUT_S)
    child = shell.connect(
        addresses, session_id=session_owner.session.session_id, lease=lambda: session_owner.session.lease_deadline
    )
    await shell.go(child.wait_connected, TIMEOUT_S)
    await shell.go(session_owner.close)
    with pytest.raises((SessionExpired, SessionClosed)):
        await shell.go(child.lock("/a").acquire)
    with pytest.raises((SessionExpired, SessionClosed, OutcomeUnknown)):
        await shell.go(child.wait_connected, TIMEOUT_S)


class SharedDeadline:
    """The end of a lease in shared memory, as a parent passes it on to its children."""

    def __init__(self, client: Any) -> None:
        self.client = client
        self.memory = multiprocessing.RawValue("d", 0.0)

    def read(self) -> float | None:
        self.memory.value = self.client.session.lease_deadline or 0.0
        return self.memory.value or None


async def test_child_client_does_not_use_the_lease_of_its_parents_new_session(shell: Shell, addresses: Addresses) -> None:
    """The owner's session ends long before its lease, and the owner continues in another one."""
    session_owner, other = shell.connect(addresses), shell.connect(addresses)
    await shell.go(session_owner.wait_connected, TIMEOUT_S)
    session_id = session_owner.session.session_id
    child = shell.connect(addresses, session_id=session_id, lease=SharedDeadline(session_owner).read)
    grant = await shell.go(child.lock("/a").acquire)
    assert grant.is_held_locally()
    await shell.go(partial(other.end_session, session_id, force=True))
    with contextlib.suppress(SessionExpired, SessionClosed):
        await shell.go(session_owner.value("/alive").set, b"yes")
    await shell.go(session_owner.value("/alive").set, b"yes")
    assert session_owner.session.session_id not in (None, session_id)
    assert not grant.is_held_locally()
    await until_async(lambda: child.session.state is SessionState.LOST)


async def test_idle_attached_client_notices_that_the_sessions_owner_has_closed(shell: Shell, addresses: Addresses) -> None:
    """Its program may only listen for changes of the state."""
    session_owner = shell.connect(addresses)
    await shell.go(session_owner.wait_connected, TIMEOUT_S)
    child = shell.connect(addresses, session_id=session_owner.session.session_id, lease=SharedDeadline(session_owner).read)
    grant = await shell.go(child.lock("/a").acquire)
    await shell.go(session_owner.close)
    assert not grant.is_held_locally()
    await until_async(lambda: child.session.state is SessionState.LOST)


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_session_that_an_operator_ends_keeps_its_lock_until_the_holder_releases_it(shell: Shell, node: Addresses) -> None:
    """The holder learns with its next keep-alive that it has to stop."""
    holder, operator = shell.connect(node, "/ns?ttl=1h"), shell.connect(node, "/ns")
    lock, same = holder.lock("/a"), operator.lock("/a")
    grant = await shell.go(lock.acquire)
    ending = asyncio.ensure_future(shell.go(partial(operator.end_session, grant.session_id)))
    while grant.is_held_locally():
        assert await shell.go(same.try_acquire) is None
    with pytest.raises(LockLost):
        await shell.go(lock.release)
    assert await asyncio.wait_for(ending, TIMEOUT_S)
    assert await shell.go(same.try_acquire) is not None


async def test_ending_a_session_by_force_frees_its_locks_at_once(shell: Shell, addresses: Addresses) -> None:
    """For processes that do not run any more."""
    holder, operator = shell.connect(addresses), shell.connect(addresses)
    grant = await shell.go(holder.lock("/a").acquire)
    assert await shell.go(partial(operator.end_session, grant.session_id, force=True))
    assert await shell.go(operator.lock("/a").try_acquire) is not None
    assert not await shell.go(partial(operator.end_session, grant.session_id))


@ASYNC_ONLY
async def test_many_calls_at_once_are_all_answered(shell: AsyncShell, addresses: Addresses) -> None:
    """More than the window holds."""
    client = shell.connect(addresses)
    values = [client.value(f"/v{number}") for number in range(3000)]
    versions = await asyncio.gather(*(value.set(b"x") for value in values))
    assert len(set(versions)) == 3000


def test_attach_requires_a_session_id() -> None:
    """`None` from an owner that is not connected must not open a new session."""
    with pytest.raises((InvalidRequest, TypeError)):
        coord_core.attach("coord://h", None, lambda: None)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest):
        coord_core.attach("coord://h", 0, lambda: None)


@pytest.mark.parametrize("kind", [Subscription, Watch])
def test_waiting_iteration_ends_when_the_client_closes(kind: Any) -> None:
    """Not only if the session's end reaches it, but also if the client's thread stops first."""
    waits = threading.Event()

    class Inner:
        async def __anext__(self) -> object:
            waits.set()
            return await asyncio.Event().wait()

    client = coord_core.Client("coord://127.0.0.1:1")
    with ThreadPoolExecutor(1) as threads:
        pending = threads.submit(list, kind(client._client, Inner()))
        assert waits.wait(TIMEOUT_S)
        client.close()
        assert pending.result(TIMEOUT_S) == []


async def test_handles_have_their_arguments_as_attributes(shell: Shell, node: Addresses) -> None:
    client = shell.connect(node)
    semaphore, lock = client.semaphore("/s", 5, permits=2), client.read_write_lock("/rw")
    assert (semaphore.limit, semaphore.permits) == (5, 2)
    assert (lock.read().writes, lock.write().writes) == (False, True)
    assert client.barrier("/b", 3).parties == 3
    assert client.latch("/l", 4).count == 4
    assert client.rate_limiter("/r", 5, 7).burst == 7
    assert client.election("/e").lead().path == "/e"
    assert client.group("/g").member(8).member == 8
    assert [client.topic("/t").with_consistency(each).consistency for each in Consistency] == list(Consistency)
    bus = client.bus("/bus")
    consumer = await shell.go(bus.consumer, "greet", str)
    assert (bus.producer("greet").address, consumer.address, list(consumer.unacknowledged)) == ("greet", "greet", [])


async def test_repr_of_a_client_names_its_class_nodes_and_namespace(shell: Shell, fake: FakeCluster) -> None:
    client = shell.connect(fake.addresses)
    assert repr(client).startswith(f"<{type(client).__name__} {','.join(fake.addresses)}/test ")


async def test_task_of_connect_async_can_be_cancelled(fake: FakeCluster) -> None:
    connecting = asyncio.create_task(coord_core.connect_async(f"coord://{fake.addresses[0]}"))
    connecting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await connecting
