"""A call that another task serves gets that task's result.  No result hangs, and none is a false None."""

import uuid
from contextlib import nullcontext

import pytest
from celery import Celery, chord, group, states
from coord_celery import init_app, singleton_task
from coord_celery.reservations import replies
from coord_celery.running import joining
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.queued import discard, dispatch, lock_of, parked, run, run_next, send, take, take_all, worker_request


def finish(task):
    """Run all messages, also the waiting ones, until there are none.  A requeued message comes back without its pause."""
    lot = task.app.coord_link.client().parking(parking_path(task.app))
    for _ in range(100):
        while (status := lot.info(0)) and status.uncommitted:
            dispatch(task.app)
        messages = take_all(task)
        if not messages and not parked(task.app):
            return
        for message in messages:
            run(task.app.tasks[message.headers["task"]], message)
    raise AssertionError("the messages do not end")


def with_backend(app, backend):
    other = init_app(Celery("app", broker=app.conf.broker_url, backend=backend, set_as_current=False))
    other.conf.update(coord_url=app.conf.coord_url, task_default_queue=app.conf.task_default_queue)
    return other


@pytest.fixture(params=["stored", "rpc"])
def app(app, request):
    if request.param == "stored":
        yield app
        return
    rpc_app = with_backend(app, "rpc://")
    yield rpc_app
    rpc_app.coord_link.close()


only_stored = pytest.mark.parametrize("app", ["stored"], indirect=True)


# --- calls that are skipped because another one waits -----------------------------------------------------------------------------


def test_calls_behind_a_waiting_task_get_its_result(declare, ran):
    sync = declare()
    with lock_of(sync, 7):
        results = [send(sync, text) for text in ("waits", "third", "fourth")]
    finish(sync)
    assert (ran, [result.get(60) for result in results]) == (["waits"], ["waits"] * 3)


def test_call_behind_a_waiting_task_gets_its_error(app):
    @singleton_task(app, name="sync", shared=False, unique_on=("account",))
    def sync(account, text):
        raise KeyError(text)

    with lock_of(sync, 7):
        _, skipped = send(sync, "waits"), send(sync, "third")
    finish(sync)
    with pytest.raises(KeyError, match="waits"):
        skipped.get(60)


def test_duplicates_of_a_skipped_call_get_the_result_too(app, declare, ran):
    sync = declare()
    first = sync.delay(7, "queued")
    duplicate = sync.delay(7, "duplicate")
    message = take(sync)
    with lock_of(sync, 7):
        app.send_task("sync", (7, "waits"))
        run_next(sync)
        run(sync, message)
    finish(sync)
    assert (ran, first.get(60), duplicate.get(60)) == (["waits"], "waits", "waits")


@only_stored
def test_call_after_the_start_of_the_joined_task_runs_again_with_rerun_if_dirty(app, declare):
    sync = declare(rerun_if_dirty=True)
    with lock_of(sync, 7):
        send(sync, "waits")
        joined = sync.delay(7, "joins")
        run_next(sync)
        assert sync.delay(7, "later").id != joined.id


@only_stored
def test_skipped_calls_run_if_the_waiting_task_is_revoked(app, declare, ran):
    sync = declare()
    with lock_of(sync, 7):
        _, *skipped = [send(sync, text) for text in ("waits", "a", "b", "c")]
    for _ in skipped:  # they come back before the waiting task, and are requeued
        dispatch(app)
    for message in take_all(sync):
        run(sync, message)
    requeued = take_all(sync)
    dispatch(app)
    discard(sync, take(sync))
    for message in requeued:
        run(sync, message)
    finish(sync)
    assert ran
    assert {result.get(60) for result in skipped} == set(ran)


@only_stored
@pytest.mark.parametrize("state", ["WAITING", states.RETRY])  # a cold shutdown stores RETRY, and sends no retry
def test_skipped_call_runs_if_the_waiting_task_is_killed_after_its_start(app, declare, ran, monkeypatch, state):
    monkeypatch.setattr(joining, "_REQUEUES_MAX", 2)
    sync = declare()
    with lock_of(sync, 7):
        waiting, skipped = send(sync, "waits"), send(sync, "third")
        lot = app.coord_link.client().parking(parking_path(app))
        [queue] = [key.key for key in lot.info().keys if key.key.endswith(" next")]
        lot.unpark(queue, lot.waiting(queue, 1)[0].id)  # all that a killed run leaves is its state
        if state == states.RETRY:
            app.backend.mark_as_retry(waiting.id, RuntimeError("cancelled"))
    finish(sync)
    assert (waiting.state, skipped.get(60), ran) == (state, "third", ["third"])


