"""A process that is forked while another thread computes a cached property can use that property."""

import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from celery import Celery
from celery.local import Proxy
from coord_celery import init_app
from kombu.transport import redis
from kombu.utils.objects import cached_property

pytestmark = [pytest.mark.more, pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")]


class OwnChannel(redis.Channel):
    @cached_property
    def credentials(self):
        return "secret"


@contextmanager
def held_by_another_thread(locks):
    with ThreadPoolExecutor(1) as thread:
        held = ExitStack()
        try:
            list(thread.map(held.enter_context, locks))
            yield
        finally:
            thread.submit(held.close).result()


def succeeds_in_a_fork(function):
    child = multiprocessing.get_context("fork").Process(target=function)
    child.start()
    child.join(45)
    child.kill()
    child.join()
    return child.exitcode == 0


def subclasses_of(base):
    return {base}.union(*map(subclasses_of, type.__subclasses__(base)))


def properties_with_locks():
    """Search all classes, so that the test notices a class that the plugin does not find."""
    attributes = [value for each in subclasses_of(object) for value in vars(each).values()]
    properties = [each for each in attributes if issubclass(type(each), cached_property)]
    return [each for each in properties if each.func.__module__.startswith(("celery.", "coord_celery.", "kombu.", __name__))]


def test_child_publishes_although_a_thread_of_its_parent_held_all_locks(broker_url, redis_client, name):
    app = init_app(Celery("forking", broker=broker_url, set_as_current=False))
    properties = properties_with_locks()
    assert {"amqp", "client", "credentials"} <= {each.attrname for each in properties}

    def publish():
        assert [each.func.__qualname__ for each in properties if not each.lock.acquire(blocking=False)] == []
        app.send_task("any", queue=name)

    with held_by_another_thread([each.lock for each in properties]):
        assert succeeds_in_a_fork(publish)
    assert redis_client.llen(name) == 1


def test_fork_evaluates_no_proxy(monkeypatch):
    init_app(Celery("forking", set_as_current=False))
    evaluated = threading.Event()
    monkeypatch.setattr(redis, "proxy", Proxy(evaluated.set), raising=False)
    monkeypatch.setattr(OwnChannel, "proxy", Proxy(evaluated.set), raising=False)
    evaluated.clear()

    def check():
        assert not evaluated.is_set()

    assert succeeds_in_a_fork(check)
