"""`on_conflict="wait"`: tasks whose key is taken wait in the cluster, and run in order."""

import random
import time

import pytest
from celery import Celery, chain, chord, states
from celery.app.trace import trace_task
from celery.exceptions import TaskRevokedError
from celery.signals import before_task_publish
from coord_celery import SingletonConflict
from coord_celery.messages.headers import MESSAGE_ID_HEADER
from coord_celery.waiting.parking import decode_message

from tests.coord_celery.conftest import assert_no_overlap, on_both_brokers
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("celery"), on_both_brokers]

SHOP = "tests.coord_celery.shop"


@pytest.fixture
def shop(busy_shop):
    return busy_shop


@pytest.fixture
def held(shop, name):
    """A task that runs until its gate is opened: the task's name, its result and its gate."""

    def hold(task_name, *args):
        gate = shop.gate()
        result = shop.task(task_name).delay(name, gate, *args)
        shop.run_of(result.id)
        return result, gate

    return hold


@pytest.fixture
def deliver_again(shop, monkeypatch):
    """Send a copy of a task's message, as a broker does: it has the same number."""
    sent, send = {}, Celery.send_task

    def record_call(app, name, args=None, *more, **options):
        result = send(app, name, args, *more, **options)
        sent[result.id] = name, args, options.get("headers")
        return result

    def deliver_again(result):
        name, args, headers = sent[result.id]
        send(shop.app, name, args, task_id=result.id, headers={MESSAGE_ID_HEADER: headers[MESSAGE_ID_HEADER]})

    monkeypatch.setattr(Celery, "send_task", record_call)
    return deliver_again


def test_duplicates_wait_without_a_worker_and_run_in_order(shop, name, held):
    """Two processes, six duplicates, and another key is served meanwhile."""
    first, gate = held("in_turn")
    others = []
    for _ in range(6):
        others.append(shop.task("in_turn").delay(name))
        shop.wait_parked(others[-1])
    assert others[0].info == {"key": f'name="{name}"', "holder_task_id": first.id}
    assert shop.task("in_turn").delay(f"{name}-other").get(timeout=60)
    shop.open_gate(gate)
    tokens = [result.get(timeout=60) for result in (first, *others)]
    assert tokens == sorted(set(tokens))
    runs = shop.runs_of(name)
    assert [run.task_id for run in runs] == [first.id, *(other.id for other in others)]
    assert_no_overlap(runs)


def test_later_task_gets_the_result_of_one_with_its_key_that_already_waits(shop, name, held):
    """The waiting task does the work of both."""
    first, gate = held("guarded")
    second = shop.app.send_task(f"{SHOP}.guarded", (name,))
    shop.wait_parked(second)
    third = shop.app.send_task(f"{SHOP}.guarded", (name,))
    shop.wait_parked(third)
    shop.open_gate(gate)
    assert first.get(timeout=60) < second.get(timeout=60) == third.get(timeout=60)
    assert len(shop.runs_of(name)) == 2


def test_task_fails_after_its_wait_timeout(shop, name, held):
    _, gate = held("in_turn_impatiently")
    with pytest.raises(SingletonConflict, match=r"its turn did not come within 0.5 s"):
        shop.task("in_turn_impatiently").delay(name).get(timeout=60)
    shop.open_gate(gate)


def test_task_that_was_revoked_while_it_waited_blocks_no_other_task(shop, name, held):
    """It ends while the lock is still held, and the next task runs at once, not after `LOST_S`, which is an hour here."""
    first, gate = held("in_turn")
    revoked, next_one = shop.task("in_turn").delay(name), shop.task("in_turn").delay(name)
    shop.wait_parked(revoked, next_one)
    assert revoked.id in shop.parked_ids()
    shop.revoke(revoked.id)
    until(lambda: revoked.id not in shop.parked_ids(), "it has left the queue")
    with pytest.raises(TaskRevokedError):
        revoked.get(timeout=60)
    shop.open_gate(gate)
    assert first.get(timeout=60) < next_one.get(timeout=60)


def test_retry_is_not_skipped_however_many_wait(shop, name):
    """A task that has started is not dropped."""
    gate = shop.gate()
    first = shop.task("retried").delay(name, 1, 0.5, gate=gate)
    shop.run_of(first.id)
    another = shop.app.send_task(f"{SHOP}.retried", (name, 0, 0))
    shop.wait_parked(another)
    with shop.lock_after(shop.lock("retried", f'name="{name}"'), gate):
        shop.wait_parked(another, first)
    assert first.get(timeout=60)
    assert another.get(timeout=60)


