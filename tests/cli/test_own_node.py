"""Commands on a node use its settings, and the URLs that they print have all nodes and the namespace."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from coord_core.cli import own_node, target
from coord_core.cli.authority import Authority
from coord_core.cli.exits import Exit
from coord_core.cli.settings import Settings
from coord_core.client.url import ClientUrl, parse_url
from coord_core.config import TlsConfig
from coord_core.config.derived import Derived
from coord_core.config.secret import new_secret
from coord_core.server.ports import reserve
from tests.cli.on_a_node import configure, coord, run_here
from tests.support.servers import TIMEOUT_S

pytestmark = pytest.mark.usefixtures("machine")

SECRET = new_secret()


@pytest.fixture
def silent():
    """An address at which nothing answers."""
    with reserve("127.0.0.1") as port:
        yield f"127.0.0.1:{port.getsockname()[1]}"


async def start(nodes):
    return [each.client_address for each in await nodes.cluster("n1", "n2", "n3", secret=(SECRET,))]


def url_of(*addresses):
    return own_node.with_secret(ClientUrl(addresses, "/shop"), Derived(SECRET))


async def completed(url):
    return await asyncio.to_thread(target.with_all_nodes, Settings(timeout=TIMEOUT_S), url)


# --- URLs -------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", ["disks", "database"], indirect=True)
async def test_url_has_the_nodes_that_only_the_cluster_knows(nodes):
    """The new secret is in this node's file, but no node has read it yet."""
    addresses, new = await start(nodes), new_secret()
    configure(listen=(await nodes.leader()).client_address, secret=f"{SECRET},{new}")
    url = parse_url((await coord("-n", "shop", "url")).stdout.strip())
    assert (sorted(url.addresses), url.namespace, url.trust) == (sorted(addresses), "/shop", Derived(new).trust)


async def test_url_keeps_a_member_that_is_down_and_loses_an_address_of_no_member(nodes, silent, capsys):
    addresses, leader = await start(nodes), await nodes.leader()
    await nodes.stop(next(name for name, each in nodes.running.items() if each is not leader))
    assert sorted((await completed(url_of(silent, leader.client_address))).addresses) == sorted(addresses)
    assert silent in capsys.readouterr().err


async def test_url_keeps_nodes_that_have_yet_to_join(nodes, silent, capsys):
    """As after a restore."""
    (node,) = await nodes.cluster("n1", secret=(SECRET,))
    assert await completed(url_of(silent, node.client_address)) == url_of(silent, node.client_address)
    assert silent in capsys.readouterr().err


async def test_url_keeps_other_names_of_the_nodes(nodes):
    addresses = await start(nodes)
    names = [each.replace("127.0.0.1", "localhost") for each in addresses]
    assert await completed(url_of(*names)) == url_of(*names)
    assert await completed(url_of(names[0])) == url_of(names[0], *addresses)


@pytest.mark.parametrize("nodes", ["database"], indirect=True)
async def test_url_of_nodes_on_a_database_keeps_its_load_balancer_and_its_stopped_nodes(nodes, silent, capsys):
    addresses, owner = await start(nodes), (await nodes.leader()).client_address
    assert {*(await completed(url_of(silent, owner))).addresses} == {silent, *addresses}
    balancer = url_of(owner.replace("127.0.0.1", "localhost"))
    assert await completed(balancer) == balancer
    assert "load balancer" in capsys.readouterr().err


async def test_url_stays_as_it_is_with_a_warning_if_the_cluster_cannot_be_asked(silent, capsys):
    for url in (url_of(silent), replace(url_of(silent), token="", token_file="/missing")):
        assert await completed(url) == url
        assert "may lack nodes" in capsys.readouterr().err


async def test_new_secret_of_a_running_cluster_has_a_url_with_its_nodes_and_namespace(nodes, silent):
    addresses = await start(nodes)

    async def made(*words):
        done = await coord("--url", target.format_url(url_of(addresses[0])), "-o", "json", *words)
        url = parse_url(json.loads(done.stdout)["url"])
        return [*url.addresses], url.namespace

    assert await made("init", addresses[0]) == (addresses, "/shop")
    assert await made("-n", "blog", "init", silent) == ([silent], "/blog")
    assert await made("-n", "/", "init", silent) == ([silent], "")
    assert "namespace" in (await coord("--url", "damaged", "init", silent)).stderr


# --- settings ---------------------------------------------------------------------------------------------------------------------


