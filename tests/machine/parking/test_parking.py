"""Parking: pieces of work that wait outside of a lock's queue, and are called when it is free (ADR 14)."""

from random import Random
from typing import Any

import pytest

from coord_core.machine import Machine
from coord_core.machine.base import bounds
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import Granted, ListedLock, LockAcquire, LockList, LockParty, LockRelease, LockRows
from coord_core.protocol.parking import (
    MESSAGE_BYTES_MAX,
    WAITING_MAX,
    CalledNext,
    CallNext,
    Delivery,
    Park,
    Parked,
    ParkedList,
    ParkedListing,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingFetched,
    ParkingFull,
    ParkingInfo,
    ParkingRelease,
    ParkingState,
    Unpark,
    Unparked,
)
from coord_core.protocol.results import Done, NotGranted
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreAcquire, SemaphoreSetLimit
from coord_core.protocol.topics import Claimed, ClaimRefused, Committed, MessagePublished
from coord_core.protocol.unions import Call
from coord_core.types import FencingToken, LogIndex, RequestNumber
from tests.machine.driver import OWNER, Log, Process, code
from tests.machine.snapshotting import restored, written
from tests.machine.traffic import ParkingTraffic

LOT = "/lot"


@pytest.fixture
def log() -> Log:
    return Log()


def park(process: Process, name: str, key: str = "k", gate: str = "/l", message: bytes = b"m", **more: Any) -> Any:
    return process.call(Park(LOT, key, name, message, gate, **more)).result


def unpark(process: Process, name: str, key: str = "k") -> Any:
    return process.call(Unpark(LOT, key, name)).result


def consume(process: Process) -> Claimed:
    claimed = process.call(ParkingClaim(LOT, OWNER)).result
    assert isinstance(claimed, Claimed)
    return claimed


def commit(process: Process, offset: int) -> Any:
    return process.call(ParkingCommit(LOT, offset)).result


def placed(log: Log, start: int = 0) -> list[Delivery]:
    found = log.machine.parking.locate(ParkingFetch(LOT, start))
    assert isinstance(found, tuple)
    return [each.delivery for each in found[1]]


def called(log: Log) -> list[str]:
    """Return the ids of the pieces that are called and not committed, in order."""
    return [delivery.id for delivery in placed(log)]


def waiting(log: Log, key: str = "k") -> list[str]:
    found = log.machine.query(ParkedList(LOT, key))
    assert isinstance(found, ParkedListing)
    assert found.total == len(found.pieces)
    return [piece.id for piece in found.pieces]


def info(log: Log) -> ParkingState:
    found = log.machine.query(ParkingInfo(LOT))
    assert isinstance(found, ParkingState)
    return found


def run(log: Log, consumer: Process, runner: Process) -> str:
    """Commit the first called piece, acquire the lock and release it; return the piece's id."""
    first = placed(log)[0]
    assert commit(consumer, first.offset + 1) == Committed(first.offset + 1)
    runner.release(runner.hold())
    return first.id


# --- delivery ---------------------------------------------------------------------------------------------------------------------


def test_parked_message_waits_while_the_lock_is_held_and_is_delivered_when_it_is_released(log: Log) -> None:
    """No further request is needed between the release and the delivery."""
    holder, worker = log.open(), log.open()
    token = holder.hold()
    assert park(worker, "one") == Parked(0, called=False, is_new=True)
    assert park(worker, "two") == Parked(1, called=False, is_new=True)
    assert (called(log), waiting(log)) == ([], ["one", "two"])
    holder.release(token)
    assert (called(log), waiting(log)) == (["one"], ["two"])


@pytest.mark.parametrize("end", [Process.expire, Process.close, Process.close_attachment])
def test_next_parked_message_is_delivered_when_the_lock_holder_dies(log: Log, end: Any) -> None:
    """Nothing stays parked after a SIGKILL."""
    holder, worker = log.open(), log.open()
    holder.hold()
    park(worker, "one")
    end(holder)
    assert called(log) == ["one"]


def test_breaking_or_reopening_the_lock_delivers_the_next_parked_message(log: Log) -> None:
    """This covers every way in which a lock becomes free."""
    holder, worker = log.open(), log.open()
    token = holder.hold()
    park(worker, "one")
    holder.break_lock(token)
    assert called(log) == ["one"]
    other = holder.hold("/other", delay_ms=50)
    park(worker, "two", "key two", "/other")
    assert other
    holder.expire()
    assert called(log) == ["one"], "it is closed"
    log.wait(50)
    assert called(log) == ["one", "two"]


