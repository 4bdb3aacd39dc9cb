"""Work ends with its lock: at a loss, an async body is cancelled, and no body can write to coord."""

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import coord_core
from coord_core import LeadershipLost, LockLost
from coord_core.protocol.revocations import Revocation
from tests.client.shells import ASYNC_ONLY, SyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until, until_async

pytestmark = pytest.mark.usefixtures("frequent_keep_alives")
SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)

LOCKS = {
    "lock": lambda client: client.lock("/x"),
    "reentrant": lambda client: client.lock("/x", reentrant=True),
    "semaphore": lambda client: client.semaphore("/x", 1),
    "writer": lambda client: client.read_write_lock("/x").write(),
    "reader": lambda client: client.read_write_lock("/x").read(),
    "if_free": lambda client: client.lock("/x").if_free(),
    "once_per": lambda client: client.lock("/x").once_per(3600),
}
BLOCKS = {**LOCKS, "lead": lambda client: client.election("/x").lead()}
WRITES = (
    lambda client: client.value("/v").set(b"late"),
    lambda client: client.value("/v").compare_and_set(0, b"late"),
    lambda client: client.value("/v").delete(),
    lambda client: client.counter("/c").add(1),
    lambda client: client.topic("/t").publish(b"late"),
    lambda client: client.topic("/t").commit("group", 0),
    lambda client: next(client.topic("/t").subscribe("earliest", group="group")),
    lambda client: client.lock("/x").acquire(),
    lambda client: client.lock("/y", reentrant=True).acquire(),
    lambda client: client.semaphore("/s", 2).set_limit(3),
    lambda client: client.rate_limiter("/r", 5).try_acquire(),
    lambda client: client.group("/g").join(),
    lambda client: client.election("/e").run(print),
)


def forever():
    return asyncio.sleep(TIMEOUT_S)


async def end_session(shell, node, client, *, force=True):
    await shell.connect(node).end_session(client.session.session_id, force=force)


# --- async bodies -----------------------------------------------------------------------------------------------------------------


@ASYNC_ONLY
@pytest.mark.parametrize("make", LOCKS.values(), ids=LOCKS)
async def test_body_is_cancelled_when_the_lease_ends(shell, node, pause, make):
    with pytest.raises(LockLost, match="/x is not held any more"):  # noqa: PT012
        async with make(shell.connect(node)):
            pause()
            await forever()
            pytest.fail("the body went on")
    assert not asyncio.current_task().cancelling()


@ASYNC_ONLY
@pytest.mark.parametrize("form", ["guards", "grant", "wrapper"])
async def test_other_forms_of_a_body_are_cancelled(shell, node, pause, form):
    lock = shell.connect(node).lock("/x")

    class Wrapper:
        async def __aenter__(self):
            return await lock.__aenter__()

        async def __aexit__(self, *exception):
            await lock.__aexit__(*exception)

    async def work():
        pause()
        await forever()
        pytest.fail("the body went on")

    async def within(manager):
        async with manager:
            await work()

    with pytest.raises(LockLost):
        await (lock.guards(work)() if form == "guards" else within(Wrapper() if form == "wrapper" else await lock.acquire()))


@ASYNC_ONLY
async def test_break_cancels_only_the_block_of_that_lock(shell, node):
    client, operator = shell.connect(node), shell.connect(node)
    async with client.lock("/outer"):
        with pytest.raises(LockLost, match="it hangs"):  # noqa: PT012
            async with client.lock("/x") as grant, client.lock("/inner"):
                breaking = asyncio.create_task(operator.lock("/x").break_(grant.token, "it hangs"))
                await forever()
        await breaking
        await client.value("/v").set(b"1")
        assert await operator.lock("/inner").acquire(TIMEOUT_S)


@ASYNC_ONLY
async def test_nested_blocks_that_are_lost_together_raise_once(shell, node, pause):
    client = shell.connect(node)
    with pytest.raises(LeadershipLost):  # noqa: PT012
        async with client.election("/e").lead(), client.lock("/a"), client.lock("/b"):
            pause()
            await forever()
    assert not asyncio.current_task().cancelling()
    await client.value("/v").set(b"1")


