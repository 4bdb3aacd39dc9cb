"""Certificates, tokens, clocks, the quorum and releases, as the nodes show them."""

import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from coord_core.access.entries import hash_of
from coord_core.cli.commands.doctor.checks import CHECKS
from coord_core.health import verdict
from coord_core.server import member_node
from coord_core.server.founding import Founding
from tests.cli.commands.doctor.run_checks import examined, failed_checks, findings, passed_texts
from tests.support.authority import Authority
from tests.support.servers import Nodes
from tests.support.waiting import until_async


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


async def test_a_cluster_with_tls_has_no_findings(nodes: Nodes, authority: Authority) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1", hours=24 * 365), token="s3cret")
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={authority.file}")
    # The only finding is that the test's CA certificate expires tomorrow.
    assert failed_checks(facts) == {"tls"}
    assert "ca.pem expires on" in findings(facts, "tls")[0]
    assert "is valid" in passed_texts(facts, "tls")[0]


async def test_a_certificate_of_another_authority_is_described(nodes: Nodes, authority: Authority, tmp_path: Path) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), token="s3cret")
    other = Authority(tmp_path / "theirs")
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={other.file}")
    found = findings(facts, "tls")[0]
    assert "name the file with the cluster's present authority with ?ca=FILE" in found
    assert "That certificate is for 127.0.0.1, valid until" in found
    assert "signed by authority of ours" in found
    assert not findings(facts, "ports"), "the port is not the problem"


async def test_certificate_for_another_host_is_reported_with_its_hosts(nodes: Nodes, authority: Authority) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1", "10.0.0.1"), token="s3cret")
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={authority.file}")
    found = findings(facts, "tls")[0]
    assert "must name the host or address that is used to connect" in found
    assert "That certificate is for 10.0.0.1" in found


async def test_unusable_tls_files_do_not_stop_the_examination(nodes: Nodes, authority: Authority, tmp_path: Path) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), token="s3cret")
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={tmp_path}/missing.pem")
    assert "missing.pem cannot be read: No such file or directory" in findings(facts, "tls")[0]
    assert facts.endpoints[0].is_open


async def test_client_certificate_that_expires_soon_is_a_warning(nodes: Nodes, authority: Authority) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), token="s3cret")
    own = authority.issue("worker", hours=2)
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={authority.file}&cert={own.cert}&key={own.key}")
    assert any(found.startswith(f"{own.cert} expires on") for found in findings(facts, "tls"))


async def test_refused_missing_or_unreadable_token_is_reported(nodes: Nodes, tmp_path: Path) -> None:
    (node,) = await nodes.cluster("n1", token="s3cret")
    address = node.client_address
    refused = findings(await examined(f"coord://0ldsecret@{address}"), "token")
    assert refused[0].startswith(f"{address} refused the token in the client's URL: the node does not know it")
    assert "0ldsecret" not in refused[0]
    assert "this cluster needs a token, and none was given" in findings(await examined(f"coord://{address}"), "token")[0]
    unreadable = await examined(f"coord://{address}", token_file=str(tmp_path / "none"))
    assert "none cannot be read: No such file or directory" in findings(unreadable, "token")[0]
    assert not findings(unreadable, "ports"), "the rest is examined, too"


async def test_unreadable_token_is_not_reported_as_accepted(nodes: Nodes, tmp_path: Path) -> None:
    (node,) = await nodes.cluster("n1")
    facts = await examined(f"coord://{node.client_address}", token_file=str(tmp_path / "none"))
    assert (len(findings(facts, "token")), passed_texts(facts, "token")) == (1, [])


async def test_role_and_namespaces_of_the_token_are_shown(nodes: Nodes, tmp_path: Path) -> None:
    access = tmp_path / "tokens.toml"
    access.write_text(f'[shop]\nrole = "use"\nhashes = ["{hash_of("t")}"]\nnamespaces = ["/shop"]\n')
    (node,) = await nodes.cluster("n1", token="the cluster's", access_file=access)
    facts = await examined(f"coord://t@{node.client_address}/shop/eu")
    assert passed_texts(facts, "token") == ["accepted; it has the role use for /shop"]
    facts = await examined(f"coord://t@{node.client_address}/mail")
    (found,) = findings(facts, "token")
    assert found.startswith("the token 'shop' is for /shop, but the URL's namespace is /mail")
    assert "Use --namespace /shop" in found