def test_message_parked_for_a_free_lock_is_delivered_at_once(log: Log) -> None:
    """The lock was released between the failed acquire and the parking: no wake-up is lost."""
    worker = log.open()
    assert park(worker, "one") == Parked(0, called=True, is_new=True)
    assert called(log) == ["one"]
    assert park(worker, "two") == Parked(0, called=False, is_new=True), "one at a time, in order"


def test_parked_message_is_not_delivered_while_the_lock_passes_between_waiters(log: Log) -> None:
    """The waiters in the lock's own queue come first."""
    first, second, worker = log.open(), log.open(), log.open()
    token = first.hold()
    second.acquire()
    park(worker, "one")
    first.release(token)
    assert called(log) == []
    second.close()
    assert called(log) == ["one"]


def test_each_parked_message_is_processed_once_and_in_order(log: Log) -> None:
    """After commit, grant and release, the next piece is called.  In the end, no state is left."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    token = holder.hold()
    names = [f"piece {number}" for number in range(20)]
    for name in names:
        park(worker, name)
    holder.release(token)
    assert [run(log, consumer, worker) for _ in names] == names
    consumer.call(ParkingRelease(LOT))
    assert len(log.machine._names) == 0
    assert not log.machine.logs


def test_next_parked_message_waits_until_the_previous_one_has_run(log: Log) -> None:
    """Otherwise all of them would be in the broker at once."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    for name in ("one", "two"):
        park(worker, name)
    commit(consumer, 1)
    assert called(log) == [], "it has not come yet"
    token = worker.hold()
    assert called(log) == []
    worker.release(token)
    assert called(log) == ["two"]


def test_late_commit_of_a_processed_message_delivers_the_next_one(log: Log) -> None:
    """It was sent and ran, and only then did its consumer's commit arrive."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    for name in ("one", "two"):
        park(worker, name)
    worker.release(worker.hold())
    assert called(log) == ["one"]
    commit(consumer, 1)
    assert called(log) == ["two"]


def test_lost_message_blocks_the_queue_only_for_its_grace_period(log: Log) -> None:
    """It was revoked, or the broker lost it.  The lock is not reserved, and the other pieces do not wait forever."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    park(worker, "one", grace_ms=500)
    park(worker, "two")
    log.wait(10_000)
    assert called(log) == ["one"], "without a consumer it is not on its way"
    commit(consumer, 1)
    log.wait(499)
    assert called(log) == []
    log.wait(1)
    assert called(log) == ["two"]


def test_message_that_is_parked_again_keeps_its_queue_position(log: Log) -> None:
    """Another client acquired the lock first.  The piece must not queue behind all that came after it."""
    worker, other, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    for name in ("one", "two", "three"):
        park(worker, name)
    commit(consumer, 1)
    token = other.hold()
    assert park(worker, "one", waiting_max=2) == Parked(0, called=False, is_new=True)
    assert waiting(log) == ["one", "two", "three"]
    other.release(token)
    assert called(log) == ["one"]


def test_parked_messages_get_the_lock_first_if_after_parked_is_set(log: Log) -> None:
    """Pieces that are waiting, called, or committed but not running yet all come first.

    A called piece acquires without the flag.
    """
    holder, worker, consumer, fresh = (log.open() for _ in range(4))
    consume(consumer)
    token = holder.hold()
    park(worker, "one")
    holder.release(token)
    politely = LockAcquire("/l", None, OWNER, after_parked=True)
    assert fresh.call(politely).result == NotGranted("parked")
    commit(consumer, 1)
    assert fresh.call(politely).result == NotGranted("parked")
    worker.release(worker.hold())
    assert isinstance(fresh.call(politely).result, Granted)


def test_parked_messages_get_free_permits_first_if_after_parked_is_set(log: Log) -> None:
    """Even if more permits are free than were requested."""
    holders, worker, fresh = [log.open(), log.open()], log.open(), log.open()
    tokens = [holder.taken(limit=2) for holder in holders]
    park(worker, "one", gate="/s")
    politely = SemaphoreAcquire("/s", 0, OWNER, 1, 2, after_parked=True)
    assert fresh.call(politely).result == NotGranted("busy", OWNER, tokens[0], 0)
    holders[0].give(tokens[0])
    assert fresh.call(politely).result == NotGranted("parked")
    holders[1].give(tokens[1])
    assert fresh.call(politely).result == NotGranted("parked")
    unpark(worker, "one")
    assert isinstance(fresh.call(politely).result, PermitsGranted)


