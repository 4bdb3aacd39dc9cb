"""A client's token leaves the process only on its connections: no object of a client can be pickled, copied or printed with it."""

import copy
import functools
import gc
import inspect
import pickle
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

import coord_core
from coord_core.client.url import parse_url
from tests.client.memory_node import in_memory
from tests.client.shells import Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes

TOKEN = "an-example-token"
TRAVERSED_TYPES = (dict, list, tuple, set, frozenset, deque, functools.partial, inspect.types.MethodType, inspect.types.CellType)

#: The handles that a program can get from a client.
HANDLES: dict[str, Callable[[Any], Any]] = {
    "client": lambda client: client,
    "session": lambda client: client.session,
    "lock": lambda client: client.lock("/x"),
    "semaphore": lambda client: client.semaphore("/x", 2),
    "reader": lambda client: client.read_write_lock("/x").read(),
    "read-write lock": lambda client: client.read_write_lock("/x"),
    "limiter": lambda client: client.rate_limiter("/x", 5, 1),
    "value": lambda client: client.value("/x"),
    "watch": lambda client: client.value("/x").watch(),
    "counter": lambda client: client.counter("/x"),
    "latch": lambda client: client.latch("/x", 2),
    "barrier": lambda client: client.barrier("/x", 2),
    "election": lambda client: client.election("/x"),
    "leadership": lambda client: client.election("/x").lead(),
    "group": lambda client: client.group("/x"),
    "member": lambda client: client.group("/x").member(1),
    "topic": lambda client: client.topic("/x"),
    "subscription": lambda client: client.topic("/x").subscribe(),
    "parking lot": lambda client: client.parking("/x"),
    "bus": lambda client: client.bus("/x"),
    "producer": lambda client: client.bus("/x").producer("greet"),
}
#: Calls that return an object for something in the cluster, such as a grant.
RESULT_CALLS: dict[str, Callable[[Any], Callable[[], Any]]] = {
    "grant": lambda client: client.lock("/x").acquire,
    "candidacy": lambda client: client.election("/x").enter,
    "joined member": lambda client: client.group("/x").join,
    "consumer of a bus": lambda client: lambda: client.bus("/x").consumer("greet", print),
}


@pytest.mark.quick(8)
@pytest.mark.parametrize("kind", [*HANDLES, *RESULT_CALLS])
async def test_nothing_of_a_client_can_be_pickled_or_copied_with_its_token(kind: str, nodes: Nodes, shell: Shell) -> None:
    (server,) = await nodes.cluster("n1", token=TOKEN, open_storage=in_memory)
    client = shell.make(f"coord://{TOKEN}@{server.client_address}/test")
    shell.clients.append(client)
    await shell.go(client.wait_connected, TIMEOUT_S)
    thing = HANDLES[kind](client) if kind in HANDLES else await shell.go(RESULT_CALLS[kind](client))
    for take in (pickle.dumps, copy.deepcopy):
        with pytest.raises(TypeError, match=r"^coord: .* cannot be pickled or copied: "):
            take(thing)
    for part in parts_of(thing):
        name = f"{type(part).__module__}.{type(part).__qualname__}"
        assert TOKEN not in repr(part), name
        assert TOKEN.encode() not in pickled(part), name
    await shell.close_all()


async def test_traceback_with_local_variables_does_not_show_the_token(fake: FakeCluster, shell: Shell) -> None:
    """Error trackers and web frameworks store them."""
    fake.token = "another"
    client = shell.make(f"coord://{TOKEN}@{fake.addresses[0]}/test")
    shell.clients.append(client)
    for call in (client.lock("/x").acquire, client.wait_connected, client.value("/x").get, client.members):
        with pytest.raises(coord_core.CoordError) as caught:
            await shell.go(call)
        text = "".join(traceback.TracebackException.from_exception(caught.value, capture_locals=True).format())
        assert TOKEN not in text
        assert "session = " in text or "self = " in text
        assert TOKEN.encode() not in pickle.dumps(caught.value)
    await shell.close_all()


async def connect_and_close(url: str, **options: Any) -> None:
    async with coord_core.connect_async(url, **options):
        pass


CLIENT_FACTORIES: dict[str, Any] = {
    "connect": coord_core.connect,
    "Client": coord_core.Client,
    "AsyncClient": coord_core.AsyncClient,
    "connect_async": connect_and_close,
    "attach": lambda url, **options: coord_core.attach(url, 5, print, **options),
}


@pytest.mark.parametrize("make", CLIENT_FACTORIES.values(), ids=CLIENT_FACTORIES)
async def test_error_about_a_url_does_not_show_its_token(make: Any) -> None:
    """A wrong port is found when a program is installed, and its error is the first that an error tracker stores."""
    faults: list[tuple[str, dict[str, Any]]] = [("h1:port", {}), ("h1/app?ttl=soon", {}), ("h1", {"label": 5})]
    for rest, options in faults:
        with pytest.raises(coord_core.RequestError) as caught:
            await make(f"coord://{TOKEN}@{rest}", **options)
        error: BaseException | None = caught.value
        while error is not None:
            trace = error.__traceback__
            while trace is not None:
                if "/coord_core/" in trace.tb_frame.f_code.co_filename:
                    assert TOKEN not in repr(trace.tb_frame.f_locals)
                trace = trace.tb_next
            error = error.__cause__ or error.__context__


def test_parsed_url_does_not_expose_its_access_token() -> None:
    url = parse_url(f"coord://{TOKEN}@h1/app")
    assert copy.deepcopy(url) is url, "it never changes"
    assert replace(url, namespace="/other").token == TOKEN
    with pytest.raises(TypeError, match="token"):
        pickle.dumps(url)
    open_url = parse_url("coord://h1/app")
    assert pickle.loads(pickle.dumps(open_url)) == open_url


def pickled(part: object) -> bytes:
    try:
        return pickle.dumps(part)
    except Exception:  # noqa: BLE001 - whatever the reason, the token is not written
        return b""


def parts_of(thing: object) -> Iterator[object]:
    """Yield every object of coord that can be reached from this one."""
    seen, left = {id(thing)}, [thing]
    while left:
        part = left.pop()
        kind = type(part)
        is_own = kind.__module__.startswith("coord_core")
        if is_own:
            yield part
        if is_own or isinstance(part, TRAVERSED_TYPES):
            found = gc.get_referents(part)
        elif inspect.isfunction(part):
            found = list(part.__closure__ or ())
        else:
            continue
        for each in found:
            if id(each) not in seen and not inspect.isclass(each) and not inspect.ismodule(each):
                seen.add(id(each))
                left.append(each)
