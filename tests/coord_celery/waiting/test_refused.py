"""Waiting tasks that must not run, or cannot, are refused, reported and kept.  The other tasks continue."""

import json
import signal
import threading
from types import SimpleNamespace

import msgspec
import pytest
from celery import Celery
from coord_celery.messages.headers import PARKED_HEADER
from coord_celery.waiting import task_dispatcher
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.refused import RefusedTasks

from tests.coord_celery.command_line import invoke
from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.queued import run_next as run
from tests.support.waiting import until

KEY = "k" * 32
HEADERS = {"task": "tests.coord_celery.shop.follow", "id": "x", PARKED_HEADER: "n ok k"}


def message(headers=HEADERS, **options):
    body = b"[[1], {}, {}]"
    return msgspec.msgpack.encode([body, headers, {"exchange": "", "content_type": "application/json", **options}])


def refused(shop, *arguments):
    code, output = invoke(shop.app, "refused", *arguments)
    assert code == 0, output
    return output.splitlines()


def listed(shop):
    return [json.loads(line) for line in refused(shop, "ls", "--json")]


@pytest.mark.more
@on_both_brokers
def test_damaged_message_stops_neither_the_other_tasks_nor_the_worker(shop):
    """Without the refusal, each of these is lost, stops all waiting tasks, or ends all workers one after the other."""
    queue = shop.environment["SHOP_QUEUE"]
    is_redis = shop.environment["SHOP_BROKER"].startswith("redis")
    nowhere = {"routing_key": f"_kombu.binding.{queue}"} if is_redis else {"exchange": "nowhere", "routing_key": queue}
    damaged = {
        "no message": b"no message",
        "no header": message({"task": "t", "id": "x"}, routing_key=queue),
        "no id": message({"task": HEADERS["task"], PARKED_HEADER: "n ok k"}, routing_key=queue),
        "strange compression": message(routing_key=queue, compression="none that exists"),
        "no queue, tried for ever": message(**nowhere, retry=True),
    }
    worker = shop.start_worker("-c", "1")
    lot = shop.client.parking(parking_path(shop.app))
    for name, content in damaged.items():
        lot.park("broken", name, content, lock="/free")
    with shop.lock("in_turn", 'name="k"'):
        result = shop.task("in_turn").delay("k")
        shop.wait_parked(result)
    assert result.get(timeout=60)
    until(lambda: len(listed(shop)) == len(damaged), "all are refused")
    found = {task["id"]: task["why"] for task in listed(shop)}
    assert found.keys() == damaged.keys()
    assert found["no message"].startswith("it cannot be read: ")
    worker.stop(signal.SIGTERM)
    assert all(f"task {name}, which waited for broken, is refused: " in worker.log.read_text() for name in damaged)


@pytest.mark.more
def test_operator_can_run_a_task_stored_before_signing_was_enabled(shop):
    with shop.lock("in_turn", 'name="k"'):
        first = shop.task("in_turn").delay("k")
        run(shop.task("in_turn"))  # run it in this process, like a worker without a key, which parks the task
        shop.app.conf.coord_signing_key = KEY
        shop.environment["SHOP_SETTINGS"] = json.dumps({"coord_signing_key": KEY})
        shop.start_worker("-c", "1")
        second = shop.task("in_turn").delay("k")
        shop.wait_parked(second)
    assert second.get(timeout=60)
    (task,) = listed(shop)
    assert (task["id"], task["task"], task["why"]) == (first.id, "tests.coord_celery.shop.in_turn", "it is not signed")
    assert task["call"][0] == ["k"]
    assert refused(shop, "run", first.id) == [f"{first.id}: sent to the broker"]
    assert first.get(timeout=60)
    assert [each.task_id for each in shop.runs_of("k")] == [second.id, first.id]
    assert listed(shop) == []


def test_operator_can_drop_refused_tasks(shop):
    lot = shop.client.parking(parking_path(shop.app))
    tasks = RefusedTasks(shop.app, shop.client)
    for name, content in {"a": b"?", "b\n": message(), "c": message()}.items():
        lot.park("k", name, content, lock="/free")
    with lot.consume() as pieces:
        for _ in range(3):
            tasks.add(next(pieces), "a test")
    assert lot.info() is None
    heading, *rows = refused(shop, "ls")
    assert heading.split() == ["ID", "TASK", "CALLBACKS", "SINCE", "WHY"]
    assert [row.split()[0] for row in rows] == ["a", r"b\n", "c"]
    code, output = invoke(shop.app, "refused", "run", "a", "unknown")
    assert code == 1
    assert "a: it cannot be read: " in output
    assert "unknown: there is no refused task with this id" in output
    assert refused(shop, "drop", "c") == ["c: deleted"]
    assert len(tasks) == 2
    assert refused(shop, "drop", "--all") == ["a: deleted", r"b\n: deleted"]
    assert len(refused(shop, "ls")) == 1
    assert refused(shop, "drop", "--all") == ["nothing to do: there is no refused task"]
    assert invoke(shop.app, "refused", "drop")[0] == 2


def test_worker_exits_although_its_dispatcher_hangs(monkeypatch):
    """A library waits for the broker, for ever."""
    answered = threading.Event()
    dispatcher = task_dispatcher.TaskDispatcher(
        Celery("shop", set_as_current=False), SimpleNamespace(dispatcher_client=answered.wait)
    )
    dispatcher.start()
    dispatcher.stop()
    with monkeypatch.context() as changed:
        changed.setattr(task_dispatcher, "STOP_S", 0.05)
        dispatcher.join()
    assert dispatcher._thread.is_alive()
    answered.set()
    dispatcher.join()
    assert not dispatcher._thread.is_alive()