def test_reusing_the_locks_path_for_a_rate_limiter_delivers_no_parked_message(log: Log) -> None:
    """While a called piece is in flight, the next one waits, even if the free path is used for something else."""
    worker = log.open()
    park(worker, "one")
    park(worker, "two")
    worker.call(RateAcquire("/l", 0, 1, 1, 1000, 1))
    assert (called(log), waiting(log)) == (["one"], ["two"])


def test_message_parked_again_before_its_delivery_is_committed_is_kept(log: Log) -> None:
    """It was sent and found the lock taken, and its consumer commits a moment later.  That commit must not delete it."""
    worker, other, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    park(worker, "one")
    token = other.hold()
    assert park(worker, "one", message=b"again") == Parked(0, called=False, is_new=True)
    assert called(log) == [], "nobody else is handed it meanwhile"
    assert commit(consumer, 1) == Committed(1)
    assert waiting(log) == ["one"]
    other.release(token)
    assert called(log) == ["one"]


def test_messages_parked_under_different_keys_do_not_wait_for_each_other(log: Log) -> None:
    """Two keys with the same lock both get their turn.  A key with another lock is independent of both."""
    holder, worker = log.open(), log.open()
    token = holder.hold()
    for key in ("b", "a"):
        for name in ("one", "two"):
            park(worker, f"{key} {name}", key)
    park(worker, "c one", "c", "/free")
    assert called(log) == ["c one"]
    holder.release(token)
    assert called(log) == ["c one", "b one", "a one"]


def test_as_many_parked_messages_are_delivered_as_the_semaphore_has_permits(log: Log) -> None:
    """As many pieces may be in flight as can run."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    tokens = [holder.taken(limit=3, path="/s") for _ in range(3)]
    for number in range(6):
        park(worker, str(number), gate="/s")
    assert called(log) == []
    for token in tokens[:2]:
        holder.give(token)
    assert called(log) == ["0", "1"]
    commit(consumer, 2)
    worker.taken(limit=3, path="/s")
    assert called(log) == [], "one has come and runs, one is on its way, one runs as before"
    holder.give(tokens[2])
    assert called(log) == ["2"]
    worker.call(SemaphoreSetLimit("/s", 5))
    assert called(log) == ["2", "3", "4"]


def test_piece_with_a_lower_limit_is_called_again_only_after_a_release(log: Log) -> None:
    """The semaphore has free permits, so the piece would otherwise be called and parked without a pause."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    tokens = [holder.taken(limit=10) for _ in range(2)]
    park(worker, "strict", gate="/s")
    assert called(log) == ["strict"]
    commit(consumer, 1)
    assert isinstance(worker.take(limit=2, wait_ms=0), NotGranted)
    park(worker, "strict", gate="/s")
    assert called(log) == []
    log.machine = restored(written(log.machine))
    holder.give(tokens[0])
    assert called(log) == ["strict"]
    worker.taken(limit=2)


def test_message_that_needs_several_permits_is_delivered_only_when_enough_are_free(log: Log) -> None:
    """Otherwise a piece would be called, find too few permits, be parked and be called again without end."""
    holder, worker = log.open(), log.open()
    tokens = [holder.taken(limit=3, path="/s") for _ in range(3)]
    park(worker, "one", gate="/s", permits=2)
    holder.give(tokens[0])
    assert called(log) == []
    holder.give(tokens[1])
    assert called(log) == ["one"]


