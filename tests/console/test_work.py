"""The page Work finds what the plugins for Celery and Airflow keep in the cluster."""

import asyncio
import json
import re
import time
from urllib.parse import urlencode

import pytest
from coord_celery.beat.rules import next_due_ms
from coord_celery.cluster.paths import app_path, lock_path
from coord_celery.watching.monitoring.arguments import shown_key

import coord_core
from coord_core import OutgoingMessage
from tests.console.crawling import PageParser
from tests.support.servers import Nodes


def test_next_due_time_is_computed_from_a_stored_schedule():
    assert next_due_ms("every 60", "", 1_000) == 61_000
    assert next_due_ms("crontab 0 4 * * *", "Europe/Berlin", 0) == 3 * 3_600_000  # 1970-01-01 04:00 in Berlin
    assert next_due_ms("relative 0:01:00", "", 0) is None
    assert next_due_ms("every 60 until 2030-01-01", "", 0) is None


@pytest.mark.parametrize("namespace", ["", "/shop"])
async def test_work_page_shows_celery_tasks_and_schedules(nodes: Nodes, open_console, namespace: str):
    """The URL of the console may have no namespace, and that of the app has one."""
    await nodes.cluster("n1")
    browser = open_console()
    now_ms = round(time.time() * 1000)
    async with coord_core.connect_async(nodes.url() + namespace, label="worker") as client:
        await client.lock(lock_path("shop.report", "7"), label="task-1").acquire()
        lot = client.parking(app_path("shop", "waiting"))
        await lot.park(lock_path("shop.report", "7"), "task-2", b"", lock=lock_path("shop.report", "7"))
        await client.election("/celery/beat/shop", label="celery beat").enter()
        row = {"rule": "every 60 since 0", "until_ms": now_ms, "runs": 12, "last_ms": now_ms, "open_ms": []}
        await client.value("/celery/beat/shop/progress/3").set(json.dumps({"every minute": row}).encode())
        events = [
            {"type": "task-received", "uuid": "task-3", "name": "shop.mail", "args": "(4711,)", "hostname": "celery@h1"},
            {"type": "task-failed", "uuid": "task-3", "exception": "ConnectionError()", "hostname": "celery@h1"},
        ]
        await client.topic("/celery/events").publish_all([OutgoingMessage(json.dumps(each).encode()) for each in events])
        page = await browser.get("/work")
        for expected in (f"shop.report {shown_key('7')}", "no worker of its app runs", "failed", "ConnectionError"):
            assert expected in page.text
        for path in ("/", "/work/beat"):
            assert re.search("every minute .* celery beat", (await browser.get(path)).text)
        assert "shop.mail task-3" in (await browser.get(f"/work/tasks?topic={namespace}/celery/events&find=h1")).text
        parked = await browser.get(f"/work/parked?name={namespace}{lot.path}&key={lock_path('shop.report', '7')}")
        assert "task-2" in parked.text


async def test_work_page_shows_airflow_deployments_and_sections(nodes: Nodes, open_console):
    """Between the tasks of a section, no process has its session, so it has no lease."""
    await nodes.cluster("n1")
    browser = open_console()
    section = coord_core.AsyncClient(nodes.url(), label="north: orders.lock", detached=coord_core.Detached("/airflow/4711"))
    await section.lock("/warehouse/orders").acquire()
    session = section.session.session_id
    await section.hand_off(7_200)
    async with coord_core.connect_async(nodes.url(), label="north") as agent:
        await agent.election("/airflow/leader").enter()
        page = await browser.get("/work")
    assert re.search(r"north pid .* runs the DAGs; no other deployment .* north: orders.lock 1 kept for \d h", page.text)
    assert f'href="/locks?q=session%3A{session}"' in page.html
    assert re.search(r"Between two processes.* \d h", (await browser.get("/locks/show?name=/warehouse/orders")).text)


async def test_console_shows_an_airflow_agent_that_is_no_candidate(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    said = "south is no candidate in /airflow/leader: <url> has never answered"
    async with coord_core.connect_async(nodes.url() + "/airflow") as agents:
        for name, metadata in (("north", "north"), ("south", said)):
            await agents.group("/airflow/deployments", label=name).join(metadata.encode())
        browser = open_console()
        first, work = await browser.get("/"), await browser.get("/work")
    assert "An Airflow agent of south cannot lead" in first.text
    assert "of north" not in first.text
    for page in (first, work):
        assert "&lt;url&gt; has never answered" in page.html


@pytest.mark.parametrize("detached", [None, coord_core.Detached("/airflow/4711")])
async def test_first_page_lists_waiting_airflow_tasks(nodes: Nodes, open_console, detached):
    await nodes.cluster("n1")
    label = f"north: orders.load {'my-run' if detached else 'scheduled__2027-01-31T04:00:00+00:00'}"
    async with coord_core.connect_async(nodes.url(), label="backup") as holder:
        lock = holder.lock("/warehouse")
        await lock.acquire()
        task = coord_core.AsyncClient(nodes.url(), label=label, detached=detached)
        waiting = asyncio.ensure_future(task.lock("/warehouse").acquire())
        while not await lock.waiters():  # noqa: ASYNC110 - the cluster has no event for it
            await asyncio.sleep(0.01)
        browser = open_console()
        assert f"1 Airflow task waits for /warehouse {label} has waited" in (await browser.get("/")).text
        assert f"{label} /warehouse" in (await browser.get("/work")).text
    await waiting
    await task.close()


async def test_find_keeps_the_other_choices_of_the_list_of_tasks(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    for last in ("1h", "5m"):  # the list of periods has only the first
        chosen = {"state": "failed", "name": "shop.mail", "sort": "-age", "last": last, "find": "old"}
        page = await open_console().get(f"/work/tasks?{urlencode(chosen)}")
        [form] = [form for form in PageParser("", page.html).forms if form.action == "/work/tasks"]
        assert {name: value for name, value in form.fields.items() if value} == chosen
