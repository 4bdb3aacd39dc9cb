"""A call that finds the holder of its lock silent runs if that task is dead, and is a duplicate otherwise.

The tasks run in the test's process.  `worker/test_call_after_a_kill.py` has real workers, which the leader itself finds silent.
"""

import random

import msgspec
import pytest
from celery import states
from celery.exceptions import WorkerLostError
from coord_celery import DuplicateTask, Limit
from coord_celery.definition.limit import root_of
from coord_celery.messages.headers import STAND_IN_HEADER
from coord_celery.reservations.read_first import Reads
from coord_celery.waiting.parking import parking_path

import coord_core
from tests.coord_celery.publishing.queue_length import waiting
from tests.coord_celery.queued import dispatch, parked, run, run_next, take


class Holder:
    """A task that runs in another worker, and has just become silent."""

    def __init__(self, task, task_id):
        self.task, self.id, self.is_silent = task, task_id, True
        self.client = coord_core.connect(task.app.conf.coord_url)
        self.lock = self.client.lock(task.coord_options.rules.gate_path(task.name, "account=7"), label=task_id)
        self.token = self.lock.acquire().token

    def finish(self, state=states.SUCCESS, result="of the holder"):
        if state is not None:
            self.task.backend.store_result(self.id, result, state)
        self.lock.release()

    def die(self):
        self.task.app.coord_link.client().end_session(self.client.session.session_id, force=True)


@pytest.fixture
def hold(app, monkeypatch):
    with app.connection_for_write() as connection:
        connection.default_channel.queue_declare(app.conf.task_default_queue)
    holders, read = [], Reads.lock

    def lock(reads, path):
        state = read(reads, path)
        is_silent = any(each.is_silent and state.holder and state.holder.token == each.token for each in holders)
        return msgspec.structs.replace(state, silent=is_silent)

    def hold(task, task_id="holder"):
        holders.append(Holder(task, task_id))
        return holders[-1]

    monkeypatch.setattr(Reads, "lock", lock)
    yield hold
    for holder in holders:
        holder.client.close()


def dispatch_all(app):
    while (status := app.coord_link.client().parking(parking_path(app)).info(0)) and status.uncommitted:
        dispatch(app)


def work_off(task):
    """Run all tasks that can run."""
    for _ in range(50):
        dispatch_all(task.app)
        if not waiting(task.app):
            return
        run_next(task)
    raise AssertionError("a message goes round and round")


OPTIONS = [{}, {"on_duplicate": "raise"}, {"on_duplicate": "ignore"}, {"on_conflict": "skip"}, {"on_conflict": "fail"}]
OPTIONS += [{"on_conflict": "join"}, {"wait_timeout": 0.001}, {"ignore_result": True}, {"limits": [Limit("crm", limit=2)]}]


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: ",".join(options))
def test_call_runs_if_the_silent_holder_is_dead(app, declare, hold, ran, options, has_waited):
    sync = declare(**options)
    holder = hold(sync)
    result = sync.delay(7, "call")
    if has_waited:
        run_next(sync)
    holder.die()
    work_off(sync)
    assert (ran, parked(app), sync.coord_status(7)) == (["call"], 0, None)
    assert sync.ignore_result or result.result == "call"


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: ",".join(options))
def test_call_is_a_duplicate_if_the_silent_holder_finishes(app, declare, hold, ran, options, has_waited):
    sync = declare(**options)
    holder = hold(sync)
    result = sync.apply_async((7, "call"), link_error=sync.si(8, "errback"))
    if has_waited:
        run_next(sync)
    holder.finish(None if sync.ignore_result else states.SUCCESS)
    work_off(sync)
    assert (ran, parked(app), sync.coord_status(7)) == ([], 0, None)
    if sync.singleton.on_duplicate == "raise":
        assert (type(result.result), result.result.holder_task_id) == (DuplicateTask, "holder")
    elif not sync.ignore_result:
        assert (result.state, result.result) == (states.SUCCESS, None if "on_duplicate" in options else "of the holder")


@pytest.mark.parametrize(("state", "error"), [(states.FAILURE, KeyError), (None, DuplicateTask)])
def test_duplicate_fails_if_the_holder_fails_or_leaves_no_result(declare, hold, ran, state, error):
    sync = declare()
    holder = hold(sync)
    result = sync.delay(7)
    holder.finish(state, KeyError("no such account"))
    work_off(sync)
    assert (ran, type(result.result)) == ([], error)


@pytest.mark.parametrize("dies", [False, True])
def test_result_ends_with_rpc(app, declare, hold, dies):
    app.conf.update(result_backend="rpc://", broker_transport_options={"polling_interval": 0.01})
    sync = declare()
    holder = hold(sync)
    result = sync.delay(7, "call")
    holder.die() if dies else holder.finish(None)
    work_off(sync)
    value = result.get(timeout=60, propagate=False)
    assert value == "call" if dies else isinstance(value, DuplicateTask)


def test_further_calls_are_duplicates_of_the_first(app, declare, hold, ran):
    sync = declare()
    holder = hold(sync)
    results = [*sync.delay_many([(7, "first"), (7, "batch")]), sync.delay(7), sync.delay(7)]
    assert sync.coord_status(7).task_id == "holder"
    holder.die()
    results += [sync.delay(7), *sync.delay_many([(7,)])]
    assert ({result.id for result in results}, waiting(app)) == ({sync.coord_status(7).task_id}, 1)
    work_off(sync)
    assert ran == ["first"]