@only_stored
def test_skipped_call_runs_if_the_joined_task_is_terminated_while_its_state_is_read(app, declare, ran, monkeypatch):
    sync = declare()
    with lock_of(sync, 7):
        waiting, skipped = send(sync, "waits"), send(sync, "third")
        lot = app.coord_link.client().parking(parking_path(app))
        [queue] = [key.key for key in lot.info().keys if key.key.endswith(" next")]
        lot.unpark(queue, lot.waiting(queue, 1)[0].id)
    app.backend.store_result(waiting.id, None, states.STARTED)
    stored_state = joining.results.stored_state

    def read_and_revoke(task, task_id):
        state = stored_state(task, task_id)
        if task_id == waiting.id:
            app.backend.mark_as_revoked(task_id, "terminated")
        return state

    monkeypatch.setattr(joining.results, "stored_state", read_and_revoke)
    finish(sync)
    assert (skipped.get(60), ran) == ("third", ["third"])


@pytest.mark.parametrize("app", ["rpc"], indirect=True)
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_call_gets_one_result_if_the_waiting_task_leaves_while_it_subscribes(app, declare, ran, monkeypatch, is_forwarded):
    sync = declare()
    subscribe = replies.subscribe_message

    def subscribe_too_late(*arguments):
        monkeypatch.undo()
        is_subscribed = subscribe(*arguments)
        waiting.revoke()
        if is_forwarded:
            replies.forward(sync, waiting.id, states.SUCCESS, "forwarded", reply_to=None)
        return is_subscribed

    with lock_of(sync, 7):
        waiting = send(sync, "waits")
        monkeypatch.setattr(replies, "subscribe_message", subscribe_too_late)
        late = send(sync, "late")
    dispatch(app)
    discard(sync, take(sync))
    replies.forward(sync, waiting.id, states.SUCCESS, "forwarded", reply_to=None)
    assert late.ready() is is_forwarded
    finish(sync)
    assert (late.get(60), ran) == ("forwarded" if is_forwarded else "late", ["late"])


@only_stored
def test_call_waits_itself_if_the_waiting_task_stores_no_result(declare, ran):
    sync = declare()
    with lock_of(sync, 7):
        send(sync, "ignored", ignore_result=True)
        results = [send(sync, "wanted"), send(sync, "joins")]
    finish(sync)
    assert (ran, [result.get(60) for result in results]) == (["ignored", "wanted"], ["wanted"] * 2)


@only_stored
@pytest.mark.parametrize("backend", ["cache+memory://", None])
def test_call_without_a_result_is_dropped_behind_a_waiting_task(app, ran, backend):
    app = with_backend(app, backend)

    @singleton_task(app, name="sync", shared=False, unique_on=("account",), ignore_result=bool(backend))
    def sync(account, text):
        ran.append(text)

    with lock_of(sync, 7):
        for text in ("waits", "third", "fourth"):
            send(sync, text)
        assert parked(app) == 2  # the task, and one spare
    finish(sync)
    app.coord_link.close()
    assert ran == ["waits"]


@only_stored
def test_max_waiting_skips_with_none(declare):
    sync = declare(max_waiting=1)
    with lock_of(sync, 7):
        _, skipped = send(sync, "waits"), send(sync, "third")
        assert (skipped.state, skipped.result) == (states.SUCCESS, None)


# --- steps of a canvas ------------------------------------------------------------------------------------------------------------


@only_stored
@pytest.mark.parametrize("shape", ["first", "last", "link", "linked", "group", "header", "body"])
def test_step_of_a_canvas_runs_although_another_task_waits(app, declare, ran, shape):
    sync = declare()

    @app.task(name="plain", shared=False)
    def plain(*_): ...

    step = sync.si(7, "step")
    start = {
        "first": lambda: (step | plain.s()).delay(),
        "last": lambda: (plain.s() | step).delay(),
        "link": lambda: step.apply_async(link=plain.s()),
        "linked": lambda: plain.apply_async(link=step),
        "group": lambda: group(step, plain.s(), app=app).delay(),
        "header": lambda: chord([step, plain.s()], plain.s(), app=app).delay(),
        "body": lambda: chord([plain.s(), plain.s()], step, app=app).delay(),
    }[shape]

    with lock_of(sync, 7):
        send(sync, "waits")
        start()
        while messages := take_all(sync):
            for message in messages:
                run(app.tasks[message.headers["task"]], message)
    finish(sync)
    assert ran == ["waits", "step"]


# --- duplicates -------------------------------------------------------------------------------------------------------------------


def test_duplicate_of_a_task_that_ignores_results_returns_at_once(declare):
    sync = declare(ignore_result=True)
    first, second = sync.delay(7), sync.delay(7)
    assert (second.id, second.get(60)) == (first.id, None)


@pytest.mark.parametrize("class_ignores", [False, True])
def test_call_that_wants_a_result_gets_one_after_a_call_that_ignores_it(declare, class_ignores):
    sync = declare(ignore_result=class_ignores)
    sync.apply_async((7, "text"), ignore_result=True)
    results = [sync.apply_async((7, "text"), ignore_result=False) for _ in range(2)]
    finish(sync)
    assert (results[0].id, results[0].get(60)) == (results[1].id, "text")


