"""The event `task-failed` names the cause, also where Celery's own has the name of billiard's wrapper."""

import json

import pytest
from coord_celery.events.records import decode

from tests.support.tiers import more, slow
from tests.support.waiting import until

TOPIC = "/celery/events"
CAUSES = {
    "fail": "ValueError('fail')",
    "reject": "reject requeue=False",
    "hang": "TimeLimitExceeded(1",
    "die": "WorkerLostError('Worker exited prematurely: signal 9 (SIGKILL)",
    "exit": "WorkerLostError('Worker exited prematurely: exitcode 3",
}


@pytest.mark.parametrize(("pool", "endings"), [more("prefork", list(CAUSES)), slow("threads", ["fail", "reject"])])
def test_event_of_a_failure_names_its_cause(make_shop, pool, endings):
    settings = {"coord_events_topic": TOPIC, "include": ["tests.coord_celery.events.endings"]}
    shop = make_shop(SHOP_SETTINGS=json.dumps(settings))
    worker = shop.start_worker("-P", pool, "-c", "2")
    calls = {shop.app.send_task("end", [how], time_limit=1 if how == "hang" else None).id: how for how in endings}

    def failures():
        events = map(decode, shop.client.topic(TOPIC).read(limit=1_000))
        return [(calls[event["uuid"]], event["exception"]) for event in events if event["type"] == "task-failed"]

    until(lambda: len(dict(failures())) == len(calls), "all tasks have failed")
    worker.stop()
    assert [(how, text) for how, text in failures() if not text.startswith(CAUSES[how])] == []
