"""Waiters with an order: the smallest is served first, nobody without one is delayed, and nobody waits forever."""

import math
from collections import OrderedDict
from dataclasses import dataclass
from random import Random
from typing import cast

import pytest

from coord_core.machine.locks.claims import Claim
from coord_core.machine.locks.sorted_waiters import SortedWaiters
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.semaphores import PermitsGranted
from coord_core.types import LogIndex
from tests.machine.driver import Log, Process, code
from tests.machine.snapshotting import restored, written

#: A lower limit for how often a waiter can be overtaken, so that the tests reach it quickly.
OVERTAKEN_MAX = 5


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    monkeypatch.setattr("coord_core.machine.locks.sorted_waiters.OVERTAKEN_MAX", OVERTAKEN_MAX)
    return Log()


def wait(log: Log, *orders: float | None) -> list[Process]:
    """Let clients wait for `/l`, one for each order; return them."""
    waiters = []
    for order in orders:
        waiters.append(log.open())
        assert waiters[-1].acquire(owner=Owner("host", 1, str(order)), order=order) is None
    return waiters


def served(log: Log, *processes: Process) -> list[str]:
    """Let each holder of `/l` release it until nobody waits; return the labels of the next holders."""
    labels = []
    while (holder := log.lock("/l").holder) is not None:
        labels.append(holder.owner.label)
        next(process for process in processes if process.attachment == holder.attachment).release(holder.token)
    return labels[1:]


def queue(log: Log) -> list[str]:
    return [party.owner.label for party in log.lock("/l").waiters]


def test_waiters_get_the_lock_in_order_of_sort_key_then_arrival(log: Log) -> None:
    """A backfill loads the oldest day first, whichever of its tasks came first."""
    holder = log.open()
    holder.hold()
    waiters = wait(log, 3.0, 1.5, 2.0)
    waiters.append(log.open())
    waiters[-1].acquire(owner=Owner("host", 1, "1.5 again"), order=1.5)
    expected = ["1.5", "1.5 again", "2.0", "3.0"]
    assert queue(log) == expected
    assert [party.order for party in log.lock("/l").waiters] == [1.5, 1.5, 2.0, 3.0]
    assert served(log, holder, *waiters) == expected


def test_waiter_without_a_sort_key_keeps_its_queue_position(log: Log) -> None:
    """A waiter without an order keeps its place when others come later."""
    holder = log.open()
    holder.hold()
    waiters = wait(log, 5.0, None, 4.0, None, 1.0, 2.0)
    expected = ["1.0", "None", "2.0", "None", "4.0", "5.0"]
    assert queue(log) == expected
    assert served(log, holder, *waiters) == expected


def test_remaining_waiters_keep_their_order_when_one_leaves(log: Log) -> None:
    log.open().hold()
    waiters = wait(log, 5.0, None, 4.0, 1.0, None, 2.0)
    assert queue(log) == ["1.0", "None", "2.0", "4.0", "None", "5.0"]
    waiters[5].cancel(1)
    assert queue(log) == ["1.0", "None", "4.0", "None", "5.0"]
    waiters[1].cancel(1)
    assert queue(log) == ["1.0", "4.0", "None", "5.0"]


def test_no_waiter_is_overtaken_forever(log: Log) -> None:
    """A run of today would otherwise wait until a backfill of ten years is done."""
    holder = log.open()
    token = holder.hold()
    last, *_ = wait(log, 9.0)
    for number in range(OVERTAKEN_MAX):
        assert queue(log) == ["9.0"], number
        later, *_ = wait(log, 1.0)
        holder.release(token)
        state = log.lock("/l").holder
        assert state is not None
        assert state.session == later.session
        holder, token = later, state.token
    wait(log, 1.0)
    assert queue(log) == ["9.0", "1.0"]
    (reply,) = holder.release(token).replies
    assert reply[0] == last.attachment


