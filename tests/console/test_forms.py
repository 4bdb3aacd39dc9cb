"""A form has a safe default, acts once, keeps the visitor's text, and its notice follows the action to its end."""

import asyncio
import re

import pytest

import coord_core
from coord_core.console import actions, submissions
from coord_core.errors import OutcomeUnknown
from tests.console.browser import Browser, Response
from tests.console.crawling import PageParser
from tests.support.servers import TIMEOUT_S, Nodes
from tests.support.waiting import until_async

SEEK = "/topics/seek?name=/orders&group=billing"


@pytest.fixture
async def client(nodes: Nodes):
    await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url(), label="backup") as client:
        for number in range(5):
            await client.topic("/orders").publish(b"%d" % number)
        await client.topic("/orders").seek("billing", 1)
        yield client


@pytest.fixture
def browser(client, open_console) -> Browser:
    return open_console()


async def fill(browser: Browser, url: str, **fields: str) -> dict[str, str]:
    """Return what a browser sends for a form."""
    return PageParser(url, (await browser.get(url)).html).forms[1].fields | {"reason": "a test", **fields}


async def follow(browser: Browser, answer: Response) -> str:
    assert answer.status == 303, answer.text
    return (await browser.get(answer.headers["location"])).text


async def until_idle(browser: Browser) -> None:
    await until_async(lambda: not browser.app.state.background_tasks, "the action has ended")


async def start_break(browser: Browser, client, monkeypatch, name: str = "/job"):
    """Break a lock whose holder does not stop yet.  Return the lock, and the next page."""
    monkeypatch.setattr(actions, "ACTION_TIMEOUT_S", 0.0)
    lock = client.lock(name)
    url = f"/locks/break?name={name}&token={(await lock.acquire()).token}"
    answer = await browser.post(url, await fill(browser, url))
    async with asyncio.timeout(TIMEOUT_S):
        while (await client._core.lock_state(name, 0)).breaking is None:
            pass
    return lock, await browser.get(answer.headers["location"])


# --- once -------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_id", [True, False])
@pytest.mark.parametrize("consoles", [1, 2])
@pytest.mark.parametrize("action", ["break", "seek", "drop", "end"])
async def test_repeated_form_acts_once_and_each_request_shows_the_success(browser, client, open_console, action, consoles, has_id):
    token = (await client.lock("/job").acquire()).token
    await client.parking("/lot").park("alice", "one", b"", lock="/job")
    url, fields, receipt = {
        "break": (f"/locks/break?name=/job&token={token}", {"when": "force"}, "The lock /job was taken from"),
        "seek": (SEEK, {"to": "2"}, "continues with message 2 of /orders, and skips 1 message."),
        "drop": ("/work/drop?name=/lot&key=alice&id=one", {}, "one was dropped."),
        "end": (f"/sessions/end?session={client.session.session_id}", {"when": "force"}, "has ended. Its programs may work"),
    }[action]
    form = await fill(browser, url, **fields)
    if not has_id:
        del form["form_id"]
    clicks = [browser, Browser(browser.app) if consoles == 1 else open_console()]
    answers = await asyncio.gather(*(each.post(url, form) for each in clicks))
    for each, answer in zip(clicks, answers, strict=True):
        assert receipt in await follow(each, answer)
    await until_idle(clicks[0])
    await until_idle(clicks[1])
    later = open_console()
    assert receipt in await follow(later, await later.post(url, form))
    reader = await later.app.state.clients.of("")
    assert (await reader.topic("/audit").info()).end == 1


@pytest.mark.parametrize("has_id", [True, False])
async def test_new_form_with_the_same_fields_acts_again(browser, client, monkeypatch, has_id):
    monkeypatch.setattr(submissions, "REPEAT_WITHOUT_ID_S", 0)
    for _ in range(2):
        await client.topic("/orders").seek("billing", 1)
        form = await fill(browser, SEEK, to="latest")
        await browser.post(SEEK, form if has_id else form | {"form_id": ""})
        assert await client.topic("/orders").committed("billing") == 5


