"""Semaphores, rate limiters and advanced features of locks, with both clients, on the fake cluster and on a real node."""

import asyncio
from datetime import UTC, date, datetime
from fractions import Fraction
from typing import Any

import pytest

from coord_core import InvalidRequest, LockLost, LostError, NotHolder, RateLimiter, Unavailable, WrongType
from coord_core.client.resources.limiter import AsyncRateLimiter, parse_rate
from coord_core.protocol.locks import LISTED_KINDS, ListCursor
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster

Addresses = list[str]


async def waiting(shell: Shell, handle: Any, count: int) -> None:
    """Wait until this many clients wait for the handle's resource."""
    async with asyncio.timeout(TIMEOUT_S):
        while len(await shell.go(handle.waiters)) != count:
            pass


# --- locks -----------------------------------------------------------------------------------------------------------------------


async def test_an_operator_takes_a_lock_from_its_holder(shell: Shell, addresses: Addresses) -> None:
    """The next waiter gets it at once.  The former holder's release reports the operator and reason; its grant is invalid."""
    holder = shell.connect(addresses).lock("/a", label="hangs")
    operator, next_one = shell.connect(addresses, label="alice").lock("/a"), shell.connect(addresses).lock("/a")
    grant = await shell.go(holder.acquire)
    call = shell.start(next_one.acquire)
    await waiting(shell, operator, 1)
    broken = await shell.go(operator.break_, grant.token, "the node is gone", force=True)
    assert broken.holder.label == "hangs"
    assert (await call).token > grant.token
    assert not await shell.go(operator.is_held, grant.token)
    with pytest.raises(LockLost):
        await shell.go(grant.check)
    with pytest.raises(LockLost, match="alice: the node is gone") as caught:
        await shell.go(holder.release)
    assert caught.value.details["reason"] == "the node is gone"


async def test_lock_that_has_changed_hands_is_not_broken(shell: Shell, addresses: Addresses) -> None:
    """Only the fencing token that the operator saw can be broken."""
    lock, operator = shell.connect(addresses).lock("/a"), shell.connect(addresses).lock("/a")
    old = await shell.go(lock.acquire)
    await shell.go(lock.release)
    await shell.go(lock.acquire)
    with pytest.raises(NotHolder):
        await shell.go(operator.break_, old.token, "too late", force=True)
    with pytest.raises(InvalidRequest):
        await shell.go(operator.break_, lock.token, "", force=True)
    await shell.go(lock.check)


async def test_reentrant_lock_is_held_until_released_as_often_as_acquired(shell: Shell, addresses: Addresses) -> None:
    """The client counts: the cluster sees only the first acquire and the last release."""
    client = shell.connect(addresses)
    lock, other = client.lock("/a", reentrant=True), client.lock("/a")
    await shell.go_in_turn(lock.acquire, lock.acquire)
    await shell.go(lock.release)
    assert await shell.go(other.try_lock) is None
    await shell.go(lock.release)
    with pytest.raises(NotHolder):
        await shell.go(lock.release)
    assert await shell.go(other.try_lock) is not None


@ASYNC_ONLY
async def test_reentrant_handle_that_lost_the_lock_does_not_silently_acquire_it_again(shell: Shell, addresses: Addresses) -> None:
    """The outer block assumes that it held the lock all the time."""
    client, operator = shell.connect(addresses), shell.connect(addresses)
    lock = client.lock("/a", reentrant=True)
    await shell.go(lock.acquire)
    await shell.go(operator.end_session, client.session.session_id, force=True)
    with pytest.raises(LostError):
        await shell.go(client.lock("/b").acquire)
    with pytest.raises(LockLost):
        await shell.go(lock.acquire)
    with pytest.raises(LockLost):
        await shell.go(lock.release)
    assert await shell.go(lock.acquire) is not None


