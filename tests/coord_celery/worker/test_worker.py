"""Singleton tasks on one worker: what Celery does with the tasks, and what happens to their locks."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from amqp.exceptions import FrameSyntaxError
from billiard.pool import SIG_SOFT_TIMEOUT
from celery import chain, chord, states
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery.signals import before_task_publish
from coord_celery import DuplicateTask, LockLost, SingletonConflict, singleton_task

from tests.coord_celery.conftest import assert_no_overlap, close_shop, on_both_brokers, open_shop
from tests.coord_celery.publishing.new_task import until_new
from tests.coord_celery.queued import take
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("celery"), on_both_brokers]


@pytest.fixture
def shop(busy_shop):
    return busy_shop


def test_task_runs_under_a_lock_that_is_labelled_with_its_task_id(shop, name):
    seen = shop.task("seen_from_inside").delay(name)
    assert seen.get(timeout=60)["label"] == seen.id
    assert seen.get()["key"] == f'name="{name}"'
    until(lambda: shop.lock("seen_from_inside", f'name="{name}"').holder() is None, "the lock is given back")


@pytest.mark.parametrize("how", ["failed", "rejected"])
def test_task_that_fails_releases_its_lock(shop, name, how):
    first = shop.task("guarded_in_vain").delay(name, how)
    shop.run_of(first.id, ended=True)
    until(lambda: shop.lock("guarded_in_vain", f'name="{name}"').holder() is None, "the lock is given back")
    assert shop.run_of(until_new(shop.task("guarded_in_vain"), first.id, name, how).id)


@pytest.mark.smoke
def test_duplicate_of_a_running_task_returns_that_tasks_result(shop, name):
    """This holds however the arguments are written.  After the task has ended, the next call is sent."""
    gate = shop.gate()
    first = shop.task("guarded").delay(name, gate)
    shop.run_of(first.id)
    assert shop.task("guarded").delay(name=name).id == first.id
    shop.open_gate(gate)
    token = first.get(timeout=60)
    second = until_new(shop.task("guarded"), first.id, name)
    assert second.get(timeout=60) > token


def test_duplicate_of_a_queued_task_returns_that_tasks_result(shop, name):
    first = shop.task("guarded").apply_async((name,), countdown=60)
    assert shop.task("guarded").delay(name).id == first.id
    assert shop.runs_of(name) == []


def test_duplicate_raises_if_so_configured(shop, name):
    first = shop.task("guarded_loudly").apply_async((name,), countdown=60)
    with pytest.raises(DuplicateTask) as caught:
        shop.task("guarded_loudly").delay(name)
    assert (caught.value.key, caught.value.holder_task_id) == (f'name="{name}"', first.id)
    assert "shop.guarded_loudly was not sent" in str(caught.value)  # the message names the task, since the key may be just "*"


def test_message_of_a_foreign_producer_is_skipped_at_run(shop, name):
    """`send_task` does not check for duplicates; the run does."""
    gate = shop.gate()
    first = shop.app.send_task("tests.coord_celery.shop.guarded_once", (name, gate))
    shop.run_of(first.id)
    second = shop.app.send_task("tests.coord_celery.shop.guarded_once", (name,))
    assert second.get(timeout=60) is None
    shop.open_gate(gate)
    assert first.get(timeout=60)
    assert [run.task_id for run in shop.runs_of(name)] == [first.id]


def test_conflict_fails_the_task_if_so_configured(shop, name):
    gate = shop.gate()
    first = shop.task("guarded_strictly").delay(name, gate)
    shop.run_of(first.id)
    with pytest.raises(SingletonConflict) as caught:
        shop.task("guarded_strictly").delay(name).get(timeout=60)
    assert caught.value.holder_task_id == first.id
    shop.open_gate(gate)


def test_retry_is_not_dropped_as_a_duplicate(shop, name):
    """celery-singleton#20: a retry is the same task, never a duplicate of itself."""
    result = shop.task("retried").delay(name, 2, 0.2)
    assert result.get(timeout=60)
    runs = shop.runs_of(name)
    assert [run.task_id for run in runs] == [result.id] * 3
    assert_no_overlap(runs)


