"""Fixtures for the tests of the client.

Clients have long timeouts here, so that a stalled machine fails no test.  A test of a lease's end moves the clock with `pause`.
"""

import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from coord_core.client import core, url
from coord_core.client.session.settings import SessionConfig
from coord_core.system import clocks
from tests.client.memory_node import in_memory
from tests.client.registration_clusters import LocalNode
from tests.client.shells import AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes

TTL_S, HOUR_S = 60, 3600
#: Timeouts and intervals below `coord_core.client` that last an hour, unless a test sets them.
LONG_CONSTANTS = (
    "bus.endpoint._AUTH_TIMEOUT_S",
    "bus.link._CONNECT_TIMEOUT_S",
    "resources.consuming.COMMIT_INTERVAL_S",
    "resources.consuming.LISTENER_TIMEOUT_S",
    "runtime.direct_request.CONNECT_S",
)


@pytest.fixture
def session_settings() -> dict[str, int]:
    """Fields of `SessionConfig` that no URL sets.  A test can change them before it connects."""
    return {"acquire_grace_ms": HOUR_S * 1000}


@pytest.fixture(autouse=True)
def long_timeouts(session_settings: dict[str, int]) -> Iterator[None]:
    """Replace the client's default timeouts by ones that a stall cannot reach.  Those that a test gives still apply."""
    ttl_ms, timeout_ms, close_times = url._ttl_ms, url._timeout_ms, core.close_times

    def long_close_times(timeout: float | None, grace: float | None) -> tuple[float | None, float]:
        if timeout is core.CLOSE_TIMEOUT_S:
            return close_times(TIMEOUT_S, TIMEOUT_S if grace is None else grace)
        return close_times(timeout, grace)

    with pytest.MonkeyPatch.context() as patch:  # not the fixture `monkeypatch`, which a test may undo
        patch.setattr(url, "_ttl_ms", lambda options: ttl_ms({"ttl": f"{TTL_S}s", **options}))
        patch.setattr(url, "_timeout_ms", lambda options: timeout_ms({"timeout": f"{HOUR_S}s", **options}))
        patch.setattr(core, "SessionConfig", lambda **fields: SessionConfig(**fields, **session_settings))
        patch.setattr("coord_core.testing.pytest_plugin.TTL", f"{TTL_S}s")
        for module in ("client", "blocking.base_client"):
            patch.setattr(f"coord_core.client.{module}.close_times", long_close_times)
        for name in LONG_CONSTANTS:
            patch.setattr(f"coord_core.client.{name}", HOUR_S)
        yield


@pytest.fixture
def frequent_keep_alives() -> Iterator[None]:
    """Let clients learn soon what the answer to a keep-alive reports, although their leases are long."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SessionConfig, "keep_alive_interval_ms", lambda *_: 50)
        yield


@pytest.fixture
def pause(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that ends all leases of clients.

    It lets two TTLs pass that only the wall clock counts, as when a host pauses its virtual machines.
    """
    paused_ns = 0

    def pause() -> None:
        nonlocal paused_ns
        paused_ns += 2 * TTL_S * 10**9

    other = clocks.Clock(clocks.clock_ns, lambda: time.time_ns() + paused_ns)
    for part in clocks.Clock.__slots__:
        monkeypatch.setattr(clocks.OWN, part, getattr(other, part))
    return pause


@pytest.fixture
async def fake() -> AsyncIterator[FakeCluster]:
    """Three nodes, of which the first leads."""
    cluster = await FakeCluster(3).start()
    yield cluster
    await cluster.stop()


@pytest.fixture(params=["fake", "real"])
async def addresses(request: pytest.FixtureRequest, shell: Shell, tmp_path: Path) -> AsyncIterator[list[str]]:
    """The addresses of a fake cluster, and of a real node.  The clients are closed before it stops."""
    if request.param == "fake":
        cluster = await FakeCluster().start()
        yield cluster.addresses
        await shell.close_all()
        await cluster.stop()
    else:
        nodes = Nodes(tmp_path)
        (server,) = await nodes.cluster("n1", open_storage=in_memory)
        yield [server.client_address]
        await shell.close_all()
        await nodes.stop_all()


@pytest.fixture(params=[AsyncShell, SyncShell], ids=["async", "sync"])
async def shell(request: pytest.FixtureRequest) -> AsyncIterator[Shell]:
    """The async and the blocking client, behind one interface."""
    shell: Shell = request.param()
    yield shell
    await shell.close_all()


@pytest.fixture
async def nodes(tmp_path: Path, shell: Shell) -> AsyncIterator[Nodes]:
    """Servers on this event loop.  The clients are closed before they stop."""
    nodes = Nodes(tmp_path)
    yield nodes
    await shell.close_all()
    await nodes.stop_all()


@pytest.fixture
async def node(nodes: Nodes) -> list[str]:
    """The address of one real node, which keeps its log in memory."""
    (server,) = await nodes.cluster("n1", open_storage=in_memory)
    return [server.client_address]


@pytest.fixture
async def node_with_disk(nodes: Nodes) -> AsyncIterator[tuple[list[str], threading.Event]]:
    """The address of one real node, and an event: while that is not set, the node answers no command."""
    disk = threading.Event()
    disk.set()
    (server,) = await nodes.cluster("n1", open_storage=partial(in_memory, gate=disk))
    yield [server.client_address], disk
    disk.set()


@pytest.fixture
async def three(nodes: Nodes) -> list[str]:
    """The addresses of three real nodes."""
    return [server.client_address for server in await nodes.cluster("n1", "n2", "n3")]


@pytest.fixture
async def local(
    nodes: Nodes, tmp_path: Path, pause: Callable[[], None], session_settings: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> LocalNode:
    """One real node that can be away, or refuse an access token.  Clients retry quickly."""
    session_settings.update(backoff_ms_max=50, outage_backoff_ms_max=50)
    for name in (
        "server.auth.credential_reloader.POLL_INTERVAL_S",
        "client.resources.retries.PAUSE_S_MAX",
        "client.resources.rejoining.POLL_INTERVAL_S",
        "client.resources.consuming.RETRY_DELAY_S",
    ):
        monkeypatch.setattr(f"coord_core.{name}", 0.05)
    return await LocalNode(nodes, tmp_path, pause).start()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """For a commit, each test runs with one of the two clients: on a real node with the blocking one, elsewhere with the other.

    The blocking client is written from the async one by `make blocking`.
    """
    for item in items:
        parameters = getattr(getattr(item, "callspec", None), "params", {})
        if "shell" in parameters and not item.get_closest_marker("slow"):
            chosen = SyncShell if parameters.get("addresses") == "real" else AsyncShell
            if parameters["shell"] is not chosen:
                item.add_marker(pytest.mark.more)
