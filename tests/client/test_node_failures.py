"""Both clients when nodes fail, responses are lost, and callers are cancelled; on the fake cluster, which injects faults."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from coord_core import (
    AsyncClient,
    AuthenticationFailed,
    InvalidConfig,
    LockLost,
    OutcomeUnknown,
    SessionExpired,
    SessionState,
    Unavailable,
)
from coord_core.client.runtime.connection_errors import reason_of
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.messages import Told
from coord_core.protocol.operations import Cancel
from coord_core.protocol.unions import Call
from coord_core.system import clocks
from coord_core.system.clocks import clock_ms
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster, refusing_address
from tests.support.waiting import until_async

pytestmark = pytest.mark.usefixtures("closing")


@pytest.fixture
async def closing(fake: FakeCluster, shell: Shell) -> AsyncIterator[None]:
    """Close the clients while the cluster still runs."""
    yield
    fake.holds = False
    await shell.close_all()


def operations(fake: FakeCluster) -> list[type]:
    return [type(call.operation) for call in fake.calls]


# --- failover --------------------------------------------------------------------------------------------------------------------


async def test_call_succeeds_across_a_change_of_leader(fake: FakeCluster, shell: Shell) -> None:
    """The caller notices nothing."""
    value = shell.connect(fake.addresses).value("/v")
    await shell.go(value.set, b"1")
    fake.lead(2)
    second = await shell.go(value.set, b"2")
    await fake.nodes[1].kill()
    fake.lead(3)
    assert await shell.go(value.set, b"3") > second


async def test_waiting_acquire_survives_its_leader_and_keeps_its_place(fake: FakeCluster, shell: Shell) -> None:
    """It is resent with the same request number, so it keeps its place in the queue and never gets a second one."""
    holder, waiter = shell.connect(fake.addresses).lock("/a"), shell.connect(fake.addresses).lock("/a")
    await shell.go(holder.acquire)
    wait = shell.start(waiter.acquire)
    await until_async(lambda: len(fake.calls) == 2)
    await fake.nodes[0].kill()
    fake.lead(2)
    await until_async(lambda: len(fake.calls) >= 3)
    assert len(await shell.go(holder.waiters)) == 1
    await shell.go(holder.release)
    assert await wait is not None


async def test_session_and_grant_outlive_a_lost_connection(fake: FakeCluster, shell: Shell) -> None:
    """A lost connection does not end the session."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    grant = await shell.go(lock.acquire)
    believed: list[tuple[SessionState, bool]] = []
    client.session.on_state_change(lambda state: believed.append((state, grant.is_held_locally())))
    fake.nodes[0].cut()
    await until_async(lambda: len(believed) == 2)
    assert believed == [(SessionState.SUSPENDED, True), (SessionState.CONNECTED, True)]
    await shell.go(grant.check)
    assert client.session.session_id == grant.session_id


async def test_client_connects_even_if_the_first_node_in_its_url_is_down(fake: FakeCluster, shell: Shell) -> None:
    """One that answers is enough."""
    client = shell.connect([refusing_address(), fake.addresses[2]])
    await shell.go(client.wait_connected, TIMEOUT_S)


async def test_wait_connected_reports_why_it_failed(shell: Shell) -> None:
    """It also keeps its timeout."""
    client = shell.connect([refusing_address()])
    await shell.error_of(Unavailable, f"{refusing_address()}: Connection refused", client.wait_connected, 0.1)


async def test_call_without_a_cluster_times_out_and_reports_the_reason(shell: Shell) -> None:
    """`?timeout=` is for calls that have none of their own."""
    value = shell.connect([refusing_address()], "/ns?timeout=100ms").value("/v")
    for method, arguments in ((value.set, [b"x"]), (value.get, [])):
        await shell.error_of(Unavailable, "refused", method, *arguments)


#: The handles whose grants can be checked with the cluster.
CHECKS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("/x"),
    "semaphore": lambda client: client.semaphore("/x", 2),
    "reader": lambda client: client.read_write_lock("/x").read(),
    "writer": lambda client: client.read_write_lock("/x").write(),
}