def test_early_retry_waits_until_the_previous_attempt_releases_the_lock(shop, name):
    """The retry is published before the lock is released, and another process may receive it at once."""
    gate = shop.gate()
    result = shop.task("retried").delay(name, 2, 0, linger=gate)
    shop.wait_parked(result)
    shop.open_gate(gate)
    assert result.get(timeout=60)
    assert_no_overlap(shop.runs_of(name))


def test_retry_is_sent_although_another_task_has_the_reservation(shop, name):
    """While the task ran, its key was not reserved.  Dropping the retry would lose work that has started."""
    gate = shop.gate()
    first = shop.task("retried_in_the_queue").delay(name, gate)
    shop.run_of(first.id)
    shop.task("retried_in_the_queue").apply_async((name,), countdown=60)
    with pytest.raises(DuplicateTask):
        shop.task("retried_in_the_queue").delay(name)
    shop.open_gate(gate)
    assert first.get(timeout=60) == 1


def test_call_is_a_duplicate_of_a_task_that_waits_for_its_retry(shop, name):
    result = shop.task("retried").delay(name, 1, 60)
    until(lambda: result.state == states.RETRY, "the task waits for its retry")
    assert until_settled(lambda: shop.task("retried").delay(name, 0, 0).id) == result.id
    assert len(shop.runs_of(name)) == 1


def test_autoretry_is_not_dropped_as_a_duplicate(shop, name):
    """This also holds with the raise option, with which celery-singleton crashed the worker."""
    assert shop.task("retried_automatically").delay(name, 2).get(timeout=60) == 2
    assert len(shop.runs_of(name)) == 3


@pytest.mark.parametrize("how", ["revoke", "expire", "revoke a traced task"])
def test_task_that_will_not_run_frees_its_reservation(shop, name, how):
    """The reservation of a revoked or expired task is deleted as soon as a worker sees the task, not after its TTL."""
    task_id = f"{how}-{name}"
    options = {"countdown": 1, "expires": 0.5} if how == "expire" else {}
    if how != "expire":
        shop.revoke(task_id)
    if "traced" in how:
        options = {"headers": {"headers": {"x-datadog-trace-id": "1"}}}
    first = shop.task("guarded").apply_async((name,), task_id=task_id, **options)
    with pytest.raises(TaskRevokedError):
        first.get(timeout=60)
    second = until_new(shop.task("guarded"), first.id, name)
    assert second.get(timeout=60)
    assert [run.task_id for run in shop.runs_of(name)] == [second.id]


def test_terminated_task_frees_its_lock(shop, name):
    first = shop.task("guarded").delay(name, shop.gate())
    shop.run_of(first.id)
    first.revoke(terminate=True, signal="SIGKILL")
    with pytest.raises(TaskRevokedError):
        first.get(timeout=60)
    assert until_new(shop.task("guarded"), first.id, name).get(timeout=60)


def test_hard_time_limit_frees_the_lock(shop, name):
    first = shop.task("guarded_with_limit").delay(name, shop.gate())
    with pytest.raises(TimeLimitExceeded):
        first.get(timeout=60)
    assert until_new(shop.task("guarded_with_limit"), first.id, name, time_limit=60).get(timeout=60)


def test_killed_pool_process_frees_its_lock_at_once(shop, name):
    """No expiry frees the lock: it belongs to the worker's session, which continues."""
    first = shop.task("guarded").delay(name, shop.gate())
    run = shop.run_of(first.id)
    os.kill(run.pid, signal.SIGKILL)
    second = until_new(shop.task("guarded"), first.id, name)
    assert second.get(timeout=60) > run.token
    with pytest.raises(WorkerLostError):
        first.get(timeout=60)


def test_pool_process_that_is_killed_before_its_release_is_sent_frees_its_lock(shop, name):
    """The task has ended, and its result is known."""
    ended = shop.task("never_released").delay(name)
    ended.get(timeout=60)
    lock = shop.lock("never_released", f'name="{name}"')
    assert lock.holder().owner.label == ended.id
    os.kill(shop.run_of(ended.id).pid, signal.SIGKILL)
    until(lambda: lock.holder() is None, "the lock is free")


