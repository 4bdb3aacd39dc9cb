"""`coord access`, and what the other commands say about stored access tokens."""

import json
from pathlib import Path

import pytest

from coord_core import AuthenticationFailed, PermissionDenied, connect_async
from coord_core.cli.exits import Exit
from coord_core.client.operators import access
from coord_core.client.url import parse_url
from coord_core.config.derived import Derived
from coord_core.config.secret import new_secret
from coord_core.server.auth import token_watch
from tests.cli.on_a_node import configure, coord
from tests.support.servers import TIMEOUT_S, install
from tests.support.waiting import until_async

pytestmark = pytest.mark.usefixtures("machine")

SECRET = new_secret()


@pytest.fixture
def start(nodes, tmp_path, monkeypatch):
    """Starts a cluster.  COORD_URL names only its first node."""
    monkeypatch.chdir(tmp_path)
    for name in ("_ANSWER_S", "_CONFIRM_S"):
        monkeypatch.setattr(access, name, TIMEOUT_S)

    async def start(count=1, namespace="", **settings):
        servers = await nodes.cluster(*("n1", "n2", "n3")[:count], secret=(SECRET,), **settings)
        # On a database, a standby learns of the other nodes later than the leader.
        await until_async(lambda: all(len(each.status().members) == count for each in servers), "each node knows all members")
        own = Derived(SECRET)
        monkeypatch.setenv("COORD_URL", f"coords://:{own.token}@{servers[0].client_address}{namespace}?trust={own.trust}")
        return servers

    return start


async def add(*words, command="access"):
    return (await coord(command, "add", *words)).stdout.strip()


async def listed():
    rows = json.loads((await coord("access", "ls", "-o", "json")).stdout)["tokens"]
    return {(row["name"], row["source"]): row for row in rows}


@pytest.mark.quick(1, more=1)
@pytest.mark.parametrize("nodes", ["disks", "database"], indirect=True)
async def test_one_command_gives_access_at_all_nodes_and_one_ends_it(start):
    servers = await start(3, "/shop")
    url = await add("anna", "--role", "read")
    assert (set(parse_url(url).addresses), parse_url(url).namespace) == ({each.client_address for each in servers}, "/shop")
    async with connect_async(url) as anna:
        assert len((await anna.status()).answered) == 3
        with pytest.raises(PermissionDenied):
            await anna.value("/x").set(b"1")
        await coord("access", "revoke", "anna")
        assert [type(each.error) for each in (await anna.status()).nodes] == [AuthenticationFailed] * 3
    await coord("access", "revoke", "anna", code=Exit.NOT_FOUND)


@pytest.mark.parametrize(("allowed", "expected"), [(["/mail"], "/mail"), (["/mail", "/shop"], "/shop"), (["/a", "/b"], "")])
async def test_url_has_a_namespace_that_the_token_may_use(start, allowed, expected):
    await start(namespace="/shop")
    for command in ("access", "tokens"):
        url = await add("worker", "--role", "use", *(f"-n{each}" for each in allowed), command=command)
        assert parse_url(url).namespace == expected


async def test_url_that_is_made_on_a_node_says_that_it_has_no_namespace(start, monkeypatch):
    """A program that has one would take other locks with this URL."""
    (node,) = await start()
    monkeypatch.delenv("COORD_URL")
    configure(nodes=node.client_address, secret_file=install(Path("secret"), SECRET))
    assert "has no namespace" in (await coord("access", "add", "worker", "--role", "use")).stderr
    assert "has no namespace" not in (await coord("access", "add", "shop", "--role", "use", "-n", "/shop")).stderr


async def test_token_is_changed_while_its_program_holds_a_lock(start, tmp_path):
    await start()
    async with connect_async(await add("worker", "--role", "use", "--out", "token")) as client, client.lock("/x") as grant:
        await add("worker", "--out", "new")
        row = (await listed())["worker", "cluster"]
        assert (row["tokens"], row["old_clients"], row["added_by"]) == (2, 1, "cluster")
        (tmp_path / "new").replace("token")
        await coord("access", "revoke", "worker", "--old")
        assert (await client.lock("/x").holder()).token == grant.token