def test_waiters_that_give_up_do_not_count_as_overtaking(log: Log) -> None:
    """Clients that ask again and again with a short timeout don't change the order."""
    log.open().hold()
    wait(log, 9.0)
    for _ in range(2 * OVERTAKEN_MAX):
        log.open().acquire(wait_ms=5, order=1.0)
        log.wait(10)
    wait(log, 1.0)
    assert queue(log) == ["1.0", "9.0"]


def test_longest_waiter_stays_first_when_another_waiter_cancels(log: Log) -> None:
    """It is the next because it has waited longest.  Its place is before that of the waiter without an order."""
    holder = log.open()
    token = holder.hold()
    wait(log, 9.0)
    for _ in range(OVERTAKEN_MAX):
        (later,) = wait(log, 1.0)
        holder.release(token)
        state = log.lock("/l").holder
        assert state is not None
        holder, token = later, state.token
    *_, smaller = wait(log, None, 1.0)
    assert queue(log) == ["9.0", "None", "1.0"]
    smaller.cancel(1)
    assert queue(log) == ["9.0", "None"]


@pytest.mark.parametrize("order", [math.nan, math.inf, -math.inf, 2.0**54])
def test_invalid_sort_key_is_refused(log: Log, order: float) -> None:
    """Also for a free lock: the mistake shows before somebody else waits."""
    assert code(log.open().acquire(order=order)) == "InvalidRequest"
    assert code(log.open().take(order=order)) == "InvalidRequest"


def test_version_1_ignores_the_sort_keys_of_waiters() -> None:
    """Its nodes serve waiters in order of arrival."""
    log = Log(version=1)
    holder = log.open()
    holder.hold()
    wait(log, 2.0, 1.0)
    assert queue(log) == ["2.0", "1.0"]
    log.apply(SetMachineVersion(2))
    wait(log, 0.0)
    assert queue(log) == ["2.0", "1.0", "0.0"]


def test_restored_queue_serves_in_the_same_order(log: Log) -> None:
    """With equal orders, places that are kept, and one that was overtaken before."""
    holder = log.open()
    token = holder.hold()
    wait(log, 7.0, None, 1.0, 3.0, 3.0, None)
    holder.release(token)
    before = log.machine.digest()
    log.machine = restored(written(log.machine))
    assert log.machine.digest() == before, "also how often a waiter was overtaken"
    wait(log, 3.0, 2.0)
    assert queue(log) == ["None", "2.0", "3.0", "3.0", "None", "3.0", "7.0"]


def test_the_next_process_of_a_detached_session_keeps_its_place(log: Log) -> None:
    holder = log.open()
    holder.hold()
    first = log.take_up(b"1")
    first.call(LockAcquire("/l", None, Owner("host", 1, "mine"), order=2.0))
    wait(log, 1.0, 3.0)
    second = log.take_up(b"2")
    second.call(LockAcquire("/l", None, Owner("host", 1, "mine"), order=2.0))
    assert queue(log) == ["1.0", "mine", "3.0"]


def test_retry_of_the_holders_job_is_queued_ahead_of_all_waiters(log: Log) -> None:
    """No other client gets the lock between two attempts of one session."""
    first = log.take_up(b"1")
    first.hold()
    wait(log, 1.0)
    second = log.take_up(b"2", attempt=2)
    second.call(LockAcquire("/l", None, Owner("host", 1, "mine"), order=2.0))
    wait(log, 0.0)
    assert queue(log) == ["mine", "0.0", "1.0"]


# --- semaphores ------------------------------------------------------------------------------------------------------------------


def test_permits_are_granted_to_the_waiter_with_the_smallest_sort_key_first(log: Log) -> None:
    holder = log.open()
    token = holder.taken(2)
    late, early = log.open(), log.open()
    assert late.take(order=2.0) is None
    assert early.take(order=1.0) is None
    assert [party.order for party in log.semaphore().waiters] == [1.0, 2.0]
    assert [reply[0] for reply in holder.give(token).replies] == [early.attachment, late.attachment]


