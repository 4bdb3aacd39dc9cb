"""A node's HTTP endpoints for probes, load balancers and Prometheus."""

import asyncio
import base64
import re
import ssl
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

import coord_core
from coord_core.config import SnapshotsConfig
from coord_core.errors import NodeError, ProtocolError
from coord_core.health.verdict import judge_own
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.messages import Refused
from coord_core.protocol.pending import PendingCall, PutCall
from coord_core.protocol.topics import TopicCommit, TopicPublish
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.replica import Replica
from coord_core.server.monitoring import monitor
from coord_core.server.monitoring.report import readiness, summary
from coord_core.server.monitoring.view import KINDS, PageView
from tests.server.probes import ANYWHERE, get, metrics
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.authority import Authority
from tests.support.servers import Nodes, RawClient, call, hello
from tests.support.waiting import until_async

ROOT = Path(__file__).parents[3]


async def test_node_is_ready_when_it_belongs_to_a_cluster_that_has_a_leader(nodes: Nodes) -> None:
    """Before that, it is live, and reports which nodes it waits for."""
    first = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    assert await get(first, "/livez") == (200, "ok\n")
    assert await get(first, "/readyz") == (503, "member: forms the cluster, waits for n2\n")
    await nodes.start("n2", join=(first.peer_address,))
    await nodes.leader_after_startup()
    await until_async(lambda: first.progress().leads or first.progress().committed_index, "it has heard how far the log is")
    assert await get(first, "/readyz") == (200, "member: ok\nleader: ok\napplied: ok\ndisk: ok\n")
    await nodes.stop("n2")
    await until_async(lambda: not first.status().leader and first.status().unreached, "no leader")
    status, ready = await get(first, "/readyz")
    assert status == 503
    assert "\nleader: no quorum: 1 of 2 nodes is down or cut off, so nobody can get a lock" in ready
    assert (await metrics(first, kind="no_quorum", level="error", about=""))["coord_findings"] == 1
    assert (await metrics(first))["coord_raft_has_leader"] == 0


async def test_standby_is_ready_but_does_not_lead(tmp_path: Path) -> None:
    """Kubernetes counts it as available, and its clients find the owner.  `/leader` is for clients that can only use the proxy."""
    nodes = Nodes(tmp_path, engine=SharedMemory())
    try:
        owner = await nodes.start("a", http=ANYWHERE)
        await nodes.owner()
        standby = await nodes.start("b", http=ANYWHERE)
        await until_async(lambda: standby.progress().stands_by, "a standby")
        assert await get(standby, "/livez") == (200, "ok\n")
        assert await get(standby, "/readyz") == (200, "standby: ok\n")
        assert await get(standby, "/") == (
            200,
            f"standby: ok\nthis node stands by; the owner is a at {owner.client_address}; see the page of the owner\n",
        )
        assert (await metrics(standby))["coord_formed"] == 1
        assert await get(standby, "/leader") == (503, "does not lead\n")
        assert await get(owner, "/leader") == (200, "leads\n")
    finally:
        await nodes.stop_all()


async def test_all_responses_forbid_caching_and_content_sniffing(nodes: Nodes) -> None:
    """This holds for browsers and proxies, and for error responses, too."""
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    for path in ("/", "/livez", "/readyz", "/leader", "/metrics", "/metrics/topics", "/nothing", " "):
        client = await RawClient.dial(server.http_address)
        client.writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        client.writer.write_eof()
        answer = (await client.raw()).lower()
        assert b"\r\ncache-control: no-store\r\n" in answer, path
        assert b"\r\nx-content-type-options: nosniff\r\n" in answer, path


async def test_absolute_url_as_request_target_is_handled_like_its_path(nodes: Nodes) -> None:
    """Some proxies and probes send it.  The page is still served only if the URL's host is this machine."""
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    for target, status in (
        ("http://any.test/livez", 200),
        ("HTTP://any.test:80/livez?x", 200),
        ("http://any.test/nothing", 404),
        ("http://any.test/", 421),
        ("http://localhost", 200),
    ):
        client = await RawClient.dial(server.http_address)
        client.writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        client.writer.write_eof()
        heard = await client.raw()
        assert heard.startswith(f"HTTP/1.1 {status} ".encode()), target


