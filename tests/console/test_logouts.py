"""A logout ends that login, also for a copy of its cookie and at other consoles."""

from pathlib import Path

import pytest

from coord_core.access import Rights, Role
from coord_core.access.entries import hash_of
from coord_core.access.logouts import LOGOUTS_BYTES_MAX, logouts_path
from coord_core.access.rights import refusal
from coord_core.console import logouts
from coord_core.console.visit import Visit
from coord_core.errors import LimitExceeded, PermissionDenied, SessionExpired
from coord_core.protocol.values import ValueDelete, ValueGet, ValueSet
from tests.console.browser import Browser
from tests.support.servers import Nodes
from tests.support.waiting import until_async

TOKENS = {"ops": "operate", "watcher": "read", "probe": "monitor"}


@pytest.fixture
async def settings(nodes: Nodes, tmp_path: Path):
    """The settings of a running node.  Each access token is its own name, and has a namespace."""
    access = tmp_path / "tokens.toml"
    entry = '[{0}]\nrole = "{1}"\nhashes = ["{2}"]\nnamespaces = ["/shop"]\n'
    access.write_text("".join(entry.format(name, role, hash_of(name)) for name, role in TOKENS.items()))
    fields = {"token": "the cluster's", "access_file": access}
    await nodes.cluster("n1", **fields)
    return fields


@pytest.fixture
def shared(settings, open_console, tmp_path: Path):
    """Return a function that opens a browser at another console with the same key."""
    (tmp_path / "secret").write_text("a" * 64)
    return lambda: open_console(secret_file=tmp_path / "secret")


async def log_in(console: Browser, token: str) -> dict[str, str]:
    browser = Browser(console.app)
    await browser.post("/login", {"token": token})
    return browser.cookies


def with_copy(console: Browser, cookies: dict[str, str]) -> Browser:
    browser = Browser(console.app)
    browser.cookies = dict(cookies)
    return browser


async def is_accepted(console: Browser, cookies: dict[str, str]) -> bool:
    return "location" not in (await with_copy(console, cookies).get("/")).headers


@pytest.mark.parametrize("token", TOKENS)
async def test_logout_ends_copies_of_the_cookie_but_no_other_login(settings, open_console, token):
    console = open_console()
    ended, other = await log_in(console, token), await log_in(console, token)
    assert await is_accepted(console, ended)
    await with_copy(console, ended).post("/logout", {})
    assert [await is_accepted(console, each) for each in (ended, other)] == [False, True]
    assert (await with_copy(console, ended).get("/", x_refresh="1")).status == 401
    assert (await with_copy(console, ended).post("/sessions/end?session=1", {})).headers["location"].startswith("/login")


@pytest.mark.parametrize("token", ["ops", "watcher", "the cluster's"])
async def test_logout_holds_at_other_consoles_and_after_a_restart(shared, token, caplog):
    first, second = shared(), shared()
    ended, other = await log_in(first, token), await log_in(first, token)
    assert await is_accepted(second, ended)
    assert (await with_copy(first, ended).post("/logout", {})).headers["location"] == "/login"
    for console in (first, second, shared()):
        assert [await is_accepted(console, each) for each in (ended, other)] == [False, True]
    assert "PermissionDenied" not in caplog.text


async def test_login_that_cannot_record_its_logout_works_at_one_console(shared):
    first = shared()
    cookies = await log_in(first, "probe")
    assert [await is_accepted(console, cookies) for console in (first, shared())] == [True, False]


async def test_login_to_a_cluster_without_tokens_can_end(nodes: Nodes, open_console, tmp_path: Path):
    await nodes.cluster("n1")
    (tmp_path / "secret").write_text("a" * 64)
    first, second = (open_console(secret_file=tmp_path / "secret") for _ in range(2))
    cookies = await log_in(first, "anything")
    assert await is_accepted(second, cookies)
    await with_copy(first, cookies).post("/logout", {})
    assert not await is_accepted(second, cookies)


async def test_logout_in_an_outage_reaches_other_consoles_afterwards(shared, nodes: Nodes, settings, monkeypatch):
    first = shared()
    cookies = await log_in(first, "watcher")
    await nodes.stop("n1")
    monkeypatch.setattr(logouts, "SHARE_TIMEOUT_S", 0.01)
    answer = await with_copy(first, cookies).post("/logout", {})
    assert "as soon as the cluster can store that" in (await first.get(answer.headers["location"])).text
    assert not await is_accepted(first, cookies)
    await nodes.start("n1", **settings)
    await until_async(lambda: not first.app.state.logouts._sharing, "the logout is stored")
    assert not await is_accepted(shared(), cookies)


