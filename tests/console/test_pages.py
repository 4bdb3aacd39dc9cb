"""The content of the pages: with resources in the cluster, with an empty cluster, and without a leader."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from coord_celery.watching.monitoring.arguments import shown_key

import coord_core
from coord_core import AsyncClient
from coord_core.config.model import StorageConfig
from coord_core.console import search as finding
from tests.console.browser import Browser, Response
from tests.support.servers import TIMEOUT_S, Nodes
from tests.support.waiting import until_async

MIB = 1024 * 1024
ALL_PAGES = ("/", "/locks", "/elections", "/groups", "/topics", "/work", "/sessions", "/events")
XSS_NAME = "/jobs/<script>alert(1)</script>\N{RIGHT-TO-LEFT OVERRIDE}"


async def page_with(browser: Browser, path: str, text: str) -> Response:
    """Reload a page until it has the text.  The console caches the responses of the cluster."""
    async with asyncio.timeout(TIMEOUT_S):
        while text not in (page := await browser.get(path)).text:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return page


@pytest.fixture
async def browser(nodes: Nodes, open_console) -> Browser:
    await nodes.cluster("n1")
    return open_console()


@pytest.fixture
async def client(browser: Browser, nodes: Nodes) -> AsyncIterator[AsyncClient]:
    async with coord_core.connect_async(nodes.url(), label="backup") as client:
        yield client


async def test_every_page_renders_for_an_empty_cluster(browser: Browser):
    for path in ALL_PAGES:
        answer = await browser.get(path)
        assert answer.status == 200, path
        assert "Cluster healthy" in answer.text or "only one node" in answer.text, path


async def test_lock_page_shows_holder_waiters_and_how_to_free_the_lock(browser: Browser, client: AsyncClient, nodes: Nodes):
    async with coord_core.connect_async(nodes.url(), label="report") as other, client.lock("/jobs/nightly"):
        waiting = other.lock("/jobs/nightly").acquire(timeout=60)
        task = asyncio.ensure_future(waiting)
        await until_async(lambda: nodes.running["n1"]._member_node._loop.census()[1].get("lock"), "a waiter")
        page = await browser.get("/locks/show?name=/jobs/nightly")
        assert "backup has had it for" in page.text
        assert "1 waits" in page.text
        assert "its lease ends in" in page.text
        assert "A holder that hangs keeps it: stop its process, or break the lock." in page.text
        found = await browser.get("/locks?q=report")
        assert "/jobs/nightly" in found.text
        assert "/jobs/nightly" in (await browser.get("/")).text
        task.cancel()


async def test_lock_page_shows_the_previous_holder(browser: Browser, client: AsyncClient):
    assert "Previous holder None is known" in (await browser.get("/locks/show?name=/jobs/never")).text
    async with client.lock("/jobs/free") as grant:
        pass
    page = await browser.get("/locks/show?name=/jobs/free")
    assert re.search(f"Previous holder Whobackup .* Fencing token{grant.token} .*It released the lock", page.text)
    assert "coord locks why /jobs/free" in page.text
    grant = await client.lock("/jobs/broken").acquire()
    await client.lock("/jobs/broken").break_(grant.token, "it hangs", force=True)
    async with client.lock("/jobs/broken", label="report"):
        page = await browser.get("/locks/show?name=/jobs/broken")
    assert re.search("report has had it .* Previous holder Whobackup .*An operator broke the lock .*it hangs", page.text)


async def test_lock_delay_of_a_celery_task_is_shown_as_its_cooldown(browser: Browser, client: AsyncClient):
    """For the cluster, a cooldown is only a closed lock."""
    for name, is_task in (("/celery/singleton/shop.report/7/lock", True), ("/jobs/import", False)):
        lock = client.lock(name)
        await lock.acquire()
        await lock.release(quarantine=600)
        page = await browser.get(f"/locks/show?name={name}")
        assert "is closed until" in page.text
        assert ("This is the cooldown of the task" in page.text) == is_task


async def test_names_and_labels_are_html_escaped(browser: Browser, client: AsyncClient):
    async with client.lock(XSS_NAME, label="<img src=x onerror=alert(2)>"):
        await client.topic(XSS_NAME + "/topic").publish(b"<b>bold</b>", key="<i>")
        for path in ("/", "/locks", "/sessions", "/topics"):
            page = await browser.get(path)
            assert "<script>alert" not in page.html
            assert "<img" not in page.html
            assert "\N{RIGHT-TO-LEFT OVERRIDE}" not in page.html
        assert r"\u202e" in (await browser.get("/locks")).text


async def test_detail_pages_show_their_resources(browser: Browser, client: AsyncClient):
    """Covers each page that a list links to."""
    await client.topic("/orders").publish(json.dumps({"order": 4711}).encode())
    await client.topic("/orders").seek("billing", "earliest")
    async with client.election("/scheduler").lead():
        member = await client.group("/workers").join(b"queue=mail")
        await client.parking("/mail/lot").park("alice", "digest-1", b"send it", lock="/mail/alice")
        semaphore = client.semaphore("/pool", 3)
        async with semaphore:
            for path, expected in (
                ("/elections/show?name=/scheduler", "backup leads"),
                ("/groups/show?name=/workers", "queue=mail"),
                ("/topics/show?name=/orders", '"order": 4711'),
                ("/topics/show?name=/orders", "billing"),
                ("/topics/show?name=/orders", "If nobody reads for a group, start its consumer"),
                ("/locks/show?name=/pool", "1 of 3 permits"),
                (f"/sessions/show?session={client.session.session_id}", "backup holds"),
                ("/work/parked?name=/mail/lot", "1 piece of work"),
            ):
                page = await browser.get(path)
                assert (page.status, expected in page.text) == (200, True), (path, page.text)
        await member.leave()


async def test_invalid_urls_get_an_error_page(browser: Browser):
    for path, status in (
        ("/locks/show?name=", 400),
        ("/locks/show?name=nightly", 400),
        ("/sessions/show?session=x", 400),
        ("/sessions/show?session=4711", 404),
        ("/topics/show?name=/none", 404),
        ("/nothing", 404),
    ):
        assert (await browser.get(path)).status == status, path


@pytest.mark.more
@pytest.mark.usefixtures("real_timeouts")
async def test_page_shows_stale_data_without_a_leader(browser: Browser, client: AsyncClient, nodes: Nodes):
    await client.lock("/jobs/nightly").acquire()
    await page_with(browser, "/locks", "/jobs/nightly")
    nodes.kill("n1")
    assert "/jobs/nightly" in (await page_with(browser, "/locks", "This is what was known")).text
    assert "The cluster does not answer" in (await browser.get("/groups")).text


@pytest.mark.parametrize("kind", ["semaphore", "read-write lock"])
async def test_search_finds_a_job_that_waits(browser: Browser, client: AsyncClient, nodes: Nodes, kind: str):
    def handle(of: AsyncClient):
        return of.semaphore("/pool", 1) if kind == "semaphore" else of.read_write_lock("/pool").write()

    async with coord_core.connect_async(nodes.url(), label="thumbnails") as other, handle(client):
        task = asyncio.ensure_future(handle(other).acquire())
        async with asyncio.timeout(TIMEOUT_S):
            while not (await client.list_locks(contended=True)).rows:  # noqa: ASYNC110 - only the cluster knows it
                await asyncio.sleep(0.01)
        assert "/pool" in (await browser.get("/locks?q=thumbnails")).text
        task.cancel()


@pytest.mark.parametrize("kind", ["semaphore", "read-write lock"])
async def test_search_finds_every_holder(browser: Browser, client: AsyncClient, nodes: Nodes, kind: str):
    def handle(of: AsyncClient):
        return of.semaphore("/pool", 2) if kind == "semaphore" else of.read_write_lock("/pool").read()

    async with coord_core.connect_async(nodes.url(), label="thumbnails") as other, handle(client), handle(other):
        for text in ("thumbnails", f"session:{other.session.session_id}"):
            assert re.search("/pool .* thumbnails pid .* and 1 more", (await browser.get(f"/locks?q={text}")).text)
        assert "Nothing found" in (await browser.get("/locks?q=nobody")).text


async def test_search_for_a_free_lock_links_to_its_page(browser: Browser):
    assert 'href="/locks/show?name=%2Fjobs%2Fnightly"' in (await browser.get("/locks?q=/jobs/nightly")).html


@pytest.mark.parametrize("fails", [True, False], ids=["query fails", "too many"])
@pytest.mark.parametrize("limit", [1, 2], ids=["waiter", "second holder"])
async def test_search_reports_incomplete_results(
    browser: Browser, client: AsyncClient, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, limit: int, fails: bool
):
    """Otherwise an operator would conclude that the job is not there."""

    async def refuse(*_: object) -> None:
        raise coord_core.Busy("too many queries")

    for name, value in ({"_read_state": refuse} if fails else {"SEARCHED_WAITERS_MAX": 0, "SEARCHED_HOLDERS_MAX": 1}).items():
        monkeypatch.setattr(finding, name, value)
    async with coord_core.connect_async(nodes.url(), label="thumbnails") as other, client.semaphore("/pool", limit):
        task = asyncio.ensure_future(other.semaphore("/pool", limit).acquire())
        async with asyncio.timeout(TIMEOUT_S):
            while sum(row.taken + row.waiters_total for row in (await client.list_locks()).rows) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert "did not read all holders and waiters" in (await browser.get("/locks?q=thumbnails")).text
        task.cancel()


async def test_too_many_searches_are_refused_and_other_pages_still_work(browser: Browser, monkeypatch: pytest.MonkeyPatch):
    running, done = [], asyncio.Event()

    async def slow_search(client: AsyncClient, _plugins: object, text: str) -> finding.SearchResult:
        running.append(text)
        await done.wait()
        return finding.SearchResult(())

    monkeypatch.setattr(finding, "search", slow_search)
    monkeypatch.setattr(finding, "SEARCH_QUEUE_TIMEOUT_S", 0.01)
    first = [asyncio.ensure_future(browser.get(f"/locks?q=job-{number}")) for number in range(finding.SEARCHES_MAX)]
    await until_async(lambda: len(running) == finding.SEARCHES_MAX, "the searches")
    refused = await browser.get("/locks?q=more")
    assert refused.status == 503
    assert "This search has not started yet" in refused.text
    assert 'value="more"' in refused.html
    assert (await browser.get("/locks?q=/jobs/")).status == 200
    done.set()
    assert {page.status for page in await asyncio.gather(*first)} == {200}
    browser.app.state.recent.clear()
    assert "Nothing found" in (await browser.get("/locks?q=more")).text


async def test_full_disk_shows_what_to_do_and_the_largest_topics(nodes: Nodes, open_console, tmp_path: Path):
    await nodes.cluster("n1", open_storage=None, storage=StorageConfig(reserve_bytes=MIB, low_bytes=2 * MIB, quota_bytes=64 * MIB))
    async with coord_core.connect_async(nodes.url()) as client:
        for name, size in (("/a-small", 10), ("/b-large", 10_000)):
            await client.topic(name).publish(bytes(size))
    assert "Largest topics" not in (await open_console().get("/")).text
    with (tmp_path / "n1" / "ballast").open("wb") as ballast:
        ballast.truncate(64 * MIB)
    await until_async(lambda: nodes.running["n1"].status().disk in ("low", "full"), "too little space")
    page = await open_console().get("/")
    assert "storage.quota_bytes" in page.text
    assert re.search("Largest topics .*/b-large .*/a-small", page.text)


async def test_search_finds_a_parked_task(browser: Browser, client: AsyncClient):
    name = "/celery/singleton/shop.report/7/lock"
    async with client.lock(name):
        for task in ("task-a", "task-b"):
            await client.parking("/celery/apps/shop/waiting").park(name, task, b"", lock=name)
        found = await browser.get("/locks?q=task-b")
        assert f"shop.report {shown_key('7')} task-b" in found.text
        assert "waiting for its lock" in found.text
        assert "task-a" not in found.text
        assert 'data-label="waiting"><b>2</b>' in (await browser.get("/locks?q=shop.report")).html


async def test_topics_page_shows_a_lagging_consumer_group_among_many_topics(browser: Browser, client: AsyncClient):
    await asyncio.gather(*(client.topic(f"/orders/{number:03}").publish(b"4711") for number in range(102)))
    await client.topic("/orders/099").seek("billing", "earliest")
    page = await browser.get("/topics")
    assert 'data-label="behind"><b>1</b>' in page.html
    assert 'name="prefix"' in page.html
    for prefix in ("/orders/10", "orders/10"):
        assert "/orders/101" in (await browser.get(f"/topics?prefix={prefix}")).text
    assert "No topic starts with “/mail”" in (await browser.get("/topics?prefix=/mail")).text


@pytest.mark.usefixtures("real_timeouts")
async def test_unreachable_cluster_is_not_shown_as_healthy(browser: Browser, nodes: Nodes):
    await page_with(browser, "/", "The cluster works")
    await nodes.stop("n1")
    page = await page_with(browser, "/", "cluster is not known")
    assert "The cluster works" not in page.text
    assert "Healthy" not in page.text


@pytest.mark.more
@pytest.mark.usefixtures("real_timeouts")
async def test_stale_health_problems_are_not_shown_when_no_node_answers(nodes: Nodes, open_console):
    await nodes.cluster("n1", "n2", "n3")
    browser, new = open_console(), open_console()
    for stopped, expected in ((("n3",), "stops if one more"), (("n1", "n2"), "cluster is not known")):
        for name in stopped:
            await nodes.stop(name)
        page = await page_with(browser, "/", expected)
    assert 'class="findings"' not in page.html
    assert not re.search(r"(127.0.0.1:\d+): \1", (await new.get("/")).text)


async def test_browsers_cache_static_files_only_under_the_url_of_the_current_version(browser: Browser):
    urls = re.findall(r'"(/static/[^"]+)"', (await browser.get("/")).html)
    answers = [await browser.get(url) for url in urls]
    assert {each.headers["content-type"].partition(";")[0] for each in answers} == {"text/css", "text/javascript", "image/svg+xml"}
    assert all("immutable" in each.headers["cache-control"] for each in answers)
    outdated = await browser.get("/static/console.css?v=old")
    assert (outdated.status, "immutable" in outdated.headers.get("cache-control", "")) == (200, False)
    assert (await browser.get("/static/missing.css")).status == 404


async def test_search_finds_parked_work_by_its_id_or_its_lock(browser: Browser, nodes: Nodes):
    """For the name of a lock, it shows only the first piece."""
    ids = ["invoice-1", "invoice-2"]
    async with coord_core.connect_async(nodes.url()) as client, client.lock("/busy"):
        for each in ids:
            await client.parking("/lot").park("alice", each, b"", lock="/busy")
        for text, expected in {
            "VOICE": ids,
            "voice-2": ids[1:],
            "busy": ids[:1],
            "alice": ids[:1],
            "other": [],
            "session:999999": [],
        }.items():
            page = await browser.get(f"/locks?q={text}")
            assert [each for each in ids if each in page.text] == expected, text