@pytest.mark.quick(1)
@pytest.mark.parametrize("task", ["guarded_and_redelivered", "skipped_acknowledged_late", "strict_acknowledged_late"])
def test_redelivered_task_runs_again_with_a_greater_fencing_token(shop, name, task):
    """`reject_on_worker_lost`: the task is delivered again with the same id, and is not its own duplicate."""
    gate = shop.gate()
    first = shop.task(task).delay(name, gate)
    run = shop.run_of(first.id)
    os.kill(run.pid, signal.SIGKILL)
    until(lambda: len(shop.runs_of(name)) == 2, "the task is redelivered")
    shop.open_gate(gate)
    assert first.get(timeout=60) > run.token


def test_task_frees_its_key_whatever_headers_a_tracing_tool_adds(shop, name):
    """Datadog nests its headers, and then Celery shows no others to the run."""
    task, gate = shop.task("guarded"), shop.gate()
    shop.open_gate(gate)
    results = []
    for trace in ("1", "2"):
        results.append(task.apply_async((name, gate), headers={"headers": {"x-datadog-trace-id": trace}}))
        assert results[-1].get(timeout=60)
    assert results[0].id != results[1].id


def test_task_that_is_retried_because_its_process_was_lost_runs_again(shop, name):
    """`retry_on_worker_lost`: the main process publishes it, with the same task id."""
    gate = shop.gate()
    first = shop.task("guarded_and_retried").delay(name, gate)
    run = shop.run_of(first.id)
    os.kill(run.pid, signal.SIGKILL)
    until(lambda: len(shop.runs_of(name)) == 2, "the task is retried")
    shop.open_gate(gate)
    assert first.get(timeout=60) > run.token


@pytest.mark.more
def test_task_that_kills_each_of_its_processes_fails_after_its_retries(shop, name):
    """`retry_on_worker_lost`, for example with too little memory.  With `reject_on_worker_lost`, it would run for ever."""
    task = shop.task("killed_each_time")
    with pytest.raises(WorkerLostError):
        task.delay(name).get(timeout=60)
    assert len(shop.runs_of(name)) == 3
    until(lambda: shop.lock("killed_each_time", f'name="{name}"').holder() is None, "the lock is free")


def test_unregistered_task_frees_its_reservation(shop, name):
    """A deployment may publish before its workers know the task.  Celery then discards the message."""

    @singleton_task(shop.app, shared=False, name=f"unknown-{name}")
    def unknown():
        pass

    first = unknown.delay()
    until(lambda: unknown.delay().id != first.id, "the key is free again")


def test_broken_lock_goes_to_the_next_task_and_its_holder_is_notified(shop, name):
    """An operator breaks the lock by its fencing token.  The next holder gets a greater one."""
    gate = shop.gate()
    first = shop.task("guarded_regardless").delay(name, gate)
    run = shop.run_of(first.id)
    second = shop.app.send_task("tests.coord_celery.shop.guarded_regardless", (name,))
    until(lambda: second.state == "WAITING", "the next one waits")
    shop.lock("guarded_regardless", f'name="{name}"').break_(run.token, "it hangs", force=True)
    assert shop.run_of(second.id, ended=True).token > run.token
    shop.open_gate(gate)
    with pytest.raises(LockLost):
        first.get(timeout=60)


@pytest.mark.parametrize(
    ("task_name", "error"), [("guarded", WorkerLostError), pytest.param("guarded_by_exception", LockLost, marks=pytest.mark.more)]
)
def test_task_whose_lock_is_broken_is_stopped_according_to_on_lost(shop, name, task_name, error):
    """Other tasks of the worker keep their locks."""
    gate = shop.gate()
    result, other = shop.task(task_name).delay(name, gate), shop.task("guarded_regardless").delay(name, gate)
    shop.run_of(other.id)
    shop.lock(task_name, f'name="{name}"').break_(shop.run_of(result.id).token, "it hangs")
    with pytest.raises(error):
        result.get(timeout=60)
    shop.open_gate(gate)
    other.get(timeout=60)


def held_under(shop, task_name, name, label):
    """Hold a task's lock as another attempt of that task id would."""
    lock = shop.client.lock(f'/celery/singleton/tests.coord_celery.shop.{task_name}/name="{name}"/lock', label=label)
    assert lock.try_lock()
    return lock