def test_number_of_messages_delivered_between_two_grants_of_a_lock_is_limited(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each grant affects all called keys.  A lot whose consumer is away does not block another lot."""
    monkeypatch.setattr("coord_core.machine.parking.waiting_queues.KEYS_CALLED_MAX", 2)
    worker = log.open()
    for number in range(5):
        park(worker, str(number), key=str(number))
    assert called(log) == ["0", "1"]
    assert worker.call(Park("/other", "k", "one", b"", "/l")).result == Parked(0, called=True, is_new=True)
    worker.release(worker.hold())
    assert called(log) == ["0", "1", "2", "3"]
    worker.release(worker.hold())
    assert called(log) == ["0", "1", "2", "3", "4"]


# --- parking ---------------------------------------------------------------------------------------------------------------------


def test_message_parked_twice_is_queued_once(log: Log) -> None:
    """The response has its position.  Its message is unchanged, unless `replace` is set."""
    holder, worker = log.open(), log.open()
    holder.hold()
    for name in ("one", "two"):
        park(worker, name)
    before = log.machine.parking.lots[LOT].bytes
    assert park(worker, "two", message=b"longer") == Parked(1, called=False, is_new=False)
    assert log.machine.parking.lots[LOT].bytes == before
    assert park(worker, "two", message=b"longer", replace=True) == Parked(1, called=False, is_new=False)
    assert log.machine.parking.lots[LOT].bytes == before + 5
    assert waiting(log) == ["one", "two"]


def test_parking_is_refused_when_the_keys_queue_has_waiting_max_messages(log: Log) -> None:
    """That is a result, not an error."""
    holder, worker = log.open(), log.open()
    holder.hold()
    assert isinstance(park(worker, "one", waiting_max=1), Parked)
    assert park(worker, "two", waiting_max=1) == ParkingFull(1)
    assert isinstance(park(worker, "one", waiting_max=1), Parked)
    assert isinstance(park(worker, "two", "other key", "/other", waiting_max=1), Parked)


@pytest.mark.more
def test_ten_thousand_messages_can_be_parked_under_one_key() -> None:
    """They stay in order, and their messages are stored outside the machine."""
    machine, log = Machine(), Log()
    holder = log.open()
    holder.hold()
    machine = log.machine
    for number in range(WAITING_MAX):
        operation = Park(LOT, "k", str(number), b"m" * 100, "/l")
        call = Call(holder.session, holder.attachment, RequestNumber(number + 2), RequestNumber(number + 1), (), operation)
        applied = machine.apply(LogIndex(log.index + number + 1), log.time_ms, call)
        assert applied.result == Parked(number, called=False, is_new=True)
        assert len(applied.records) == 1
    log.index = LogIndex(log.index + WAITING_MAX)
    holder.last_request = WAITING_MAX + 1
    assert holder.call(Park(LOT, "k", "more", b"", "/l")).result == ParkingFull(WAITING_MAX)
    assert len(machine.logs) == 10, "a bin has a thousand"


def test_unpark_removes_a_message_in_any_state(log: Log) -> None:
    """Waiting, called, in flight or expired.  If it was blocking the next piece, that one is called."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    for number in range(4):
        park(worker, str(number))
    assert unpark(worker, "2") == Unparked("waiting")
    assert unpark(worker, "2") == Unparked("")
    assert unpark(worker, "2", "no such key") == Unparked("")
    assert unpark(worker, "0") == Unparked("called")
    assert called(log) == ["1"]
    commit(consumer, 2)
    assert unpark(worker, "1") == Unparked("called")
    assert called(log) == ["3"]
    unpark(worker, "3")
    consumer.call(ParkingRelease(LOT))
    assert not log.machine.logs
    assert len(log.machine._names) == 0


def test_timed_out_message_is_delivered_as_expired_even_if_the_lock_is_held(log: Log) -> None:
    """Somebody waits for its result, and only its consumer can report that there will be none."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    token = holder.hold()
    park(worker, "impatient", wait_ms=100)
    park(worker, "patient")
    log.wait(100)
    assert [(each.id, each.expired, each.since_ms) for each in placed(log)] == [("impatient", True, 100)]
    assert waiting(log) == ["patient"]
    holder.release(token)
    assert called(log) == ["impatient", "patient"], "it has no place at the lock"
    commit(consumer, 2)
    assert [key.called for key in info(log).keys] == [1]


def test_delivered_message_does_not_expire(log: Log) -> None:
    """Its wait ended before the timeout."""
    worker = log.open()
    park(worker, "one", wait_ms=100)
    log.wait(1_000)
    assert [(each.id, each.expired) for each in placed(log)] == [("one", False)]


def test_parked_messages_outlive_the_session_that_parked_them(log: Log) -> None:
    """The piece is the only copy of the task: its broker message is acknowledged."""
    holder, worker = log.open(), log.open()
    holder.hold()
    park(worker, "one")
    worker.expire()
    assert waiting(log) == ["one"]


# --- the consumer -----------------------------------------------------------------------------------------------------------------


def test_uncommitted_deliveries_pass_to_the_next_exclusive_consumer(log: Log) -> None:
    """Delivery is at least once, with the same offset and id.  A committed delivery is never repeated."""
    worker, first, second = log.open(), log.open(), log.open()
    claimed = consume(first)
    assert isinstance(second.call(ParkingClaim(LOT, OWNER)).result, ClaimRefused)
    assert code(commit(second, 0)) == "NotHolder"
    for key in "abc":
        park(worker, key, key, f"/{key}")
    assert commit(first, 1) == Committed(1)
    first.expire()
    again = consume(second)
    assert again.token > claimed.token
    assert again.committed == 1
    assert [(each.offset, each.id) for each in placed(log, 1)] == [(1, "b"), (2, "c")]
    assert code(commit(second, 4)) == "InvalidRequest", "beyond the end"
    assert commit(second, 3) == Committed(3)
    assert placed(log) == []


def test_subscribers_are_notified_of_every_delivery(log: Log) -> None:
    """So a consumer need not poll."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    consumer.subscribe("parking", LOT)
    token = worker.hold()
    park(worker, "one")
    assert log.read("parking", LOT, log.index - 1) == []
    worker.release(token)
    ((revision, _, changes),) = log.read("parking", LOT, log.index - 1)
    assert (revision, changes) == (log.index, (MessagePublished(0, None),))


def test_fetch_is_bounded_and_returns_the_next_offset(log: Log) -> None:
    """It is bounded by number and by bytes, but returns at least one delivery."""
    worker = log.open()
    for number in range(5):
        park(worker, str(number), str(number), f"/{number}", bytes(1_000))
    found = log.machine.parking.locate(ParkingFetch(LOT, 1, deliveries_max=2))
    assert isinstance(found, tuple)
    assert ([each.delivery.offset for each in found[1]], found[0].next, found[0].end) == ([1, 2], 3, 5)
    found = log.machine.parking.locate(ParkingFetch(LOT, 1, bytes_max=10))
    assert isinstance(found, tuple)
    assert ([each.delivery.offset for each in found[1]], found[0].next) == ([1], 2)
    empty = log.machine.parking.locate(ParkingFetch(LOT, 5))
    assert isinstance(empty, tuple)
    assert (empty[0].next, empty[1]) == (5, [])
    assert log.machine.query(ParkingFetch("/none", 0)) == ParkingFetched(0, (), 0, 0)  # type: ignore[arg-type]


def test_queries_show_keys_waiting_messages_and_the_consumer(log: Log) -> None:
    """They also show how long the pieces have waited."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    holder.hold()
    park(worker, "one", "b", wait_ms=500)
    log.wait(100)
    park(worker, "two", "b")
    park(worker, "three", "a", "/free")
    consume(consumer)
    state = info(log)
    assert [(each.key, each.gate, each.waiting, each.called, each.oldest_ms) for each in state.keys] == [
        ("a", "/free", 0, 1, 0),
        ("b", "/l", 2, 0, 100),
    ]
    assert (state.pieces, state.uncommitted, state.end, state.keys_total, state.consumer) == (3, 1, 1, 2, OWNER)
    listing = log.machine.query(ParkedList(LOT, "b", 1))
    assert isinstance(listing, ParkedListing)
    assert [(each.id, each.since_ms, each.left_ms) for each in listing.pieces] == [("one", 100, 400)]
    assert listing.total == 2
    assert [key.key for key in log.machine.query(ParkingInfo(LOT, "a")).keys] == ["b"]  # type: ignore[union-attr]


# --- messages and bounds ---------------------------------------------------------------------------------------------------------


def test_log_segment_is_deleted_with_its_last_parked_message(log: Log) -> None:
    """One lock that is held for a day keeps one segment, not a day of everybody's messages."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    holder.hold("/long")
    message = bytes(bounds.PARKED_SEGMENT_BYTES // 4)
    park(worker, "long", "long", "/long", message)
    for number in range(8):
        park(worker, str(number), str(number), f"/{number}", message)
    first, second, third = log.machine.logs
    applied = consumer.call(ParkingCommit(LOT, 8))
    assert applied.trimmed == [(second, None), (third, None)]
    assert set(log.machine.logs) == {first}


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"key": ""}, "InvalidRequest"),
        ({"key": "k" * 513}, "InvalidRequest"),
        ({"name": "i" * 256}, "InvalidRequest"),
        ({"message": bytes(MESSAGE_BYTES_MAX + 1)}, "LimitExceeded"),
        ({"gate": "l"}, "InvalidRequest"),
        ({"permits": 0}, "InvalidRequest"),
        ({"waiting_max": 0}, "InvalidRequest"),
        ({"waiting_max": WAITING_MAX + 1}, "InvalidRequest"),
        ({"wait_ms": 0}, "InvalidRequest"),
        ({"grace_ms": 0}, "InvalidRequest"),
    ],
)
def test_invalid_park_request_is_refused_and_leaves_no_state(log: Log, change: dict[str, Any], error: str) -> None:
    """Every command that can be in the log gets a response."""
    assert code(park(log.open(), **{"name": "one", **change})) == error
    assert len(log.machine._names) == 0


