"""A client, or a handle that holds nothing, can be pickled.  The copy has a session of its own."""

import asyncio
import copy
import gc
import pickle

import pytest

from coord_core import Detached, TimedOut
from tests.client.handles import HANDLES, use
from tests.support.fake_cluster import TIMEOUT_S


async def wait_for_sessions(client, shell, count):
    async with asyncio.timeout(TIMEOUT_S):
        while len((await shell.go(client.list_sessions)).rows) != count:
            gc.collect()


@pytest.mark.quick(4)
@pytest.mark.parametrize("kind", HANDLES)
async def test_copy_of_a_handle_works_and_closes_its_client_when_it_is_dropped(node, shell, kind):
    client = shell.connect(node)
    handle = HANDLES[kind][0](client)
    data = pickle.dumps(handle)
    twin = pickle.loads(data)
    assert type(twin) is type(handle)
    assert pickle.dumps(handle) == data, "Dask makes the name of a task from it"
    assert await use(kind, twin)
    if kind == "bus":  # it is open now
        await shell.go(twin.close)
    del twin
    await wait_for_sessions(client, shell, 0)


async def test_copy_has_the_same_settings(node, shell):
    client = shell.connect(node, label="the program")
    own = client.semaphore("/x", 3, permits=2, timeout=0.01)
    twin_client, twin = copy.deepcopy((client, own))
    shell.clients.append(twin_client)
    grant = await shell.go(twin.acquire)
    assert grant.session_id == twin_client.session.session_id, "what was pickled together shares one client"
    state = await shell.go(own.state)
    assert (state.limit, state.taken, state.holders[0].owner.label) == (3, 2, "the program")
    with pytest.raises(TimedOut):
        await shell.inside(pickle.loads(pickle.dumps(own)), print)


async def test_what_holds_something_is_refused(node, shell):
    client = shell.connect(node)
    lock, election, group = client.lock("/lock"), client.election("/election"), client.group("/group")
    group.callback()(print)
    held = [lock, lock.if_free(), await shell.go(lock.acquire), election, await shell.go(election.enter), group]
    for thing in [*held, client.session, shell.connect(node, detached=Detached("/work")).value("/value")]:
        with pytest.raises(TypeError, match=r"^coord: .* cannot be pickled or copied: "):
            pickle.dumps(thing)
    await shell.go_in_turn(lock.release, election.resign)
    assert pickle.dumps((lock, election))
