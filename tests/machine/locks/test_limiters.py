"""The rate limiter: a token bucket in cluster time, with integer arithmetic."""

import random
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.machine.base.bounds import DURATION_MS_MAX
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.limiters import (
    BURST_MAX,
    RATE_PER_MS_MAX,
    RATE_PERMITS_MAX,
    RateAcquire,
    RateGranted,
    RateRefused,
)
from coord_core.protocol.results import NotGranted
from coord_core.protocol.unions import Result
from tests.machine.driver import Log, code
from tests.machine.snapshotting import restored, written

GO = RateGranted()


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def first_version() -> Log:
    return Log(version=1)


def test_burst_is_granted_at_once_and_then_the_rate_applies(log: Log) -> None:
    """The bucket starts full: 3 at once, then one every 100 ms."""
    process = log.open()
    assert [process.spend() for _ in range(3)] == [GO] * 3
    assert process.spend() == RateRefused("busy", 100)
    log.wait(99)
    assert process.spend() == RateRefused("busy", 1)
    log.wait(1)
    assert [process.spend(), process.spend()] == [GO, RateRefused("busy", 100)]


@pytest.mark.more
def test_fractions_of_a_permit_are_not_lost(log: Log) -> None:
    """7 permits in 10 ms, requested at odd moments: never more than that, and in the end exactly that."""
    process, rate, draw = log.open(), (7, 10, 5), random.Random(1)
    assert process.spend(5, rate) == GO
    begun_ms, spent = log.time_ms, 0
    for _ in range(200):
        log.wait(draw.choice([0, 0, 1]))
        while process.spend(1, rate) == GO:
            spent += 1
        assert spent == (log.time_ms - begun_ms) * 7 // 10


def test_waiters_are_served_in_order_when_the_bucket_has_enough(log: Log) -> None:
    """FIFO, by timers in cluster time: a small request does not overtake a large one."""
    first, second, visitor = log.open(), log.open(), log.open()
    first.spend(3)
    assert first.spend(2, wait_ms=None) is None
    assert second.spend(1, wait_ms=None) is None
    assert visitor.spend(1) == RateRefused("busy", 400, 2)
    assert log.wait(100).replies == []
    assert log.wait(100).replies == [(first.attachment, 2, GO)]
    assert log.machine.next_deadline_ms() == log.time_ms + 100
    assert log.wait(100).replies == [(second.attachment, 1, GO)]


def test_timed_out_wait_takes_no_permits_and_unblocks_the_next(log: Log) -> None:
    """It was blocking permits that were available."""
    greedy, modest = log.open(), log.open()
    greedy.spend(3)
    greedy.spend(3, wait_ms=100)
    modest.spend(1, wait_ms=None)
    assert log.wait(100).replies == [(greedy.attachment, 2, RateRefused("timeout", 300, 1)), (modest.attachment, 1, GO)]


@pytest.mark.parametrize("leave", ["cancel", "expire"])
def test_cancelled_or_ended_waiter_leaves_the_queue(log: Log, leave: str) -> None:
    """As with locks.  Its permits no longer count in the expected wait of other requests."""
    greedy, modest = log.open(), log.open()
    greedy.spend(3)
    greedy.spend(3, wait_ms=None)
    modest.spend(1, wait_ms=None)
    log.wait(100)
    replies = (greedy.cancel(2) if leave == "cancel" else greedy.expire()).replies
    assert replies[-1] == (modest.attachment, 1, GO)
    if leave == "cancel":
        assert replies[0] == (greedy.attachment, 2, NotGranted("cancelled"))


def test_cancel_does_not_return_granted_permits(log: Log) -> None:
    """Nobody can tell whether the caller went ahead."""
    process = log.open()
    process.spend(3)
    process.cancel(1)
    assert process.spend() == RateRefused("busy", 100)


def test_latest_rate_applies_and_the_bucket_keeps_its_permits(log: Log) -> None:
    """Configuration comes with each call; a new release of a program brings a new rate."""
    process = log.open()
    process.spend(1)
    assert (log.limiter().level, log.limiter().burst) == (2, 3)
    assert process.spend(1, rate=(1, 1_000, 10)) == GO
    state = log.limiter()
    assert (state.permits, state.per_ms, state.burst, state.level) == (1, 1_000, 10, 1)


def test_machine_version_1_grants_an_oversized_request_from_a_full_bucket(first_version: Log) -> None:
    """The burst was lowered while it waited.  It is served, and the level falls below zero."""
    log = first_version
    first, other = log.open(), log.open()
    first.spend(10, rate=(1, 100, 10))
    first.spend(10, rate=(1, 100, 10), wait_ms=None)
    other.spend(1, rate=(1, 100, 2))
    assert log.wait(200).replies == [(first.attachment, 2, GO)]
    assert log.limiter().level == -8