@pytest.mark.parametrize("make", CHECKS.values(), ids=CHECKS)
async def test_unanswered_check_times_out_and_does_not_report_the_lock_as_lost(fake: FakeCluster, shell: Shell, make) -> None:
    """The lease still runs: nobody else can have got the lock."""
    handle = make(shell.connect(fake.addresses, "/ns?timeout=200ms&ttl=60s"))
    grant = await shell.go(handle.acquire)
    fake.holds = True
    async with asyncio.timeout(TIMEOUT_S):
        for check in (grant.check, handle.check):
            with pytest.raises(Unavailable):
                await shell.go(check)
    assert grant.is_held_locally()
    await shell.close_all()


async def test_unanswered_is_leader_query_times_out(fake: FakeCluster, shell: Shell) -> None:
    client = shell.connect(fake.addresses, "/ns?timeout=200ms&ttl=60s")
    candidacy = await shell.retry(client.election("/x").enter)
    epoch = await shell.go(candidacy.wait_elected)
    fake.holds = True
    async with asyncio.timeout(TIMEOUT_S):
        with pytest.raises(Unavailable):
            await shell.go(client.election("/x").is_leader, epoch)
    assert candidacy.is_leader_locally()
    await shell.close_all()


async def test_wrong_access_token_is_reported_and_never_shown(shell: Shell) -> None:
    """At once: it stays wrong."""
    cluster = await FakeCluster(2, token="right").start()
    client = shell.make(f"coord://s3cr3t@{','.join(cluster.addresses)}/ns")
    assert "s3cr3t" not in repr(client)
    with pytest.raises(AuthenticationFailed) as caught:
        await shell.go(client.wait_connected, TIMEOUT_S)
    assert "s3cr3t" not in str(caught.value)
    with pytest.raises(AuthenticationFailed):
        await shell.go(client.lock("/a").acquire)
    await shell.go(client.close)
    await cluster.stop()


async def test_unreadable_tls_files_are_reported(shell: Shell) -> None:
    """At the first use."""
    client = shell.make("coords://127.0.0.1:1?ca=/does/not/exist.pem")
    with pytest.raises(InvalidConfig, match="No such file"):
        await shell.go(client.wait_connected, 1)


