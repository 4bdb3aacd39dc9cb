"""What the console says of real tasks: those that run, wait, and have failed."""

import asyncio
import json
from urllib.parse import quote

import pytest

from coord_core.console.app import create_app
from tests.console.browser import Browser
from tests.coord_celery.waiting import until

pytestmark = pytest.mark.xdist_group("celery")

TASKS = "tests.coord_celery.shop"


def read(url, paths):
    """Return the texts of some pages."""

    async def ask():
        app = create_app(url)
        try:
            return [(await Browser(app).get(path)).text for path in paths]
        finally:
            await app.state.answers.close()
            await app.state.clients.close()

    return asyncio.run(ask())


@pytest.mark.more
def test_console_shows_what_tasks_do(make_shop, cluster, name):
    shop = make_shop(SHOP_SETTINGS=json.dumps({"coord_events_topic": "/celery/events"}))
    shop.start_worker("-c", "3")
    gate = shop.gate()
    first = shop.task("in_turn").delay(name, gate)
    shop.run_of(first.id)
    second = shop.task("in_turn").delay(name)
    shop.wait_parked(second)  # Otherwise the other process could be the first to park its task.
    third = shop.task("in_turn").delay(name)
    shop.wait_parked(second, third)
    shop.task("fail").delay("no route to host")
    project = f"/{shop.environment['SHOP_NAMESPACE']}"
    url = f"{cluster.url.rstrip('/')}{project}"
    topic = "topic=/celery/events"
    lock = f'/celery/singleton/{TASKS}.in_turn/name="{name}"/lock'
    until(lambda: "no route to host" in read(url, [f"/work/tasks?{topic}&find=failed"])[0], "the failure is in the history")
    ran, waited = read(url, [f"/work/tasks?{topic}&find={each.id}" for each in (first, second)])
    held, work, queues = read(url, [f"/locks/show?name={quote(lock)}", "/work", "/locks"])
    assert " runs " in ran
    assert " runs " in ran
    assert "waits for its lock" in waited
    # The URL of a console can have the namespace of one app, or none.
    for page in (held, *read(cluster.url, [f"/locks/show?name={project}{quote(lock)}"])):
        assert f"Task {first.id} has had it" in page
        assert "2 wait." in page
        assert page.index(second.id) < page.index(third.id)
    assert f'{TASKS}.in_turn name="{name}"' in work
    assert lock in queues.partition("By name")[0]
    shop.open_gate(gate)
    third.get(timeout=60)
    assert "Free" in read(url, [f"/locks/show?name={quote(lock)}"])[0]