async def test_list_shows_use_without_counting_itself_or_writing_to_the_log(start):
    (node,) = await start()
    assert [(await listed())["cluster", "settings"]["last_use"] for _ in range(2)] == [None, None]
    url = await add("anna", "--role", "read")
    index = node.status().last_index
    assert (await listed())["anna", "cluster"]["last_use"] is None
    await coord("--url", url, "status")
    assert [name for (name, _), row in (await listed()).items() if not row["last_use"]] == ["cluster/programs"]
    assert node.status().last_index == index


async def test_file_is_imported_and_retired_while_its_program_holds_a_lock(start, tmp_path, monkeypatch):
    monkeypatch.setattr(token_watch, "PAGE_BYTES_MAX", 1)
    (node,) = await start(access_file=install(tmp_path / "tokens.toml", "# end"))
    urls = {name: await add(name, "--role", "use", command="tokens") for name in ("a", "b", "worker")}
    node._credentials.read()
    async with connect_async(urls["worker"]) as client, client.lock("/x") as grant:
        assert "access file of n1" in (await coord("access", "add", "a", code=Exit.CONFLICT)).stderr
        assert "3 imported" in (await coord("access", "import", "tokens.toml")).stderr
        assert "3 stored already" in (await coord("access", "import", "tokens.toml")).stderr
        assert len(await listed()) == 8
        assert "access file of n1" in (await coord("access", "revoke", "a", code=Exit.CONFLICT)).stderr
        assert "cluster stores it" in (await coord("tokens", "revoke", "b", code=Exit.CONFLICT)).stderr
        await add("worker", "--role", "admin", command="tokens")
        await coord("access", "import", "tokens.toml", code=Exit.CONFLICT)
        install(tmp_path / "tokens.toml", "# end")
        node.read_credentials()
        await until_async(lambda: not node._credentials._tokens.named)
        assert (await client.lock("/x").holder()).token == grant.token
    assert [name for name, _ in await listed()] == ["b", "cluster", "cluster/programs", "worker"]


async def test_tokens_of_a_revoked_administrator_are_listed_for_review(start):
    await start()
    eve = await add("eve", "--role", "admin")
    await coord("--url", eve, "access", "add", "backdoor", "--role", "admin")
    assert "backdoor has 1 token" in (await coord("--url", eve, "access", "revoke", "eve")).stderr


async def test_new_secret_and_restore_list_the_tokens_to_review(start, nodes, tmp_path):
    (node,) = await start()
    token = await add("anna", "--role", "read", "--token-only")
    assert "anna has 1 token" in (await coord("init", node.client_address)).stderr
    await nodes.stop("n1")
    assert "anna has 1 token" in (await coord("recover", "--from", "n1", "--to", "restored")).stderr
    node = await nodes.start("n1", data_dir=tmp_path / "restored", token="another")
    async with connect_async(f"coord://{token}@{node.client_address}") as anna:
        assert await anna.lock("/x").holder() is None


async def test_failed_command_leaves_neither_a_file_nor_a_token(start, tmp_path):
    await start()
    await coord("access", "add", "anna", code=Exit.USAGE)
    await coord("access", "add", "anna", "--role", "read", "--out", "missing/token", code=Exit.FAILED)
    await coord("access", "add", "anna", "--role", "read", "-n", "x" * 600, "--out", "token", code=Exit.FAILED)
    await coord("access", "revoke", "cluster", code=Exit.USAGE)
    assert (len(await listed()), (tmp_path / "token").exists()) == (2, False)
    limited = await add("shop", "--role", "admin", "-n", "/shop")
    await coord("--url", limited, "access", "add", "shop", "-n", "/mail", code=Exit.AUTH)


async def test_cluster_that_asks_for_no_token_gets_none(nodes):
    await nodes.cluster("n1")
    refused = await coord("--url", nodes.url(), "access", "add", "anna", "--role", "read", code=Exit.USAGE)
    assert "everybody has all rights" in refused.stderr


async def test_tokens_command_on_a_node_edits_that_nodes_file_unless_the_directory_has_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    configure(name="n1", data_dir=tmp_path, token="t", access_file=tmp_path / "installed.toml")
    await add("worker", "--role", "use", command="tokens")
    assert "[worker]" in (tmp_path / "installed.toml").read_text()
    (tmp_path / "tokens.toml").touch(exist_ok=False)
    assert "you revoke worker" in (await coord("tokens", "add", "anna", "--role", "read")).stderr
