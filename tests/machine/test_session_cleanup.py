"""Sessions that hold more than one entry may free: they end at once, and later entries free what they held."""

from itertools import pairwise

import pytest

from coord_core.machine.base import bounds
from coord_core.protocol.base import Fence
from coord_core.protocol.commands import Tick
from coord_core.protocol.elections import ElectionResign, ElectionTransfer
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.locks import Granted
from coord_core.protocol.parking import Park, ParkingClaim, ParkingCommit
from coord_core.protocol.remote_calls import WorkSubmit
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreAcquire, SemaphoreSetLimit
from coord_core.protocol.streams import Joined
from coord_core.protocol.topics import Claimed, Retention, TopicClaim, TopicCreate, TopicPublish
from coord_core.protocol.values import ValueSet
from coord_core.types import FencingToken
from tests.machine.driver import OWNER, Log, Process, code

WORK_MAX = 5
SLICE_MS = bounds.SLICE_EVERY_MS


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit an entry to five items, so that a test need not create thousands."""
    monkeypatch.setattr("coord_core.machine.base.entry.ENTRY_WORK_MAX", WORK_MAX)
    monkeypatch.setattr("coord_core.machine.session_cleanup.ENTRY_WORK_MAX", WORK_MAX)


def holding(log: Log, count: int) -> Process:
    process = log.open()
    for number in range(count):
        process.hold(f"/job/{number}")
    return process


def held(log: Log) -> int:
    return len(log.listed())


@pytest.mark.usefixtures("small")
def test_first_version_frees_everything_in_the_entry_that_ends_a_session() -> None:
    """The behaviour must not change, because nodes of the previous release are members too."""
    log = Log(version=1)
    process = holding(log, 4 * WORK_MAX)
    process.close()
    assert held(log) == 0
    assert log.machine.next_deadline_ms() is None


@pytest.mark.usefixtures("small")
def test_one_entry_frees_a_bounded_part_of_what_a_session_held() -> None:
    """Half a million locks freed in one entry stop a node for seconds, and other clients lose theirs."""
    log = Log()
    process = holding(log, 4 * WORK_MAX)
    assert process.close().closed == [process.session]
    assert log.session(process.session).alive is False
    left = [held(log)]
    while (due_ms := log.machine.next_deadline_ms()) is not None:
        log.time_ms = due_ms
        log.apply(Tick())
        assert log.machine.work < 2 * WORK_MAX + 1
        left.append(held(log))
    assert left[0] == 4 * WORK_MAX
    assert left[-1] == 0
    assert all(0 <= before - after <= WORK_MAX for before, after in pairwise(left))


@pytest.mark.usefixtures("small")
def test_small_session_is_freed_at_once_while_a_large_one_is_cleaned_up() -> None:
    """Nearly all sessions hold little, and their waiters should not wait for the cleanup of a large one."""
    log = Log()
    large, small, other = holding(log, 3 * WORK_MAX), log.open(), log.open()
    token = small.hold("/mine")
    assert other.acquire("/mine") is None
    large.close()
    replies = small.close().replies
    assert [(attachment, type(answer)) for attachment, _, answer in replies] == [(other.attachment, Granted)]
    assert log.lock("/mine").holder is not None
    assert token


@pytest.mark.usefixtures("small")
def test_session_cleanup_does_not_speed_up_with_the_rate_of_log_entries() -> None:
    """A thousand simultaneous entries with one step each would stall the node as much as one entry that frees everything."""
    log = Log()
    holding(log, 4 * WORK_MAX).close()
    log.wait(SLICE_MS)
    before = held(log)
    other = log.open()
    for _ in range(5):
        other.set("/v", b"")
    assert held(log) == before


@pytest.mark.usefixtures("small")
def test_acquire_recreates_a_semaphore_that_was_removed_with_its_last_ended_waiter() -> None:
    """Adjusting its limit removes the waiter, and with it the semaphore.  A grant of the removed one would stop every node."""
    log = Log(version=6)  # later versions serve a waiter that is alone, whatever the limit was
    holder, dead, other = log.open(), holding(log, 3 * WORK_MAX), log.open()
    token = holder.taken(limit=2)
    assert dead.take(permits=2, limit=2) is None
    other.call(SemaphoreAcquire("/s", 0, OWNER, 1, 1, adjusts=True))
    holder.give(token)
    dead.close()
    granted = other.call(SemaphoreAcquire("/s", 0, OWNER, 1, 2, adjusts=True)).result
    assert isinstance(granted, PermitsGranted)
    assert log.semaphore().taken == 1
    assert other.give(granted.token).result == Done()


@pytest.mark.usefixtures("small")
def test_grant_skips_an_ended_waiter() -> None:
    """It would hold the lock until its cleanup step, and its client might consider itself the holder."""
    log = Log()
    holder, dead, alive = log.open(), holding(log, 3 * WORK_MAX), log.open()
    token = holder.hold()
    assert dead.acquire() is None
    assert alive.acquire() is None
    dead.close()
    replies = [(attachment, answer) for attachment, _, answer in holder.release(token).replies]
    assert [attachment for attachment, _ in replies] == [dead.attachment, alive.attachment]
    assert code(replies[0][1]) == "SessionClosed"
    assert isinstance(replies[1][1], Granted)


@pytest.mark.usefixtures("small")
def test_ended_waiter_that_times_out_gets_the_sessions_error() -> None:
    log = Log()
    holder, dead = log.open(), holding(log, 3 * WORK_MAX)
    holder.hold()
    assert dead.acquire(wait_ms=SLICE_MS - log.time_ms % SLICE_MS - 1) is None
    dead.expire()
    (reply,) = log.wait(SLICE_MS - log.time_ms % SLICE_MS - 1).replies
    assert code(reply[2]) == "SessionExpired"


@pytest.mark.usefixtures("small")
def test_a_lock_whose_waiters_have_all_ended_is_free() -> None:
    log = Log()
    holder, dead = log.open(), holding(log, 3 * WORK_MAX)
    token = holder.hold()
    assert dead.acquire() is None
    dead.close()
    holder.release(token)
    assert isinstance(log.open().acquire(wait_ms=0), Granted)


@pytest.mark.usefixtures("small")
def test_locks_of_an_ended_session_stay_held_until_cleanup_but_fail_fencing_checks() -> None:
    """Until a lock is freed, nobody gets it, and its fencing token is not valid either."""
    log = Log()
    dead, other = holding(log, 3 * WORK_MAX), log.open()
    token = dead.hold("/mine")
    fence = Fence("/mine", FencingToken(token))
    assert not isinstance(other.call(TopicPublish("/t", b"", fence=fence)).result, Failed)
    dead.close()
    refused = other.call(TopicPublish("/t", b"", fence=fence)).result
    assert code(refused) == "StaleToken"
    assert isinstance(refused, Failed)
    assert refused.message.endswith(f"token {token}: the session that held it has ended")
    assert isinstance(other.acquire("/mine", wait_ms=0), NotGranted)
    assert type(other.call(ValueSet("/v", b"", unless_held="/mine")).result).__name__ == "ValueConflict"


@pytest.mark.usefixtures("small")
def test_the_delay_of_a_lock_counts_from_the_end_of_its_session() -> None:
    """Not from the step that frees the lock: nobody waits longer because the session held much."""
    log = Log()
    dead, other = log.open(), log.open()
    dead.hold("/slow", delay_ms=10 * SLICE_MS)
    for number in range(3 * WORK_MAX):
        dead.hold(f"/job/{number}")
    assert other.acquire("/slow") is None
    ended_ms = log.time_ms
    dead.close()
    while log.lock("/slow").holder is None or log.lock("/slow").holder.session != other.session:  # type: ignore[union-attr]
        log.time_ms = log.machine.next_deadline_ms() or 0
        log.apply(Tick())
    assert log.time_ms == ended_ms + 10 * SLICE_MS


@pytest.mark.usefixtures("small")
def test_semaphore_skips_ended_waiters() -> None:
    log = Log()
    holder, dead, alive = log.open(), holding(log, 3 * WORK_MAX), log.open()
    token = holder.taken(2)
    assert dead.take(2) is None
    assert alive.take(1) is None
    dead.close()
    assert isinstance(holder.give(token).replies[-1][2], PermitsGranted)
    assert [party.session for party in log.semaphore().holders] == [alive.session]


@pytest.mark.usefixtures("small")
def test_ended_waiter_does_not_count_at_a_barrier() -> None:
    """The others would continue with one party too few."""
    log = Log()
    dead, one, other = holding(log, 3 * WORK_MAX), log.open(), log.open()
    dead.meet()
    one.meet()
    dead.close()
    assert other.meet().result is None
    assert log.barrier().waiters_total == 2


@pytest.mark.usefixtures("small")
def test_rate_limiter_skips_ended_waiters() -> None:
    log = Log()
    dead, alive = holding(log, 3 * WORK_MAX), log.open()
    dead.spend(3)
    assert dead.spend(3, wait_ms=None) is None
    assert alive.spend(1, wait_ms=None) is None
    dead.close()
    while log.limiter().waiters_total:
        log.time_ms = log.machine.next_deadline_ms() or 0
        log.apply(Tick())
    assert log.time_ms < 1_300, "the dead one's permits were not waited for"


def freed(log: Log) -> list[int]:
    """Run the cleanup to its end; return how many items each entry changed."""
    work = []
    while (due_ms := log.machine.next_deadline_ms()) is not None:
        log.time_ms = max(log.time_ms, due_ms)
        log.apply(Tick())
        work.append(log.machine.work)
    return work


@pytest.mark.usefixtures("small")
def test_subscriptions_candidates_members_and_consumers_are_freed_incrementally() -> None:
    """A session may have a hundred thousand of them."""
    log = Log()
    process, other = log.open(), log.open()
    for number in range(WORK_MAX):
        process.subscribe("value", f"/value/{number}")
        process.enter(f"/election/{number}")
        process.join(f"/group/{number}")
        other.call(TopicCreate(f"/topic/{number}", Retention()))
        process.call(TopicClaim(f"/topic/{number}", "readers", OWNER))
        process.call(ParkingClaim(f"/lot/{number}", OWNER))
    process.close()
    work = freed(log)
    assert len(work) > 5
    assert max(work) < 2 * WORK_MAX + 1
    assert log.machine.names_by_kind().keys() - {"topic"} == {
        kind for kind, count in log.machine.names_by_kind().items() if not count
    }


@pytest.mark.usefixtures("small")
def test_a_candidate_that_has_ended_is_not_elected() -> None:
    log = Log()
    leader, dead, alive = log.open(), holding(log, 3 * WORK_MAX), log.open()
    first = leader.enter()
    dead.enter()
    last = alive.enter()
    dead.close()
    leader.call(ElectionResign("/e", first.candidate))
    elected = log.election().leader
    assert elected is not None
    assert elected.candidate == last.candidate


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("parts", range(6))
def test_immediately_elected_candidate_learns_of_it_from_the_response(parts: int) -> None:
    """A candidate follows the election from the entry after its own.  So an election in its own entry must be in the answer."""
    log = Log()
    dead, alive = holding(log, 3 * WORK_MAX), log.open()
    dead.enter()
    dead.close()
    for _ in range(parts):
        log.wait(SLICE_MS)
    log.time_ms += SLICE_MS
    entered = alive.enter()
    leader = log.election().leader
    assert leader is not None
    assert (leader.candidate, leader.epoch) == (entered.candidate, entered.epoch)


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("attempt", [1, 2])
def test_inherited_candidate_is_elected_at_once_if_the_leader_has_ended(attempt: int) -> None:
    """It inherits the place of the previous process, or of the previous attempt."""
    log = Log()
    dead = holding(log, 3 * WORK_MAX)
    dead.enter()
    log.take_up(b"first", 1).enter()
    dead.close()
    entered = log.take_up(b"second", attempt).enter()
    leader = log.election().leader
    assert leader is not None
    assert (leader.candidate, leader.epoch) == (entered.candidate, log.index)
    assert entered.epoch == log.index


@pytest.mark.usefixtures("small")
def test_leadership_is_not_handed_to_a_candidate_that_has_ended() -> None:
    log = Log()
    leader, dead = log.open(), holding(log, 3 * WORK_MAX)
    first, gone = leader.enter(), dead.enter()
    dead.close()
    assert code(leader.call(ElectionTransfer("/e", first.epoch, gone.candidate)).result) == "InvalidRequest"


@pytest.mark.usefixtures("small")
def test_a_member_that_has_ended_takes_no_calls() -> None:
    """Its caller would wait until the cleanup reaches the member."""
    log = Log()
    dead, other = holding(log, 3 * WORK_MAX), log.open()
    other.join()
    member = dead.call(GroupJoin("/g", b"", OWNER, 0, callable=True)).result
    assert isinstance(member, Joined)
    dead.close()
    assert code(other.call(WorkSubmit("/g", member.member, "f", b"")).result) == "NotFound"


@pytest.mark.usefixtures("small")
def test_a_join_does_not_wait_for_subscribers_that_have_ended() -> None:
    log = Log()
    dead, other = holding(log, 3 * WORK_MAX), log.open()
    dead.subscribe("group", "/g")
    dead.close()
    assert other.join(announce_ms=1_000).audience == ()


@pytest.mark.usefixtures("small")
def test_consumer_group_of_an_ended_consumer_is_available_to_the_next() -> None:
    log = Log()
    dead, other = holding(log, 3 * WORK_MAX), log.open()
    other.call(TopicCreate("/t", Retention()))
    dead.call(TopicClaim("/t", "readers", OWNER))
    dead.close()
    assert isinstance(other.call(TopicClaim("/t", "readers", OWNER)).result, Claimed)


@pytest.mark.usefixtures("small")
def test_semaphore_serves_a_bounded_number_of_waiters_per_entry() -> None:
    """Later entries serve the rest in order, as far as there are permits."""
    log = Log()
    holder, others = log.open(), [log.open() for _ in range(3 * WORK_MAX)]
    holder.taken(1, 1)
    for other in others:
        assert other.take(1, 1) is None
    raised = holder.call(SemaphoreSetLimit("/s", 1 + 3 * WORK_MAX))
    went = [attachment for attachment, _, _ in raised.replies]
    assert len(went) == WORK_MAX
    while (due_ms := log.machine.next_deadline_ms()) is not None:
        log.time_ms = due_ms
        replies = log.apply(Tick()).replies
        assert 0 < len(replies) <= WORK_MAX
        went += [attachment for attachment, _, _ in replies]
    assert went == [other.attachment for other in others]


@pytest.mark.usefixtures("small")
def test_parked_messages_for_a_free_lock_are_delivered_in_bounded_batches() -> None:
    """Ten thousand keys may wait for one lock; none of them may wait for ever."""
    log = Log()
    holder, consumer = log.open(), log.open()
    token = holder.hold()
    for number in range(2 * WORK_MAX):
        holder.call(Park("/p", str(number), "id", b"", "/l", grace_ms=10))
    consumer.call(ParkingClaim("/p", OWNER))
    holder.release(token)
    lot = log.machine.parking.lots["/p"]
    called = [len(lot.offsets)]
    while lot.offsets:
        consumer.call(ParkingCommit("/p", lot.end))
        freed(log)
        called.append(len(lot.offsets))
    assert max(called) <= WORK_MAX
    assert sum(called) == 2 * WORK_MAX