async def test_clocks_that_differ_are_a_warning(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    (node,) = await nodes.cluster("n1")
    facts = await examined(f"coord://{node.client_address}")
    assert (findings(facts, "clocks"), passed_texts(facts, "clocks")) == ([], ["within 5 seconds of this machine's"])
    # Add half a minute, because the response time makes the measured difference smaller.
    for ahead_s, said in ((3630, "ahead of"), (-3630, "behind")):
        monkeypatch.setattr(member_node, "time", SimpleNamespace(time=lambda ahead_s=ahead_s: time.time() + ahead_s))
        (found,) = findings(await examined(f"coord://{node.client_address}"), "clocks")
        assert f"(n1) is 1 hour {said} this machine's.  Locks do not depend on it" in found


async def test_nodes_that_are_down_count_against_the_quorum(three_nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes, url = three_nodes, three_nodes.url()
    assert passed_texts(await examined(url), "quorum") == ["3 of 3 nodes are up; 1 more may fail"]

    await nodes.stop("n3")
    await nodes.leader()
    await until_async(lambda: all("n3" in server.status().unreached_ms for server in nodes.running.values()))
    facts = await examined(url)
    assert (len(findings(facts, "ports")), findings(facts, "nodes"), findings(facts, "quorum")) == (1, [], [])
    assert passed_texts(facts, "quorum") == ["2 of 3 nodes are up; no more may fail"]
    monkeypatch.setattr(verdict, "AWAY_MS_MAX", -1)
    assert "n3: no node has reached it for" in findings(facts, "quorum")[0]
    assert "coord members remove n3" in findings(facts, "quorum")[0]

    await nodes.stop("n2")
    facts = await examined(url)
    (found, *_) = findings(facts, "quorum")
    assert (findings(facts, "ports"), found.count("Connection refused")) == ([], 2)
    assert found.startswith("no quorum: 2 of 3 nodes are down or cut off, so nobody can get a lock")


async def test_first_start_of_a_cluster_is_no_error(nodes: Nodes) -> None:
    await nodes.start("n1", init=True, founders=("n1",), founding=Founding(3_600, skips_old_tokens=False))
    facts = await examined(nodes.url())
    (found,) = (each for check in CHECKS.values() for each in check(facts) if isinstance(each, verdict.Finding))
    assert (found.level, "a new cluster waits" in found.what) == (verdict.NOTICE, True)


async def test_node_of_another_cluster_does_not_count_as_a_member(nodes: Nodes) -> None:
    (ours,), (theirs,) = await nodes.cluster("n1"), await nodes.start_cluster("n2")
    await theirs.wait_formed()
    found = findings(await examined(f"coord://{ours.client_address},{theirs.client_address}"), "quorum")
    assert "belongs to another cluster" in found[0]


async def test_node_with_another_token_is_distinguished_from_one_that_is_down(nodes: Nodes) -> None:
    servers = await nodes.cluster("n1", "n2", "n3", token="s3cret")
    url = "coord://s3cret@" + ",".join(server.client_address for server in servers)
    await nodes.stop("n3")
    await nodes.leader()
    await nodes.start("n3", token="0ldsecret")
    facts = await examined(url)
    (found,) = findings(facts, "token")
    assert found.startswith(f"{servers[2].client_address} refuses your token, but other nodes accept it")
    (found,) = findings(facts, "quorum")
    assert found.endswith("Correct n3, as another finding says")


async def test_problems_that_nodes_report_are_shown(nodes: Nodes, authority: Authority) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), token="s3cret")
    facts = await examined(f"coords://s3cret@{node.client_address}?ca={authority.file}")
    assert "n1: its certificate expires on" in findings(facts, "nodes")[0]


async def test_an_unfinished_upgrade_is_a_warning(three_nodes: Nodes) -> None:
    servers = [*three_nodes.running.values()]
    assert not findings(await examined(f"coord://{servers[0].client_address}"), "versions")
    servers[1]._member_node._version = "0.1.0"  # type: ignore[union-attr]
    (found,) = findings(await examined(f"coord://{servers[0].client_address}"), "versions")
    assert "the nodes run different releases" in found
    assert "n2: 0.1.0" in found


async def test_default_url_is_mentioned_if_no_node_responds_there(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as kept:
        kept.bind(("127.0.0.1", 0))
        monkeypatch.setattr("coord_core.cli.target.DEFAULT_URL", f"coord://127.0.0.1:{kept.getsockname()[1]}")
        facts = await examined(None)
    assert "no URL was given, so the default" in findings(facts, "settings")[0]
