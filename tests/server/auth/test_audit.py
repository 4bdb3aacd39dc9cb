"""The audit log: broken locks, membership changes and refusals are each recorded once, and clients cannot forge records."""

import json
import logging
from pathlib import Path

import pytest

import coord_core
from coord_core.access.entries import hash_of
from coord_core.errors import PermissionDenied
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockBroken
from coord_core.protocol.messages import Administer, Refused
from coord_core.protocol.results import Done
from coord_core.server.auth import audit
from coord_core.server.auth.audit import Audit, AuditRecord, audit_line
from coord_core.types import FencingToken
from tests.server.membership import all_vote, ask, id_of
from tests.support.audit_log import records
from tests.support.servers import Nodes, RawClient, hello
from tests.support.waiting import until_async


async def test_broken_lock_is_logged_once_with_path_token_operator_and_reason(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Three nodes apply the entry, but only the leader logs it."""
    caplog.set_level(logging.INFO, "coord.server")
    nodes = Nodes(tmp_path)
    servers = await nodes.cluster("n1", "n2", "n3")
    urls = ",".join(server.client_address for server in servers)
    async with coord_core.AsyncClient(f"coord://{urls}/app", label="alice") as client:
        grant = await client.lock("/l", label="hangs").acquire()
        assert grant is not None
        await client.lock("/l").break_(grant.token, "node h1 is gone", force=True)
        # After this request, all three nodes have applied the earlier entries.
        assert await client.lock("/l").acquire() is not None
    await nodes.stop_all()
    (line,) = [record.getMessage() for record in caplog.records if "audit:" in record.getMessage()]
    for part in ("lock '/app/l' broken", f"token {grant.token}", "alice", "hangs", "reason 'node h1 is gone'"):
        assert part in line


def test_client_text_cannot_forge_an_audit_line() -> None:
    """Labels and reasons are quoted."""
    owner = Owner("h", 1, "x\n2026 audit: nothing happened")
    assert audit_line(LockBroken("/l\n", FencingToken(1), owner, owner, "a\nb")).isprintable()


async def test_members_that_join_and_leave_are_recorded_once(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """Only the leader records them."""
    caplog.set_level(logging.INFO, "coord.audit")
    servers = await nodes.cluster("n1", "n2", "n3")
    added = await nodes.start("n4", join=(servers[0].peer_address,))
    await added.wait_formed()
    await until_async(all_vote(nodes, "n1", "n2", "n3", "n4"), "the new voter")
    assert await ask(nodes, RemoveMember(id_of(servers[0], "n4"))) == Done()
    await until_async(lambda: records(caplog, "member removed"), "the removal")
    changes = [each for each in records(caplog) if each["event"].startswith("member")]
    assert [(each["event"], each["about"], each["address"]) for each in changes] == [
        ("member joined", "n4", added.peer_address),
        ("member removed", "n4", added.peer_address),
    ]


async def test_repeated_refusals_are_recorded_with_their_count(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """However often a client tries, there is one line at first, and then one a minute."""
    (node,) = await nodes.cluster("n1", token="s3cret")
    for _ in range(6):
        client = await RawClient.dial(node.client_address)
        await client.greet(hello(token="gu3ss"))
    (record,) = records(caplog)
    assert {"event": "connection refused", "node": "n1", "reason": "the token was refused", "count": 1}.items() <= record.items()
    assert record["address"].startswith("127.0.0.1:")
    await nodes.stop("n1")
    assert [each["count"] for each in records(caplog)] == [1, 5]
    assert "gu3ss" not in caplog.text


async def test_refusals_of_many_kinds_cannot_fill_the_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "KINDS_MAX", 3)
    monkeypatch.setattr(audit, "PAUSE_S", 0.01)
    log = Audit("n1")
    for number in range(100):
        log.refuse(AuditRecord("request refused", f"token{number % 50}"))
    assert [each["token"] for each in records(caplog)] == ["token0", "token1", "token2", ""]
    await until_async(lambda: not log._repeated, "the end of the pause")
    assert sum(each["count"] for each in records(caplog)) == 100
    assert len(records(caplog)) == 8


def test_texts_of_clients_cannot_forge_a_record(caplog: pytest.LogCaptureFixture) -> None:
    Audit("n1").write_record(AuditRecord("request refused", about="/l\n\u2028\u202e{"))
    (line,) = [record.getMessage() for record in caplog.records]
    assert line.isascii()
    assert line.isprintable()
    assert json.loads(line)["about"] == "/l\n\u2028\u202e{"


async def test_client_that_poses_as_a_node_is_recorded_with_its_token_name(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The client's access token is valid, but not for a node."""
    access = tmp_path / "tokens.toml"
    access.write_text(f'[shop-worker]\nrole = "use"\nhashes = ["{hash_of("w0rker")}"]\n')
    (node,) = await nodes.cluster("n1", token="s3cret", access_file=access)
    client = await RawClient.dial(node.client_address)
    next_message = await client.greet(hello(role="join", token="w0rker"))
    assert isinstance(next_message, Refused)
    assert next_message.message == "the token 'shop-worker' is for clients, but a node needs the cluster's token (token_file)"
    (record,) = records(caplog)
    assert (record["event"], record["token"], record["reason"]) == ("connection refused", "shop-worker", next_message.message)


async def test_operators_and_refused_clients_are_recorded_with_their_tokens(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "coord.audit")
    access = tmp_path / "tokens.toml"
    access.write_text(
        f'[alice]\nrole = "use"\nnamespaces = ["/shop"]\nhashes = ["{hash_of("a")}"]\n'
        f'[on-call]\nrole = "operate"\nhashes = ["{hash_of("o")}"]\n'
    )
    (node,) = await nodes.cluster("n1", token="s3cret", access_file=access)
    url = f"@{node.client_address}"
    async with coord_core.AsyncClient(f"coord://a{url}") as alice, coord_core.AsyncClient(f"coord://o{url}") as operator:
        grant = await alice.lock("/shop/l").acquire()
        assert grant is not None
        for _ in range(3):
            with pytest.raises(PermissionDenied):
                await alice.lock("/mail/l").acquire()
        await operator.lock("/shop/l").break_(grant.token, "it hangs", force=True)
        session = alice.session.session_id
        assert session is not None
        await operator.end_session(session, force=True)
    client = await RawClient.connect_and_greet(node.client_address, token="s3cret")
    client.send_message(Administer(1, TransferLeadership(id_of(node, "n1"))))
    await client.next_message()
    found = [(each["event"], each["token"], each["request"], each["about"]) for each in records(caplog)]
    assert found == [
        ("request refused", "alice", "LockAcquire", "'/mail/l'"),
        ("request taken", "on-call", "LockBreak", "'/shop/l'"),
        ("lock broken", "", "", "'/shop/l'"),
        ("request taken", "on-call", "CloseSession", f"session {session} of token 'alice'"),
        ("request taken", "cluster", "TransferLeadership", "node 'n1'"),
    ]
    assert all(each["address"].startswith("127.0.0.1:") for each in records(caplog) if each["token"])
