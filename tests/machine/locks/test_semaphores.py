"""The semaphore: permits, granted in order of arrival."""

import pytest

from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.results import Done, NotGranted
from coord_core.protocol.semaphores import (
    PERMITS_MAX,
    PermitsGranted,
    SemaphoreAcquire,
    SemaphoreRelease,
    SemaphoreSetLimit,
)
from coord_core.types import FencingToken
from tests.machine.driver import OWNER, Log, Process, code
from tests.machine.snapshotting import restored, written


@pytest.fixture
def log() -> Log:
    return Log()


def limit(process: Process, permits: int | None) -> list[tuple[int, int]]:
    """Set the limit; return the attachment and the token of each waiter that was served."""
    applied = process.call(SemaphoreSetLimit("/s", permits))
    assert applied.result == Done()
    return granted(applied.replies)


def granted(replies: list) -> list[tuple[int, int]]:  # type: ignore[type-arg]
    return [(attachment, answer.token) for attachment, _, answer in replies if isinstance(answer, PermitsGranted)]


def test_semaphore_admits_as_many_holders_as_it_has_permits(log: Log) -> None:
    """The next request waits until a permit is released, and gets it in the same entry."""
    processes = [log.open() for _ in range(3)]
    tokens = [process.taken(limit=2) for process in processes[:2]]
    assert processes[2].take(limit=2) is None
    asked = log.index
    applied = processes[0].give(tokens[0])
    assert (applied.result, granted(applied.replies)) == (Done(), [(processes[2].attachment, asked)])
    assert log.semaphore().taken == 2


def test_tokens_rise_and_identify_one_grant(log: Log) -> None:
    """One entry can serve several waiters, so a token is the index of the request.  FIFO order makes tokens rise."""
    holder, waiters = log.open(), [log.open() for _ in range(3)]
    token = holder.taken(permits=3, limit=3)
    for waiter in waiters:
        waiter.take(limit=3)
    on = granted(holder.give(token).replies)
    assert [attachment for attachment, _ in on] == [waiter.attachment for waiter in waiters]
    tokens = [token, *(token for _, token in on)]
    assert tokens == sorted(set(tokens))
    assert [party.token for party in log.semaphore().holders] == tokens[1:]


def test_acquire_can_adjust_the_limit_unless_an_operator_has_set_it(log: Log) -> None:
    """With a higher limit, waiters are served in the same entry.  With a lower one, nobody loses or gets a permit."""
    holder, waiter, third = (log.open() for _ in range(3))
    token = holder.taken(limit=1)
    waiter.take(limit=3)
    asked = third.call(SemaphoreAcquire("/s", 0, OWNER, 1, 3, adjusts=True))
    assert isinstance(asked.result, PermitsGranted)
    assert [attachment for attachment, _ in granted(asked.replies)] == [waiter.attachment]
    assert third.call(SemaphoreAcquire("/s", 0, OWNER, 1, 1, adjusts=True)).result == NotGranted("busy", OWNER, token, 0)
    assert (log.semaphore().limit, log.semaphore().taken) == (1, 3)
    limit(holder, 2)
    third.call(SemaphoreAcquire("/s", 0, OWNER, 1, 9, adjusts=True))
    assert log.semaphore().limit == 2


def test_large_request_is_not_overtaken_by_small_ones(log: Log) -> None:
    """Otherwise the first waiter would starve, because there is always a request for one permit."""
    one, two, greedy, modest = (log.open() for _ in range(4))
    first, second = one.taken(limit=2), two.taken(limit=2)
    greedy.take(permits=2, limit=2)
    assert modest.take(limit=2) is None
    assert one.give(first).replies == []
    assert log.open().take(wait_ms=0) == NotGranted("busy", OWNER, second, 2)
    assert [attachment for attachment, _ in granted(two.give(second).replies)] == [greedy.attachment]


