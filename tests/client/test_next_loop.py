"""An async client and its handles go on when their event loop is closed.  What that loop held is lost, and says so."""

import asyncio
import gc
import os
import random
import threading
import weakref
from functools import partial

import pytest
import uvloop

from coord_core import AsyncClient, Detached, InvalidRequest, LockLost, LostError, SessionClosed, SessionState
from tests.client.handles import HANDLES, done_call
from tests.client.shells import ASYNC_ONLY
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

pytestmark = ASYNC_ONLY


def run_by_hand(coroutine):
    """Unlike `asyncio.run`, this cancels no task."""
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(coroutine)
    finally:
        loop.close()


RUNNERS = {"asyncio": asyncio.run, "uvloop": uvloop.run, "by hand": run_by_hand}


async def on_new_loop(call, runner="asyncio"):
    """Use another thread, because the cluster runs on the test's event loop."""

    async def job():
        async with asyncio.timeout(TIMEOUT_S):
            return await done_call(call)

    return await asyncio.to_thread(RUNNERS[runner], job())


def client_warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "coord.client" and each.levelname != "INFO"]


def open_files():
    return len(os.listdir("/dev/fd"))


@pytest.fixture
def no_collector():
    before = gc.get_threshold()
    gc.set_threshold(0)
    yield
    gc.set_threshold(*before)


@pytest.mark.quick(4, more=19)
@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
@pytest.mark.parametrize("kind", HANDLES)
async def test_handle_works_on_one_loop_after_another(node, shell, kind, runner, caplog):
    make, use = HANDLES[kind]
    handle = make(shell.connect(node))
    for _ in range(3):
        assert await on_new_loop(partial(use, handle), runner)
    assert len(client_warnings(caplog)) == (2 if kind == "bus" else 0)  # its use leaves the bus open


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(20))
async def test_any_sequence_of_jobs_works_and_leaves_no_sockets_or_threads(node, shell, seed, no_collector):
    rng = random.Random(seed)
    clients = {kind: shell.connect(node, f"/test{number}") for number, kind in enumerate(rng.sample(sorted(HANDLES), 3))}
    handles = {kind: HANDLES[kind][0](client) for kind, client in clients.items()}
    for client in clients.values():
        client.session.on_state_change(lambda state: None)
    files, threads = open_files(), set(threading.enumerate())

    for _ in range(9):
        kind = rng.choice(sorted(clients))
        make, use = HANDLES[kind]
        handle = rng.choice([lambda: handles[kind], lambda: make(clients[kind])])()  # noqa: B023 - called at once
        assert await on_new_loop(partial(use, handle), rng.choice(["asyncio", "uvloop"]))
    await shell.close_all()

    await until_async(lambda: open_files() <= files)
    await until_async(lambda: not [each for each in set(threading.enumerate()) - threads if each.name.startswith("coord")])


@pytest.mark.parametrize("runner", RUNNERS)
async def test_many_jobs_keep_one_socket_and_no_former_core(node, shell, runner, no_collector):
    client = shell.connect(node)
    never_used = client.lock("/other")
    cores = weakref.WeakSet()

    @client.lock("/accounts/{account}").guards
    async def job(account):
        cores.add(client._core)
        return account

    files = open_files()
    for account in range(10):
        assert await on_new_loop(partial(job, account), runner) == account
    await until_async(lambda: open_files() <= files + 2)  # the node's end of the connection is in this process, too
    gc.collect()
    assert len(cores) <= 2
    assert await on_new_loop(never_used.acquire)


