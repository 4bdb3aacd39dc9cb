"""`coord init` prints a URL for programs, with the role `use`, and one for administrators."""

import asyncio
import os
import stat
import sys
from dataclasses import replace

import pytest

from coord_core import AsyncClient, Detached
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.cli.settings import Settings
from coord_core.cli.target import target_of
from coord_core.client.token import Token
from coord_core.client.url import parse_url
from coord_core.errors import PermissionDenied
from tests.support.servers import install


@pytest.fixture(autouse=True)
def no_variables(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("COORD_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def coord(capsys):
    """Runs a command, and returns stdout, or stderr if it is expected to fail."""

    async def call(*words, code=Exit.OK):
        found = await asyncio.to_thread(run, ["--timeout", "60s", *words])
        said = capsys.readouterr()
        assert found == code, said.err
        return said.err if code else said.out

    return call


@pytest.fixture
async def made(nodes, coord, request, tmp_path):
    """What `coord init` has printed, for a node that runs."""
    values = dict(line.split("=", 1) for line in (await coord("init", "127.0.0.1:1")).splitlines())
    files = {"access_file": install(tmp_path / "tokens.toml", "# end\n")} if getattr(request, "param", "") == "access file" else {}
    (node,) = await nodes.cluster("n1", secret=(values["COORD_SECRET"],), **files)
    del values["COORD_NODES"]
    return {name: value.replace("127.0.0.1:1", node.client_address) for name, value in values.items()}


def client_of(url, **options):
    return AsyncClient(replace(parse_url(url), ttl_ms=120_000, timeout_ms=60_000), **options)


async def test_url_for_programs_takes_locks_but_does_not_administer(made, coord):
    async with client_of(made["COORD_URL"]) as client, client.lock("/job") as grant:
        with pytest.raises(PermissionDenied, match="COORD_ADMIN_URL"):
            await client.lock("/job").break_(grant.token, "a test")
        for words in (("access", "add", "bob", "--role", "admin"), ("access", "ls"), ("members", "remove", "n1", "--force")):
            assert "COORD_ADMIN_URL" in await coord("--url", made["COORD_URL"], *words, code=Exit.AUTH)
        listed = (await coord("--url", made["COORD_ADMIN_URL"], "-o", "plain", "access", "ls")).splitlines()
    assert [line.split()[:2] for line in listed] == [["cluster", "admin"], ["cluster/programs", "use"]]


@pytest.mark.parametrize("names", [("COORD_URL", "COORD_SECRET"), ("COORD_URL", "COORD_ADMIN_URL"), ("COORD_ADMIN_URL",)])
async def test_commands_take_the_secret_or_the_admin_url_unless_an_option_names_a_url(made, coord, monkeypatch, names):
    for name in names:
        monkeypatch.setenv(name, made[name])
    await coord("access", "ls")
    await coord("--url", made["COORD_URL"], "access", "ls", code=Exit.AUTH)


async def test_admin_url_can_have_the_access_token_of_a_person(made, coord, monkeypatch):
    anna = await coord("--url", made["COORD_ADMIN_URL"], "access", "add", "anna", "--role", "admin")
    monkeypatch.setenv("COORD_URL", made["COORD_URL"])
    monkeypatch.setenv("COORD_ADMIN_URL", anna.strip())
    await coord("access", "ls")


@pytest.mark.parametrize("names", [("COORD_URL", "COORD_SECRET"), ("COORD_URL", "COORD_ADMIN_URL"), ("COORD_ADMIN_URL",)])
async def test_child_of_a_command_gets_the_url_for_programs(made, monkeypatch, names):
    for name in names:
        monkeypatch.setenv(name, made[name])
    target = target_of(Settings(made[names[0]], is_shared_url=True))
    assert target.environment() == {"COORD_URL": made["COORD_URL"]}


async def test_admin_url_of_another_cluster_is_not_used(made, coord, monkeypatch):
    other = dict(line.split("=", 1) for line in (await coord("init", "127.0.0.1:1")).splitlines())
    monkeypatch.setenv("COORD_URL", made["COORD_URL"])
    monkeypatch.setenv("COORD_ADMIN_URL", other["COORD_ADMIN_URL"])
    monkeypatch.setenv("COORD_SECRET", other["COORD_SECRET"])
    assert "This token is for programs" in await coord("access", "ls", code=Exit.AUTH)


async def test_url_command_prints_the_admin_token_only_on_request(made, coord, monkeypatch):
    monkeypatch.setenv("COORD_ADMIN_URL", made["COORD_ADMIN_URL"])
    await coord("url", "--token-only", code=Exit.USAGE)
    for name in ("COORD_URL", "COORD_SECRET"):
        monkeypatch.setenv(name, made[name])
        assert await coord("url", "--token-only") == f"{parse_url(made['COORD_URL']).token}\n"
        assert await coord("url", "--token-only", "--admin") == f"{parse_url(made['COORD_ADMIN_URL']).token}\n"
    assert await coord("url") == f"{made['COORD_URL']}\n"
    assert await coord("url", "--admin") == f"{made['COORD_ADMIN_URL']}\n"


async def test_url_for_programs_is_not_printed_while_a_node_would_refuse_it(made, nodes, coord, monkeypatch):
    monkeypatch.setattr(nodes.running["n1"]._member_node, "_version", "0.9.0")
    for name, value in made.items():
        monkeypatch.setenv(name, value)
    assert "release 0.9.0 on n1" in await coord("url", code=Exit.CONFLICT)
    assert await coord("url", "--admin") == f"{made['COORD_ADMIN_URL']}\n"


def test_refusal_by_an_old_node_says_so_although_a_new_one_has_accepted_the_token():
    assert "release 0.9.0" in Token("use_abc").refused_by("n1", "the token was refused", was_valid=True)


@pytest.mark.parametrize("made", ["own tokens", "stored token", "access file"], indirect=True)
async def test_sessions_continue_between_the_two_tokens(made, coord, request):
    if "stored token" in request.node.name:
        await coord("--url", made["COORD_ADMIN_URL"], "access", "add", "anna", "--role", "read")
    fencing_tokens = set()
    for name in ("COORD_ADMIN_URL", "COORD_URL", "COORD_ADMIN_URL", "COORD_URL"):
        async with client_of(made[name], detached=Detached("/run")) as client:
            fencing_tokens.add((await client.lock("/job").acquire(timeout=0)).token)
            await client.hand_off(hold=600)
    assert len(fencing_tokens) == 1


async def test_url_for_programs_cannot_continue_the_session_of_another_name(made, coord):
    shop = (await coord("--url", made["COORD_ADMIN_URL"], "access", "add", "shop", "--role", "use")).strip()
    async with client_of(shop, detached=Detached("/run")) as owner, owner.lock("/job"):
        with pytest.raises(PermissionDenied):
            async with client_of(made["COORD_URL"], detached=Detached("/run")) as other:
                await other.lock("/job").acquire(timeout=0)


@pytest.mark.parametrize(
    "words",
    [
        ("init", "127.0.0.1:1"),
        ("init", "127.0.0.1:1", "-o", "json"),
        ("url",),
        ("url", "--admin", "--token-only"),
        ("access", "add", "anna", "--role", "read"),
        ("tokens", "add", "anna", "--role", "read", "--token-only"),
    ],
    ids=" ".join,
)
async def test_redirected_secret_is_for_the_owner_only(made, coord, monkeypatch, tmp_path, words):
    for name, value in made.items():
        monkeypatch.setenv(name, value)
    file = tmp_path / "output"
    with file.open("w") as output, monkeypatch.context() as patch:
        file.chmod(0o666)
        patch.setattr(sys, "stdout", output)
        await coord(*words)
    assert file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


async def test_new_token_and_renewed_key_are_for_the_owner_only(coord, tmp_path):
    await coord("tokens", "add", "anna", "--role", "read", "--out", "anna.pem")
    await coord("tls", "init")
    await coord("tls", "client", "shop")
    (tmp_path / "shop.key").chmod(0o644)
    await coord("tls", "client", "shop", "--renew")
    assert {stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("anna.pem", "shop.key", "ca.key", "token")} == {0o600}