def test_next_waiter_is_served_in_the_entry_in_which_the_first_leaves(log: Log) -> None:
    """The first waiter was blocking free permits.  Its timeout, cancel or end lets the others have them."""
    for leave in ("timeout", "cancel", "expire"):
        path = f"/{leave}"
        holder, greedy, modest = log.open(), log.open(), log.open()
        holder.taken(limit=2, path=path)
        greedy.take(permits=2, limit=2, wait_ms=50, path=path)
        modest.take(limit=2, path=path)
        applied = log.wait(50) if leave == "timeout" else greedy.cancel(1) if leave == "cancel" else greedy.expire()
        assert [attachment for attachment, _ in granted(applied.replies)] == [modest.attachment], leave
        assert log.semaphore(path).taken == 2


def test_all_permits_of_an_ended_client_are_released_in_the_same_log_entry(log: Log) -> None:
    """However many there are.  None of them is granted to the attachment's own waiting requests."""
    holder, waiters = log.open(), [log.open() for _ in range(3)]
    holder.taken(permits=1, limit=3)
    holder.taken(permits=2, limit=3)
    holder.take(limit=3)
    for waiter in waiters:
        waiter.take(limit=3)
    assert [attachment for attachment, _ in granted(holder.expire().replies)] == [waiter.attachment for waiter in waiters]


def test_cancelled_grant_releases_its_permits(log: Log) -> None:
    """A client that gives up leaves nothing behind, even if its grant was in flight."""
    holder, waiter = log.open(), log.open()
    holder.taken(limit=1)
    waiter.take(limit=1)
    assert [attachment for attachment, _ in granted(holder.cancel(1).replies)] == [waiter.attachment]


def test_first_request_sets_the_limit(log: Log) -> None:
    """Later requests with another limit change nothing: two versions of a program must not fight over it."""
    first, other = log.open(), log.open()
    first.taken(limit=1)
    assert other.take(limit=5, wait_ms=0) == NotGranted("busy", OWNER, FencingToken(log.index - 1), 0)
    assert log.semaphore().limit == 1


def test_operators_limit_persists_without_holders_until_it_is_unset(log: Log) -> None:
    """An operator who lowered it must not lose that at the first idle moment."""
    process = log.open()
    limit(process, 1)
    process.give(process.taken(limit=5))
    assert (log.semaphore().limit, log.semaphore().set) == (1, True)
    limit(process, None)
    assert log.semaphore().limit is None
    assert len(log.machine._names) == 0


def test_raising_the_limit_grants_permits_to_waiters(log: Log) -> None:
    """In order, as many as the new limit allows."""
    holder, waiters = log.open(), [log.open() for _ in range(3)]
    holder.taken(limit=1)
    for waiter in waiters:
        waiter.take(limit=1)
    assert [attachment for attachment, _ in limit(holder, 3)] == [waiter.attachment for waiter in waiters[:2]]


def test_lowering_the_limit_keeps_holders_and_blocks_grants_until_enough_are_released(log: Log) -> None:
    """Holders keep their permits.  A limit of 0 drains the semaphore."""
    holders, late = [log.open() for _ in range(3)], log.open()
    tokens = [holder.taken(limit=3) for holder in holders]
    assert limit(late, 1) == []
    assert log.semaphore().taken == 3
    late.take(limit=3)
    assert [holder.give(token).replies for holder, token in zip(holders[:2], tokens[:2], strict=True)] == [[], []]
    assert granted(holders[2].give(tokens[2]).replies) != []
    limit(late, 0)
    assert late.take(limit=3, wait_ms=0) == NotGranted("busy", OWNER, log.semaphore().holders[0].token, 0)


def test_release_by_a_non_holder_is_refused(log: Log) -> None:
    """Another client that knows the token cannot release the permits, and the holder cannot release them twice."""
    holder, stranger = log.open(), log.open()
    token = holder.taken()
    assert code(stranger.give(token).result) == "NotHolder"
    assert code(holder.attach().give(token).result) == "NotHolder"
    assert holder.give(token).result == Done()
    assert code(holder.give(token).result) == "NotHolder"


@pytest.mark.parametrize(("permits", "of"), [(0, 1), (-1, 1), (2, 1), (1, 0), (1, PERMITS_MAX + 1)])
def test_invalid_permits_or_limit_are_refused(log: Log, permits: int, of: int) -> None:
    """A request for more permits than the limit would wait forever."""
    assert code(log.open().take(permits, of)) == "InvalidRequest"
    assert len(log.machine._names) == 0