@pytest.mark.parametrize("error", [LimitExceeded, PermissionDenied, SessionExpired])
async def test_logout_that_the_cluster_refuses_says_so_and_is_stored_later(shared, monkeypatch, error):
    """A full cluster takes no new value, and a leader of the previous release does not allow it."""

    async def refuse(*_):
        raise error("not now")

    first = shared()
    cookies = await log_in(first, "watcher")
    monkeypatch.setattr(logouts, "_RETRY_INTERVAL_S", 0.01)
    with monkeypatch.context() as refusing:
        refusing.setattr(logouts, "_store", refuse)
        refusing.setattr(logouts, "SHARE_TIMEOUT_S", 0.01)
        assert (await with_copy(first, cookies).post("/logout", {})).headers["location"] == "/login?unshared=1"
    await until_async(lambda: not first.app.state.logouts._sharing, "the logout is stored")
    assert not await is_accepted(shared(), cookies)


async def test_ended_login_cannot_act_at_a_console_that_has_missed_the_logout(shared, nodes: Nodes, monkeypatch):
    """Without a leader, pages go by what their console knows.  But an action would wait for the next leader."""
    first, second = shared(), shared()
    cookies = await log_in(first, "ops")
    await with_copy(first, cookies).post("/logout", {})

    async def unanswered(visit, question, *arguments, ask=Visit.ask, **options):
        return () if question == "logouts" else await ask(visit, question, *arguments, **options)

    monkeypatch.setattr(Visit, "ask", unanswered)
    lock = (await first.app.state.clients.of("ops")).lock("/shop/job")
    url = f"/locks/break?name=/shop/job&token={(await lock.acquire()).token}"
    answer = await with_copy(second, cookies).post(url, {"reason": "a test", "when": "force"})
    assert (answer.headers["location"].startswith("/login"), await lock.holder() is not None) == (True, True)


async def test_logouts_of_one_token_end_no_login_of_another(settings, open_console, monkeypatch):
    monkeypatch.setattr(logouts, "ENDED_MAX", 3)
    console = open_console()
    kept, ended = await log_in(console, "ops"), await log_in(console, "ops")
    await with_copy(console, ended).post("/logout", {})
    others = [await log_in(console, "probe") for _ in range(5)]
    for cookies in others:
        await with_copy(console, cookies).post("/logout", {})
    assert [await is_accepted(console, each) for each in (kept, ended, *others)] == [True] + [False] * 6


async def test_console_that_drops_the_list_of_a_token_forgets_no_logout(settings, open_console, monkeypatch):
    monkeypatch.setattr(logouts, "TOKENS_MAX", 1)
    console = open_console()
    logins = [await log_in(console, token) for token in ("ops", "probe", "ops")]
    for cookies in logins[:2]:
        await with_copy(console, cookies).post("/logout", {})
    assert [await is_accepted(console, each) for each in logins] == [False, False, True]


async def test_full_list_ends_older_logins_and_forgets_none(shared, monkeypatch):
    monkeypatch.setattr(logouts, "ENDED_MAX", 2)
    first, second = shared(), shared()
    logins = [await log_in(first, "ops") for _ in range(5)]
    for cookies in logins[1:4]:
        await with_copy(first, cookies).post("/logout", {})
    assert [await is_accepted(second, each) for each in logins] == [False, False, False, False, True]


def test_full_list_fits_into_its_value():
    assert len(str([2**63] * logouts.ENDED_MAX)) <= LOGOUTS_BYTES_MAX


def test_token_may_only_read_and_write_its_own_small_list():
    rights, own = Rights("anna", Role.READ, ("/shop",)), logouts_path("anna", Role.READ)
    assert [refusal(rights, each) for each in (ValueGet(own), ValueSet(own, b"[]", 1_000, 0))] == [None, None]
    foreign = logouts_path("bert", Role.READ)
    others = [ValueGet(foreign), ValueSet(foreign, b""), ValueDelete(own), ValueSet(own, bytes(LOGOUTS_BYTES_MAX + 1))]
    assert all(refusal(rights, each) for each in (*others, ValueSet(own, b"", unless_held="/secret")))
    assert refusal(Rights("anna", Role.MONITOR), ValueGet(own))
    assert refusal(Rights("cluster", Role.USE), ValueSet(logouts_path("cluster", Role.ADMIN), b""))