async def test_what_the_closed_loop_held_is_lost_and_says_so(node, shell, caplog):
    client, states = shell.connect(node), []
    client.session.on_state_change(states.append)
    lock, reentrant, topic = client.lock("/lock"), client.lock("/reentrant", reentrant=True), client.topic("/topic")
    watch, subscription = client.value("/value").watch(), topic.subscribe("earliest", group="group")

    async def hold():
        await watch.start()
        await topic.publish(b"1")
        await anext(subscription)
        assert subscription.is_consumer_locally()
        await reentrant.acquire()
        return await lock.acquire(), await client.election("/election").enter(), await client.group("/group").join()

    grant, candidacy, member = await on_new_loop(hold)
    beliefs = grant.is_held_locally, candidacy.is_leader_locally, member.is_member_locally, subscription.is_consumer_locally
    assert not any(believes() for believes in beliefs)
    assert candidacy.epoch is None
    await client.wait_connected()
    assert not any(believes() for believes in (*beliefs, lock.is_held_locally))

    for call in grant.check, lock.check, lock.release, reentrant.release:
        with pytest.raises(LockLost, match="event loop was closed"):
            await call()
    for call in candidacy.wait_elected, member.wait_gone, watch.__anext__, subscription.__anext__:
        with pytest.raises(LostError, match="event loop was closed"):
            await call()
    for clean_up in candidacy.resign, member.leave, watch.aclose, subscription.aclose:
        await clean_up()
    (warning,) = client_warnings(caplog)
    assert all(path in warning for path in ("/lock", "/reentrant", "/election", "/group", "/topic"))
    await until_async(lambda: SessionState.LOST in states)

    assert await lock.try_acquire() is None  # a thread may still work under it
    await client.end_session(grant.session_id, force=True)
    assert (await lock.acquire()).token > grant.token
    assert await reentrant.acquire()


async def test_open_watch_is_named_and_a_kept_view_shows_the_next_session(node, shell, caplog):
    client = shell.connect(node)
    session, watch = client.session, client.group("/x").changes()
    await on_new_loop(watch.start)
    former = session.session_id
    await client.wait_connected()
    assert session.state is SessionState.CONNECTED
    assert session.session_id > former
    (warning,) = client_warnings(caplog)
    assert "open subscription" in warning


LISTENERS = {
    "topic": lambda topic: topic.on_message(print),
    "group": lambda group: group.on_join(print),
    "election": lambda election: election.on_election(print, wait=False),
    "bus": lambda bus: bus.consumer("print", print),
}


@pytest.mark.parametrize("kind", LISTENERS)
async def test_listener_of_the_closed_loop_is_named_once_and_can_be_registered_again(node, shell, kind, caplog):
    handle = getattr(shell.connect(node), kind)("/x")
    await on_new_loop(partial(LISTENERS[kind], handle))
    await LISTENERS[kind](handle)
    (warning,) = client_warnings(caplog)
    assert "event loop was closed" in warning
    assert "/x" in warning


async def test_only_one_of_two_new_loops_gets_the_client(node, shell):
    client, together = shell.connect(node), threading.Barrier(2)

    async def job():
        together.wait(TIMEOUT_S)
        try:
            async with client.lock("/x"):
                return "done"
        except InvalidRequest:
            return "refused"
        finally:
            together.wait(TIMEOUT_S)

    for _ in range(5):
        assert sorted(await asyncio.gather(on_new_loop(job), on_new_loop(job))) == ["done", "refused"]


async def test_loop_that_is_only_stopped_keeps_the_client(node, shell):
    lock, loop = shell.connect(node).lock("/x"), asyncio.new_event_loop()
    await asyncio.to_thread(loop.run_until_complete, done_call(lock.acquire))
    with pytest.raises(InvalidRequest, match="still open"):
        await on_new_loop(lock.holder)
    await asyncio.to_thread(loop.run_until_complete, done_call(lock.release))
    loop.close()


async def test_closed_client_stays_closed_for_handles_of_any_loop(node, shell):
    client = shell.connect(node)
    value = client.value("/x")
    await on_new_loop(value.get)
    await on_new_loop(client.close)
    for call in value.get, client.wait_connected:
        with pytest.raises(SessionClosed):
            await on_new_loop(call)


async def test_detached_session_is_not_replaced(node, shell):
    client = AsyncClient(f"coord://{node[0]}", detached=Detached("/job", 1))
    await on_new_loop(client.wait_connected)
    with pytest.raises(InvalidRequest, match="that loop is closed; make a client"):
        await client.lock("/x").acquire()


async def test_embedded_node_runs_until_the_client_is_closed(shell, tmp_path):
    client, threads = AsyncClient(f"coord+embedded://{tmp_path}"), set(threading.enumerate())
    assert [await on_new_loop(client.counter("/x").add) for _ in range(3)] == [1, 2, 3]
    await client.close()
    await until_async(lambda: not [each for each in set(threading.enumerate()) - threads if each.name.startswith("coord")])