def test_messages_of_one_key_must_wait_for_the_same_lock_or_semaphore(log: Log) -> None:
    """The pieces of one key form one queue.  They cannot wait for a value, which is never free."""
    holder, worker = log.open(), log.open()
    holder.hold()
    park(worker, "one")
    assert code(park(worker, "two", gate="/other")) == "InvalidRequest"
    worker.set("/v", b"")
    assert code(park(worker, "two", "other", "/v")) == "WrongType"
    assert code(worker.call(Park("/v", "k", "two", b"", "/l")).result) == "WrongType"
    assert code(worker.call(ParkingClaim("/l", OWNER)).result) == "WrongType"


@pytest.mark.parametrize(
    ("bound", "what"),
    [
        ("PARKING_LOTS_MAX", "parking lots"),
        ("PIECES_PER_LOT_MAX", "pieces of a lot"),
        ("PIECES_MAX", "pieces of all lots"),
        ("PARKED_BYTES_PER_LOT_MAX", "bytes of a lot's messages"),
        ("PARKED_BYTES_MAX", "bytes of all lots' messages"),
    ],
)
def test_parking_above_a_limit_is_refused(log: Log, monkeypatch: pytest.MonkeyPatch, bound: str, what: str) -> None:
    """The error names the limit.  Parking succeeds again after a piece is removed."""
    monkeypatch.setattr(f"coord_core.machine.parking.parking_tables.{bound}", 100 if "BYTES" in bound else 1)
    holder = log.open()
    holder.hold()
    assert isinstance(park(holder, "one"), Parked)
    path = "/another" if "LOT" in bound and "PER" not in bound else LOT
    refused = holder.call(Park(path, "k", "two", b"mm", "/l")).result
    assert code(refused) == "LimitExceeded"
    assert refused.details["what"] == what  # type: ignore[union-attr]
    unpark(holder, "one")
    assert isinstance(holder.call(Park(path, "k", "two", b"mm", "/l")).result, Parked)


