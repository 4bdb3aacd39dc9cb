"""Each node remembers who held a lock last.  That is no part of the replicated state."""

import pytest

from coord_core.machine.base.bounds import ENTRY_WORK_MAX, SLICE_EVERY_MS
from coord_core.machine.locks import last_holders
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseAttachment, CloseSession, ExpireSession
from coord_core.protocol.locks import LastHolder, LockAcquire, LockInfo, LockRelease, LockState
from tests.machine.driver import OWNER, Log
from tests.machine.snapshotting import restored, written

BACKUP = Owner("h1", 4711, "backup")


@pytest.fixture
def log() -> Log:
    return Log()


def test_free_lock_reports_its_last_holder_and_the_times(log: Log):
    process = log.open()
    token = process.acquire(owner=BACKUP).token
    assert log.lock("/l").last is None
    log.wait(3_000)
    process.release(token)
    log.wait(500)
    assert log.lock("/l") == LockState(None, (), 0, last=LastHolder(process.session, BACKUP, token, 3_000, 500, "released"))


def test_previous_holders_hold_time_excludes_its_waiting_time(log: Log):
    first, second, third = log.open(), log.open(), log.open()
    token = first.hold()
    second.acquire(owner=BACKUP)
    third.acquire()
    log.wait(2_000)
    first.release(token)
    log.wait(100)
    second.release(log.lock("/l").holder.token)
    state = log.lock("/l")
    assert (state.holder.session, state.last.owner, state.last.held_ms) == (third.session, BACKUP, 100)


ENDS = [
    ("released", lambda holder, token: holder.call(LockRelease("/l", token, quarantine_ms=1_000))),
    ("cancelled", lambda holder, token: holder.cancel(1)),
    ("expired", lambda holder, token: holder.log.apply(ExpireSession(holder.session, 1))),
    ("closed", lambda holder, token: holder.log.apply(CloseSession(holder.session))),
    ("closed", lambda holder, token: holder.log.apply(CloseAttachment(holder.session, holder.attachment))),
    ("broken", lambda holder, token: holder.log.open().break_lock(token)),
]


@pytest.mark.parametrize("delay_ms", [0, 1_000])
@pytest.mark.parametrize(("how", "end"), ENDS)
def test_last_holder_records_how_the_hold_ended(log: Log, how: str, end, delay_ms: int):
    holder = log.open()
    token = holder.hold(delay_ms=delay_ms)
    end(holder, token)
    log.wait(2_000)
    broken = (OWNER, "it hangs") if how == "broken" else ()
    assert log.lock("/l").last == LastHolder(holder.session, OWNER, token, 0, 2_000, how, *broken)


def test_breaking_an_expired_holders_lock_keeps_expired_as_the_end_reason(log: Log):
    holder = log.open()
    token = holder.hold(delay_ms=60_000)
    log.apply(ExpireSession(holder.session, 1))
    log.open().break_lock(token)
    assert log.lock("/l").last.how == "expired"


def test_holder_superseded_by_a_later_attempt_is_recorded_as_replaced(log: Log):
    token = log.take_up(b"a").hold()
    log.take_up(b"b", attempt=2).call(LockAcquire("/l", 0, BACKUP, fences=True))
    last = log.lock("/l").last
    assert (last.owner, last.token, last.how) == (OWNER, token, "replaced")


def test_last_holder_is_recorded_as_expired_during_incremental_cleanup():
    log = Log(check_every=10_000)
    holder = log.open()
    for number in range(ENTRY_WORK_MAX + 1):
        holder.call(LockAcquire(f"/l/{number}", 0, OWNER), low_water=number)
    log.apply(ExpireSession(holder.session, 1))
    assert log.lock("/l/0").last is None
    log.wait(SLICE_EVERY_MS)
    log.wait(SLICE_EVERY_MS)
    assert log.lock("/l/0").last.how == "expired"


def test_last_holder_record_is_evicted_only_by_records_of_other_locks(log: Log, monkeypatch: pytest.MonkeyPatch):
    """A lock that is taken all the time must not evict the record of a nightly job."""
    monkeypatch.setattr(last_holders, "LAST_HOLDERS_KEPT", 3)
    process = log.open()
    for path in ["/nightly", *["/busy"] * 10]:
        process.release(process.hold(path), path)
    assert log.lock("/nightly").last is not None
    paths = [f"/l/{number}" for number in range(10)]
    for count, path in enumerate(paths, 1):
        token = process.hold(path)
        process.release(token, path)
        known = [each for each in paths if log.lock(each).last is not None]
        assert set(paths[:count][-3:]) <= set(known)
        assert len(known) < 6
    assert log.lock("/nightly").last is None


def test_last_holder_records_are_not_part_of_the_snapshot_or_the_state_hash(log: Log):
    process = log.open()
    process.release(process.hold())
    twin = restored(written(log.machine))
    assert twin.query(LockInfo("/l")).last is None
    assert (twin.digest(), twin.rolling_hash) == (log.machine.digest(), log.machine.rolling_hash)