@only_stored
@pytest.mark.parametrize(
    ("class_ignores", "options", "is_shared"),
    [
        (False, {"ignore_result": True}, False),
        (True, {}, False),
        (True, {"ignore_result": False}, True),
        (False, {"task_id": uuid.UUID(int=7)}, True),
    ],
)
def test_call_shares_a_running_task_only_if_its_result_can_be_awaited(app, background, class_ignores, options, is_shared):
    ids = []

    @singleton_task(app, name="sync", shared=False, ignore_result=class_ignores)
    def sync(account):
        ids.append(background(lambda: sync.apply_async((7,), ignore_result=False).id).result())

    first = app.send_task("sync", (7,), **options)
    message = take(sync)
    request = worker_request(sync, message).request_dict
    assert request["id"] == first.id
    app.backend.store_result = lambda *_, **__: None  # the cache backend cannot use a UUID as its key
    run(sync, message)
    assert (ids == [first.id]) is is_shared


@pytest.mark.parametrize("on_duplicate", ["return", "ignore"])
@pytest.mark.parametrize("countdown", [0, 600])
def test_duplicate_with_an_id_of_its_own_gets_the_result_under_that_id(declare, ran, on_duplicate, countdown):
    sync = declare(on_duplicate=on_duplicate)
    sync.apply_async((7, "first"), countdown=countdown)
    first = take(sync)
    own_id = str(uuid.uuid4())
    sync.apply_async((7, "second"), task_id=own_id, countdown=countdown)
    for _ in range(12):  # it overtakes the first task for a long time
        for message in take_all(sync):
            run(sync, message)
    run(sync, first)
    finish(sync)
    assert (ran, sync.AsyncResult(own_id).get(60)) == (["first"], "first")


@pytest.mark.parametrize("app", ["rpc"], indirect=True)
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_call_with_an_id_of_its_own_gets_one_result_if_the_task_ends_while_it_subscribes(declare, ran, monkeypatch, is_forwarded):
    sync = declare()
    first = sync.delay(7, "first")
    subscribe, forward = replies.subscribe, replies.forward

    def subscribe_and_run(*arguments, **options):
        is_subscribed = subscribe(*arguments, **options)
        if not is_forwarded:
            monkeypatch.setattr(replies, "forward", lambda *_: None)
        run_next(sync)
        monkeypatch.undo()
        return is_subscribed

    monkeypatch.setattr(replies, "subscribe", subscribe_and_run)
    own_id = str(uuid.uuid4())
    sync.apply_async((7, "second"), task_id=own_id)
    forward(sync, first.id, states.SUCCESS, "first", reply_to=None)
    assert sync.AsyncResult(own_id).ready() is is_forwarded
    finish(sync)
    assert ran == (["first"] if is_forwarded else ["first", "second"])


@only_stored
def test_duplicate_with_an_id_of_its_own_does_not_run_if_its_task_is_revoked(declare, ran):
    sync = declare()
    sync.delay(7)
    sync.apply_async((7,), task_id="mine").revoke()
    discard(sync, take(sync))
    finish(sync)
    assert (ran, sync.AsyncResult("mine").state) == ([], states.FAILURE)


@only_stored
@pytest.mark.parametrize("options", [{"scope": "queued"}, {"until": "start"}], ids=str)
def test_duplicate_with_an_id_of_its_own_waits_for_a_run_without_a_lock(app, ran, background, options):
    @singleton_task(app, name="sync", shared=False, unique_on=(), **options)
    def sync(text):
        ran.append(text)
        if text == "first":
            background(run_next, sync).result()
        return text

    sync.delay("first")
    sync.apply_async(("second",), task_id="mine")
    run_next(sync)
    finish(sync)
    assert (ran, sync.AsyncResult("mine").get(60)) == (["first"], "first")


@only_stored
def test_duplicate_with_an_id_of_its_own_waits_for_the_retry_of_a_scheduled_task(app, ran, monkeypatch):
    monkeypatch.setattr(joining, "_REQUEUES_MAX", 1)

    @singleton_task(app, name="sync", shared=False, unique_on=(), bind=True)
    def sync(self, text):
        if text == "first" and not self.request.retries:
            raise self.retry(countdown=3600)
        return text

    sync.apply_async(("first",), countdown=600)
    sync.apply_async(("second",), countdown=600, task_id="mine")
    run_next(sync)
    duplicate, retry = take_all(sync)
    run(sync, duplicate)
    run_next(sync)
    run(sync, retry)
    finish(sync)
    assert sync.AsyncResult("mine").get(60) == "first"


@pytest.mark.parametrize("is_running", [False, True])
def test_calls_with_one_task_id_make_one_run(declare, ran, is_running):
    sync = declare()
    task_id = str(uuid.uuid4())
    with lock_of(sync, 7, label=task_id) if is_running else nullcontext():
        results = [sync.apply_async((7, text), task_id=task_id) for text in "abc"]
    finish(sync)
    assert ({result.id for result in results}, ran) == ({task_id}, [] if is_running else ["a"])