@ASYNC_ONLY
async def test_clients_of_a_process_read_the_systems_authorities_once(shell: AsyncShell, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes 20 ms, in which the event loop of hundreds of clients is blocked."""
    create, created = ssl.create_default_context, list[ssl.SSLContext]()

    def count(**options: Any) -> ssl.SSLContext:
        created.append(create(**options))
        return created[-1]

    monkeypatch.setattr(ssl, "create_default_context", count)
    for _ in range(3):
        async with AsyncClient("coords://127.0.0.1:1") as client:
            client._core.driver()
    assert len(created) <= 1


async def test_busy_cluster_delays_a_call_without_failing_it(fake: FakeCluster, shell: Shell) -> None:
    """The client backs off by itself."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected, TIMEOUT_S)
    fake.busy = 4
    await shell.go(client.lock("/a").acquire)
    assert fake.busy == 0


@ASYNC_ONLY
async def test_client_stops_reconnecting_after_close_has_timed_out(fake: FakeCluster, shell: AsyncShell) -> None:
    """Its session expires by itself, and the client stops reconnecting in the background."""
    client = shell.connect(fake.addresses)
    await client.wait_connected()
    driver = client._core.driver()
    fake.holds = True
    await client.close(0.01)
    assert not driver.finished.done()
    for later_ms in (5_000, 6_000):
        driver.session.tick(clock_ms() + later_ms)
        driver.flush()
    assert driver.connector.connection is None
    assert asyncio.all_tasks() == {asyncio.current_task()}


@ASYNC_ONLY
async def test_cancelled_acquire_raises_cancelled_error_even_if_the_client_closes(
    fake: FakeCluster, shell: AsyncShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The grant has ended with the session: there is nothing to release, and no error may replace the cancellation."""
    client = shell.connect(fake.addresses)
    await client.wait_connected()
    driver = client._core.driver()
    resolve = driver._resolve_futures
    acquiring = asyncio.create_task(client.lock("/a").acquire())

    def granted_at_the_end(resolved: Any) -> None:
        resolve(resolved)
        acquiring.cancel()
        driver.session.close(clock_ms())

    monkeypatch.setattr(driver, "_resolve_futures", granted_at_the_end)
    with pytest.raises(asyncio.CancelledError):
        await acquiring
    await client.close(0.1)


@ASYNC_ONLY
async def test_error_in_the_lease_callback_does_not_extend_the_lease(
    fake: FakeCluster, shell: AsyncShell, caplog: pytest.LogCaptureFixture
) -> None:
    """An error in the callback must not keep the lease valid for ever."""
    session_owner = shell.connect(fake.addresses)
    await session_owner.wait_connected()
    until_s, works = clock_ms() / 1000 + 60, True

    def lease() -> float:
        if not works:
            raise OSError("the board is gone")
        return until_s

    session_id = session_owner.session.session_id
    client = AsyncClient(f"coord://{','.join(fake.addresses)}", session_id=session_id, lease=lease)
    await client.wait_connected(TIMEOUT_S)
    grant = await client.lock("/a").acquire()
    assert grant is not None
    until_s = clock_ms() / 1000 + 0.5
    client._core.driver().refresh_lease()
    works = False
    client._core.driver().refresh_lease()
    await until_async(lambda: client.session.state is SessionState.LOST)
    assert not grant.is_held_locally()
    assert caplog.text.count("the board is gone") == 1
    await client.close(0.1)


# --- loss ------------------------------------------------------------------------------------------------------------------------


async def test_expired_session_is_lost_and_its_grant_with_it(fake: FakeCluster, shell: Shell) -> None:
    """The next call opens a new session."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    grant = await shell.go(lock.acquire)
    fake.lose(grant.session_id)
    await until_async(lambda: client.session.state is SessionState.LOST)
    assert not grant.is_held_locally()
    with pytest.raises(LockLost):
        await shell.go(lock.release)
    again = await shell.go(lock.acquire)
    assert again.session_id != grant.session_id
    assert again.token > grant.token


async def test_client_whose_machine_was_paused_considers_its_lock_lost(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None]
) -> None:
    """No timer or message has had time to notify the client."""
    client = shell.connect(fake.addresses)
    grant = await shell.go(client.lock("/a").acquire)
    assert grant.is_held_locally()
    pause()
    assert client.session.lease_deadline is None or client.session.lease_deadline < clocks.clock()
    assert not grant.is_held_locally()


async def test_wait_connected_opens_a_new_session_if_the_old_one_is_lost_during_the_wait(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None]
) -> None:
    """It opens the next one."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    fake.delayed = []
    fake.nodes[0].cut()
    await until_async(lambda: client.session.state is SessionState.SUSPENDED)
    states: list[SessionState] = []
    client.session.on_state_change(states.append)
    connecting = shell.start(client.wait_connected)
    pause()
    await until_async(lambda: SessionState.LOST in states)
    fake.deliver()
    await asyncio.wait_for(connecting, TIMEOUT_S)


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_lease_ends_locally_while_the_cluster_is_silent(fake: FakeCluster, shell: Shell, pause: Callable[[], None]) -> None:
    """This needs no message.  The first request afterwards closes the old session."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    grant = await shell.go(lock.acquire)
    fake.holds = True
    pause()
    await until_async(lambda: client.session.state is SessionState.LOST)
    assert not grant.is_held_locally()
    with pytest.raises(LockLost):
        await shell.go(grant.check)
    fake.holds = False
    await until_async(lambda: CloseSession(grant.session_id) in fake.log)


