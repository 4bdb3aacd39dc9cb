"""A task in a thread is stopped by an exception, which only its own code gets."""

import asyncio
import logging
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery
from coord_celery import LockLost, SingletonTask
from coord_celery.config.settings import Settings
from coord_celery.pool.shared_state import LossPolicy, StopCause
from coord_celery.pool.stoppable import Stoppable, Stopped, raise_if_stopped
from coord_celery.worker.stopper import Stopper
from pydantic import BaseModel

S = 1_000_000_000


@pytest.fixture
def declare():
    """Return a function that makes a task of a body, and the object that stops it.  The body gets a function that does that."""
    app, made = Celery(set_as_current=False), []

    def declare(body, loss_policy=LossPolicy.ABORT, **options):
        task = app.task(name=f"task{len(made)}", shared=False, lazy=False, **options)(body)
        stoppable = Stoppable(task, "id-1", "key", loss_policy)
        made.append(stoppable)

        def call(*args):
            with stoppable.entered():
                return task(*args or [lambda: stoppable.stop(StopCause.SESSION_NOT_RENEWED, "a reason")])

        return call, stoppable

    yield declare
    for stoppable in made:
        stoppable.close()
    assert not any(sys.monitoring.get_tool(tool) == "coord" and sys.monitoring.get_events(tool) for tool in range(6))


def test_exception_passes_except_exception_and_autoretry_and_lets_the_task_clean_up(declare):
    done = []

    def body(stop):
        try:
            stop()
            done.append("went on")
        except Exception:  # noqa: BLE001
            done.append("caught")
        finally:
            done.append("cleaned up")

    with pytest.raises(Stopped, match="a reason"):
        declare(body, autoretry_for=(Exception,))[0]()
    assert done == ["cleaned up"]


def test_dunder_call_of_a_guarded_class_is_stopped_like_the_body(declare):
    done = []

    class Own(SingletonTask):
        def __call__(self, stop):
            stop()
            done.append("went on")

    def body(stop): ...

    with pytest.raises(Stopped, match="a reason"):
        declare(body, base=Own)[0]()
    assert done == []


def test_loop_without_calls_is_stopped_from_another_thread_and_other_threads_go_on(declare):
    state = {"count": 0, "is_over": False}

    def body(_):
        while not state["is_over"]:
            state["count"] += 1

    call, stoppable = declare(body)
    other, _ = declare(body)
    with ThreadPoolExecutor() as threads:
        stopped, spared = threads.submit(call), threads.submit(other)
        try:
            while not state["count"]:
                time.sleep(0.001)
            stoppable.stop(StopCause.LOCK_TAKEN, "")
            assert isinstance(stopped.exception(60), Stopped)
        finally:
            state["is_over"] = True
        assert spared.exception(60) is None


def test_task_that_swallows_the_exception_gets_it_again(declare):
    def body(stop):
        for _ in range(1000):
            try:
                stop()
                time.sleep(0)
            except BaseException:  # noqa: BLE001, S110
                pass

    with pytest.raises(Stopped):
        declare(body)[0]()


def test_lock_that_the_task_holds_is_released(declare):
    first, second = threading.Lock(), threading.Lock()

    def body(stop):
        with first:
            second.acquire()
            try:
                stop()
            finally:
                second.release()
        time.sleep(0)

    with pytest.raises(Stopped):
        declare(body)[0]()
    assert (first.locked(), second.locked()) == (False, False)


def test_code_that_the_task_shares_with_its_worker_is_not_interrupted(declare):
    done = []

    class Handler(logging.Handler):
        def emit(self, record):
            record.msg()
            done.append("logged")

    logger = logging.Logger("own")  # noqa: LOG001
    logger.addHandler(Handler())

    def body(stop):
        logger.error(stop)
        done.append("went on")

    with pytest.raises(Stopped):
        declare(body)[0]()
    assert done == ["logged"]


def test_stop_after_the_last_call_of_the_body_has_no_effect(declare):
    def body(stop):
        stop()
        return "done"

    call, stoppable = declare(body)
    assert call() == "done"
    with stoppable.entered():
        time.sleep(0)
        raise_if_stopped(has_failed=False)
        with pytest.raises(Stopped):
            raise_if_stopped(has_failed=True)


def test_coroutines_of_the_task_are_stopped(declare):
    async def main(stop):
        asyncio.get_running_loop().call_soon(stop)
        await asyncio.gather(asyncio.sleep(20), asyncio.sleep(20))

    def body(stop):
        asyncio.run(main(stop))

    with pytest.raises(Stopped):
        declare(body)[0]()


def test_task_with_pydantic_is_stopped(declare):
    class Order(BaseModel):
        number: int

    def body(order: Order):
        stoppable.stop(StopCause.LOCK_TAKEN, "")
        time.sleep(0)

    call, stoppable = declare(body, pydantic=True)
    with pytest.raises(Stopped):
        call({"number": 1})


def test_lock_lost_is_raised_once(declare):
    def body(stop):
        try:
            stop()
            time.sleep(0)
        except LockLost as error:
            reason = error.reason
        time.sleep(0)
        return reason

    assert declare(body, LossPolicy.RAISE)[0]() == "the lease is about to end"


@pytest.mark.parametrize(
    ("lease", "now_s", "deadline_s", "needs_session", "cause"),
    [
        ((5, 10 * S), 7, 0, True, StopCause.NONE),
        ((5, 10 * S), 8, 0, True, StopCause.SESSION_NOT_RENEWED),
        ((5, 20 * S), 8, 0, True, StopCause.NONE),
        ((0, 0), 11, 0, True, StopCause.SESSION_NOT_RENEWED),
        ((0, 0), 1, 0, True, StopCause.SESSION_ENDED),
        ((6, 20 * S), 1, 0, True, StopCause.SESSION_ENDED),
        ((0, 0), 11, 12, False, StopCause.NONE),
        ((5, 10 * S), 3, 3, False, StopCause.WORKFLOW_NOT_RENEWED),
    ],
)
def test_task_is_stopped_before_its_lease_ends(declare, lease, now_s, deadline_s, needs_session, cause):
    leases = iter([(5, 10 * S), lease])
    stopper = Stopper(Settings("coord://127.0.0.1:1/?ttl=15s", lease_margin_s=2), lambda: next(leases))

    def body(_): ...

    _, stoppable = declare(body)
    stoppable.deadline_ns, stoppable.needs_session = deadline_s * S, needs_session
    stopper.add(stoppable)
    stopper.enforce(now_s * S)
    assert stoppable.cause is cause