@pytest.mark.parametrize(("version", "forgotten_ms"), [(1, 1_200), (2, 2_000)])
def test_full_bucket_without_waiters_is_removed(version: int, forgotten_ms: int) -> None:
    """With one limiter per task name, they must not pile up."""
    log = Log(version=version)
    process = log.open()
    process.spend(2)
    assert len(log.machine._names) == 1
    for _ in range(3):
        deadline_ms = log.machine.next_deadline_ms()
        if deadline_ms is None:
            break
        log.wait(deadline_ms - log.time_ms)
    assert log.time_ms == forgotten_ms
    assert (len(log.machine._names), log.machine.next_deadline_ms()) == (0, None)
    assert log.limiter().burst == 0


@pytest.mark.parametrize(
    ("amount", "rate"),
    [
        (0, (1, 1, 1)),
        (2, (1, 1, 1)),
        (1, (0, 1, 1)),
        (1, (1, 0, 1)),
        (1, (1, 1, 0)),
        (1, (RATE_PERMITS_MAX + 1, 1, 1)),
        (1, (1, RATE_PER_MS_MAX + 1, 1)),
        (1, (1, 1, BURST_MAX + 1)),
    ],
)
def test_invalid_rate_burst_or_amount_is_refused(log: Log, amount: int, rate: tuple[int, int, int]) -> None:
    """A request for more than the bucket holds would wait forever."""
    answer: Result | None = log.open().spend(amount, rate)
    assert code(answer) == "InvalidRequest"
    assert len(log.machine._names) == 0