@ASYNC_ONLY
async def test_body_that_swallows_its_cancellation_cannot_write(shell, node):
    client = shell.connect(node)
    with pytest.raises(LockLost):  # noqa: PT012
        async with client.lock("/x"):
            with suppress(asyncio.CancelledError):
                await end_session(shell, node, client)
                await forever()
            outcomes = await asyncio.gather(client.value("/v").set(b"late"), return_exceptions=True)
    assert isinstance(outcomes[0], LockLost)
    assert await client.value("/v").get() is None


@ASYNC_ONLY
async def test_holder_of_one_of_several_permits_goes_on(shell, node):
    client = shell.connect(node)
    with pytest.raises(LockLost):  # noqa: PT012
        async with client.semaphore("/x", 2) as grant:
            await end_session(shell, node, client)
            await until_async(lambda: not grant.is_held_locally())
            await client.value("/v").set(b"1")
    assert await client.value("/v").get()


@ASYNC_ONLY
async def test_body_that_has_released_its_lock_goes_on(shell, node):
    client = shell.connect(node)
    lock = client.lock("/x")
    async with lock:
        await lock.release()
        await end_session(shell, node, client)
        await until_async(lambda: client.session.session_id is None)
        await client.value("/v").set(b"1")
        await lock.acquire()


@ASYNC_ONLY
async def test_break_that_waits_also_waits_for_the_threads_of_a_cancelled_body(shell, node):
    client, lock = shell.connect(node), shell.connect(node).lock("/x")
    started, may_end, is_cancelled = threading.Event(), threading.Event(), asyncio.Event()

    async def work():
        async with client.lock("/x"):
            try:
                await asyncio.to_thread(lambda: (started.set(), may_end.wait(TIMEOUT_S)))
            finally:
                is_cancelled.set()

    working = asyncio.create_task(work())
    await until_async(started.is_set)
    breaking = asyncio.create_task(lock.break_((await lock.holder()).token, "it hangs"))
    await is_cancelled.wait()
    assert await lock.acquire(0.1) is None
    may_end.set()
    with pytest.raises(LockLost):
        await working
    await breaking


@ASYNC_ONLY
async def test_listener_that_a_lost_body_has_registered_can_write(shell, node):
    client, written = shell.connect(node), asyncio.Event()

    async def listener(message):
        await client.value("/v").set(message.payload)
        written.set()

    await client.topic("/t").create()
    with pytest.raises(LockLost):  # noqa: PT012
        async with client.lock("/x") as grant:
            await client.topic("/t").on_message(listener, "earliest", group="group")
            with suppress(asyncio.CancelledError):
                breaking = asyncio.create_task(shell.connect(node).lock("/x").break_(grant.token, "it hangs"))
                await forever()
            await shell.connect(node).topic("/t").publish(b"1")
            await asyncio.wait_for(written.wait(), TIMEOUT_S)
    await breaking


@ASYNC_ONLY
async def test_write_that_is_not_sent_yet_fails_at_a_break(shell, node_with_disk):
    """The second write of a handle waits for the answer to the first."""
    node, disk = node_with_disk
    client = shell.connect(node)
    value = client.value("/v")
    with pytest.raises(LockLost):  # noqa: PT012
        async with client.lock("/x") as grant:
            disk.clear()
            sent, unsent = (asyncio.create_task(value.set(data)) for data in (b"in time", b"late"))
            await asyncio.sleep(0)
            client._core.driver().revoke(Revocation(0, "/test/x", grant.token, waits=False))
            with suppress(asyncio.CancelledError):
                await forever()
            disk.set()
            outcomes = await asyncio.gather(sent, unsent, return_exceptions=True)
    assert isinstance(outcomes[1], LockLost)
    assert (await value.get()).value == b"in time"


@ASYNC_ONLY
async def test_leader_can_write_while_its_client_closes(shell, node):
    """No other candidate leads until its body has ended."""
    client, leads = shell.connect(node), asyncio.Event()

    async def work():
        async with client.election("/x").lead():
            leads.set()
            try:
                await forever()
            finally:
                await client.value("/v").set(b"checkpoint")

    working = asyncio.create_task(work())
    await leads.wait()
    await client.close()
    with pytest.raises(LeadershipLost):
        await working
    assert await shell.connect(node).value("/v").get()


# --- threads ----------------------------------------------------------------------------------------------------------------------


