"""The rights of each role on a cluster of three nodes with TLS: each cell of the table in docs/access.md, over every interface."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core.access import Role
from coord_core.access.entries import hash_of
from coord_core.cli.exits import Exit
from coord_core.client.lost_runs import LostRuns
from coord_core.client.pending import PendingCalls
from coord_core.protocol.bus import SECRET_BYTES, station_of
from coord_core.protocol.pending import PendingCall
from coord_core.server.auth import credential_reloader
from coord_core.types import FencingToken, SessionId
from tests.access.table import ROWS, documented_roles
from tests.support.access_cluster import Cluster, work
from tests.support.dev_cluster import coord
from tests.support.servers import TIMEOUT_S, Nodes, install
from tests.support.waiting import until_async


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("access"))
    yield cluster
    cluster.stop()


# --- the actions of each row of the table: with a client, the command line, HTTP and the message bus ------------------------------


def break_lock(cluster: Cluster, token: str, *, by_command: bool) -> None:
    path = cluster.path()
    grant = cluster.owner.lock(path).acquire()
    assert grant is not None
    if by_command:
        cluster.command(token, "locks", "break", path, "--token", str(grant.token), "--reason", "test", "--force")
    else:
        cluster.client(token).lock(path).break_(grant.token, "test", force=True)


def end_session(cluster: Cluster, token: str, *, by_command: bool) -> None:
    with coord_core.Client(cluster.url("the cluster's")) as other:
        other.wait_connected(TIMEOUT_S)
        session = other.session.session_id
        if by_command:
            cluster.command(token, "sessions", "kill", "--force", str(session))
        else:
            assert cluster.client(token).end_session(session, force=True)


def remove_member(cluster: Cluster, token: str, *, by_command: bool) -> None:
    path = cluster.path()
    member = cluster.owner.group(path).join()
    if by_command:
        cluster.command(token, "group", "remove", path, str(member.member))
    else:
        cluster.client(token).group(path).remove(member.member)


def call_next(cluster: Cluster, token: str, *, by_command: bool) -> None:
    lot, lock = cluster.path("lot"), cluster.path()
    with cluster.owner.lock(lock):
        cluster.owner.parking(lot).park("key", "1", b"", lock=lock)
        if by_command:
            # there is no parked message to skip
            cluster.command(token, "parking", "call-next", lot, "key", expected=Exit.NOT_FOUND)
        else:
            cluster.client(token).parking(lot).call_next("key")


def send(cluster: Cluster, token: str, *, by_command: bool) -> None:
    path = cluster.path("bus")
    with cluster.owner.bus(path) as bus:
        bus.open("127.0.0.1:0")
        bus.consumer("greet", lambda message: f"hello {message}")
        if by_command:
            cluster.command(token, "bus", "send", path, "greet", "you")
        else:
            with cluster.client(token).bus(path) as others:
                assert others.producer("greet").send("you") == "hello you"


def receive(cluster: Cluster, token: str) -> None:
    with cluster.client(token).bus(cluster.path("bus")) as bus:
        bus.open("127.0.0.1:0")
        bus.consumer("greet", print)


def watch(cluster: Cluster, token: str) -> None:
    value = cluster.client(token).value(cluster.path())
    with value.watch() as changes:
        assert next(iter(changes)) is None


def watch_group(cluster: Cluster, token: str) -> None:
    path = cluster.path()
    with cluster.client(token).group(path).changes() as changes:
        member = cluster.owner.group(path).join(timeout=0)
        assert next(iter(changes)).what == "joined"
        member.leave()


def consume(cluster: Cluster, token: str) -> None:
    path = cluster.path()
    cluster.owner.topic(path).publish(b"1")
    with cluster.client(token).topic(path).subscribe("earliest", group="g") as messages:
        assert next(iter(messages)).payload == b"1"


def take_parked(cluster: Cluster, token: str) -> None:
    lot = cluster.path()
    cluster.owner.parking(lot).park("k", "1", b"", lock=cluster.path())
    with cluster.client(token).parking(lot).consume() as pieces:
        assert next(iter(pieces)).id == "1"


def pending_calls(cluster: Cluster, token: str) -> PendingCalls:
    return PendingCalls(cluster.client(token), cluster.path("outbox"))


def lost_runs(cluster: Cluster, token: str) -> LostRuns:
    return LostRuns(cluster.client(token), cluster.path("lost"))


def detach(cluster: Cluster, token: str) -> None:
    with coord_core.Client(cluster.url(token), detached=coord_core.Detached(cluster.path())) as client:
        client.lock(cluster.path()).acquire()


def move_leadership(cluster: Cluster, token: str) -> None:
    cluster.command(token, "members", "transfer-leader")


Action = Callable[[Cluster, str], Any]


def see_names_on_page(cluster: Cluster, token: str) -> None:
    path = cluster.path()
    grant = cluster.owner.lock(path).acquire()
    assert grant is not None
    node = cluster.servers[0]
    cluster.run(until_async(lambda: node.status().applied_index >= grant.token, "a node that knows the lock"))
    page = cluster.get(token, f"/?prefix={path}")
    if "use a token with the role read" in page:
        assert path not in page
        raise PermissionError
    assert f"<td>{path}</td>" in page


ACTIONS: dict[str, dict[str, Action]] = {
    "see the nodes, their health and their metrics": {
        "client": lambda cluster, token: cluster.client(token).members(),
        "command": lambda cluster, token: cluster.command(token, "status"),
        "HTTP": lambda cluster, token: cluster.get(token, "/metrics"),
    },
    "see the nodes on the web page, and the metrics of topics": {
        "page": lambda cluster, token: cluster.get(token, "/"),
        "topics": lambda cluster, token: cluster.get(token, "/metrics/topics"),
    },
    "see names of locks, elections, groups and topics on the web page": {
        "page": see_names_on_page,
    },
    "see locks, elections, groups, parked work and pending calls": {
        "pending": lambda cluster, token: pending_calls(cluster, token).key(cluster.path()),
        "outbox": lambda cluster, token: pending_calls(cluster, token).routes(),
        "holder": lambda cluster, token: cluster.client(token).lock(cluster.path()).holder(),
        "leader": lambda cluster, token: cluster.client(token).election(cluster.path()).leader(),
        "members": lambda cluster, token: cluster.client(token).group(cluster.path()).members(),
        "parked": lambda cluster, token: cluster.client(token).parking(cluster.path()).info(),
        "command": lambda cluster, token: cluster.command(token, "locks", "ls"),
    },
    "read and watch values, counters and topics": {
        "value": lambda cluster, token: cluster.client(token).value(cluster.path()).get(),
        "counter": lambda cluster, token: cluster.client(token).counter(cluster.path()).get(),
        "topic": lambda cluster, token: cluster.client(token).topic(cluster.path()).info(),
        "watch": watch,
        "command": lambda cluster, token: cluster.command(token, "topic", "ls"),
    },
    "see sessions": {"command": lambda cluster, token: cluster.command(token, "sessions", "ls")},
    "take locks, semaphores and rate limits, and wait at barriers": {
        "lock": lambda cluster, token: cluster.client(token).lock(cluster.path()).acquire(),
        "semaphore": lambda cluster, token: cluster.client(token).semaphore(cluster.path(), limit=2).acquire(),
        "limiter": lambda cluster, token: cluster.client(token).rate_limiter(cluster.path(), 5.0).acquire(),
        "reader": lambda cluster, token: cluster.client(token).read_write_lock(cluster.path()).read().acquire(),
        "barrier": lambda cluster, token: cluster.client(token).barrier(cluster.path(), 1).wait(),
    },
    "write values, counters and topics, and consume topics as a group": {
        "value": lambda cluster, token: cluster.client(token).value(cluster.path()).set(b"1"),
        "counter": lambda cluster, token: cluster.client(token).counter(cluster.path()).add(),
        "topic": lambda cluster, token: cluster.client(token).topic(cluster.path()).publish(b"1"),
        "command": lambda cluster, token: cluster.command(token, "topic", "publish", cluster.path(), "1"),
        "consume": consume,
    },
    "take part in elections and groups, and watch groups": {
        "lead": lambda cluster, token: cluster.client(token).election(cluster.path()).enter(),
        "join": lambda cluster, token: cluster.client(token).group(cluster.path()).join(),
        "watch": watch_group,
        "work": work,
    },
    "send and receive on a message bus": {
        "send": lambda cluster, token: send(cluster, token, by_command=False),
        "receive": receive,
        "command": lambda cluster, token: send(cluster, token, by_command=True),
    },
    "park work, and get it back": {
        "park": lambda cluster, token: cluster.client(token).parking(cluster.path()).park("k", "1", b"", lock=cluster.path()),
        "consume": take_parked,
    },
    "make, read, send and delete pending calls": {
        "put": lambda cluster, token: pending_calls(cluster, token).put(
            cluster.path(), PendingCall("1", "task", "route"), ["shop"]
        ),
        "messages": lambda cluster, token: list(pending_calls(cluster, token).keys(cluster.path(), with_messages=True)),
        "take": lambda cluster, token: pending_calls(cluster, token).take("route"),
        "delete": lambda cluster, token: pending_calls(cluster, token).delete(cluster.path(), "1"),
    },
    "see lost runs": {"list": lambda cluster, token: lost_runs(cluster, token).reported()},
    "announce and withdraw lost runs": {
        "notes": lambda cluster, token: lost_runs(cluster, token).due(),
        "settle": lambda cluster, token: lost_runs(cluster, token).settle(announced=[FencingToken(1)]),
        "keep": lambda cluster, token: lost_runs(cluster, token).keep(1),
        "withdraw": lambda cluster, token: lost_runs(cluster, token).withdraw([SessionId(0)]),
    },
    "continue a detached session": {"client": detach},
    "break a lock": {
        "client": lambda cluster, token: break_lock(cluster, token, by_command=False),
        "command": lambda cluster, token: break_lock(cluster, token, by_command=True),
    },
    "dismiss lost runs": {"all": lambda cluster, token: lost_runs(cluster, token).dismiss_all()},
    "remove a member from a group": {
        "client": lambda cluster, token: remove_member(cluster, token, by_command=False),
        "command": lambda cluster, token: remove_member(cluster, token, by_command=True),
    },
    "call parked work": {
        "client": lambda cluster, token: call_next(cluster, token, by_command=False),
        "command": lambda cluster, token: call_next(cluster, token, by_command=True),
    },
    "end sessions of other access tokens": {
        "client": lambda cluster, token: end_session(cluster, token, by_command=False),
        "command": lambda cluster, token: end_session(cluster, token, by_command=True),
    },
    "remove nodes, and move the leadership": {"command": move_leadership},
    "add, list and revoke access tokens": {"command": lambda cluster, token: cluster.command(token, "access", "ls")},
    "end the warning about lost writes": {
        "command": lambda cluster, token: cluster.command(token, "status", "--clear-lost-writes"),
    },
}


@pytest.mark.quick(5)
@pytest.mark.parametrize("role", list(Role), ids=lambda role: role.name.lower())
@pytest.mark.parametrize("row", ROWS)
def test_each_role_has_the_rights_in_the_documented_table(cluster: Cluster, row: str, role: Role) -> None:
    token, may = role.name.lower(), role in documented_roles()[row]
    for how, action in ACTIONS[row].items():
        try:
            action(cluster, token)
        except coord_core.PermissionDenied, PermissionError:
            assert not may, how
        else:
            assert may, how


def test_namespaced_token_cannot_see_or_change_other_namespaces(cluster: Cluster) -> None:
    """This holds for any namespace in the client's URL.  Lists still show the token's own namespace."""
    shops, mails = cluster.client("shop"), cluster.client("mail", "/mail")
    lock = cluster.path()
    assert shops.lock(lock).acquire() is not None
    assert mails.lock("/l").acquire() is not None
    shops.topic("/shop/orders").publish(b"1")
    mails.topic("/letters").publish(b"1")
    for foreign in (
        lambda: shops.lock("/mail/l").holder(),
        lambda: shops.lock("/mail/l").acquire(),
        lambda: shops.topic("/mail/letters").read(),
        lambda: shops.topic("/shop/orders").publish(b"1", once="/mail/once"),
        lambda: shops.parking("/shop/lot").park("k", "1", b"", lock="/mail/l"),
        lambda: cluster.client("shop", "/mail").value("/v").get(),
        lambda: cluster.client("shop-operator").lock("/mail/l").break_(1, "test", force=True),
        lambda: next(iter(shops.value("/mail/v").watch())),
    ):
        with pytest.raises(coord_core.PermissionDenied, match=r"for /shop, but .* '/mail/"):
            foreign()
    with pytest.raises(PermissionError):
        cluster.get("shop", "/")
    assert "coord_node_info" in cluster.get("shop", "/metrics")
    url = cluster.url("shop")
    listed = {noun: json.loads(coord("--url", url, "-o", "json", noun, "ls").stdout) for noun in ("locks", "topic", "sessions")}
    assert lock in [row["name"] for row in listed["locks"]["locks"]]
    assert "/shop/orders" in [row["name"] for row in listed["topic"]["topics"]]
    assert shops.session.session_id in [row["session"] for row in listed["sessions"]["sessions"]]
    assert {row["token"] for row in listed["sessions"]["sessions"]} == {"shop"}
    assert "mail" not in json.dumps(listed)


def test_namespaced_operator_ends_only_sessions_of_its_own_token(cluster: Cluster) -> None:
    shop = cluster.client("shop")
    shop.wait_connected(TIMEOUT_S)
    assert shop.session.session_id
    with coord_core.Client(cluster.url("shop-operator")) as own:
        own.wait_connected(TIMEOUT_S)
        with pytest.raises(coord_core.PermissionDenied, match="needs the role operate for all namespaces"):
            cluster.client("shop-operator").end_session(shop.session.session_id)
        assert cluster.client("shop-operator").end_session(own.session.session_id or 0)


def test_reader_gets_no_secrets_of_a_message_bus(cluster: Cluster) -> None:
    """A reader sees the bus's consumers, but not their secrets, with which it could send messages."""
    with cluster.owner.bus("/shop/bus") as bus:
        bus.open("127.0.0.1:0")
        bus.consumer("greet", print)
        metadata = {token: cluster.client(token).group("/shop/bus").members()[0].metadata for token in ("read", "use")}
        secret = station_of(metadata["use"]).secret  # type: ignore[union-attr]
        assert len(secret) == SECRET_BYTES
        assert secret not in metadata["read"]
        assert "greet" in coord("--url", cluster.url("read"), "bus", "ls", "/shop/bus").stdout


