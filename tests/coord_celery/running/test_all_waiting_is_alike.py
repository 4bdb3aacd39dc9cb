"""For a lock, a limit, a rate, a cooldown or a pause, a task waits in the cluster.  The tasks run in the test's process."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from coord_celery import Limit, SingletonConflict, limited_task, singleton_task
from coord_celery.running import admission, direct_calls
from coord_celery.running.unstarted import abandon, on_revoke_received
from coord_celery.waiting.parking import parking_path

from coord_core import errors
from coord_core.client.jobs import Jobs
from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_next, take

CRM = Limit("crm", limit=2)
TOKENS = Limit("tokens", rate_limit="10/d", burst=10, cost=lambda size: size)


def is_queue_empty(app):
    with app.connection_for_read() as connection:
        return not connection.SimpleQueue(app.conf.task_default_queue).qsize()


@pytest.fixture
def make(app, ran):
    def make(decorator, **options):
        @decorator(app, name="work", shared=False, **options)
        def work(size, padding=""):
            ran.append(size)

        return work

    return make


@pytest.fixture(params=["lock", "limit", "rate", "shared rate", "cooldown", "pause"])
def blocked(request, app, make, ran):
    """Return a function that declares a task with more options, whose calls cannot start."""
    stack = contextlib.ExitStack()

    def blocked(**options):
        decorator, own = {
            "lock": (singleton_task, {"scope": "running", "unique_on": ("size",)}),
            "limit": (limited_task, {"limits": [CRM]}),
            "rate": (limited_task, {"rate_limit": "1/d"}),
            "shared rate": (limited_task, {"limits": [TOKENS]}),
            "cooldown": (singleton_task, {"scope": "running", "unique_on": ("size",), "cooldown": 3600}),
            "pause": (limited_task, {"limits": [CRM]}),
        }[request.param]
        work = make(decorator, **own, **options)
        if request.param == "lock":
            stack.enter_context(lock_of(work, 10))
        elif request.param == "limit":
            stack.enter_context(app.coord_link.client().semaphore("/crm", 2, permits=2))
        elif request.param == "pause":
            CRM.pause(3600, app=app)
        else:
            work.delay(10)
            run_next(work)
            assert ran.pop() == 10
        return work

    with stack:
        yield blocked


def test_task_waits_in_the_cluster_and_not_in_the_broker(app, blocked, ran):
    work = blocked()
    results = [work.delay(10) for _ in range(7)]
    for _ in results:
        run_next(work)
    assert ({result.state for result in results}, parked(app), is_queue_empty(app), ran) == ({"WAITING"}, 7, True, [])


def test_wait_timeout_ends_the_wait(app, blocked, ran):
    work = blocked(wait_timeout=0.01)
    result = work.delay(10)
    run_next(work)
    dispatch(app)
    run_next(work)
    assert (type(result.result), parked(app), ran) == (SingletonConflict, 0, [])


@pytest.mark.parametrize("task_id", [None, "job/1", "long " * 100], ids=["usual", "own", "long"])
def test_revoked_task_goes_to_a_worker_at_once(app, blocked, ran, task_id):
    """The workers would forget the revocation before its turn."""
    work = blocked()
    results = [work.apply_async((10,), task_id=each) for each in (f"{task_id}0", task_id)]
    for _ in results:
        run_next(work)
    on_revoke_received(app, [*range(150), results[1].id], terminate=False)
    dispatch(app)
    assert (take(work).headers["id"], parked(app), ran) == (results[1].id, 1, [])


@pytest.mark.parametrize("options", [{"on_full": "skip"}, {"on_full": "fail"}, {"max_waiting": 1}])
@pytest.mark.parametrize("cause", ["rate", "pause"])
def test_rates_and_pauses_skip_no_call(app, make, options, cause):
    limit = Limit("crm", limit=2, rate_limit="1/d")
    work = make(limited_task, limits=[limit], **options)
    if cause == "pause":
        limit.pause(3600, app=app)
    results = [work.delay(1) for _ in range(4)]
    for _ in results:
        run_next(work)
    assert [result.state for result in results[1:]] == ["WAITING"] * 3


def test_task_that_is_revoked_while_it_waits_uses_up_no_rate(app, make, ran):
    work = make(limited_task, limits=[TOKENS])
    TOKENS.pause(3600, app=app)
    for _ in range(2):
        work.delay(1)
        run_next(work)
    TOKENS.resume(app=app)
    dispatch(app)
    abandon(app, take(work).headers)
    dispatch(app)
    run_next(work)
    assert (ran, parked(app)) == ([1], 0)


def test_light_task_does_not_overtake_a_heavy_one_and_one_that_never_fits_fails(make, ran):
    work = make(limited_task, limits=[TOKENS])
    results = [work.delay(size) for size in (6, 5, 1, 11)]
    for _ in results:
        run_next(work)
    assert ([result.state for result in results], ran) == (["SUCCESS", "WAITING", "WAITING", "FAILURE"], [6])


def test_backlog_of_one_tenant_does_not_delay_another_at_a_shared_limit(app, ran):
    @singleton_task(app, name="sync", shared=False, limits=[Limit("api", limit=1), Limit("team", limit=2, key="{team}")])
    def sync(team, user):
        ran.append(team)

    with app.coord_link.client().lock("/api"):
        for call in (*(("big", user) for user in range(6)), ("small", 0)):
            sync.delay(*call)
            run_next(sync)
    for _ in range(2):
        dispatch(app)
        run_next(sync)
    assert ran == ["big", "small"]


def test_task_goes_back_to_the_broker_until_the_machine_version_has_risen(app, make, ran, monkeypatch):
    """The cluster has just opened an old data directory."""

    def refuse(*_):
        raise errors.UnsupportedVersion("AcquireAll needs version 5")

    work = make(singleton_task)
    result = work.delay(1)
    with monkeypatch.context() as patch:
        patch.setattr(Jobs, "acquire", refuse)
        run_next(work)
    assert result.state == "WAITING"
    assert "needs version 5" in result.info["reason"]
    run_next(work)
    assert (ran, app.coord_link.client().parking(parking_path(app)).info()) == ([1], None)


def test_message_that_is_too_large_to_wait_goes_back_to_the_broker_and_does_not_fail(app, blocked):
    work = blocked(on_unavailable=("raise", "fail"))
    result = work.apply_async((10, random.Random(0).randbytes(300_000).hex()))
    run_next(work)
    assert (result.state, parked(app), is_queue_empty(app)) == ("WAITING", 0, False)


@pytest.mark.parametrize("options", [{"on_full": "skip"}, {"max_waiting": 6}])
def test_options_apply_again_as_soon_as_a_pause_with_a_backlog_has_ended(app, make, monkeypatch, options):
    monkeypatch.setattr(admission, "BACKLOG_S", 3600)
    work = make(limited_task, limits=[CRM], **options)
    CRM.pause(3600, app=app)
    for _ in range(7):
        work.delay(1)
        run_next(work)
    with app.coord_link.client().semaphore("/crm", 2, permits=2, label="running"):
        CRM.resume(app=app)
        result = work.delay(1)
        run_next(work)
        assert result.state == "SUCCESS"


@pytest.mark.parametrize("how", ["join", "skip", "fail"])
def test_task_whose_turn_it_is_causes_no_conflict(app, make, ran, how):
    work = make(singleton_task, scope="running", unique_on=(), on_conflict=how)
    app.backend.mark_as_done("ending", None)
    with lock_of(work, 0, label="ending"):
        work.delay(0)
        run_next(work)
    for size in (1, 2, 3):
        work.delay(size)
        run_next(work)
    dispatch(app)
    run_next(work)
    assert ran == [1, 2, 3, 0]


def test_wait_timeout_counts_if_a_shared_limit_is_full_after_a_holder_that_was_ending(app, make):
    work = make(singleton_task, scope="running", wait_timeout=0.01, limits=[CRM])
    app.backend.mark_as_done("ending", None)
    with app.coord_link.client().semaphore("/crm", 2, permits=2):
        with lock_of(work, 1, label="ending"):
            result = work.delay(1)
            run_next(work)
        dispatch(app)
        run_next(work)
    assert isinstance(result.result, SingletonConflict)


def test_task_that_needs_nothing_runs_without_the_cluster(make, ran, monkeypatch):
    work = make(singleton_task, scope="queued", on_unavailable=("raise", "fail"))
    work.delay(1)
    monkeypatch.setattr(Jobs, "acquire", Mock(side_effect=errors.Unavailable("no leader")))
    run_next(work)
    assert ran == [1]


def test_copy_that_waits_like_a_new_call_is_removed_when_the_original_ends(app):
    @singleton_task(app, name="work", shared=False, scope="running", until="start", acks_late=True)
    def work():
        lock_of(work).acquire()
        with ThreadPoolExecutor(1) as other:
            other.submit(run, work, message, redelivered=True).result()

    work.delay()
    run(work, message := take(work))
    assert parked(app) == 0


class Integer(int):
    """Like the numbers of NumPy, it cannot be sent as it is, and neither can its sums."""

    def __add__(self, other):
        return Integer(int(self) + other)


def test_options_may_be_numbers_of_a_library(app, make, ran):
    two = Integer(2)
    shared = Limit("crm", limit=two, rate_limit="1/d", burst=two, cost=two)
    work = make(limited_task, limit=two, rate_limit="1/d", burst=two, limits=[shared], max_waiting=two)
    work.delay(1)
    run_next(work)
    with app.coord_link.client().semaphore("/crm", 2):
        work.delay(2)
        run_next(work)
        assert (ran, parked(app)) == ([1], 1)


def test_direct_call_does_not_start_in_a_pause_that_has_begun_while_it_waited(app, make, ran, monkeypatch):
    app.conf.coord_eager, take = True, direct_calls._take
    monkeypatch.setattr(direct_calls, "_take", lambda *args: CRM.pause(3600, app=app) and take(*args))
    with pytest.raises(SingletonConflict):
        make(limited_task, limits=[CRM], wait_timeout=0.01)(1)
    assert ran == []