@SYNC_ONLY
@pytest.mark.parametrize("make", BLOCKS.values(), ids=BLOCKS)
async def test_each_write_inside_a_lost_block_raises(shell, node, pause, make):
    client, refused = shell.connect(node), []

    def body(_):
        other = client.lock("/other")
        other.acquire()
        pause()
        for write in WRITES:
            with pytest.raises(LockLost, match="/x"):
                write(client)
            refused.append(write)
        until(lambda: client.session.session_id is None)
        assert client.value("/v").get() is None
        with ThreadPoolExecutor(1) as pool:
            pool.submit(client.value("/outside").set, b"1").result()
        with pytest.raises(LockLost, match="/x"):
            client.value("/v").set(b"in the new session")
        with pytest.raises(LockLost, match="/other"):
            other.release()

    def work():
        client.topic("/t").publish(b"1")
        with pytest.raises(coord_core.LostError), make(client) as held:
            body(held)
        client.value("/after").set(b"1")

    await shell.go(work)
    assert len(refused) == len(WRITES)


@SYNC_ONLY
async def test_broken_lock_refuses_writes_but_not_releases(shell, node):
    client, operator, steps = shell.connect(node), shell.connect(node), []

    def body(grant):
        other = client.lock("/other")
        with client.lock("/inner"), other.acquire():
            breaking = ThreadPoolExecutor(1).submit(operator.lock("/x").break_, grant.token, "it hangs")
            until(grant.broken)
            with pytest.raises(LockLost, match="it hangs"):
                client.value("/v").set(b"late")
        assert not other.locked()
        operator.value("/by another client").set(b"1")
        steps.append(breaking)

    with pytest.raises(LockLost):
        await shell.inside(client.lock("/x"), body)
    await asyncio.wrap_future(steps[0])


@SYNC_ONLY
@pytest.mark.parametrize("reentrant", [False, True])
async def test_context_manager_that_wraps_a_lock_raises_after_a_break_that_has_waited(shell, node, reentrant):
    lock, operator = shell.connect(node).lock("/x", reentrant=reentrant), shell.connect(node)

    def work():
        grant = lock.__enter__()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(operator.lock("/x").break_, grant.token, "it hangs")
            until(grant.broken)
            with pytest.raises(LockLost, match="it hangs"):
                lock.__exit__(None, None, None)

    await shell.go(work)


@SYNC_ONLY
@pytest.mark.parametrize("loss", ["break", "lease"])
async def test_member_does_not_keep_an_update_of_a_lost_block_for_later(shell, node, pause, loss):
    client, operator = shell.connect(node), shell.connect(node)
    member, refused = await shell.go(client.group("/g").join, b"in time"), []

    def body(grant):
        if loss == "break":
            operator.lock("/x").break_(grant.token, "it hangs", force=True)
        else:
            pause()
        until(lambda: not grant.is_held_locally())
        with suppress(LockLost):
            member.update(b"late")
            return
        refused.append(member._inner._rejoiner.metadata)

    with pytest.raises(LockLost):
        await shell.inside(client.lock("/x"), body)
    assert refused == [b"in time"]


@SYNC_ONLY
async def test_write_of_a_former_leader_raises_both_errors(shell, node):
    client, other = shell.connect(node), shell.connect(node).election("/x")

    def body(leadership):
        other.enter()
        other.transfer(force=True)
        until(lambda: not leadership.is_leader_locally())
        client.value("/v").set(b"late")

    with pytest.raises(LeadershipLost) as caught:
        await shell.inside(client.election("/x").lead(), body)
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), LockLost)
    assert await shell.go(client.value("/v").get) is None


@SYNC_ONLY
async def test_write_that_waits_for_a_connection_is_not_sent_in_the_next_session(shell, fake, pause):
    client, may_write, inside = shell.connect(fake.addresses), threading.Event(), threading.Event()

    def body(_):
        inside.set()
        may_write.wait(TIMEOUT_S)
        client.value("/v").set(b"late")

    working = asyncio.ensure_future(shell.inside(client.lock("/x"), body))
    await until_async(inside.is_set)
    await fake.stop()
    await until_async(lambda: client.session.state is coord_core.SessionState.SUSPENDED)
    may_write.set()
    await until_async(lambda: not client._inner._core.driver().is_idle)
    pause()
    with pytest.raises(LockLost, match="/x is not held any more"):
        await working