def test_task_with_large_arguments_waits_in_order(shop, name, held):
    """The cluster keeps its message compressed."""
    first, gate = held("in_turn")
    others = []
    for padding in ("x" * 2_000_000, ""):
        others.append(shop.task("in_turn").delay(name, None, padding))
        shop.wait_parked(others[-1])
    shop.open_gate(gate)
    assert first.get(timeout=60) < others[0].get(timeout=60) < others[1].get(timeout=60)


def test_message_that_is_too_large_to_wait_goes_back_to_the_broker(shop, name, held):
    first, gate = held("in_turn")
    large = shop.task("in_turn").delay(name, None, random.Random(0).randbytes(300_000).hex())
    until(lambda: "cannot wait in the cluster" in str(large.result), "it is put back")
    shop.open_gate(gate)
    assert first.get(timeout=60) < large.get(timeout=60)


@pytest.mark.parametrize("task", ["in_turn_acknowledged_late", "skipped_acknowledged_late", "strict_acknowledged_late"])
def test_second_delivery_of_a_task_that_succeeds_is_dropped(shop, name, held, deliver_again, task):
    """The broker considered the message lost while the task ran.  The result is that of the run."""
    first, gate = held(task)
    deliver_again(first)
    shop.wait_parked(first)
    shop.open_gate(gate)
    token = first.get(timeout=60)
    until(lambda: not shop.waiting(), "nothing waits any more")
    until(lambda: shop.lock(task, f'name="{name}"').holder() is None, "the lock is given back")
    assert shop.task(task).delay(name).get(timeout=60) > token
    assert [run.task_id for run in shop.runs_of(name)].count(first.id) == 1
    assert first.state == states.SUCCESS


def test_second_delivery_waits_regardless_of_max_waiting(shop, name, held, deliver_again):
    """If it were skipped, the running task would have a result already."""
    first, gate = held("guarded_and_redelivered")
    second = shop.app.send_task(f"{SHOP}.guarded_and_redelivered", (name,))
    shop.wait_parked(second)
    deliver_again(first)
    shop.wait_parked(first, second)
    assert first.state == states.PENDING
    shop.open_gate(gate)
    assert first.get(timeout=60) < second.get(timeout=60)
    assert [run.task_id for run in shop.runs_of(name)] == [first.id, second.id]


def test_second_delivery_waits_for_as_long_as_the_first_runs(shop, name, held, deliver_again):
    """`wait_timeout` does not apply to it: otherwise the running task would fail."""
    first, gate = held("in_turn_impatiently")
    deliver_again(first)
    shop.wait_parked(first)
    with pytest.raises(SingletonConflict, match="did not come within"):  # a later call waits for the whole `wait_timeout`
        shop.task("in_turn_impatiently").delay(name).get(timeout=60)
    shop.wait_parked(first)
    assert first.state == states.PENDING
    shop.open_gate(gate)
    assert first.get(timeout=60)
    assert len(shop.runs_of(name)) == 1


def test_replacement_of_a_task_runs_after_the_original_has_ended(shop, name, held):
    """The replacement has the same task id and already waits, but must not be dropped as a second delivery."""
    first, gate = held("replaced")
    shop.wait_parked(first)  # the replacement has the same task id
    shop.open_gate(gate)
    assert first.get(timeout=60)
    assert [run.task_id for run in shop.runs_of(name)] == [first.id] * 2


def test_unreadable_parked_message_blocks_no_other_task(shop, name, held):
    """For example, the message has the format of another version."""
    shop.client.parking("/celery/apps/shop/waiting").park(name, "strange", b"?", lock=f"/free/{name}")
    first, gate = held("in_turn")
    second = shop.task("in_turn").delay(name)
    shop.wait_parked(second)
    shop.open_gate(gate)
    assert first.get(timeout=60) < second.get(timeout=60)


def test_chord_and_chain_wait_for_their_members(shop, name, held):
    first, gate = held("in_turn")
    in_turn, add_up, follow = shop.task("in_turn"), shop.task("add_up"), shop.task("follow")
    header = chord([in_turn.si(name), in_turn.si(name)])(add_up.s())
    steps = chain(in_turn.si(name), follow.s())()
    shop.wait_parked(*header.parent.children, steps.parent)
    shop.open_gate(gate)
    assert header.get(timeout=60) == [False, False]
    assert steps.get(timeout=60)[1] > first.get(timeout=60)
    assert_no_overlap(shop.runs_of(name))