async def test_node_with_a_leader_but_unknown_lag_is_not_ready(nodes: Nodes) -> None:
    """It may be loading its snapshot, or have just become the leader.  Without a leader, there is no lag."""
    [server] = await nodes.cluster("n1")
    await until_async(lambda: server.progress().leads, "it takes commands")
    report = server.report()
    assert summary(list(readiness(report))) == (True, "member: ok\nleader: ok\napplied: ok\ndisk: ok\n")
    assert report.activity is not None
    status = report.activity.status

    def ready(**fields: Any) -> tuple[bool, str]:
        told = msgspec.structs.replace(status, **fields)
        assert report.activity is not None
        changed = replace(report, activity=replace(report.activity, status=told), verdict=judge_own(told))
        return summary(list(readiness(changed)))

    is_ready, lines = ready(lag="loads its snapshot")
    assert not is_ready
    assert lines.startswith("member: ok\nleader: nobody can get a lock yet: the leader, n1, loads its snapshot.  Try again")
    assert "\napplied: it is not up to date: it loads its snapshot.  If" in lines
    assert lines.endswith("\ndisk: ok\n")
    is_ready, lines = ready(engine="PostgreSQL", disk_hangs_ms=8_000)
    assert not is_ready
    assert "\ndatabase: its database has not answered for 8 seconds.  Check PostgreSQL.  " in lines