def test_request_that_sorts_first_gets_free_permits_at_once(log: Log) -> None:
    """Otherwise they would stay free, although nobody waits before it."""
    holder, wide, small = log.open(), log.open(), log.open()
    holder.taken()
    assert wide.take(2, order=2.0) is None
    assert small.take(order=3.0) is None, "it does not overtake the first one that wants two"
    assert isinstance(log.open().take(order=1.0), PermitsGranted)
    assert log.open().take(order=1.0) is None
    assert [party.permits for party in log.semaphore().waiters] == [1, 2, 1]


def test_a_request_for_many_permits_is_not_overtaken_forever(log: Log) -> None:
    log.open().taken()
    wide = log.open()
    assert wide.take(2, order=9.0) is None
    for _ in range(OVERTAKEN_MAX):
        small = log.open()
        granted = small.take(order=1.0)
        assert isinstance(granted, PermitsGranted)
        small.give(granted.token)
    assert log.open().take(order=1.0) is None


# --- `SortedWaiters` alone --------------------------------------------------------------------------------------------------------


@dataclass(eq=False)
class Waiter:
    order: float | None
    arrived: int


class Model:
    """A naive model of the rules, with a list that is sorted again on each access."""

    def __init__(self, overtaken_max: int) -> None:
        self.overtaken_max = overtaken_max
        #: The positions in the queue.  None marks a position that is filled from the waiters with a sort key (`order`).
        self.places: list[Waiter | None] = []
        self.sharing: list[Waiter] = []
        self.overtaken = 0

    def queue(self) -> list[Waiter]:
        sharing, left, overtaken = [], list(self.sharing), self.overtaken
        while left:
            longest = min(left, key=lambda it: it.arrived)
            best = min(left, key=lambda it: (it.order, it.arrived))
            chosen = longest if overtaken >= self.overtaken_max else best
            overtaken = 0 if chosen is longest else overtaken + 1
            left.remove(chosen)
            sharing.append(chosen)
        following = iter(sharing)
        return [next(following) if place is None else place for place in self.places]

    def add(self, waiter: Waiter) -> None:
        self.places.append(waiter if waiter.order is None else None)
        if waiter.order is not None:
            self.sharing.append(waiter)

    def serve(self) -> Waiter:
        first = self.queue()[0]
        self.places.pop(0)
        if first.order is not None:
            longest = min(self.sharing, key=lambda it: it.arrived)
            self.overtaken = 0 if first is longest else self.overtaken + 1
            self.sharing.remove(first)
        return first


@pytest.mark.quick(5)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.usefixtures("log")
def test_the_queue_serves_as_the_naive_model_does(seed: int) -> None:
    draw, model, waiters = Random(seed), Model(OVERTAKEN_MAX), SortedWaiters(OrderedDict())
    for number in range(300):
        if model.places and draw.random() < 0.48:
            first = next(iter(waiters))
            waiters.served(first)
            del waiters[first]
            assert first is model.serve()
            assert first not in waiters
        else:
            waiter = Waiter(draw.choice([None, 1.0, 2.0, 3.0]), number)
            model.add(waiter)
            claim = cast(Claim, waiter)
            if waiter.order is None:
                waiters[claim] = None
            else:
                waiters.add(claim, (waiter.order, LogIndex(number)))
            assert claim in waiters
        waiters.check()
        assert list(waiters) == model.queue()


def test_full_wait_queue_refuses_even_a_request_with_a_smaller_sort_key(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.machine.locks.claims.WAITERS_PER_LOCK_MAX", 2)
    log.open().hold()
    wait(log, 2.0, 1.0)
    assert code(log.open().acquire(order=0.0)) == "LimitExceeded"
    assert queue(log) == ["1.0", "2.0"]