def test_second_delivery_waits_for_the_end_of_the_first(shop, name):
    """The first attempt with this task id still holds the lock, so the second delivery is parked, not skipped or run."""
    first_attempt = held_under(shop, "guarded_once", name, f"twice-{name}")
    result = shop.app.send_task(shop.task("guarded_once").name, (name,), task_id=f"twice-{name}")
    shop.wait_parked(result)
    assert shop.runs_of(name) == []
    first_attempt.release()
    assert result.get(timeout=60)
    assert len(shop.runs_of(name)) == 1


def test_retry_waits_for_the_lock_of_its_previous_attempt_instead_of_being_skipped(shop, name):
    first_attempt = held_under(shop, "guarded_once", name, f"retry-{name}")
    result = shop.task("guarded_once").apply_async((name,), task_id=f"retry-{name}", retries=1)
    shop.wait_parked(result)
    first_attempt.release()
    assert result.get(timeout=60)
    assert len(shop.runs_of(name)) == 1


def test_skipped_task_frees_its_reservation(shop, name):
    """The lock was free when the task was published, and is taken when the task is about to run."""
    locks = []
    take = lambda **_: locks.append(held_under(shop, "guarded_once", name, "somebody"))  # noqa: E731
    before_task_publish.connect(take)
    first = shop.task("guarded_once").delay(name)
    before_task_publish.disconnect(take)
    assert first.get(timeout=60) is None
    locks[0].release()
    assert shop.task("guarded_once").delay(name).id != first.id


@pytest.mark.parametrize("moment", ["request", "grant"])
def test_process_killed_while_it_requests_the_lock_frees_its_reservation(shop, name, moment):
    """The main process deletes the reservation when it reports the task as lost."""
    first = shop.task("signalled").delay(name, int(signal.SIGKILL), moment)
    with pytest.raises(WorkerLostError):
        first.get(timeout=60)
    assert until_new(shop.task("signalled"), first.id, name).get(timeout=60)


@pytest.mark.parametrize("moment", ["request", "grant"])
def test_soft_time_limit_while_acquiring_leaves_nothing_held(shop, name, moment):
    """The process sends itself the limit's signal, to choose the moment."""
    result = shop.task("signalled").delay(name, int(SIG_SOFT_TIMEOUT), moment)
    with pytest.raises(SoftTimeLimitExceeded):
        result.get(timeout=60)
    until(lambda: not shop.lock("signalled", f'name="{name}"').locked(), "the lock is free")
    assert shop.runs_of(name) == []
    assert until_new(shop.task("signalled"), result.id, name).get(timeout=60)


def test_chord_with_a_duplicate_in_its_header_completes(shop, name):
    """The chord waits for the ids of all its members, so each must end, whether it runs or is skipped."""
    gate = shop.gate()
    guarded, add_up = shop.task("guarded_once"), shop.task("add_up")
    result = chord([guarded.s(name, gate), guarded.s(name, gate), guarded.s(f"{name}-other")])(add_up.s())
    until(lambda: len(shop.runs_of(name)) == 1, "one of the two runs")
    until(lambda: any(is_skipped(child) for child in result.parent.children), "the other is skipped")
    shop.open_gate(gate)
    assert result.get(timeout=60) == [False, False, True]
    assert len(shop.runs_of(name)) == 1


def test_chain_continues_after_a_task_is_skipped_as_a_duplicate(shop, name):
    gate = shop.gate()
    first = shop.task("guarded_once").delay(name, gate)
    shop.run_of(first.id)
    guarded, follow = shop.task("guarded_once"), shop.task("follow")
    assert chain(guarded.si(name), follow.s())().get(timeout=60) == ["followed", None]
    assert chain(follow.si("x"), guarded.si(name), follow.s())().get(timeout=60) == ["followed", None]
    shop.open_gate(gate)
    assert first.get(timeout=60)


def test_callback_is_not_checked_for_duplicates_at_publish(shop, name):
    """A link's id is not known to its parent; it is published by the worker and decided at run."""
    gate = shop.gate()
    first = shop.task("guarded_once").delay(name, gate)
    shop.run_of(first.id)
    linked = shop.task("guarded_once").si(name)
    linked_result = linked.freeze()
    shop.task("follow").apply_async(("x",), link=linked)
    assert until(lambda: linked_result.successful(), "the callback is skipped")
    shop.open_gate(gate)