async def test_refused_form_can_be_sent_again(browser, client):
    url, form = "/work/drop?name=/lot&key=alice&id=one", {"reason": "a test", "form_id": "one"}
    assert (await browser.post(url, form)).status == 409
    await client.lock("/job").acquire()
    await client.parking("/lot").park("alice", "one", b"", lock="/job")
    assert "one was dropped" in await follow(browser, await browser.post(url, form))


async def test_form_acts_once_while_the_cluster_stores_no_receipts(browser, client, monkeypatch):
    async def refuse(*_):
        raise coord_core.errors.LimitExceeded("no room")

    monkeypatch.setattr(submissions.Attempt, "claim", refuse)
    form = await fill(browser, SEEK, to="2")
    assert 'name="unrecorded"' in (await browser.post(SEEK, form)).html
    for _ in range(2):
        assert "skips 1 message" in await follow(browser, await browser.post(SEEK, form | {"unrecorded": "yes"}))


# --- notices ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("consoles", [1, 2])
async def test_notice_waits_with_its_break_and_then_has_the_outcome(browser, client, open_console, monkeypatch, consoles):
    lock, page = await start_break(browser, client, monkeypatch)
    reader = browser if consoles == 1 else open_console()
    reader.cookies = browser.cookies
    assert "An operator has asked the holder to stop" in page.text
    for answer in (page, await reader.get("/sessions"), await reader.get("/sessions", x_refresh="1")):
        assert re.search(r"Waiting for backup .* to stop", answer.text)
    await lock.release()
    await until_idle(browser)
    done = "The lock /job was taken from"
    assert [done in (await reader.get("/sessions")).text for _ in range(2)] == [True, False]
    key = re.search(r'data-key="([^"]+)" data-state="waiting"', page.html)[1]
    assert done in (await reader.get("/locks", x_refresh="1", x_waiting=key)).text, "the tab that still waits"


async def test_page_of_a_lock_does_not_advise_a_break_that_is_waiting(browser, client, monkeypatch):
    _, page = await start_break(browser, client, monkeypatch)
    assert ("or break the lock" in page.text, "It is free when its holder has stopped" in page.text) == (False, True)


async def test_second_action_does_not_replace_a_waiting_notice(browser, client, monkeypatch):
    await start_break(browser, client, monkeypatch, "/one")
    _, page = await start_break(browser, client, monkeypatch, "/two")
    assert re.findall(r"It holds (\S+) until then", page.text) == ["/one", "/two"]


async def test_notice_does_not_wait_for_a_console_that_has_died(browser, client, open_console, monkeypatch):
    monkeypatch.setattr(submissions, "_HEARTBEAT_TTL_S", 0.001)
    monkeypatch.setattr(submissions, "_HEARTBEAT_S", 3_600)
    await start_break(browser, client, monkeypatch)
    other = open_console()
    other.cookies = browser.cookies
    assert "The outcome of “Break the lock” is not known" in (await other.get("/")).text


async def test_notice_follows_a_break_through_an_outage(browser, client, monkeypatch):
    break_, faults = coord_core.AsyncDistributedLock.break_, [OutcomeUnknown("no leader")]

    async def break_without_answer(*arguments, **options):
        await break_(*arguments, **options)
        raise faults.pop()

    monkeypatch.setattr(coord_core.AsyncDistributedLock, "break_", break_without_answer)
    monkeypatch.setattr(actions, "_RETRY_INTERVAL_S", 0)
    url = f"/locks/break?name=/job&token={(await client.lock('/job').acquire()).token}"
    assert "The lock /job was taken from" in await follow(browser, await browser.post(url, await fill(browser, url, when="force")))


