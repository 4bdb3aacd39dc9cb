"""The page Work finds what the plugins for Celery and Airflow keep in the cluster."""

import json
import re
import time

import pytest
from coord_celery.beat.rules import next_due_ms
from coord_celery.paths import app_path, lock_path, permits_path

import coord_core
from coord_core import OutgoingMessage
from coord_core.console.work import work_at
from tests.server.support import Nodes


@pytest.mark.parametrize("key", ["7", "a/b 50%", ""])
def test_names_of_the_celery_plugin_are_understood(key: str):
    found = work_at(f"/shop{lock_path('shop.report', key)}")
    assert (found.task, found.key, found.part) == ("shop.report", key, "lock")
    assert work_at(permits_path("shop.report", key)).part == "permits"
    assert work_at("/jobs/nightly") is None


def test_next_due_time_of_a_stored_schedule():
    assert next_due_ms("every 60", "", 1_000) == 61_000
    assert next_due_ms("crontab 0 4 * * *", "Europe/Berlin", 0) == 3 * 3_600_000  # 1970-01-01 04:00 in Berlin
    assert next_due_ms("relative 0:01:00", "", 0) is None
    assert next_due_ms("every 60 until 2030-01-01", "", 0) is None


@pytest.mark.parametrize("namespace", ["", "/shop"])
async def test_work_of_celery(nodes: Nodes, open_console, namespace: str):
    """The URL of the console may have no namespace, and that of the app has one."""
    await nodes.cluster("n1")
    browser = open_console(next_due=next_due_ms)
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
        for expected in ("shop.report 7", "nobody: start a worker", "celery beat", "every minute", "failed", "ConnectionError()"):
            assert expected in page.text
        assert "shop.mail (4711,)" in (await browser.get(f"/work/tasks?topic={namespace}/celery/events&find=h1")).text
        parked = await browser.get(f"/work/parked?name={namespace}{lot.path}&key={lock_path('shop.report', '7')}")
        assert "task-2" in parked.text


async def test_work_of_airflow(nodes: Nodes, open_console):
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