async def test_lock_delay_blocks_new_holders_after_the_holder_dies(shell: Shell, addresses: Addresses) -> None:
    """The handle sets the delay.  Waiters keep waiting, and a query returns the reason."""
    holder, operator = shell.connect(addresses), shell.connect(addresses)
    grant = await shell.go(holder.lock("/long", lock_delay=600).acquire)
    await shell.go(holder.lock("/short", lock_delay=0.2).acquire)
    await shell.go(operator.end_session, holder.session.session_id, force=True)
    lock = operator.lock("/long")
    closed = await shell.go(lock.closure)
    assert (closed.reason, closed.token) == ("delay", grant.token)
    assert await shell.go(lock.try_lock) is None
    assert await shell.go(operator.lock("/short").acquire, TIMEOUT_S) is not None


async def test_release_with_quarantine_delays_the_next_holder(shell: Shell, addresses: Addresses) -> None:
    """The quarantine also applies to the client that released."""
    client = shell.connect(addresses)
    lock, soon_open = client.lock("/long"), client.lock("/short")
    for each, quarantine in ((lock, 600), (soon_open, 0.2)):
        await shell.go(each.acquire)
        await shell.go(each.release, quarantine=quarantine)
    assert (await shell.go(lock.closure)).reason == "quarantine"
    assert await shell.go(lock.try_lock) is None
    assert await shell.go(soon_open.acquire, TIMEOUT_S) is not None


@pytest.mark.parametrize("seconds", [-1, 86_401, float("nan")])
async def test_lock_delay_and_quarantine_are_validated_before_anything_is_sent(
    shell: Shell, addresses: Addresses, seconds: float
) -> None:
    """A typo must not close a lock for years.  The lock stays held."""
    client = shell.connect(addresses)
    with pytest.raises(InvalidRequest):
        client.lock("/a", lock_delay=seconds)
    lock = client.lock("/a")
    await shell.go(lock.acquire)
    with pytest.raises(InvalidRequest):
        await shell.go(lock.release, quarantine=seconds)
    await shell.go(lock.check)


@pytest.mark.parametrize("addresses", ["real"], indirect=True)
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_waiter_with_the_oldest_order_date_is_served_first(shell: Shell, addresses: Addresses, kind: str) -> None:
    """Given to the handle or to the call, as a date, a time, text or a number."""
    client = shell.connect(addresses)

    def handle(**options: Any) -> Any:
        return client.lock("/a", **options) if kind == "lock" else client.semaphore("/a", 1, **options)

    holder, first, second, third = handle(), handle(order=date(2026, 3, 1)), handle(order=1), handle(order="2026-03-03")
    await shell.go(holder.acquire)
    calls = [shell.start(third.acquire)]
    await waiting(shell, holder, 1)
    calls.append(shell.start(second.acquire, order=datetime(2026, 3, 2, tzinfo=UTC)))
    await waiting(shell, holder, 2)
    calls.append(shell.start(first.acquire))
    await waiting(shell, holder, 3)
    day_s = 24 * 3600
    march = datetime(2026, 3, 1, tzinfo=UTC).timestamp()
    assert [party.order for party in await shell.go(holder.waiters)] == [march, march + day_s, march + 2 * day_s]
    for before, call in zip((holder, first, second), reversed(calls), strict=True):
        await shell.go(before.release)
        assert (await call).is_held_locally()


# --- semaphores ------------------------------------------------------------------------------------------------------------------


async def test_semaphore_grants_up_to_its_limit_and_then_on_each_release(shell: Shell, addresses: Addresses) -> None:
    """Grants have rising fencing tokens, and are valid until released."""
    client = shell.connect(addresses)
    handles = [client.semaphore("/s", 2) for _ in range(3)]
    first, second = await shell.go(handles[0].acquire), await shell.go(handles[1].acquire)
    assert await shell.go(handles[2].try_acquire) is None
    call = shell.start(handles[2].acquire)
    await waiting(shell, handles[0], 1)
    assert await shell.go(handles[2].is_held, first.token)
    await shell.go(handles[0].release)
    third = await call
    assert first.token < second.token < third.token
    await shell.go(third.check)
    assert third.is_held_locally()
    assert not await shell.go(handles[2].is_held, first.token)
    with pytest.raises(LockLost):
        await shell.go(first.check)
    with pytest.raises(NotHolder):
        await shell.go(handles[0].release)


