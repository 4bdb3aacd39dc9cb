"""Tasks of one key run in the order in which they have reached a worker: in one pool, and behind a backlog."""

import random
import threading
import time
from types import SimpleNamespace

import pytest
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.cluster.paths import waiting_queue_of
from coord_celery.pool import arrival_order
from coord_celery.pool.arrival_order import ArrivalOrder
from coord_celery.waiting import lost_turns
from coord_celery.waiting.lost_turns import LostTurns

from coord_core.client.jobs import Jobs
from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.queued import dispatch, lock_of, run_next, take
from tests.support.waiting import until


@pytest.mark.parametrize("seed", range(5))
def test_tasks_of_one_key_proceed_in_order_of_arrival(seed, monkeypatch):
    """Four threads take the numbers in order, as a pool does, with random delays.  The ring buffer wraps around many times."""
    monkeypatch.setattr(arrival_order, "_SIZE", 64)
    monkeypatch.setattr(arrival_order, "_FINISHED_UP_TO", 64)
    monkeypatch.setattr(arrival_order, "ARRIVAL_S", 60)
    monkeypatch.setattr(arrival_order, "RESPONSE_TIMEOUT_S", 60)
    order, draw, passed = ArrivalOrder(None), random.Random(seed), []
    jobs = iter([(order.next_number(), draw.choice(["a", "a", "b", "ab"]), draw.random() / 1000) for _ in range(300)])

    def work():
        for number, keys, delay_s in jobs:
            time.sleep(delay_s)
            order.wait(number, *keys)
            passed.extend([(key, number) for key in keys])
            order.finish(number)

    threads = [threading.Thread(target=work) for _ in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert len({number for _, number in passed}) == 300
    assert sorted(passed, key=lambda each: each[0]) == sorted(passed)


def test_task_waits_only_for_earlier_tasks_of_its_key_and_only_until_a_timeout(monkeypatch, tmp_path):
    now_s = [0.0]
    clock = SimpleNamespace(monotonic=lambda: now_s[0], sleep=lambda _: now_s.__setitem__(0, now_s[0] + 0.5))
    monkeypatch.setattr(arrival_order, "time", clock)
    main, child = ArrivalOrder(tmp_path), ArrivalOrder(tmp_path)
    _lost, first, second, third = (main.next_number() for _ in range(4))
    main.wait(first, "a")
    assert now_s == [arrival_order.ARRIVAL_S + 0.5]
    child.wait(second, "b")
    assert now_s == [arrival_order.ARRIVAL_S + 0.5]
    child.wait(third, "a")
    assert now_s == [arrival_order.ARRIVAL_S + arrival_order.RESPONSE_TIMEOUT_S + 1]


@pytest.mark.xdist_group("celery")
@on_both_brokers
def test_pool_processes_keep_the_order_of_the_calls(busy_shop, name):
    results = [busy_shop.task("in_turn").delay(name) for _ in range(15)]
    tokens = [result.get(timeout=60) for result in results]
    assert tokens == sorted(tokens)


@pytest.fixture
def book(app):
    @singleton_task(app, name="book", shared=False, scope="running", unique_on=())
    def book(number):
        book.ran.append(number)

    book.ran = []
    return book


@pytest.mark.parametrize(
    "further",
    [Limit("server", limit=5), Limit("host", limit=5, key="{host}"), Limit("api", rate_limit="100/s", burst=9, key="{host}")],
)
@pytest.mark.parametrize("key", ["{repo}", None])
def test_tasks_of_a_shared_lock_keep_their_order_although_they_have_further_limits(app, key, further):
    repository, ran = Limit("repository", limit=1, key=key), []

    def work(repo, host, number):
        ran.append(number)

    commit = limited_task(app, name="commit", shared=False, limits=[repository])(work)
    push = limited_task(app, name="push", shared=False, limits=[repository, further])(work)
    pull = singleton_task(app, name="pull", shared=False, limits=[repository])(work)
    calls = [commit, commit, commit, push, push, pull, commit, push]
    with app.coord_link.client().lock(repository.path(key and "shop", app)):
        for number, task in enumerate(calls):
            task.delay("shop", "example.com", number)
            run_next(task)
    for _ in calls:
        run_next(app.tasks[dispatch(app).headers["task"]])
    assert ran == [*range(len(calls))]


@pytest.mark.parametrize(
    ("own", "further"),
    [
        ({"limit": 1, "key": "{repo}"}, []),
        ({}, [Limit("branch", limit=1, key="{repo}")]),
        ({}, [Limit("disk", limit=2, cost=2, key="{repo}")]),
        ({}, [Limit("user", rate_limit="100/s", burst=9, key="{user}")]),
    ],
)
def test_tasks_of_a_shared_lock_keep_their_order_although_the_last_one_had_their_further_limit(app, own, further):
    repository, ran = Limit("repository", limit=1, key="{repo}"), []

    def work(repo, user, number):
        ran.append(number)

    commit = limited_task(app, name="commit", shared=False, limits=[repository])(work)
    push = limited_task(app, name="push", shared=False, limits=[repository, *further], **own)(work)
    with app.coord_link.client().lock(repository.path("shop", app)):
        for number, (task, user) in enumerate(zip([push] * 4 + [commit] * 2, "aaabbb", strict=True)):
            task.delay("shop", user, number)
            run_next(task)
    for _ in range(6):
        run_next(app.tasks[dispatch(app).headers["task"]])
    assert ran == [*range(6)]


def test_waiting_task_keeps_its_place_for_a_day_after_it_is_sent_to_the_broker(book, monkeypatch):
    asked, acquire = [], Jobs.acquire
    monkeypatch.setattr(Jobs, "acquire", lambda jobs, job, *more: asked.append(job.wait) or acquire(jobs, job, *more))
    with lock_of(book, 1):
        book.delay(1)
        run_next(book)
    assert asked[-1].grace_ms == 86400_000


@pytest.mark.parametrize("where", ["just sent", "in the queue", "prefetched", "lost"])
def test_dispatcher_skips_a_sent_task_only_if_its_message_is_lost(app, book, monkeypatch, where):
    monkeypatch.setattr(lost_turns, "LOST_S", 600 if where == "just sent" else 0)
    monkeypatch.setattr(LostTurns, "_prefetched_task_names", lambda _: {"book" if where == "prefetched" else "another"})
    with lock_of(book, 1):
        for number in (1, 2):
            book.delay(number)
            run_next(book)
    turns, key = LostTurns(app, app.coord_link.client()), waiting_queue_of(book.coord_options.rules.gate_path("book", "*"))
    turns.record_sent(key, dispatch(app))
    if where != "in the queue":
        take(book)
    turns.check()
    assert len(app.coord_link.client().parking("/celery/apps/app/waiting").waiting(key)) == (where != "lost")


@pytest.mark.more
@on_both_brokers
def test_real_workers_and_brokers_report_whether_they_have_a_message(shop, name):
    turns, queue, gate = LostTurns(shop.app, shop.client), shop.environment["SHOP_QUEUE"], shop.gate()
    assert turns._empty_queues({queue})
    first, _ = (shop.task("in_turn").delay(name, gate) for _ in range(2))
    assert not turns._empty_queues({queue})
    assert not turns._empty_queues({None})
    shop.start_worker("-c", "1")
    shop.run_of(first.id)
    until(lambda: turns._prefetched_task_names() == {shop.task("in_turn").name}, "the worker names what it has prefetched")
    assert turns._empty_queues({queue})