def test_semaphore_and_lock_cannot_share_a_path(log: Log) -> None:
    """A name is bound to its type for as long as it is in use."""
    process = log.open()
    process.taken(path="/s")
    process.hold("/l")
    assert code(process.call(LockAcquire("/s", None, OWNER)).result) == "WrongType"
    for operation in (
        SemaphoreAcquire("/l", None, OWNER, 1, 1),
        SemaphoreRelease("/l", FencingToken(1)),
        SemaphoreSetLimit("/l", 3),
    ):
        assert code(process.call(operation).result) == "WrongType"


def test_one_holder_can_be_queried_by_its_token(log: Log) -> None:
    """So `is_held` needs no list of ten thousand holders."""
    process = log.open()
    tokens = [process.taken(limit=3) for _ in range(3)]
    (party,) = log.semaphore(token=tokens[1]).holders
    assert party.token == tokens[1]
    process.give(tokens[1])
    assert log.semaphore(token=tokens[1]).holders == ()


# --- callers with different limits -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("version", "taken"), [(6, 10), (7, 2)])
def test_caller_gets_no_permit_beyond_its_own_limit(version, taken):
    log = Log(version=version)
    process = log.open()
    process.taken(limit=10)
    for _ in range(10):
        process.take(limit=2, wait_ms=0)
    assert log.semaphore().taken == taken


@pytest.mark.parametrize("is_restored", [False, True])
def test_waiter_with_a_lower_limit_keeps_its_place_and_its_limit(log, is_restored):
    holder, strict, lax = log.open(), log.open(), log.open()
    tokens = [holder.taken(limit=10) for _ in range(3)]
    assert strict.take(limit=2) is None
    assert lax.take(limit=10) is None
    if is_restored:
        log.machine = restored(written(log.machine))
    assert granted(holder.give(tokens[0]).replies) == []
    assert [each for each, _ in granted(holder.give(tokens[1]).replies)] == [strict.attachment, lax.attachment]


def test_queue_moves_on_when_a_waiter_with_a_lower_limit_gives_up(log):
    holder, strict, lax = log.open(), log.open(), log.open()
    holder.taken(limit=10)
    strict.take(limit=1, wait_ms=100)
    lax.take(limit=10)
    assert [each for each, _ in granted(log.wait(100).replies)] == [lax.attachment]


def test_only_set_limit_overrides_the_limit_of_a_waiter(log):
    holder, waiter, adjuster = log.open(), log.open(), log.open()
    holder.taken(limit=1)
    waiter.take(limit=1)
    assert granted(adjuster.call(SemaphoreAcquire("/s", 0, OWNER, 1, 5, adjusts=True)).replies) == []
    assert [each for each, _ in limit(adjuster, 5)] == [waiter.attachment]
    adjuster.taken(limit=1)


def test_waiter_that_wants_more_than_a_former_limit_does_not_block_the_queue_for_ever(log):
    holder, large, small = log.open(), log.open(), log.open()
    token = holder.taken(limit=2)
    large.take(permits=5, limit=10)
    small.take(limit=10)
    assert [each for each, _ in granted(holder.give(token).replies)] == [large.attachment, small.attachment]


def test_waiters_go_on_when_a_limit_of_zero_is_unset(log):
    operator, waiter = log.open(), log.open()
    limit(operator, 0)
    waiter.take(limit=2)
    assert [each for each, _ in limit(operator, None)] == [waiter.attachment]
    assert log.semaphore().limit == 2


@pytest.mark.parametrize(("before", "after", "taken"), [(1, 3, 2), (3, 1, 1)])
def test_inherited_place_has_the_limit_of_the_new_request(log, before, after, taken):
    holder = log.open()
    holder.taken(limit=3)
    large = holder.taken(permits=2, limit=3)
    log.take_up(b"first").take(limit=before)
    if before == 1:
        holder.give(large)
    log.take_up(b"second").take(limit=after)
    if before != 1:
        holder.give(large)
    log.wait(1_000)
    assert log.semaphore().taken == taken