async def test_leaving_the_block_releases_the_permits(shell: Shell, addresses: Addresses) -> None:
    """It acquires and releases as many permits as the handle was made for."""
    client = shell.connect(addresses)
    handle, other = client.semaphore("/s", 3, permits=3), client.semaphore("/s", 3)
    await shell.inside(handle, lambda grant: None)
    assert await shell.go(other.try_acquire) is not None


async def test_a_wait_for_permits_that_times_out_leaves_the_queue(shell: Shell, addresses: Addresses) -> None:
    """The waiters behind it can proceed."""
    client = shell.connect(addresses)
    holder, greedy, modest = client.semaphore("/s", 2), client.semaphore("/s", 2, permits=2), client.semaphore("/s", 2)
    await shell.go(holder.acquire)
    assert await shell.go(greedy.acquire, 0.05) is None
    assert await shell.go(modest.try_acquire) is not None


async def test_set_limit_applies_to_all_clients(shell: Shell, addresses: Addresses) -> None:
    """A higher limit admits waiters.  It persists, and can be removed."""
    client = shell.connect(addresses)
    one, two = client.semaphore("/s", 1), client.semaphore("/s", 1)
    await shell.go(one.acquire)
    call = shell.start(two.acquire)
    await waiting(shell, one, 1)
    await shell.go(one.set_limit, 2)
    assert await call is not None
    await shell.go(one.release)
    await shell.go(two.release)
    assert (await shell.go(one.state)).limit == 2
    await shell.go(one.set_limit, None)
    assert (await shell.go(one.state)).limit is None


async def test_permits_are_released_when_their_session_ends(shell: Shell, addresses: Addresses) -> None:
    """A closed client holds nothing any more, and knows it."""
    holder, other = shell.connect(addresses), shell.connect(addresses)
    grant = await shell.go(holder.semaphore("/s", 1).acquire)
    await shell.go(holder.close)
    assert not grant.is_held_locally()
    assert await shell.go(other.semaphore("/s", 1).acquire, TIMEOUT_S) is not None


async def test_lock_and_semaphore_cannot_share_a_path(shell: Shell, addresses: Addresses) -> None:
    """A name has one type for as long as it is in use."""
    client = shell.connect(addresses)
    await shell.go(client.semaphore("/s", 1).acquire)
    with pytest.raises(WrongType):
        await shell.go(client.lock("/s").acquire)
    with pytest.raises(InvalidRequest):
        await shell.go(client.semaphore("/t", 1, permits=2).acquire)


@ASYNC_ONLY
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_grant_that_races_with_cancellation_is_released(shell: AsyncShell, addresses: Addresses, kind: str) -> None:
    """In any iteration of the event loop, no grant stays held without an owner."""
    client = shell.connect(addresses)

    def handle() -> Any:
        return client.lock("/x") if kind == "lock" else client.semaphore("/x", 1)

    for turns in range(12):
        task = asyncio.ensure_future(handle().acquire())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            pass
        else:
            break  # the lock was granted before the cancellation took effect
        free = handle()
        assert await free.acquire(TIMEOUT_S) is not None
        await free.release()


# --- rate limiters ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("per_s", [2855.4515300872113, 197588.61406832642, 1 / 3, Fraction(1, 14 * 86400), Fraction(1, 10**7)])
def test_calculated_float_rate_is_accepted(per_s: float | Fraction) -> None:
    permits, per_ms, _ = parse_rate(per_s, 1)
    assert permits / per_ms * 1000 == pytest.approx(float(per_s), rel=1e-6)


def test_error_names_the_invalid_rate_or_burst(shell: Shell, addresses: Addresses) -> None:
    client = shell.connect(addresses)
    with pytest.raises(InvalidRequest, match="rate must be at least 1 permit in 115 days"):
        client.rate_limiter("/r", 1 / (200 * 86400))
    with pytest.raises(InvalidRequest, match="too large"):
        client.rate_limiter("/r", 10**13, burst=1)


