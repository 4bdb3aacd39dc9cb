"""The core's pages say what is so: why a session has ended, who is ahead in a queue, and what is wrong with a node."""

import asyncio
import json
import re

import pytest

import coord_core
from coord_core.console import airflow, rendering, search
from coord_core.protocol.commands import CloseAttachment, CloseSession
from coord_core.server.founding import Founding
from tests.support.servers import Nodes, RawClient
from tests.support.waiting import until_async


async def test_pages_say_whether_an_operator_has_ended_a_session(nodes: Nodes, open_console):
    (server,) = await nodes.cluster("n1")
    raw = await RawClient.connect_and_greet(server.client_address)
    ended, silent = await raw.open_session(1_000), await raw.open_session(1_000)
    await raw.lock(ended, 1, "/job")
    await raw.do(CloseSession(ended.session, gently=True))
    await until_async(lambda: not server.status().sessions, "the end of both sessions")
    await raw.close()
    browser = open_console()
    events = (await browser.get("/events")).text
    assert re.search(rf"Session {ended.session} was ended with /job .{{0,60}} An operator ended it", events)
    assert f"Session {silent.session} has expired" in events
    assert events.count("not renewed") == 1
    assert "How it endedAn operator ended its session." in (await browser.get("/locks/show?name=/job")).text


@pytest.mark.parametrize("end", ["force", "close", "leave"])
async def test_events_have_a_session_that_an_operator_ended_before_it_could_expire(nodes: Nodes, open_console, end):
    (server,) = await nodes.cluster("n1")
    raw = await RawClient.connect_and_greet(server.client_address)
    ended, closed = await raw.open_session(60_000), await raw.open_session(60_000)
    await raw.lock(ended, 1, "/job")
    await raw.do(CloseSession(closed.session))
    if end != "force":
        await raw.do(CloseSession(ended.session, gently=True))
        await raw.do(CloseSession(ended.session) if end == "close" else CloseAttachment(ended.session, ended.attachment))
    async with coord_core.connect_async(nodes.url()) as operator:
        await operator.end_session(ended.session, force=True)
    await raw.close()
    browser = open_console()
    events = (await browser.get("/events")).text
    assert re.search(rf"Session {ended.session} was ended with /job .{{0,60}} An operator ended it", events)
    assert (events.count(f"Session {ended.session}"), f"Session {closed.session}" in events) == (1, False)
    assert "How it endedAn operator ended its session." in (await browser.get("/locks/show?name=/job")).text
    assert server._stats.sessions_ended["expired"] == 0


async def test_operator_can_end_a_session_at_once_before_machine_version_7(nodes: Nodes):
    await nodes.cluster("n1", hold_version=6)
    async with coord_core.connect_async(nodes.url()) as holder, coord_core.connect_async(nodes.url()) as operator:
        await holder.lock("/job").acquire()
        assert await operator.end_session(holder.session.session_id, force=True)
        assert await operator.lock("/job").holder() is None


async def test_events_say_since_when_they_are_known(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    events = (await open_console().get("/events")).text
    assert "n1 has started" in events
    assert "have not run for longer" in events
    assert "last 3 hours" not in events


async def test_events_keep_the_quotes_of_a_longer_text(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url()) as client:
        for about in ("group 'billing' of '/orders'", "'/job'"):
            await client.topic("/audit").publish(json.dumps({"event": "moved", "node": "n1", "about": about}).encode())
    events = (await open_console().get("/events")).text
    assert "Moved group 'billing' of '/orders'" in events
    assert "Moved /job" in events


async def test_first_waiter_has_nobody_before_it(nodes: Nodes, open_console):
    (server,) = await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url()) as holder, coord_core.connect_async(nodes.url(), label="report") as other:
        await holder.lock("/job").acquire()
        waiting = asyncio.ensure_future(other.lock("/job").acquire())
        await until_async(lambda: server._member_node._loop.census()[1].get("lock"), "a waiter")
        assert 'data-label="before it">0<' in (await open_console().get("/locks?q=report")).html
        waiting.cancel()


@pytest.mark.more
async def test_dead_node_is_one_finding_in_plain_words(nodes: Nodes, open_console):
    await nodes.cluster("n1", "n2", "n3")
    browser = open_console()
    await nodes.stop("n3")
    await nodes.leader()
    await until_async(lambda: all("n3" in server.status().unreached for server in nodes.running.values()))
    page = await browser.get("/")
    assert page.html.partition('class="findings"')[2].partition("</ul>")[0].count("<li>") == 1
    assert all(server.status().unreached["n3"].endswith(": Connection refused") for server in nodes.running.values())


async def test_count_of_airflow_tasks_says_that_it_is_from_a_part_of_the_queue(nodes: Nodes, open_console, monkeypatch):
    monkeypatch.setattr(airflow, "_WAITERS_MAX", 1)
    (server,) = await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url()) as client:
        await client.lock("/job").acquire()
        waits = [asyncio.ensure_future(client.lock("/job", label=f"dag.task manual__{each}").acquire()) for each in "ab"]
        await until_async(lambda: server._member_node._loop.census()[1].get("lock") == 2, "two waiters")
        assert "At least 1 Airflow task waits for /job" in (await open_console().get("/")).text
        for each in waits:
            each.cancel()


async def test_longest_queues_say_that_not_all_were_compared(nodes: Nodes, open_console, monkeypatch):
    monkeypatch.setattr(search, "QUEUES_MAX", 1)
    (server,) = await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url()) as holder, coord_core.connect_async(nodes.url()) as other:
        for path in ("/a", "/b"):
            await holder.lock(path).acquire()
        waits = [asyncio.ensure_future(other.lock(path).acquire()) for path in ("/a", "/b")]
        await until_async(lambda: server._member_node._loop.census()[1].get("lock") == 2, "two waiters")
        for path in ("/", "/locks"):
            assert "a longer one may be missing" in (await open_console().get(path)).text
        for each in waits:
            each.cancel()


async def test_first_start_of_a_cluster_is_no_error(nodes: Nodes, open_console):
    await nodes.start("n1", init=True, founders=("n1",), founding=Founding(3_600, skips_old_tokens=False))
    browser = open_console()
    for path in ("/", "/events", "/locks"):
        page = await browser.get(path)
        assert "The new cluster is starting" in page.text
        assert "headline notice" in page.html


def test_start_of_an_age_does_not_move_while_old_data_is_shown():
    def start() -> str:
        return re.search('datetime="(....)', rendering.ago(0))[1]

    with rendering.ages_from(400 * 86_400):
        old = start()
    assert old < start()