def test_one_commit_covers_a_bounded_number_of_deliveries(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """A commit of a hundred thousand deliveries must not stall the node."""
    monkeypatch.setattr("coord_core.machine.parking.parking.DELIVERIES_COMMITTED_MAX", 2)
    worker = log.open()
    consume(worker)
    for number in range(3):
        park(worker, str(number), str(number), f"/{number}")
    assert code(commit(worker, 3)) == "InvalidRequest"
    assert commit(worker, 2) == Committed(2)


def test_queue_remembers_the_positions_of_a_limited_number_of_delivered_messages(log: Log) -> None:
    """A key that is never idle must not grow for ever."""
    worker, consumer = log.open(), log.open()
    consume(consumer)
    for number in range(bounds.POSITIONS_MAX + 20):
        park(worker, str(number))
    for _ in range(bounds.POSITIONS_MAX + 10):
        run(log, consumer, worker)
    (queue,) = log.machine.parking.lots[LOT].queues.values()
    assert len(queue.positions) == bounds.POSITIONS_MAX


def test_parked_messages_behave_the_same_after_a_snapshot_restore(log: Log) -> None:
    """A snapshot has pieces in all states (waiting, called, in flight, expired), timers, positions, segments and the offset."""
    holder, worker, consumer = log.open(), log.open(), log.open()
    consume(consumer)
    token = holder.hold("/held")
    for number in range(3):
        park(worker, f"held {number}", "held", "/held", wait_ms=100 if number == 1 else 10_000)
        park(worker, f"free {number}", "free", "/free", grace_ms=1_000)
    log.wait(100)
    commit(consumer, 1)
    machine, other = log.machine, restored(written(log.machine))
    assert other.digest() == machine.digest()
    assert sorted(other.logs.ranges()) == sorted(machine.logs.ranges())
    release = Call(holder.session, holder.attachment, RequestNumber(50), RequestNumber(0), (), LockRelease("/held", token))
    acquire = Call(worker.session, worker.attachment, RequestNumber(50), RequestNumber(0), (), LockAcquire("/free", 0, OWNER))
    for at, command in ((log.time_ms, release), (log.time_ms + 500, acquire), (log.time_ms + 20_000, acquire)):
        log.index = LogIndex(log.index + 1)
        assert other.apply(log.index, at, command) == machine.apply(log.index, at, command)
    assert other.digest() == machine.digest()
    log.machine = other
    assert [(each.id, each.expired) for each in placed(log)] == [("held 1", True), ("held 0", False), ("held 2", True)]


# --- random failures --------------------------------------------------------------------------------------------------------------


class World:
    """Simulates a broker, workers and a consumer that lose messages, die and are late.  Every choice comes from one seed."""

    def __init__(self, seed: int) -> None:
        self.draw = Random(seed)
        self.log = Log()
        self.workers = [self.log.open() for _ in range(3)]
        self.holding: dict[str, tuple[Process, int, str]] = {}
        self.consumer: Process | None = None
        self.handed = 0
        #: Messages of the broker: key and id.
        self.broker: list[tuple[str, str]] = []
        self.made = 0
        self.ran: list[tuple[str, str]] = []
        self.parked: dict[str, list[str]] = {"a": [], "b": []}

    def step(self, *, quiet: bool) -> None:
        """Take one random action.  `quiet`: no new work arrives, and no process dies."""
        chance = self.draw.random()
        if chance < 0.2 and not quiet:
            key = self.draw.choice("ab")
            self.made += 1
            self.broker.append((key, str(self.made)))
        elif chance < 0.55 and self.broker:
            self.receive(*self.broker.pop(self.draw.randrange(min(2, len(self.broker)))))
        elif chance < 0.7 and self.holding:
            self.finish(self.draw.choice(sorted(self.holding)))
        elif chance < 0.93:
            self.consume()
        elif chance < 0.97 or quiet:
            self.log.wait(self.draw.choice((1, 50)))
        else:
            self.die()

    def receive(self, key: str, name: str) -> None:
        """A worker gets a message: it takes the lock, or parks it."""
        worker, path = self.draw.choice(self.workers), f"/lock/{key}"
        granted = worker.acquire(path, wait_ms=0)
        if hasattr(granted, "token"):
            self.holding[key] = worker, granted.token, name  # type: ignore[union-attr]
            return
        if self.draw.random() < 0.2 and key in self.holding:
            self.finish(key)  # the lock is released between the failed acquire and the parking
        assert isinstance(park(worker, name, key, path, name.encode()), Parked)
        if name not in self.parked[key]:
            self.parked[key].append(name)

    def finish(self, key: str) -> None:
        worker, token, name = self.holding.pop(key)
        self.ran.append((key, name))
        worker.release(token, f"/lock/{key}")

    def consume(self) -> None:
        """Fetch the deliveries, send them to the broker, and commit; or die in between."""
        if self.consumer is None:
            self.consumer = self.log.open()
            consume(self.consumer)
        found = placed(self.log)[:2]
        for delivery in found:
            self.broker.append((delivery.key, delivery.id))
        if self.draw.random() < 0.2:
            self.consumer.expire()
            self.consumer = None
        elif found:
            commit(self.consumer, found[-1].offset + 1)

    def die(self) -> None:
        """Kill a worker.  The message that it was running is redelivered."""
        worker = self.workers.pop(0)
        self.workers.append(self.log.open())
        for key, (holder, _, name) in list(self.holding.items()):
            if holder is worker:
                del self.holding[key]
                self.broker.append((key, name))
        worker.expire()


@pytest.mark.quick(1, more=5)
@pytest.mark.parametrize("seed", range(25))
def test_all_parked_messages_are_processed_despite_random_failures(seed: int) -> None:
    """No piece is lost or stuck, whichever process dies when.  The invariants are checked after every entry."""
    world = World(seed)
    for _ in range(250):
        world.step(quiet=False)
    for _ in range(3_000):
        if len(world.ran) and not world.broker and not world.holding and not called(world.log) and not info(world.log).pieces:
            break
        world.step(quiet=True)
    assert {name for _, name in world.ran} == {str(number + 1) for number in range(world.made)}
    assert not world.log.machine.logs


@pytest.mark.quick(2, more=3)
@pytest.mark.parametrize("seed", range(10))
def test_without_races_or_failures_messages_are_processed_once_in_parking_order(seed: int) -> None:
    """Whatever the others do meanwhile."""
    draw, log = Random(seed), Log()
    worker, consumer, holder = log.open(), log.open(), log.open()
    consume(consumer)
    token = holder.hold()
    names, ran = [str(number) for number in range(30)], list[str]()
    for name in names[:10]:
        park(worker, name)
    holder.release(token)
    rest = names[10:]
    while len(ran) < len(names):
        if rest and draw.random() < 0.6:
            park(worker, rest.pop(0))
        elif placed(log):
            ran.append(run(log, consumer, worker))
        else:
            log.wait(1)
    assert ran == names


def test_consumer_can_release_a_queue_of_parked_messages_that_no_longer_exists(log: Log) -> None:
    """The lot may have been removed since the claim."""
    assert log.open().call(ParkingRelease(LOT)).result == Done()


@pytest.mark.quick(1, more=5)
@pytest.mark.parametrize("seed", range(30))
def test_stored_records_match_the_parked_messages_under_random_traffic(seed: int) -> None:
    """Every stored message was emitted as a record of its segment, in order and without gaps, and is deleted with the segment."""
    traffic, log = ParkingTraffic(seed), Log(check_every=5)
    held: dict[int, list[int]] = {}
    for _ in range(400):
        log.time_ms, command = traffic.next()
        applied = log.apply(command)
        traffic.deliver_responses(command, applied)
        for number, record in applied.records:
            held.setdefault(number, []).append(record.offset)
        for number, below in applied.trimmed:
            assert below is None
            del held[number]
        assert held == {number: list(range(earliest, end)) for number, earliest, end in log.machine.logs.ranges()}


# --- operators -------------------------------------------------------------------------------------------------------------------


def test_forced_delivery_skips_a_lost_message_before_its_grace_period_ends(log: Log) -> None:
    """This deletes only committed messages: one that nobody has processed is never lost by it."""
    consumer, worker = log.open(), log.open()
    consume(consumer)
    for name in ("one", "two", "three"):
        park(worker, name)
    assert worker.call(CallNext(LOT, "k")).result == CalledNext(0, 0)
    assert called(log) == ["one"]
    commit(consumer, 1)
    assert worker.call(CallNext(LOT, "k")).result == CalledNext(1, 1)
    assert (called(log), waiting(log)) == (["two"], ["three"])
    # The skipped message arrives after all, finds the lock taken, and is parked again at its old position.
    worker.hold()
    park(worker, "one")
    assert waiting(log) == ["one", "three"]


def test_forced_delivery_delivers_nothing_while_the_lock_is_held(log: Log) -> None:
    """It also does nothing if there is no such piece."""
    consumer, worker = log.open(), log.open()
    consume(consumer)
    park(worker, "one")
    park(worker, "two")
    commit(consumer, 1)
    other = worker.hold("/other")
    assert other
    assert worker.call(CallNext(LOT, "no such key")).result == CalledNext(0, 0)
    assert worker.call(CallNext("/no/lot", "k")).result == CalledNext(0, 0)
    token = worker.hold()
    park(worker, "three")
    assert worker.call(CallNext(LOT, "k")).result == CalledNext(0, 0)
    assert called(log) == []
    worker.release(token)
    assert called(log) == ["two"]


def test_listing_shows_the_consumer_and_the_number_of_parked_messages(log: Log) -> None:
    """They are listed with the locks, if the query asks for their kind."""
    consumer, worker = log.open(), log.open()
    claimed = consume(consumer)
    park(worker, "one")
    park(worker, "two")
    rows = log.machine.query(LockList(kinds=("parking",)))
    assert isinstance(rows, LockRows)
    party = LockParty(consumer.session, consumer.attachment, OWNER, 0, FencingToken(claimed.token))
    assert rows.rows == (ListedLock(LOT, "parking", bounds.PIECES_PER_LOT_MAX, 2, party, 1),)
