"""The cluster decides what an access token may do over HTTP, and which token owns a lease."""

import asyncio
from pathlib import Path

import pytest

from coord_core.access.entries import hash_of
from tests.console.api.calls import call_api
from tests.console.browser import Browser
from tests.support.servers import TIMEOUT_S, Nodes, install

TOKENS = {"worker": "use", "other": "use", "watcher": "read"}


@pytest.fixture
async def program(nodes: Nodes, tmp_path: Path, open_console) -> Browser:
    """A program that uses the console of a cluster that needs access tokens.  Each token is also its name."""
    access = tmp_path / "tokens.toml"
    access.write_text("".join(f'[{name}]\nrole = "{role}"\nhashes = ["{hash_of(name)}"]\n' for name, role in TOKENS.items()))
    await nodes.cluster("n1", token="the cluster's", access_file=access)
    return open_console()


async def test_only_the_access_token_that_took_a_lease_can_use_it(program: Browser):
    status, held = await call_api(program, "POST", "/locks/a", "worker")
    assert status == 200
    lease = f"/locks/a?lease={held['lease']}"
    assert (await call_api(program, "PUT", lease, "other"))[0] == 410
    assert (await call_api(program, "DELETE", lease, "other"))[0] == 403
    assert (await call_api(program, "PUT", lease, "worker"))[0] == 200


async def test_same_idempotency_key_with_another_access_token_is_refused(program: Browser):
    key = {"idempotency-key": "k"}
    assert (await call_api(program, "POST", "/locks/a", "worker", **key))[0] == 200
    assert (await call_api(program, "POST", "/locks/a", "other", **key))[0] == 403


async def test_read_only_access_token_cannot_take_a_lock(program: Browser):
    status, problem = await call_api(program, "POST", "/locks/a", "watcher")
    assert (status, problem["code"]) == (403, "PermissionDenied")
    assert (await call_api(program, "GET", "/locks/a", "watcher"))[0] == 200


async def test_request_without_a_valid_access_token_gets_401(program: Browser):
    for headers in ({}, {"authorization": "Bearer wrong"}, {"authorization": "Basic d29ya2Vy"}):
        status, problem = await call_api(program, "GET", "/locks/a", **headers)
        assert (status, problem["code"]) == (401, "AuthenticationFailed")


async def test_api_ignores_the_login_cookie(program: Browser):
    """Otherwise another website could use it."""
    await program.post("/login", {"token": "worker"})
    assert program.cookies
    assert (await call_api(program, "POST", "/locks/a"))[0] == 401


async def test_other_websites_cannot_use_a_cluster_without_tokens(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    program = open_console()
    assert (await call_api(program, "POST", "/locks/a"))[0] == 200
    assert (await program._send("POST", "/api/v1/locks/b", b"", {"origin": "https://evil.example"})).status == 403


async def test_revoked_token_is_refused(program: Browser, tmp_path: Path):
    await program.post("/login", {"token": "worker"})
    assert (await call_api(program, "POST", "/locks/a", "worker"))[0] == 200
    assert (await program.get("/locks")).status == 200
    install(tmp_path / "tokens.toml", "# end\n")
    async with asyncio.timeout(TIMEOUT_S):
        while (await program.get("/locks")).status != 303:  # noqa: ASYNC110 - the node reads the file every few seconds
            await asyncio.sleep(0.1)
        while (await call_api(program, "GET", "/locks/a", "worker"))[0] != 401:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert (await program.post("/login", {"token": "worker"})).status == 403
