"""The search finds all that has a page, and says what it has not searched.  `test_pages` has the search for locks."""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest
from coord_celery.cluster.paths import lock_path

import coord_core
from coord_core import AsyncClient
from coord_core.console import parked, plugins, search, search_names
from tests.console.browser import Browser
from tests.console.crawling import PageParser
from tests.support.servers import Nodes

ELECTION, GROUP = "/elections/show?name=%2Fmail%2Fleader", "/groups/show?name=%2Fmail%2Fsenders"
TOPIC, LOT = "/topics/show?name=%2Fmail%2Foutbox", "/work/parked?name=%2Fmail%2Flot"


@pytest.fixture
async def client(nodes: Nodes) -> AsyncIterator[AsyncClient]:
    await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url() + "/shop", label="backup") as client:
        for label in ("first", "second"):
            await client.election("/mail/leader", label=f"{label} candidate").enter()
        await client.group("/mail/senders", label="postman").join()
        await client.topic("/mail/outbox").publish(b"")
        await client.topic("/mail/outbox").seek("billing", "earliest")
        await client.parking("/mail/lot").park("alice", "digest-1", b"", lock="/free")
        yield client


@pytest.fixture
def browser(client: AsyncClient, nodes: Nodes, open_console) -> Browser:
    return open_console(nodes.url() + "/shop")


async def links_for(browser: Browser, text: str) -> set[str]:
    page = await browser.get(f"/locks?q={text}")
    assert page.status == 200
    return {link for link in PageParser("", page.html.partition("<main")[2]).links if not link.startswith("/locks")}


async def test_search_finds_names_and_programs_in_its_namespace(browser: Browser, client: AsyncClient, nodes: Nodes, open_console):
    async with coord_core.connect_async(nodes.url() + "/blog", label="mailer") as other:
        await other.topic("/mail/secret").publish(b"")
        await other.election("/mail/secret-leader").enter()
        for text, expected in {
            "MAIL": {ELECTION, GROUP, TOPIC, LOT},
            "/mail": {ELECTION, GROUP, TOPIC, LOT},
            "/mail/outbox": {TOPIC},
            "first+cand": {ELECTION},
            "second": {ELECTION},
            "postman": {GROUP},
            "billing": {TOPIC},
            "secret": set(),
            "shop": set(),
            f"session:{client.session.session_id}": {ELECTION, GROUP},
        }.items():
            assert await links_for(browser, text) - {"/sessions"} == expected, text
        whole = open_console()
        assert f"/sessions/show?session={other.session.session_id}" in await links_for(whole, "mailer")
        assert "Node n1" in (await whole.get("/locks?q=n1")).text


async def test_search_finds_kinds_of_tasks_and_periodic_tasks(browser: Browser, client: AsyncClient):
    await client.lock(lock_path("shop.report", "7"), label="task-1").acquire()
    await client.election("/celery/beat/shop").enter()
    row = {"rule": "every 60 since 0", "until_ms": 1, "runs": 1, "last_ms": 1, "open_ms": []}
    await client.value("/celery/beat/shop/progress/3").set(json.dumps({"nightly report": row}).encode())
    assert {"/work/kind?name=shop.report", "/work/beat?name=%2Fcelery%2Fbeat%2Fshop"} <= await links_for(browser, "report")


@pytest.mark.parametrize(
    ("module", "bound", "text", "said"),
    [
        (search_names, "SCANNED_MAX", "absent", "did not read all elections, groups, parking lots"),
        (search_names, "OPENED_MAX", "absent", "did not read all candidates, members, consumer groups"),
        (plugins, "MATCHES_MAX", "mail", "More topics match"),
        (parked, "_LOTS_MAX", "absent", "did not read all parked work"),
    ],
)
async def test_search_says_where_it_has_stopped(browser: Browser, monkeypatch, module, bound: str, text: str, said: str):
    monkeypatch.setattr(module, bound, 0)
    page = await browser.get(f"/locks?q={text}")
    assert said in page.text
    assert "Nothing found No" not in page.text


@pytest.mark.parametrize("kind", ["elections", "groups", "topics"])
async def test_filtered_list_keeps_its_filter_and_does_not_claim_to_be_empty(browser: Browser, client: AsyncClient, kind: str):
    make = {"elections": lambda path: client.election(path).enter(), "groups": lambda path: client.group(path).join()}
    create = make.get(kind, lambda path: client.topic(path).create())
    await asyncio.gather(*(create(f"/a/{number:03}") for number in range(search.ROWS + 1)))
    [following] = [link for link in PageParser("", (await browser.get(f"/{kind}?prefix=a/")).html).links if "after=" in link]
    page = await browser.get(following)
    assert [name for name in ("/a/099", "/a/100", "/mail/") if name in page.text] == ["/a/100"]
    assert 'href="/locks?q=box"' in (await browser.get(f"/{kind}?prefix=box")).html


async def test_pages_of_a_parking_lot_reach_every_key_and_count_every_piece(browser: Browser, client: AsyncClient):
    await client.lock("/busy").acquire()
    lot = client.parking("/many")
    await asyncio.gather(*(lot.park(f"key-{number:03}", "one", b"", lock="/other") for number in range(200)))
    await asyncio.gather(*(lot.park("last", str(number), b"", lock="/busy") for number in range(201)))
    [following] = [link for link in PageParser("", (await browser.get("/work/parked?name=/many")).html).links if "after=" in link]
    assert "last /busy 201" in (await browser.get(following)).text
    assert "201 pieces wait for /busy" in (await browser.get("/work/parked?name=/many&key=last")).text


async def test_search_without_a_result_says_that_it_has_not_read_all_locks(browser: Browser, client: AsyncClient, monkeypatch):
    for bound in ("SCANNED_MAX", "_SCAN_BATCH_SIZE"):
        monkeypatch.setattr(search, bound, 1)
    for name in ("/first", "/hidden"):
        await client.lock(name).acquire()
    assert "stopped after 1 lock" in (await browser.get("/locks?q=hidden")).text