async def test_notice_says_that_an_action_has_failed_later(browser, monkeypatch):
    monkeypatch.setattr(actions, "ACTION_TIMEOUT_S", 0.0)
    answer = await browser.post("/work/drop?name=/lot&key=alice&id=one", {"reason": "a test"})
    await until_idle(browser)
    assert "“Drop it” has failed: This piece does not wait any more" in await follow(browser, answer)


@pytest.mark.parametrize("key", ["x", "%2F", "%2F.coord%2Fa", "%ff%00", "%2Forders%2Fa", "/" + "a" * 5_000 + "/b"])
async def test_damaged_key_of_a_notice_is_ignored(browser, key):
    page = await browser.get("/locks", x_refresh="1", x_waiting=key)
    assert (page.status, 'id="receipt"' in page.html) == (200, False)


# --- defaults, receipts and reasons -----------------------------------------------------------------------------------------------


async def test_position_of_a_group_has_no_default(browser, client):
    assert "No choice is safe" in (await browser.get(SEEK)).text
    assert "Make a choice" in (await browser.post(SEEK, await fill(browser, SEEK))).text
    assert await client.topic("/orders").committed("billing") == 1


async def test_receipt_of_a_position_counts_the_messages(browser):
    for to, receipt in (("earliest", "gets 1 message again"), ("1d", "message 0 of /orders, as before"), ("latest", "skips 5")):
        assert receipt in await follow(browser, await browser.post(SEEK, await fill(browser, SEEK, to=to)))


async def test_dead_candidate_is_not_preselected(browser, client, nodes: Nodes):
    epoch = (await client.election("/boss").enter(), await client.election("/boss").leader())[1].epoch
    url = f"/elections/transfer?name=/boss&epoch={epoch}"
    async with coord_core.connect_async(nodes.url(), label="dead") as dead:
        await dead.election("/boss").enter()
        await dead.abandon()
    async with asyncio.timeout(TIMEOUT_S):
        while "No choice is safe" not in (await browser.get(url)).text:
            pass
    assert (await fill(browser, url))["to"] == ""
    async with coord_core.connect_async(nodes.url(), label="live") as live:
        await live.election("/boss").enter()
        assert (await fill(browser, url))["to"] == str((await live.election("/boss").candidates())[1].candidate)


async def test_dead_node_is_not_offered_as_the_next_leader(nodes: Nodes, open_console):
    await nodes.cluster("n1", "n2", "n3")
    browser = open_console()

    async def offered() -> list[str]:
        return re.findall(r"<option[^>]*>(n\d)", (await browser.get("/nodes/lead")).html)

    async with asyncio.timeout(TIMEOUT_S):
        while len(before := await offered()) < 2:
            pass
    await nodes.stop(before[0])
    assert before[0] not in await offered()


async def test_form_says_that_no_other_node_can_lead(nodes: Nodes, open_console, monkeypatch):
    await nodes.cluster("n1", "n2")
    monkeypatch.setattr("coord_core.console.proposals.successors", lambda _: [])
    page = await open_console().get("/nodes/lead")
    assert ("No other node can lead now" in page.text, 'name="reason"' in page.html) == (True, False)


async def test_reason_is_limited_in_bytes_and_stays_in_the_form(browser, client):
    page = await browser.get(SEEK)
    assert ("At most 512 bytes" in page.text, "maxlength" in page.html) == (True, False)
    refused = await browser.post(SEEK, await fill(browser, SEEK, to="latest", reason="ü" * 257))
    assert "it has 514 bytes, and the limit is 512 bytes" in refused.text
    kept = PageParser(SEEK, refused.html).forms[1].fields
    assert (kept["reason"], kept["to"]) == ("ü" * 257, "latest")
    assert (await browser.post(SEEK, kept | {"reason": "ü" * 256})).status == 303


async def test_outdated_form_says_that_nothing_was_done_and_shows_the_reason(browser):
    text = (await browser.post("/locks/break?name=/job&token=1", {"reason": "<my> long story"})).text
    assert all(each in text for each in ("Nothing was done", "not held under the token 1", "<my> long story"))