def test_callback_of_a_duplicate_is_called(shop, name):
    """If the publish returned the running task's result instead, the callback would never be called."""
    gate = shop.gate()
    first = shop.task("guarded").delay(name, gate)
    shop.run_of(first.id)
    linked = shop.task("follow").s()
    linked_result = linked.freeze()
    second = shop.task("guarded").apply_async((name,), link=linked)
    shop.open_gate(gate)
    assert linked_result.get(timeout=60) == ["followed", second.get(timeout=60)]


def test_eager_and_direct_calls_take_no_lock_and_release_none(shop, name, monkeypatch):
    """celery-singleton, celery-once and heimdall all release the running task's lock here."""
    monkeypatch.setenv("SHOP_LOG", shop.environment["SHOP_LOG"])
    gate = shop.gate()
    first = shop.task("guarded").delay(name, gate)
    run = shop.run_of(first.id)
    before = unguarded_runs(shop)
    assert shop.task("guarded").apply((name,)).get() is None
    assert shop.task("guarded")(name) is None
    assert unguarded_runs(shop) == before + 2
    holder = shop.lock("guarded", f'name="{name}"').holder()
    assert (holder.owner.label, holder.token) == (first.id, run.token)
    shop.open_gate(gate)
    assert first.get(timeout=60) == run.token


def test_eager_calls_take_the_lock_if_so_configured(shop, name, monkeypatch):
    monkeypatch.setenv("SHOP_LOG", shop.environment["SHOP_LOG"])
    monkeypatch.setitem(shop.app.conf, "coord_eager", True)
    gate = shop.gate()
    first = shop.task("guarded_once").delay(name, gate)
    run = shop.run_of(first.id)
    assert shop.task("guarded_once").apply((name,)).get() is None  # the result is None because the task is skipped
    with shop.lock("guarded_strictly", f'name="{name}"'), pytest.raises(SingletonConflict):
        shop.task("guarded_strictly")(name)
    shop.open_gate(gate)
    assert first.get(timeout=60) == run.token
    until(lambda: shop.lock("guarded_once", f'name="{name}"').holder() is None, "the lock is given back")
    assert shop.task("guarded_once").apply((name,)).get() > run.token
    assert shop.task("guarded_strictly")(name) > run.token
    assert shop.lock("guarded_once", f'name="{name}"').holder() is None


def test_direct_call_blocks_until_it_has_the_lock(shop, name, monkeypatch):
    """The caller of a function waits for it, and there is no message that could be sent again."""
    monkeypatch.setenv("SHOP_LOG", shop.environment["SHOP_LOG"])
    monkeypatch.setitem(shop.app.conf, "coord_eager", True)
    lock = shop.lock("guarded", f'name="{name}"')
    held = lock.acquire()
    with ThreadPoolExecutor(1) as caller:
        called = caller.submit(shop.task("guarded"), name)
        until(lock.waiters, "the call waits")
        lock.release()
        assert called.result(60) > held.token


def test_failed_publish_leaves_no_reservation(shop, name, monkeypatch):
    """celery-once#123: the broker refused, and the key stayed taken."""
    guarded = shop.task("guarded")
    with pytest.raises((TypeError, FrameSyntaxError), match=r"not JSON serializable|not handled by amqp"):
        guarded.apply_async((name,), headers={"x": object()})
    assert guarded.delay(name).get(timeout=60)


def test_call_is_sent_if_the_cluster_does_not_answer(shop, name, tmp_path, broker_url, redis_socket, cluster):
    cut_off = open_shop(tmp_path, broker_url, redis_socket, cluster, url="coord://127.0.0.1:1/?timeout=300ms")
    result = cut_off.task("guarded").delay(name)
    assert take(cut_off.task("guarded")).headers["id"] == result.id
    close_shop(cut_off)


def is_skipped(result):
    """Read the state first: a task that succeeds between the two reads has no result at the first one."""
    return result.successful() and result.result is None


def unguarded_runs(shop):
    return sum(run.token is None for run in shop.runs())


def until_settled(ask):
    """Poll until two calls in a row return the same true value, and return it."""
    return until(lambda: (answer := ask()) == ask() and answer, "the answer stays")
