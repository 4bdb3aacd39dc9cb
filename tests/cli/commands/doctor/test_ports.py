"""The checks of host names and ports: what blocks the connection from this machine to the nodes."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import pytest

from coord_core.cli.commands.doctor import survey
from coord_core.cli.commands.doctor.checks import CHECKS
from coord_core.cli.commands.doctor.command import AbandonableThreads
from coord_core.cli.commands.doctor.facts import OwnNode
from coord_core.config import ServerConfig
from coord_core.server.ports import reserve
from tests.cli.commands.doctor.run_checks import examined, examined_quickly, failed_checks, findings, passed_texts
from tests.support.authority import Authority
from tests.support.servers import Nodes
from tests.support.waiting import TIMEOUT_S

Answer = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any]


@asynccontextmanager
async def server(answer: Answer, **options: Any) -> AsyncIterator[str]:
    """A server that is not a node."""
    serving = await asyncio.start_server(answer, "127.0.0.1", 0, **options)
    yield f"127.0.0.1:{serving.sockets[0].getsockname()[1]}"
    serving.close()


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A reserved port on which nothing listens."""
    with socket.socket() as kept:
        kept.bind(("127.0.0.1", 0))
        yield kept.getsockname()[1]


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that drops connections like a firewall, because its queue is full (listen(2))."""
    with ExitStack() as open_sockets:
        full = open_sockets.enter_context(socket.socket())
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        for _ in range(2):
            waiting = open_sockets.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        yield full.getsockname()[1]


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """Host names that the tests define.  No name server is asked."""
    known: dict[str, list[str]] = {}
    ask = socket.getaddrinfo

    def look_up(host: str, port: int, *arguments: Any, **more: Any) -> Any:
        if host[0].isdigit() or ":" in host:
            return ask(host, port, *arguments, **more)
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [one for address in known[host] for one in ask(address, port, *arguments, **more)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return known


async def test_healthy_cluster_has_no_findings(three_nodes: Nodes) -> None:
    facts = await examined(f"coord://{three_nodes.running['n1'].client_address}")
    assert failed_checks(facts) == set()
    assert len(facts.endpoints) == 3, "a node names the others"
    assert "(n1)" in passed_texts(facts, "ports")[0]


async def test_refused_and_timed_out_connections_get_different_advice(closed_port: int, silent_port: int) -> None:
    (refused,) = findings(await examined(f"coord://127.0.0.1:{closed_port}"), "ports")
    facts = await examined_quickly(f"coord://127.0.0.1:{silent_port}", lambda facts: facts.endpoints[0].connections)
    (silent,) = findings(facts, "ports")
    assert f"127.0.0.1:{closed_port} refuses connections: the machine is up" in refused
    assert "Start the node there" in refused
    assert f"127.0.0.1:{silent_port} does not answer at all: the machine is down, or a firewall" in silent


async def test_host_name_that_does_not_resolve_is_reported(nodes: Nodes, hosts: dict[str, list[str]]) -> None:
    (node,) = await nodes.cluster("n1")
    port = node.client_address.rpartition(":")[2]
    hosts["h1"] = ["127.0.0.1"]
    facts = await examined(f"coord://127.0.0.1:{port},h2:7400")
    (unknown,) = findings(facts, "names")
    assert unknown.startswith("h2 has no address on this machine: Name or service not known")
    assert not findings(facts, "ports"), "a host without an address has no port"


async def test_a_token_in_place_of_the_host_is_not_shown(hosts: dict[str, list[str]]) -> None:
    """As in `coord://TOKEN`."""
    secret = "0123456789abcdef" * 2
    facts = await examined(f"coord://{secret}")
    assert "perhaps a token: write coord://TOKEN@HOST" in findings(facts, "names")[0]
    assert secret not in "".join(text for check in CHECKS for text in (*findings(facts, check), *passed_texts(facts, check)))


async def test_name_servers_that_do_not_answer_do_not_hold_up_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    answered = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answered.wait())
    asyncio.get_running_loop().set_default_executor(AbandonableThreads())
    facts = await examined("coord://h1:7400", timeout=0.1)
    assert findings(facts, "names")[0].startswith("h1 has no address on this machine: no name server has answered")
    answered.set()


async def test_host_name_that_resolves_to_loopback_is_reported(hosts: dict[str, list[str]], closed_port: int) -> None:
    """Debian's installer writes such a line into /etc/hosts."""
    hosts["h1"] = ["127.0.1.1"]
    hosts["localhost"] = ["127.0.0.1"]
    alone = await examined(f"coord://localhost:{closed_port}")
    assert not findings(alone, "names")
    assert passed_texts(alone, "names") == ["localhost is 127.0.0.1"]
    hosts["h2"] = []
    with reserve("127.0.1.1", closed_port):
        facts = await examined(f"coord://h1:{closed_port},h2:{closed_port}")
    assert findings(facts, "names")[0].startswith("h1 is 127.0.1.1 here, to which no other machine can connect")