async def test_limiter_allows_a_burst_and_then_returns_retry_after(shell: Shell, addresses: Addresses) -> None:
    """A decision is true or false, and has the time until the next permit."""
    limiter = shell.connect(addresses).rate_limiter("/r", Fraction(1, 1000), burst=2)
    assert [bool(await shell.go(limiter.try_acquire)) for _ in range(2)] == [True, True]
    decision = await shell.go(limiter.try_acquire)
    assert not decision
    assert 900 < decision.retry_after <= 1_000
    assert await shell.go(limiter.acquire, 1, 0.05) is False
    state = await shell.go(limiter.state)
    assert (state.level, state.burst, state.waiters_total) == (0, 2, 0)


async def test_wait_for_a_permit_can_be_cancelled_from_another_thread(shell: Shell, addresses: Addresses) -> None:
    limiter = shell.connect(addresses).rate_limiter("/r", Fraction(1, 1000), burst=1)
    await shell.go(limiter.cancel)
    assert await shell.go(limiter.acquire)
    calls = [shell.start(limiter.acquire) for _ in range(2)]
    async with asyncio.timeout(TIMEOUT_S):
        while (await shell.go(limiter.state)).waiters_total != 2:
            pass
        await shell.go(limiter.cancel)
        assert await asyncio.gather(*calls) == [False, False]
        while (await shell.go(limiter.state)).waiters_total:
            pass


@pytest.mark.parametrize("method", ["check", "release"])
@pytest.mark.parametrize("is_taken", [False, True], ids=["free", "held by the next"])
async def test_former_holder_learns_which_operator_broke_its_lock(
    shell: Shell, addresses: Addresses, method: str, is_taken: bool
) -> None:
    client = shell.connect(addresses)
    lock, operator = client.lock("/broken"), client.lock("/broken", label="on call")
    grant = await shell.go(lock.acquire)
    await shell.go(operator.break_, grant.token, "it hangs", force=True)
    if is_taken:
        await shell.go(operator.acquire)
    with pytest.raises(LockLost, match=r"on call.*: it hangs") as lost:
        await shell.go(getattr(lock, method))
    assert lost.value.details["reason"] == "it hangs"
    assert lost.value.details["broken_by"].endswith(" on call")


async def test_waiting_acquire_gets_a_permit_after_the_refill(shell: Shell, addresses: Addresses) -> None:
    """By the cluster's clock."""
    limiter = shell.connect(addresses).rate_limiter("/r", 20, burst=1)
    assert await shell.go(limiter.acquire)
    assert await shell.go(limiter.acquire, 1, TIMEOUT_S)


@pytest.mark.parametrize(("rate", "burst"), [(0, None), (-1, None), (float("inf"), None), (float("nan"), None), (1e-9, 1), (1, 0)])
def test_invalid_rates_are_refused(rate: float, burst: int | None) -> None:
    """Before anything is sent."""
    from coord_core import Client

    with pytest.raises(InvalidRequest):
        Client("coord://127.0.0.1:1").rate_limiter("/r", rate, burst)


@pytest.mark.parametrize(
    ("rate", "exact"), [(5, (1, 200)), (0.1, (1, 10_000)), (10 / 60, (1, 6_000)), (Fraction(1, 3), (1, 3_000)), (2.5, (1, 400))]
)
def test_a_rate_is_sent_as_an_exact_fraction(rate: float, exact: tuple[int, int]) -> None:
    """Ten a minute are ten a minute, though 1/6 is no float."""
    from coord_core import Client

    limiter = Client("coord://127.0.0.1:1").rate_limiter("/r", rate)
    assert isinstance(limiter, RateLimiter)
    inner: AsyncRateLimiter = limiter._inner
    assert (inner._permits, inner._per_ms) == exact


# --- lists -----------------------------------------------------------------------------------------------------------------------


