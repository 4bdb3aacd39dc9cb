"""A beat's publish hangs: another beat takes over, and nothing is published twice when the publish continues."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import signals
from coord_celery.beat.scheduler import Scheduler

from tests.coord_celery.queued import published
from tests.support.waiting import until

#: A beat catches up with 100 due times at most, so this entry is complete after a stall of up to 50 s.
TICK = {"task": "tests.coord_celery.shop.follow", "schedule": 0.5, "args": [None], "options": {"catch_up": "all"}}


@pytest.fixture
def beats(make_shop):
    """Two beats in this process: the first one leads, and the other one is ready to take over."""
    shop = make_shop(ttl="15")
    shop.app.conf.beat_schedule = {"tick": TICK}
    made = []
    try:
        for number in range(2):
            made.append(Scheduler(shop.app))
            until(lambda: shop.client.election("/celery/beat/shop").leader(), "the first one leads")
            until(
                lambda number=number: len(shop.client.election("/celery/beat/shop").candidates()) == number, "they are candidates"
            )
        until(lambda: [made[0].tick()] and published(shop), "the first one publishes", poll_s=0.05)
        yield shop, *made
    finally:
        for beat in made:
            beat.close()


@pytest.fixture
def before_publish():
    """Call a function before each publish, with the thread that publishes."""
    acts = []
    signals.before_task_publish.connect(lambda **_: [act() for act in acts], weak=False, dispatch_uid="hanging")
    yield acts.append
    signals.before_task_publish.disconnect(dispatch_uid="hanging")


def assert_complete(shop):
    """Assert that every due time was published once."""
    found = published(shop)
    assert list(found) == list(range(min(found), max(found) + 1, 500))
    assert [len(ids) for ids in found.values()] == [1] * len(found)


@pytest.mark.more
def test_redis_that_stops_responding_gets_each_task_once(beats, before_publish, redis_client):
    """Redis is paused while the first beat sends a task, and receives that task when it resumes."""
    shop, first, second = beats
    election, epoch = shop.client.election("/celery/beat/shop"), shop.client.election("/celery/beat/shop").leader().epoch
    server, stopped = redis_client.info("server")["process_id"], threading.Event()

    def stop_server():
        if not stopped.is_set():
            stopped.set()
            os.kill(server, signal.SIGSTOP)

    before_publish(stop_server)
    try:
        until(lambda: [first.tick()] and stopped.is_set(), "the first one sends a task")
        until(lambda: [first.tick()] and election.leader().epoch > epoch, "it lets the other one lead", poll_s=0.05)
        second.tick()
    finally:
        os.kill(server, signal.SIGCONT)
    number = len(published(shop)) + 3
    until(lambda: [first.tick(), second.tick()] and len(published(shop)) >= number, "they publish again", poll_s=0.05)
    assert_complete(shop)


def test_beat_whose_publish_hangs_lets_another_one_lead(beats, before_publish):
    shop, first, second = beats
    hangs, goes_on = threading.Event(), threading.Event()

    def hang():
        if threading.current_thread() is not threading.main_thread():
            first._election._hangs_after_s = 0.0  # detect the hang at once, not after the TTL
            hangs.set()
            assert goes_on.wait(60)

    before_publish(hang)
    with ThreadPoolExecutor(1) as thread:
        ticking = thread.submit(until, lambda: [first.tick()] and hangs.is_set(), "it hangs, and goes on")
        try:
            assert hangs.wait(90)
            number = len(published(shop)) + 3
            until(lambda: [second.tick()] and len(published(shop)) >= number, "the other one publishes", poll_s=0.05)
        finally:
            goes_on.set()
        ticking.result()
    number = len(published(shop)) + 2
    until(lambda: [first.tick(), second.tick()] and len(published(shop)) >= number, "they go on", poll_s=0.05)
    assert_complete(shop)