@pytest.mark.parametrize("listen", [None, ":7400", "h1:7400"])
async def test_own_name_on_loopback_is_reported_only_if_the_node_listens_there(nodes: Nodes, hosts, listen) -> None:
    """None: the user may not read the node's settings."""
    (node,) = await nodes.cluster("n1")
    hosts.update(h1=["127.0.0.1"], h2=[])
    address = node.client_address.replace("127.0.0.1", "h1")
    own = listen and OwnNode(ServerConfig(listen=listen, advertise=address), None, [])
    assert bool(findings(await examined(f"coord://{address},h2:7400", own), "names")) == (listen == "h1:7400")


async def test_closed_port_of_a_node_that_runs_does_not_advise_to_start_it(three_nodes: Nodes, closed_port: int) -> None:
    first = three_nodes.running["n1"]
    with reserve("127.0.0.1") as kept:
        own = f"127.0.0.1:{kept.getsockname()[1]}"
        await three_nodes.start(
            "n4", join=(first.peer_address,), listen=own, peer_advertise=own, advertise=f"127.0.0.1:{closed_port}"
        )
        await three_nodes.leader_after_startup()
        async with asyncio.timeout(TIMEOUT_S):
            while "n4" not in (facts := await examined(f"coord://{first.client_address}")).running:
                await three_nodes.leader()
    (found,) = findings(facts, "ports")
    assert "(n4) cannot be reached from here (refused), although the node runs" in found


async def test_host_with_one_working_and_one_dead_ip_address_gets_a_warning(nodes: Nodes, hosts: dict[str, list[str]]) -> None:
    """An example is IPv6 behind a broken tunnel."""
    (node,) = await nodes.cluster("n1")
    port = int(node.client_address.rpartition(":")[2])
    with ExitStack() as open_sockets:
        full = open_sockets.enter_context(socket.socket())
        full.bind(("127.0.0.2", port))
        full.listen(0)
        for _ in range(2):
            waiting = open_sockets.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        hosts["h1"] = ["127.0.0.1", "127.0.0.2"]
        facts = await examined_quickly(f"coord://h1:{port}", lambda facts: facts.cluster.answered)
    assert "h1 also has the address 127.0.0.2, which does not answer" in findings(facts, "ports")[0]


async def test_monitoring_port_in_the_url_is_reported(nodes: Nodes) -> None:
    (node,) = await nodes.cluster("n1", http="127.0.0.1:0")
    facts = await examined(f"coord://{node.http_address}")
    (found,) = findings(facts, "ports")
    assert "this port is for health and metrics" in found
    assert "use the port of `listen`" in found


async def test_another_program_on_the_port_is_distinguished_from_a_hung_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-OpenSSH_9.2\r\n")
        writer.close()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async with server(greet) as ssh:
        (other,) = findings(await examined(f"coord://{ssh}"), "ports")
    async with server(hang) as hung:
        monkeypatch.setattr(survey, "ANSWER_S", 0.1)
        facts = await examined_quickly(f"coord://{hung}", lambda facts: facts.endpoints[0].is_open)
        (silent,) = findings(facts, "ports")
    assert f"{ssh} is not a node of coord: another program listens there" in other
    assert f"{hung} accepts connections, but does not answer" in silent


async def test_port_is_probed_while_still_waiting_for_the_node() -> None:
    """Otherwise a hung node would cost both timeouts, one after the other."""
    events: list[str] = []
    came_again = asyncio.Event()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not await reader.read(1):  # this connection only checks whether the port is open
            writer.close()
            return
        if events:
            came_again.set()
        events.append("asked")
        ends = [asyncio.ensure_future(each) for each in (reader.read(), came_again.wait())]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        events.append("left")
        writer.close()

    async with server(hang) as hung:
        (silent,) = findings(await examined(f"coord://{hung}"), "ports")
    assert events[:2] == ["asked", "asked"]
    assert f"{hung} accepts connections, but does not answer" in silent


async def test_url_with_the_wrong_tls_scheme_gets_a_correction(nodes: Nodes, tmp_path: Any) -> None:
    authority = Authority(tmp_path / "ours")
    (plain,) = await nodes.cluster("n1")
    facts = await examined(f"coords://{plain.client_address}?ca={authority.file}")
    assert "does not use TLS, but the URL begins with coords://.  Write coord://" in findings(facts, "ports")[0]
    await nodes.stop("n1")
    secured = await nodes.start("n2", init=True, tls=authority.issue("n2"), token="s3cret")
    facts = await examined(f"coord://s3cret@{secured.client_address}")
    assert "uses TLS, but the URL begins with coord://.  Write coords://" in findings(facts, "ports")[0]


async def test_node_that_waits_for_its_cluster_is_reported(nodes: Nodes) -> None:
    node = await nodes.start("n1", init=True, founders=("n1", "n2"))
    facts = await examined(f"coord://{node.client_address}")
    (found,) = findings(facts, "ports")
    assert "does not serve clients" in found