async def test_unanswered_grant_check_raises_lock_lost_when_the_lease_expires(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None]
) -> None:
    """A caller that checks whether to continue must learn of the loss when it happens, not when the query times out."""
    client = shell.connect(fake.addresses)
    grant = await shell.go(client.lock("/a").acquire)
    fake.delay()
    checking = shell.start(grant.check)
    await until_async(lambda: any(isinstance(answer, Told) for _, answer in fake.delayed or ()))
    pause()
    with pytest.raises(LockLost):
        await asyncio.wait_for(checking, TIMEOUT_S)
    fake.deliver()


async def test_with_block_whose_lock_was_lost_raises_lock_lost_on_exit(fake: FakeCluster, shell: Shell) -> None:
    """Its body was not protected all the time; its own exception would go first."""
    client = shell.connect(fake.addresses)
    loop = asyncio.get_running_loop()

    def lose(grant: Any) -> None:
        if isinstance(shell, AsyncShell):
            fake.expire(grant.session_id)
        else:
            asyncio.run_coroutine_threadsafe(expire(grant.session_id), loop).result()

    async def expire(session: int) -> None:
        fake.expire(session)

    with pytest.raises(LockLost):
        await shell.inside(client.lock("/a"), lose)


async def test_with_block_that_ends_while_no_node_answers_does_not_raise_lock_lost(
    fake: FakeCluster, shell: Shell, caplog: pytest.LogCaptureFixture, pause: Callable[[], None]
) -> None:
    """Its lease ran until its end: a job that is done must not fail because the cluster is down."""
    client = shell.connect(fake.addresses)

    def silence(_grant: Any) -> None:
        fake.holds = True

    ending = asyncio.ensure_future(shell.inside(client.lock("/a"), silence))
    await until_async(lambda: LockRelease in operations(fake))
    pause()
    await ending
    assert "no node has confirmed the release of /a" in caplog.text


async def test_release_unconfirmed_within_the_lease_raises_outcome_unknown(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None]
) -> None:
    """Also if it could not be sent."""
    client = shell.connect(fake.addresses)
    locks = [client.lock(path) for path in ("/a", "/b")]
    for lock in locks:
        await shell.go(lock.acquire)
    fake.holds = True
    released = [shell.start(locks[0].release)]
    await until_async(lambda: operations(fake)[-1] is LockRelease)
    for node in fake.nodes:
        await node.kill()
    released.append(shell.start(locks[1].release))
    # Wait until the client has taken the second release, within the lease.
    driver = getattr(client, "_inner", client)._core._driver
    await until_async(lambda: len(driver._futures) == 2 and driver._turn is None)
    pause()
    for release in released:
        with pytest.raises(OutcomeUnknown):
            await release


async def test_release_after_a_pause_longer_than_the_lease_raises_lock_lost(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None]
) -> None:
    """Even if the client has not noticed the end of its session yet: another process may have had the lock."""
    lock = shell.connect(fake.addresses).lock("/a")
    await shell.go(lock.acquire)
    fake.holds = True
    pause()
    with pytest.raises(LockLost):
        await shell.go(lock.release)


async def test_waiting_acquire_raises_session_expired_when_its_client_loses_a_lock(fake: FakeCluster, shell: Shell) -> None:
    """Its outcome is known: nothing is held."""
    await shell.go(shell.connect(fake.addresses, "/ns").lock("/a").acquire)
    client = shell.connect(fake.addresses, "/ns")
    await shell.go(client.lock("/b").acquire)
    wait = shell.start(client.lock("/a").acquire)
    await until_async(lambda: len(fake.calls) == 3)
    fake.lose(client.session.session_id)
    with pytest.raises(SessionExpired):
        await wait


# --- cancelled callers ------------------------------------------------------------------------------------------------------------