def test_subscription_continues_when_another_node_leads(cluster: Cluster) -> None:
    """The new leader knows which access token owns the session."""
    value = cluster.owner.value(cluster.path())
    with cluster.client("read").value(value.path).watch() as watch:
        changes = iter(watch)
        assert next(changes) is None
        move_leadership(cluster, "admin")
        value.set(b"1")
        assert next(changes).value == b"1"


async def test_program_keeps_its_lock_when_it_switches_from_the_cluster_token_to_its_own_access_token(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """During the upgrade of a cluster on which all programs had the cluster's token."""
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 0.02)
    clusters, access, mine = (tmp_path / name for name in ("token", "tokens.toml", "mine"))
    clusters.write_text("new\nold\n")
    access.write_text(f'[shop]\nrole = "use"\nnamespaces = ["/shop"]\nhashes = ["{hash_of("shop")}"]\n')
    mine.write_text("old")
    await nodes.start("n1", init=True, token_file=clusters, access_file=access)
    node = await nodes.leader_after_startup()
    async with coord_core.AsyncClient(f"coord://{node.client_address}/shop?token_file={mine}") as client:
        grant = await client.lock("/l").acquire()
        assert grant is not None
        states: list[coord_core.SessionState] = []
        client.session.on_state_change(states.append)
        install(mine, "shop")
        install(clusters, "new\n")
        await until_async(lambda: states[-1:] == [coord_core.SessionState.CONNECTED], "a connection with the new token")
        await grant.check()
        assert coord_core.SessionState.LOST not in states
