"""What the console and `celery coord` show about real tasks and workers."""

import json
from urllib.parse import quote

import pytest
from coord_celery import singleton_workflow
from coord_celery.watching.monitoring.arguments import shown_key

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.conftest import end, last_lines
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more


def start(monitored_shop, kind, key=7):
    task_id = monitored_shop.app.tasks[f"monitored.{kind}"].delay(key).id
    until(lambda: task_id in last_lines(monitored_shop), "the task runs")
    return task_id


def page_with(console, path, *texts):
    pages = []

    def has_all():
        pages.append(console.get(path))
        return all(text in pages[-1].text for text in texts)

    try:
        until(has_all, f"{path} has {texts}", poll_s=0.1)
    except AssertionError as error:
        raise AssertionError(f"{error}: {pages[-1:] and pages[-1].text}") from error
    return pages[-1]


@pytest.mark.parametrize("pool", ["prefork", slow("threads")])
def test_pages_show_the_history_of_each_task(monitored_shop, console, pool):
    worker = monitored_shop.start_worker("-c", "5", "-P", pool)
    first = start(monitored_shop, "in_turn")
    second = monitored_shop.app.tasks["monitored.in_turn"].delay(7)
    monitored_shop.wait_parked(second)
    page_with(console, f"/work/task?id={second.id}", "Waiting for its lock", "it is next", f"Held by{first}", "Parked")
    lock = console.get(f"/locks/show?name={quote('/celery/singleton/monitored.in_turn/key=7/lock')}")
    assert f"monitored.in_turn on {worker.name}@localhost has had it" in lock.text
    assert f'href="/work/task?id={second.id}"' in lock.html
    page_with(console, "/", f"The lock of monitored.in_turn ({shown_key('key=7')}) is held: 1 task waits")
    page_with(console, "/work/workers", f"{worker.name}@localhost", f"5 × {pool.removesuffix('s')}")

    end(monitored_shop, first, "succeeded")
    until(lambda: second.id in last_lines(monitored_shop), "its turn comes")
    end(monitored_shop, second.id, "retrying")
    until(lambda: last_lines(monitored_shop)[second.id]["gate"].endswith(".1.gate"), "its retry runs")
    end(monitored_shop, second.id, "failed")
    steps = (
        "Published",
        "Received",
        f"behind {first[:8]}",
        "Started",
        "Retried: ",
        "Received, retry 1",
        "Failed: V",
    )
    page = page_with(
        console, f"/work/task?id={second.id}&show=arguments", "no such key: 7", "Traceback", "keykey=7", "Retries1", *steps
    )
    timeline = page.text.partition("Timeline")[2]
    assert sorted(steps, key=timeline.index) == list(steps)
    page_with(console, "/work/kind?name=monitored.in_turn", "1 failed 1 succeeded", "ValueError", shown_key("key=7"))

    holder = start(monitored_shop, "skipping")
    skipped = monitored_shop.app.tasks["monitored.skipping"].delay(7).id
    page_with(console, f"/work/task?id={skipped}", "Skipped", f"Task in its way{holder}")
    page_with(console, f"/work/task?id={holder}", "Duplicates that it stood for1 call", skipped[:8])

    sharing = [start(monitored_shop, "sharing", key) for key in range(2)]
    monitored_shop.wait_parked(monitored_shop.app.tasks["monitored.sharing"].delay(3))
    page_with(console, "/work/kind?name=monitored.sharing", "2 running 1 waiting", "/crm", "2 of 2 full")
    assert f'href="/work/task?id={sharing[1]}"' in console.get("/locks/show?name=/crm").html
    assert "The limit of /crm is full, 2 of 2: 1 task waits" in invoke(monitored_shop.app, "why")[1]
    listed = [json.loads(line) for line in invoke(monitored_shop.app, "tasks", "--json")[1].splitlines()]
    assert {task["id"]: task["state"] for task in listed} == console.states()
    assert worker.name in invoke(monitored_shop.app, "workers")[1]
    assert second.id in invoke(monitored_shop.app, "tasks", "ValueError", "--state", "failed")[1]


@pytest.mark.parametrize("pool", ["prefork", slow("gevent")])
def test_time_limit_and_failed_workflow_leave_no_task_pending(monitored_shop, console, pool):
    monitored_shop.start_worker("-c", "2", "-P", pool)
    plain = monitored_shop.app.tasks["monitored.plain"]
    limited = plain.apply_async((1,), time_limit=0.3).id
    workflow = singleton_workflow(plain.si(2).set(task_id="step") | plain.si(3), "nightly").delay().id
    until(lambda: "step" in last_lines(monitored_shop), "the first step runs")
    end(monitored_shop, "step", "failed")
    expected = {limited: "failed", workflow: "failed", "step": "failed"}
    until(lambda: console.states() == expected, "all have ended", poll_s=0.1)
    assert console.states("find=TimeLimitExceeded").keys() == {limited}
    failed = {("runs_total", "failed", "monitored.plain"): 2, ("runs_total", "failed", "coord.workflow"): 1}
    until(lambda: console.metrics().items() >= failed.items(), "the failures are counted", poll_s=0.2)