@ASYNC_ONLY
async def test_cancelled_acquire_leaves_the_queue(fake: FakeCluster, shell: AsyncShell) -> None:
    """Its caller is cancelled, so a grant would have no owner."""
    client = shell.connect(fake.addresses)
    await client.lock("/a").acquire()
    waiter = client.lock("/a")
    wait = shell.start(waiter.acquire)
    await until_async(lambda: len(fake.calls) == 2)
    wait.cancel()
    await asyncio.wait([wait])
    await until_async(lambda: operations(fake) == [LockAcquire, LockAcquire, Cancel])
    assert await waiter.waiters() == ()


@ASYNC_ONLY
async def test_grant_that_races_with_cancellation_is_released(fake: FakeCluster, shell: AsyncShell) -> None:
    """At every turn of the loop between the call and its answer: nothing stays behind."""
    client = shell.connect(fake.addresses)
    await client.wait_connected()
    for turns in range(12):
        lock = client.lock(f"/a{turns}")
        wait = shell.start(lock.acquire)
        for _ in range(turns):
            await asyncio.sleep(0)
        if not wait.cancel():
            await lock.release()
        await asyncio.wait([wait])
        if not wait.cancelled():
            continue
        assert lock.token is None
        async with asyncio.timeout(TIMEOUT_S):
            while await lock.holder() is not None:
                pass


@ASYNC_ONLY
async def test_acquire_cancelled_by_asyncio_timeout_leaves_no_waiter(fake: FakeCluster, shell: AsyncShell) -> None:
    """`asyncio.timeout` cancels like any other."""
    client = shell.connect(fake.addresses)
    holder, waiter = client.lock("/a"), client.lock("/a")
    await holder.acquire()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await waiter.acquire()
    await holder.release()
    assert await waiter.holder() is None


async def test_unanswered_write_raises_outcome_unknown_and_is_withdrawn(fake: FakeCluster, shell: Shell) -> None:
    """The write happens to be applied here; the error advises the caller to check."""
    client = shell.connect(fake.addresses, "/ns?timeout=100ms")
    await shell.go(client.wait_connected, TIMEOUT_S)
    fake.holds = True
    with pytest.raises(OutcomeUnknown):
        await shell.go(client.value("/v").set, b"1")
    fake.holds = False
    await until_async(lambda: Cancel in operations(fake))


async def test_release_that_is_not_confirmed_still_happens(fake: FakeCluster, shell: Shell) -> None:
    """However long the cluster is down, as long as the session lives."""
    client = shell.connect(fake.addresses, "/ns?timeout=100ms")
    lock = client.lock("/a")
    await shell.go(lock.acquire)
    await fake.nodes[0].kill()
    fake.leader = None
    with pytest.raises(OutcomeUnknown):
        await shell.go(lock.release)
    fake.lead(2)
    await until_async(lambda: LockRelease in operations(fake))


async def test_request_numbers_rise_and_the_low_water_mark_follows_the_responses(fake: FakeCluster, shell: Shell) -> None:
    """Exactly-once execution depends on these fields on the wire."""
    value = shell.connect(fake.addresses).value("/v")
    for _ in range(3):
        await shell.go(value.set, b"x")
    sent = [(call.request, call.low_water) for call in fake.log if isinstance(call, Call)]
    assert sent == [(1, 0), (2, 1), (3, 2)]


@pytest.mark.parametrize(
    ("verify_code", "verify_message", "hint"),
    [
        (20, "unable to get local issuer certificate", "--cacert"),
        (64, "IP address mismatch, certificate is not valid for 'h'", "must name"),
        (10, "certificate has expired", "--renew"),
        (26, "unsuitable certificate purpose", None),
    ],
)
def test_invalid_certificate_error_has_the_matching_advice(verify_code: int, verify_message: str, hint: str | None) -> None:
    """The error gives only that advice.  Other advice would send the user to settings that are correct."""
    error = ssl.SSLCertVerificationError(1, "certificate verify failed")
    error.verify_code, error.verify_message = verify_code, verify_message
    what, _, helps = reason_of(error).partition("; ")
    assert what == f"TLS: the node's certificate is not valid: {verify_message}"
    assert [one for one in ("--cacert", "must name", "--renew") if one in helps] == ([hint] if hint else [])
