"""A subclass of a client may change paths.  Its change is made once, however a handle is copied, and never left out."""

import asyncio
import pickle
import threading

import pytest

from coord_core import AsyncClient, AsyncDistributedValue, Client
from tests.client.child_processes import in_child
from tests.client.handles import HANDLES
from tests.client.shells import ASYNC_ONLY

METHODS = "lock semaphore read_write_lock rate_limiter value counter latch barrier election group bus topic parking"
URL = "coord://127.0.0.1:1/test"


class Prefixing:
    def __init__(self, url, namespace):
        self.namespace = namespace
        super().__init__(url)


def prefixing(name):
    return lambda self, path, *args, **options: getattr(super(Prefixing, self), name)(self.namespace + path, *args, **options)


for each in METHODS.split():
    setattr(Prefixing, each, prefixing(each))


class AsyncRegion(Prefixing, AsyncClient):
    pass


class Region(Prefixing, Client):
    pass


BOTH = pytest.mark.parametrize("subclass", [AsyncRegion, Region])


def full_path(handle):
    inner = getattr(handle, "_inner", handle)
    inner._follow_successor()
    return inner._full_path


@BOTH
async def test_handles_keep_their_paths_in_a_pickle_and_in_a_forked_child(subclass):
    client = subclass(URL, "/eu")
    handles = [make(client) for make, _ in HANDLES.values()]
    assert set(map(full_path, pickle.loads(pickle.dumps(handles)))) == {"/test/eu/x"}
    assert await in_child(lambda: sorted(set(map(full_path, handles)))) == ["/test/eu/x"]


@BOTH
def test_pickled_client_keeps_its_subclass(subclass):
    copy = pickle.loads(pickle.dumps(subclass(URL, "/eu")))
    assert full_path(copy.lock("/x")) == "/test/eu/x"


@pytest.mark.parametrize("copied", [lambda client: client.lock("/x").if_free(), lambda client: client.topic("/x")])
def test_handle_can_be_pickled_although_the_subclass_cannot(copied):
    client = AsyncRegion(URL, "/eu")
    client.mutex = threading.Lock()
    assert full_path(pickle.loads(pickle.dumps(copied(client)))) == "/test/eu/x"


def test_subclass_that_changes_no_handle_need_not_be_picklable():
    class Local(AsyncClient):
        pass

    assert full_path(pickle.loads(pickle.dumps(Local(URL))).lock("/x")) == "/test/x"


class WithSlots(AsyncRegion):
    __slots__ = ("namespace",)


class WithState(AsyncRegion):
    def __getstate__(self):
        return {"namespace": self.namespace}


@pytest.mark.parametrize("subclass", [AsyncRegion, WithSlots, WithState])
def test_pickled_bus_has_the_registry_of_the_original(subclass):
    bus = subclass(URL, "/eu").bus("/x")
    assert pickle.loads(pickle.dumps(bus))._group.path == bus._group.path


DECORATORS = {
    "lock": lambda client, path: client.lock(path).guards,
    "if_free": lambda client, path: client.lock(path).if_free(),
    "once_per": lambda client, path: client.lock(path).once_per(60),
    "semaphore": lambda client, path: client.semaphore(path, 1).guards,
    "writer": lambda client, path: client.read_write_lock(path).write().guards,
}


@ASYNC_ONLY
@pytest.mark.parametrize("kind", DECORATORS)
async def test_decorator_takes_the_prefixed_path_on_each_event_loop(node, shell, kind):
    async with AsyncRegion(f"coord://{node[0]}/test", "/eu") as client:

        @DECORATORS[kind](client, "/accounts/{account}")
        async def held_paths(account):
            return [row.path for row in (await client.list_locks()).rows]

        for account in 7, 8:
            assert await asyncio.to_thread(asyncio.run, held_paths(account)) == [f"/test/eu/accounts/{account}"]


@ASYNC_ONLY
async def test_get_looks_for_the_prefixed_path(node, shell):
    async with AsyncRegion(f"coord://{node[0]}", "/eu") as client:
        await client.value("/x").set(b"1")
        assert (await client.get("/x", AsyncDistributedValue)).path == "/eu/x"