async def test_metrics_count_held_locks_and_waiters(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    client = await RawClient.connect_and_greet(server.client_address)
    session = await client.open_session()
    await client.lock(session, 1, "/a")
    await client.lock(session, 2, "/b")
    found = await metrics(server)
    assert (found["coord_sessions"], found["coord_connections"], found["coord_raft_is_leader"]) == (1, 1, 1)
    assert (await metrics(server, kind="lock")) == {"coord_resources": 2, "coord_waiters": 0}
    # Two locks and a session at least, each in a transaction of its own.
    assert found["coord_storage_write_seconds_count"] >= 3
    assert found["coord_raft_commit_seconds_count"] >= 3
    assert found["coord_raft_leader_changes_total"] == 1


async def test_metrics_report_the_used_capacity_and_its_limits(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    assert await metrics(server, kind="values") == {"coord_capacity_used": 0, "coord_capacity_max": 1_000_000}
    client = await RawClient.connect_and_greet(server.client_address)
    session = await client.open_session()
    operations = (ValueSet("/a", b"123"), ValueSet("/b", b"1234"), ValueSet("/c", b"1"), ValueDelete("/c"), TopicPublish("/t", b""))
    for number, operation in enumerate(operations, 1):
        await client.do(call(session, number, operation))
    for kind, used, limit in (
        ("values", 2, 1_000_000),
        ("value_bytes", 7, 256 * 2**20),
        ("paths", 3, 2_000_000),
        ("path_bytes", 6, 256 * 2**20),
        ("topics", 1, 10_000),
    ):
        assert await metrics(server, kind=kind) == {"coord_capacity_used": used, "coord_capacity_max": limit}, kind


async def test_metrics_report_the_messages_of_pending_calls(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    client = await RawClient.connect_and_greet(server.client_address)
    put = PutCall("/key", "/outbox", PendingCall("id", "task", "route", bytes(10_000)), ("app",), delay_ms=1)
    await client.do(call(await client.open_session(), 1, put))
    found = await metrics(server)
    assert found["coord_pending_messages"] == 1
    assert 10_000 < found["coord_pending_bytes"] < 11_000


async def test_topic_metrics_report_consumer_lag(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    client = await RawClient.connect_and_greet(server.client_address)
    session = await client.open_session()
    for number in (1, 2, 3):
        await client.do(call(session, number, TopicPublish("/orders", b"one")))
    await client.do(call(session, 4, TopicCommit("/orders", "billing", 1)))
    _, text = await get(server, "/metrics/topics")
    assert 'coord_topic_messages_total{topic="/orders"} 3.0' in text
    assert 'coord_topic_lag_messages{group="billing",topic="/orders"} 2.0' in text
    assert 'coord_topic_missed_messages{group="billing",topic="/orders"} 0.0' in text


async def test_page_shows_lock_holders_and_escapes_their_labels(nodes: Nodes) -> None:
    """Labels are arbitrary text from clients."""
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    assert await get(server, "/") == (503, "member: forms the cluster, waits for n2\n")
    await nodes.start("n2", join=(server.peer_address,))
    await nodes.leader_after_startup()
    leader = await nodes.leader()
    client = await RawClient.connect_and_greet(leader.client_address)
    session = await client.open_session()
    await client.do(call(session, 1, LockAcquire("/jobs/nightly", 0, Owner("h1", 4711, "<script>"))))
    await until_async(lambda: server.status().applied_index == leader.status().applied_index, "both nodes know it")
    _, page = await get(server, "/")
    assert "<td>/jobs/nightly</td><td>&lt;script&gt; (h1, process 4711)</td>" in page
    assert "the cluster works, but stops if one more of its 2 nodes fails.  Add a node" in page
    await nodes.stop("n2")
    await until_async(lambda: not server.status().leader and server.status().unreached, "no leader")
    _, page = await get(server, "/")
    assert "no quorum: 1 of 2 nodes is down or cut off, so nobody can get a lock here, and programs lose what they hold" in page
    assert "/jobs/nightly" in page


async def test_page_of_a_new_leader_shows_no_lag_for_a_killed_node(nodes: Nodes) -> None:
    """The leader has had no message from that node.  Only a leader knows how long a lock has been held."""
    servers = await nodes.cluster("n1", "n2", "n3", http=ANYWHERE)
    former = await nodes.leader()
    client = await RawClient.connect_and_greet(former.client_address)
    await client.do(call(await client.open_session(), 1, LockAcquire("/a", 0, Owner("h1", 1, "x"))))
    await nodes.stop(former.config.name)
    left = [server for server in servers if server is not former]
    await until_async(lambda: any(server.status().role == "leader" for server in left), "a new leader")
    [leader] = [server for server in left if server.status().role == "leader"]
    await until_async(lambda: former.config.name in leader.status().unreached, "the leader misses the node")
    await until_async(
        lambda: list(leader.status().matched.values()).count(leader.status().last_index) == 2, "the other has everything"
    )
    _, page = await get(leader, "/")
    assert f"<td>{former.client_address}</td><td>unreachable</td><td></td>" in page
    assert "<td>follower</td><td>0</td>" in page
    assert "<th>For</th>" in page
    [follower] = [server for server in left if server is not leader]
    await until_async(lambda: follower.status().applied_index == leader.status().applied_index, "both nodes know the lock")
    _, page = await get(follower, "/")
    assert "<th>For at least</th>" in page


async def test_node_loop_keeps_running_while_a_long_list_is_collected_for_the_page(nodes: Nodes) -> None:
    """Each part of the list takes milliseconds, and lock requests must not wait for all parts."""
    [server] = await nodes.cluster("n1")
    making = asyncio.ensure_future(server.inventory(PageView()))
    turns = 0
    while not making.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns > len(KINDS)


async def test_monitoring_shows_no_locks_while_the_node_loads_its_snapshot(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partly loaded state would look complete: a lock that is held would seem free."""
    [server] = await nodes.cluster("n1", snapshots=SnapshotsConfig(entries=1, trailing_entries=1))
    client = await RawClient.connect_and_greet(server.client_address)
    session = await client.open_session()
    await client.lock(session, 1, "/jobs/nightly")
    await until_async(lambda: server._member_node and server._member_node._loop.status().snapshot_index, "a snapshot")
    await nodes.stop("n1")
    monkeypatch.setattr(Replica, "work", lambda *_: False)
    server = await nodes.start("n1", http=ANYWHERE)
    await until_async(lambda: server.status().leader, "a leader")
    status, shown = await get(server, "/")
    assert status == 503
    assert "\napplied: it is not up to date: it loads its snapshot.  If" in shown
    assert "coord_topics_left_out 1.0" in (await get(server, "/metrics/topics"))[1]
    assert await metrics(server, kind="lock") == {}


async def test_leader_reports_follower_lag_and_reachability(nodes: Nodes) -> None:
    await nodes.cluster("n1", "n2", http=ANYWHERE)
    leader = await nodes.leader()
    [other] = [name for name in nodes.running if name != leader.config.name]
    assert (await metrics(leader, peer=other))["coord_raft_peer_reachable"] == 1
    await nodes.stop(other)
    await until_async(lambda: leader.status().unreached, "the other one cannot be reached")
    assert (await metrics(leader, peer=other))["coord_raft_peer_reachable"] == 0


async def test_active_node_of_a_shared_database_reports_the_number_of_standbys(tmp_path: Path) -> None:
    """They do not have the log, so they cannot lag behind."""
    nodes = Nodes(tmp_path, engine=SharedMemory())
    try:
        await nodes.start("a", http=ANYWHERE)
        owner = await nodes.owner()
        assert (await metrics(owner))["coord_standbys"] == 0
        standby = await nodes.start("b", http=ANYWHERE)
        await until_async(lambda: len(owner.status().members) == 2, "the standby")
        assert (await metrics(owner))["coord_standbys"] == 1
        assert "coord_raft_peer_lag_entries" not in await metrics(owner, peer="b")
        assert "coord_standbys" not in await metrics(standby)
    finally:
        await nodes.stop_all()


async def test_alerts_and_dashboard_use_only_existing_metrics(nodes: Nodes) -> None:
    """A rule with a misspelt metric never fires, and a panel stays empty."""
    [server] = await nodes.cluster("n1", http=ANYWHERE, open_storage=None)
    texts = [(await get(server, page))[1] for page in ("/metrics", "/metrics/topics")]
    told = {family.name for text in texts for family in text_string_to_metric_families(text)}
    queries = "".join((ROOT / "docs" / name).read_text() for name in ("alerts.yml", "dashboard.json"))
    watched = set(re.findall(r"coord_(?!celery_|work_)[a-z_]+", queries))  # the others are the console's
    bare = {re.sub(r"_(total|bucket)$", "", name) for name in watched}
    # Only these two metrics are missing, because this node has neither a certificate nor a shared database.
    assert bare - told == {"coord_tls_certificate_expiry_timestamp_seconds", "coord_standbys"}


async def test_liveness_probe_fails_while_the_node_hangs(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer comes from another thread."""
    monkeypatch.setattr(monitor, "ANSWER_S", 0.05)
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    answers: list[Any] = []
    asking = threading.Thread(target=lambda: answers.append(asyncio.run(get(server, "/livez"))))
    asking.start()
    asking.join()  # this blocks the node's event loop
    assert answers == [(503, "node: has not answered for 0.05 s\n")]


async def test_metrics_require_the_access_token(nodes: Nodes) -> None:
    """Probes need no token, because they have nowhere to keep it."""
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE, token="s3cret")
    assert (await get(server, "/livez"))[0] == 200
    assert await get(server, "/metrics") == (401, "this needs a valid token: Authorization: Bearer TOKEN\n")
    assert (await get(server, "/metrics", Authorization="Bearer s3cre"))[0] == 401
    assert (await get(server, "/metrics", Authorization="Bearer s3cret"))[0] == 200
    as_a_browser_does = base64.b64encode(b"anybody:s3cret").decode()
    assert (await get(server, "/metrics", Authorization=f"Basic {as_a_browser_does}"))[0] == 200
    assert (await get(server, "/metrics", Authorization="Basic s3cret"))[0] == 401


async def test_request_with_a_foreign_host_header_is_refused_on_loopback(nodes: Nodes) -> None:
    """Without a token only this machine has access, but its browser could send a foreign page's requests (DNS rebinding)."""
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    port = server.http_address.rpartition(":")[2]
    for path in ("/", "/metrics", "/metrics/topics"):
        assert (await get(server, path, Host=f"web.example.com:{port}"))[0] == 421
        for own in (f"localhost:{port}", f"[::1]:{port}", "127.0.0.1"):
            assert (await get(server, path, Host=own))[0] == 200


@pytest.mark.parametrize(
    ("said", "heard"),
    [
        (b"GET /other HTTP/1.1\r\nHost: n1\r\n\r\n", b"HTTP/1.1 404 "),
        (b"POST /metrics HTTP/1.1\r\nHost: n1\r\nContent-Length: 0\r\n\r\n", b"HTTP/1.1 405 "),
        (b"GET / HTTP/1.1\r\nX: " + b"x" * 20_000, b"HTTP/1.1 431 "),
        (b"\x16\x03\x01\x02\x00", b"HTTP/1.1 400 "),
    ],
    ids=["unknown page", "unknown method", "endless header", "no HTTP"],
)
async def test_malformed_http_requests_get_a_response_and_do_not_affect_the_node(nodes: Nodes, said: bytes, heard: bytes) -> None:
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    client = await RawClient.dial(server.http_address)
    client.writer.write(said)
    client.writer.write_eof()
    assert (await client.raw()).startswith(heard)
    assert (await get(server, "/livez"))[0] == 200


async def test_idle_http_connections_do_not_block_other_requests(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client that only opens connections would make the probes fail, and a healthy node would be restarted."""
    monkeypatch.setattr(monitor, "CONNECTIONS_MAX", 2)
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    silent = [await RawClient.dial(server.http_address) for _ in range(3)]
    assert await silent[0].raw() == b""
    assert (await get(server, "/livez"))[0] == 200
    assert await silent[1].raw() == b""
    silent[2].writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert (await silent[2].raw()).startswith(b"HTTP/1.1 200")


async def test_unfinished_tls_handshakes_do_not_block_other_requests(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "CONNECTIONS_MAX", 2)
    tls = Authority(tmp_path / "ca").issue("n1")
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE, tls=tls)
    for _ in range(5):
        stranger = await RawClient.dial(server.http_address)
        stranger.writer.write(b"\x16\x03")
    visitor = await RawClient.dial(server.http_address, ssl=ssl.create_default_context(cafile=tls.ca))
    visitor.writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert (await visitor.raw()).startswith(b"HTTP/1.1 200")


async def test_idle_http_connections_are_closed(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "REQUEST_TIMEOUT_S", 0.01)
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    late = await RawClient.dial(server.http_address)
    assert await late.raw() == b""


async def test_coord_client_on_the_monitoring_port_gets_an_explanation(nodes: Nodes) -> None:
    """Otherwise it would wait ten seconds in vain.  The response is in coord's protocol, so older clients show it, too."""
    [server] = await nodes.cluster("n1", http=ANYWHERE)
    client = await RawClient.dial(server.http_address)
    refused = await client.greet(hello())
    assert isinstance(refused, Refused)
    assert "clients use the port of `listen`" in refused.message
    async with coord_core.AsyncClient(f"coord://{server.http_address}") as wrong:
        with pytest.raises(ProtocolError, match="this port is for health and metrics"):
            await wrong.lock("/l").acquire(timeout=60)


async def test_monitoring_address_in_use_is_reported(nodes: Nodes) -> None:
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), http=ANYWHERE)
    with pytest.raises(NodeError, match=f"cannot listen on {server.http_address}"):
        await nodes.start("n2", join=(server.peer_address,), http=server.http_address)