def test_own_file_is_that_of_the_environment_or_the_installed_one(monkeypatch):
    assert own_node.own_config_file() is None
    configure()
    assert own_node.own_config_file() == own_node.CONFIG_FILE
    monkeypatch.setenv("COORD_CONFIG", "/srv/coord.toml")
    assert own_node.own_config_file() == Path("/srv/coord.toml")


async def test_commands_need_no_url_on_a_node_with_its_own_authority(nodes, tmp_path):
    authority, token = Authority(tmp_path), tmp_path / "token"
    authority.found()
    authority.issue("n1", ("127.0.0.1",), renew=False)
    tls = TlsConfig(tmp_path / "n1.pem", tmp_path / "n1.key", tmp_path / "ca.pem")
    (node,) = await nodes.cluster("n1", tls=tls, token_file=token)
    configure(name="n1", listen=node.client_address, token_file=token, tls__cert=tls.cert, tls__key=tls.key, tls__ca=tls.ca)
    await coord("locks", "ls")
    assert (await coord("-n", "shop", "url")).stdout == f"coords://{node.client_address}/shop?token_file={token}&ca={tls.ca}\n"
    assert (await coord("url", "--token-only")).stdout.strip() == token.read_text().strip()
    assert (await coord("tls", "ca")).stdout == tls.ca.read_text()
    for other in ("coord://elsewhere", "coords://elsewhere"):
        assert target.target_of(Settings(other)).url == parse_url(other)


def test_node_without_tls_on_the_default_port_is_reached_by_the_default_url():
    """A container may be unable to reach the address that it advertises."""
    configure(listen=":7400", advertise="outside:17400")
    assert target.target_of(Settings()).url.addresses == ("127.0.0.1:7400", "outside:17400")


def test_hint_names_the_settings_that_cannot_be_used():
    configure(secret_file="/missing")
    assert str(own_node.CONFIG_FILE) in target.default_hint(Settings())


async def test_config_commands_read_the_installed_file_unless_they_are_given_another_node(monkeypatch):
    configure(name="n1", data_dir="/srv/coord", secret_file="/missing")
    monkeypatch.setenv("COORD_SECRET", SECRET)  # the service does not get it
    assert "/missing" in (await coord("config", "check", code=Exit.USAGE)).stderr
    assert "/srv/coord" in (await coord("config", "show", "-o", "plain")).stdout
    assert "/srv/coord" not in (await coord("config", "show", "-o", "plain", "--nodes", "127.0.0.1")).stdout


async def test_backup_and_recover_use_the_directory_and_the_name_of_the_node(nodes, tmp_path):
    def run(*words, code=0):
        done = run_here("-o", "json", *words, code=code)
        return done.stderr if code else json.loads(done.stdout)

    await nodes.cluster("n1")
    await nodes.stop_all()
    file = tmp_path / "backup"
    assert "--from" in run("backup", "save", "--to", file, code=Exit.USAGE)
    configure(name="n1", data_dir=tmp_path / "n1")
    assert run("backup", "save", "--to", file)["node"] == "n1"
    assert "is not empty" in run("recover", "--from", file, code=Exit.USAGE)
    assert "--from" in run("recover", "--to", tmp_path / "new", code=Exit.USAGE)
    configure(name="n2", data_dir="relative")
    assert "relative" in run("recover", "--from", file, code=Exit.USAGE)
    configure(name="n2", data_dir=tmp_path / "n2", engine_fiel="/etc/engine")
    assert "unknown setting" in run("recover", "--from", file, code=Exit.USAGE)
    configure(name="n2", data_dir=tmp_path / "n2")
    assert run("recover", "--from", file)["name"] == "n2"
    assert run("recover", "--from", file, "--to", tmp_path / "staging")["name"] == "n1"


async def test_console_takes_the_certificate_and_the_audit_topic_of_the_node(tmp_path, silent, monkeypatch):
    authority = Authority(tmp_path)
    authority.found()
    authority.issue("n1", ("127.0.0.1",), renew=False)
    configure(listen=silent, audit_topic="/log", tls__cert=tmp_path / "n1.pem", tls__key=tmp_path / "n1.key")
    monkeypatch.setattr("coord_core.console.app.create_app", create_app := Mock())
    monkeypatch.setattr("coord_core.console.serving.serve", serve := Mock())
    await coord("console", "--listen", ":7490")
    assert (create_app.call_args.args[0].addresses, create_app.call_args.kwargs["audit_topic"]) == ((silent,), "/log")
    assert serve.call_args.args[1].tls is not None
    await coord("console", "--audit-topic", "/audit")
    assert create_app.call_args.kwargs["audit_topic"] == "/audit"