def test_task_with_on_conflict_join_returns_the_result_of_the_running_task(shop, name, held):
    """All joined tasks return at once when the running task has ended."""
    first, gate = held("joined")
    others = [shop.task("joined").delay(name) for _ in range(3)]
    shop.wait_parked(*others)
    shop.open_gate(gate)
    assert {other.get(timeout=60) for other in others} == {first.get(timeout=60)}
    assert len(shop.runs_of(name)) == 1


def test_task_with_on_conflict_join_fails_like_the_running_task(shop, name):
    name, gate = f"broken-{name}", shop.gate()
    first = shop.task("joined").delay(name, gate)
    shop.run_of(first.id)
    second = shop.task("joined").delay(name)
    shop.wait_parked(second)
    shop.open_gate(gate)
    with pytest.raises(ValueError, match=name):
        second.get(timeout=60)
    assert len(shop.runs_of(name)) == 1


def test_no_run_starts_during_the_cooldown_of_another(shop, name):
    first, second = shop.task("with_a_pause").delay(name), shop.task("with_a_pause").delay(name)
    assert first.get(timeout=60) != second.get(timeout=60)
    earlier, later = shop.runs_of(name)
    assert (later.start - earlier.end) / 1e9 >= 1


def test_runs_that_unlock_at_their_start_still_respect_the_cooldown(shop, name):
    """The second one starts while the first one is still running, but not before the cooldown is over."""
    gate, sent = shop.gate(), time.monotonic_ns()
    results = [shop.task("started_now_and_then").delay(name, gate) for _ in range(2)]
    until(lambda: len(shop.runs_of(name)) == 2, "both run")
    earlier, later = shop.runs_of(name)
    assert earlier.end is None
    assert (later.start - sent) / 1e9 >= 1
    shop.open_gate(gate)
    for result in results:
        result.get(timeout=60)


def test_duplicates_during_a_run_cause_exactly_one_more_run(shop, name, held):
    """Each publish during a run returns the result of the next run, which sees the caller's change."""
    first, gate = held("rerun")
    second = shop.task("rerun").delay(name)
    assert second.id != first.id
    shop.wait_parked(second)
    assert {shop.task("rerun").delay(name).id for _ in range(3)} == {second.id}
    shop.open_gate(gate)
    assert first.get(timeout=60) < second.get(timeout=60)
    assert len(shop.runs_of(name)) == 2


def test_task_that_has_waited_is_not_run_again_when_its_first_message_is_redelivered(shop, name, monkeypatch):
    """The worker that parked it was killed before it acknowledged the message.  The test runs the redelivered message."""
    monkeypatch.setenv("SHOP_LOG", shop.environment["SHOP_LOG"])
    sent = []
    record_call = lambda headers, **_: sent.append(headers)  # noqa: E731 - connected for as long as somebody has it
    before_task_publish.connect(record_call)
    with shop.lock("in_turn", f'name="{name}"'):
        result = shop.task("in_turn").delay(name)
        shop.wait_parked(result)
    assert result.get(timeout=60)
    message = {**sent[0], "delivery_info": {"redelivered": True}}
    trace_task(shop.task("in_turn"), result.id, (name,), {}, message, app=shop.app)
    assert len(shop.runs_of(name)) == 1


@pytest.mark.more
def test_task_that_is_dispatched_twice_runs_once(make_shop):
    """A dispatcher died after sending the task and before the commit; the next one sends it again."""
    shop = make_shop()
    with shop.client.lock("/celery/apps/shop/porter"):
        shop.start_worker("-c", "1")
        with shop.lock("in_turn", 'name="k"'):
            result = shop.task("in_turn").apply_async(("k",), expires=600, priority=3)
            shop.wait_parked(result)
        lot = shop.client.parking("/celery/apps/shop/waiting")
        with lot.consume(commit=False) as pieces, shop.app.producer_pool.acquire() as producer:
            message = decode_message(next(pieces).message)
            assert round(message.options["expiration"]) == 600
            assert message.options["priority"] == 3
            message.with_turn(expired=False).publish(shop.app, producer)
            token = result.get(timeout=60)
    assert shop.task("in_turn").delay("k").get(timeout=60) > token
    assert len(shop.runs_of("k")) == 2