async def test_locks_and_semaphores_are_listed_in_pages(shell: Shell, addresses: Addresses) -> None:
    """Of this namespace, by prefix; `next` continues where the last page ended."""
    client, other = shell.connect(addresses), shell.connect(addresses, "/elsewhere")
    for number in range(5):
        await shell.go(client.lock(f"/jobs/{number}", label=f"job {number}").acquire)
    await shell.go(client.semaphore("/pool", 3).acquire)
    await shell.go(other.lock("/jobs/9").acquire)
    everything = await shell.go(client.list_locks)
    assert [(row.path, row.kind) for row in everything.rows] == [
        *((f"/test/jobs/{number}", "lock") for number in range(5)),
        ("/test/pool", "semaphore"),
    ]
    assert everything.next is None
    assert everything.rows[2].holder.owner.label == "job 2"
    found: list[str] = []
    cursor: ListCursor | None = ListCursor()
    while cursor is not None:
        part = await shell.go(client.list_locks, "/jobs/", limit=2, after=cursor)
        assert len(part.rows) <= 2
        found += [row.path for row in part.rows]
        cursor = part.next
    assert sorted(found) == [f"/test/jobs/{number}" for number in range(5)]


async def test_error_for_an_unknown_resource_kind_lists_the_valid_kinds(shell: Shell, addresses: Addresses) -> None:
    """An empty list would suggest that there are no locks."""
    client = shell.connect(addresses)
    with pytest.raises(
        InvalidRequest, match="'locks' is not one of lock, semaphore, read-write lock, barrier, election, group, parking"
    ):
        await shell.go(client.list_locks, kinds=["lock", "locks"])
    assert (await shell.go(client.list_locks, kinds=LISTED_KINDS)).rows == ()


async def test_sessions_are_listed_and_can_be_ended(shell: Shell, addresses: Addresses) -> None:
    """All locks of the session are free at once.  For an unknown session, the result is False."""
    clients = [shell.connect(addresses, label=f"client {number}") for number in range(3)]
    for number, client in enumerate(clients):
        await shell.go(client.lock(f"/{number}").acquire)
    listing = await shell.go(clients[0].list_sessions)
    assert [row.owner.label for row in listing.rows] == [f"client {number}" for number in range(3)]
    assert [row.holdings for row in listing.rows] == [1, 1, 1]
    part = await shell.go(clients[0].list_sessions, limit=2)
    assert (len(part.rows), part.next) == (2, part.rows[-1].session)
    session = clients[2].session.session_id
    assert await shell.go(clients[0].end_session, session, force=True) is True
    assert await shell.go(clients[0].end_session, session, force=True) is False
    assert await shell.go(clients[0].lock("/2").holder) is None


@ASYNC_ONLY
async def test_if_free_raises_instead_of_skipping_if_the_cluster_does_not_answer(
    shell: AsyncShell, fake: FakeCluster, session_settings: dict[str, int]
) -> None:
    """Otherwise every machine would skip the job, and each would believe that another one runs it."""
    session_settings["acquire_grace_ms"] = 100
    client = shell.connect(fake.addresses)
    await client.wait_connected()
    fake.holds = True

    async def job() -> None:
        pytest.fail("the job has no lock")

    with pytest.raises(Unavailable, match="did not answer"):
        await client.lock("/a").if_free()(job)()


@ASYNC_ONLY
async def test_unanswered_acquire_of_any_resource_is_withdrawn_after_its_timeout(
    shell: AsyncShell, fake: FakeCluster, session_settings: dict[str, int]
) -> None:
    """The local clock ends the wait if the cluster does not answer; no permit stays held."""
    session_settings["acquire_grace_ms"] = 100
    client = shell.connect(fake.addresses)
    await client.wait_connected()
    fake.holds = True
    calls = client.semaphore("/s", 1).acquire(0.01), client.rate_limiter("/r", 1).acquire(1, 0.01)
    assert list(await asyncio.gather(*calls)) == [None, False]
    fake.holds = False
    fake.lead(2)
    for node in fake.nodes[:1]:
        await node.kill()
    assert await client.semaphore("/s", 1).acquire(TIMEOUT_S) is not None