@pytest.mark.parametrize("version", [1, 2])
def test_extreme_rate_limiter_state_fits_into_64_bit_numbers(version: int) -> None:
    """Numbers on the wire and in snapshots have 64 bits.

    A queue of centuries at the slowest rate must fit, even if the bucket
    shrinks meanwhile.  A node that could not encode them would stop, and so would all others.
    """
    log = Log(version=version)
    slow, first, second = (1, RATE_PER_MS_MAX, BURST_MAX), log.open(), log.open()
    first.spend(BURST_MAX, slow)
    first.spend(BURST_MAX, slow, wait_ms=None)
    second.spend(BURST_MAX, slow, wait_ms=None)
    assert log.open().spend(BURST_MAX, slow) == RateRefused("busy", DURATION_MS_MAX, 2)
    log.wait(RATE_PER_MS_MAX)
    second.spend(1, (1, RATE_PER_MS_MAX, 1), wait_ms=None)
    assert (log.limiter().level < -BURST_MAX // 2) == (version == 1), "later versions have no debt"
    assert restored(written(log.machine)).digest() == log.machine.digest()


@pytest.mark.parametrize(
    "rate", [(1, RATE_PER_MS_MAX, 1), (RATE_PERMITS_MAX, 1, 1), (RATE_PERMITS_MAX, RATE_PER_MS_MAX, BURST_MAX)]
)
def test_limiter_is_exact_with_the_largest_numbers(log: Log, rate: tuple[int, int, int]) -> None:
    """No overflow, no float that rounds, and a row that a snapshot can hold."""
    process = log.open()
    assert process.spend(rate[2], rate) == GO
    answer = process.spend(rate[2], rate)
    wait_ms = -(-rate[2] * rate[1] // rate[0])
    assert answer == RateRefused("busy", wait_ms)
    snapshot = log.machine.begin_snapshot()
    while not snapshot.done:
        snapshot.step(100)


# --- clients with different rates and bursts --------------------------------------------------------------------------------------


def test_clients_with_different_bursts_do_not_get_extra_permits(log: Log) -> None:
    """During a deploy, old processes use another burst than new ones."""
    process, taken = log.open(), 0
    for _ in range(50):
        while process.spend(1, rate=(5, 1_000, 50)) == GO:
            taken += 1
        taken += process.spend(1, rate=(5, 1_000, 1)) == GO
        log.wait(200)
    assert taken <= 50 + 50


def test_lower_burst_applies_even_if_the_bucket_has_more_permits(log: Log) -> None:
    """A new release lowers the burst: a pause must not bring the old one back."""
    process = log.open()
    assert process.spend(10, rate=(1, 100, 10)) == GO
    process.spend(1, rate=(1, 100, 2))
    log.wait(900)
    assert [process.spend(1, rate=(1, 100, 2)) for _ in range(3)] == [GO, GO, RateRefused("busy", 100)]


def test_lowering_the_burst_does_not_let_a_waiter_get_its_permits_early(log: Log) -> None:
    """It requested ten permits, so ten must have accumulated."""
    first, other = log.open(), log.open()
    first.spend(10, rate=(1, 100, 10))
    first.spend(10, rate=(1, 100, 10), wait_ms=None)
    other.spend(1, rate=(1, 100, 2))
    assert log.wait(999).replies == []
    assert log.wait(1).replies == [(first.attachment, 2, GO)]
    assert log.limiter().level == 0


@pytest.mark.more
@pytest.mark.parametrize("rates", [[(1, 20, 1), (3, 100, 1)], [(1, 30, 1), (333_333_333, 9_999_999_967, 1)]])
def test_clients_that_disagree_about_the_rate_do_not_round_permits_away(log: Log, rates: list[tuple[int, int, int]]) -> None:
    """Both send a request every millisecond, which adds less than one unit of the other rate.  Also if no unit fits both rates."""
    process, taken = log.open(), 0
    for _ in range(400):
        taken += sum(process.spend(1, rate) == GO for rate in rates)
        log.wait(1)
    assert 12 <= taken <= 21


def test_rate_limiter_keeps_its_waiters_across_an_upgrade(first_version: Log) -> None:
    """The burst was lowered below what a waiter has requested: it must not wait forever."""
    log = first_version
    first, other = log.open(), log.open()
    first.spend(10, rate=(1, 100, 10))
    first.spend(10, rate=(1, 100, 10), wait_ms=None)
    other.spend(1, rate=(1, 100, 2))
    log.apply(SetMachineVersion(log.machine.VERSION_MAX))
    assert log.wait(200).replies == [(first.attachment, 2, GO)]


def test_idle_limiters_are_removed_together(log: Log) -> None:
    """The leader writes an entry for each moment at which something is due."""
    process = log.open()
    for number in range(9):
        process.spend(1, rate=(1, 100 + number, 3), path=f"/r/{number}")
        log.time_ms += 7
    due_ms = log.machine.next_deadline_ms()
    assert due_ms is not None
    log.wait(due_ms - log.time_ms)
    assert log.machine.next_deadline_ms() is None
    assert len(log.machine._names) == 0


RATES = [(1, 1_000), (1, 100), (3, 1_000), (10, 9), (RATE_PERMITS_MAX, RATE_PER_MS_MAX)]
steps = st.tuples(
    st.sampled_from([0, 1, 99, 100, 1_000, 8_000]),
    st.integers(0, 1),
    st.integers(1, 8),
    st.sampled_from([1, 2, 8]),
    st.sampled_from([0, 0, 50, None]),
    st.sampled_from(["", "", "", "cancel", "restore"]),
)


@pytest.mark.more
@given(st.tuples(st.sampled_from(RATES), st.sampled_from(RATES)), st.lists(steps, max_size=30))
def test_granted_permits_never_exceed_the_most_generous_rate_and_burst(
    rates: tuple[tuple[int, int], ...], sequence: list[tuple[int, int, int, int, int | None, str]]
) -> None:
    """Over any period, whatever rates the clients use.  The model is a bucket with these maxima, which must never be overdrawn."""
    log = Log()
    process = log.open(ttl_ms=10_000_000)
    highest, widest = max(Fraction(*rate) for rate in rates), max((step[3] for step in sequence), default=0)
    amounts: dict[int, int] = {}
    taken, as_of_ms = Fraction(0), log.time_ms

    def spend(answers: list[tuple[int, Result | None]]) -> None:
        nonlocal taken, as_of_ms
        taken = max(Fraction(0), taken - (log.time_ms - as_of_ms) * highest)
        taken += sum(amounts[request] for request, answer in answers if answer == GO)
        as_of_ms = log.time_ms
        assert taken <= widest

    for pause_ms, rate, amount, burst, wait_ms, then in sequence:
        until_ms = log.time_ms + pause_ms
        while (due_ms := log.machine.next_deadline_ms()) is not None and due_ms <= until_ms:
            spend([reply[1:] for reply in log.wait(due_ms - log.time_ms).replies])
        log.time_ms = until_ms
        amounts[process.last_request + 1] = min(amount, burst)
        applied = process.call(RateAcquire("/r", wait_ms, min(amount, burst), *rates[rate], burst))
        spend([(process.last_request, applied.result), *(reply[1:] for reply in applied.replies)])
        if then == "cancel":
            spend([reply[1:] for reply in process.cancel(process.last_request).replies])
        elif then == "restore":
            log.machine = restored(written(log.machine))