def test_call_is_a_duplicate_of_a_holder_that_has_come_back(app, declare, hold):
    sync = declare()
    holder = hold(sync)
    sync.delay(7)
    holder.is_silent = False
    assert (sync.delay(7).id, waiting(app)) == ("holder", 1)


@pytest.mark.parametrize("is_released", [False, True])
def test_call_after_the_holders_end_is_no_duplicate_of_the_stand_in(declare, hold, ran, monkeypatch, is_released):
    monkeypatch.setattr("coord_celery.publishing.publish.RELEASE_S", 0)
    sync = declare()
    holder = hold(sync)
    first = sync.delay(7, "during")
    sync.backend.store_result(holder.id, "of the holder", states.SUCCESS)
    if is_released:
        holder.finish()
        assert sync.coord_status(7) is None
    second = sync.delay(7, "after")
    if not is_released:
        holder.finish()
    work_off(sync)
    assert (ran, first.result, second.result) == (["after"], "of the holder", "after")


@pytest.mark.parametrize("first", ["stand-in", "redelivery"])
def test_call_is_a_duplicate_of_the_dead_task_if_the_broker_delivers_that_again(app, declare, hold, ran, first):
    sync = declare(acks_late=True)
    dead = sync.delay(7, "again")
    message = take(sync)
    app.coord_link.client().value(message.headers["coord_reservation"].partition(" ")[2]).delete()
    holder = hold(sync, dead.id)
    result = sync.delay(7, "call")
    run_next(sync), run(sync, message, redelivered=True)
    holder.die()
    dispatch_all(app)
    for each in sorted([take(sync), take(sync)], key=lambda each: (each.headers["id"] == dead.id) == (first == "stand-in")):
        run(sync, each)
    work_off(sync)
    assert (ran, dead.result, result.result, parked(app)) == (["again"], "again", "again", 0)


def test_call_gets_the_result_of_the_holders_retry(declare, hold, ran):
    sync = declare()
    holder = hold(sync)
    result = sync.delay(7, "call")
    sync.apply_async((7, "retry"), task_id=holder.id, retries=1)
    holder.finish(states.RETRY, OSError())
    work_off(sync)
    assert (ran, result.result) == (["retry"], "retry")


@pytest.mark.parametrize(("state", "error"), [(states.FAILURE, WorkerLostError()), (states.RETRY, OSError())])
def test_call_runs_if_the_holder_is_stopped_by_a_cold_shutdown(declare, hold, ran, state, error):
    """A worker of release 0.9 stores RETRY."""
    sync = declare()
    holder = hold(sync)
    sync.delay(7, "call")
    holder.finish(state, error)
    work_off(sync)
    assert ran == ["call"]


@pytest.mark.parametrize("state", [states.SUCCESS, None])
def test_holders_result_decides_if_the_leader_has_forgotten_how_the_lock_was_freed(declare, hold, ran, monkeypatch, state):
    sync = declare()
    holder = hold(sync)
    sync.delay(7, "call")
    holder.finish(state)
    read = Reads.lock
    monkeypatch.setattr(Reads, "lock", lambda *args: msgspec.structs.replace(read(*args), last=None))
    work_off(sync)
    assert ran == ([] if state else ["call"])


def test_call_that_has_waited_for_a_shared_limit_still_runs(app, declare, hold, ran):
    limit = Limit("crm", limit=1)
    sync = declare(limits=[limit])
    holder = hold(sync)
    result = sync.delay(7, "call")
    holder.die()
    with app.coord_link.client().lock(root_of(limit), label="another"):
        run_next(sync)
        assert (ran, sync.delay(7).id) == ([], result.id)
    work_off(sync)
    assert ran == ["call"]


def test_stand_in_that_is_sent_again_is_still_one(declare, hold, probe):
    sync = declare()
    hold(sync)
    sync.delay(7)
    lost = take(sync)
    sync.delay(7)
    probe()
    assert take(sync).headers[STAND_IN_HEADER] == lost.headers[STAND_IN_HEADER]


@pytest.mark.quick(4, more=6)
@pytest.mark.parametrize("seed", range(120))
def test_each_call_is_served_and_only_a_death_adds_a_run(app, declare, hold, ran, seed):
    """Calls, workers and changes of the holder's silence come in any order, before and after the holder's end."""
    draw = random.Random(seed)
    sync = declare(on_conflict=draw.choice(["wait", "join", "skip", "fail"]), acks_late=draw.random() < 0.5)
    holder, dies, during, after = hold(sync), draw.random() < 0.5, [], []
    for _ in range(draw.randrange(1, 8)):
        holder.is_silent = draw.random() < 0.7
        during.append((sync.delay(7, "during"), holder.is_silent))
        if waiting(app) and draw.random() < 0.4:
            run_next(sync)
    holder.die() if dies else holder.finish()
    for _ in range(draw.randrange(3)):
        after.append(sync.delay(7, "after"))
        if draw.random() < 0.5:
            dispatch_all(app)
    work_off(sync)
    is_needed = bool(after) or (dies and any(was_silent for _, was_silent in during))
    assert (len(ran), parked(app), sync.coord_status(7)) == (is_needed, 0, None)
    assert all(result.result in ran for result in after)
    assert all(result.result in (*ran, "of the holder") for result, was_silent in during if was_silent or not dies)
