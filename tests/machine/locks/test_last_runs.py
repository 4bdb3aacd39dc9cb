"""A job is refused only if a run that has finished has certainly served it."""

import pytest

from coord_core.machine.base.versions import VERSION_MAX
from coord_core.machine.locks import last_runs
from coord_core.protocol.base import Moment, Owner
from coord_core.protocol.jobs import LOCK, MOMENTS_MAX, SKEW_US_MAX, AcquireAll, AllGranted, Blocked, Need, Wait
from coord_core.protocol.locks import LockBreak, LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.parking import ParkingInfo
from coord_core.protocol.upgrades.optional_fields import without_optional_fields
from coord_core.protocol.upgrades.versions import TABLE
from tests.machine.driver import OWNER, Log, code
from tests.machine.snapshotting import restored, written

RUNNER = Owner("worker", 1, "first")
WALL_US = 1_800_000_000_000_000
SERVED = Moment(7, 500, WALL_US)
EARLIER = Moment(7, 499, WALL_US)


def job(*called, path="/a", owner=OWNER, **fields):
    return AcquireAll("/lot", "key", "id", owner, (Need(LOCK, path),), called=called, **fields)


def start(worker, path="/a"):
    return worker.call(job(path=path, owner=RUNNER)).result.token


def finish(worker, path="/a"):
    worker.call(LockRelease(path, start(worker, path), served=SERVED))


def is_served(worker, *called, path="/a"):
    answer = worker.call(job(*called, path=path)).result
    if isinstance(answer, AllGranted):
        worker.release(answer.token, path)
        return False
    assert answer == Blocked("served", path, RUNNER)
    return True


@pytest.mark.parametrize(
    ("called", "expected"),
    [
        ((), False),
        ((EARLIER,), True),
        ((SERVED,), False),
        ((Moment(7, 499, 2 * WALL_US),), True),
        ((Moment(7, 501, 0),), False),
        ((Moment(8, 0, WALL_US - SKEW_US_MAX),), False),
        ((Moment(8, 501, WALL_US - SKEW_US_MAX - 1),), True),
        ((SERVED, EARLIER), True),
    ],
)
def test_wall_clocks_count_only_between_machines_and_with_a_margin(called, expected):
    worker = Log().open()
    finish(worker)
    assert is_served(worker, *called) == expected
    assert not is_served(worker, *called, path="/b")


def test_unknown_clocks_are_different_clocks():
    worker = Log().open()
    worker.call(LockRelease("/a", start(worker), served=Moment(0, 500, WALL_US)))
    assert not is_served(worker, Moment(0, 1, WALL_US))


@pytest.mark.parametrize("end", ["expired", "released", "broken", "asked to stop"])
def test_run_that_has_not_finished_serves_no_job(end):
    log = Log()
    worker, other = log.open(), log.open()
    token = start(worker)
    assert other.call(job(EARLIER)).result.reason == "full"
    if end == "expired":
        worker.expire()
    elif end != "released":
        other.call(LockBreak("/a", token, "it hangs", OWNER, waits=end == "asked to stop"))
    worker.call(LockRelease("/a", token, served=None if end == "released" else SERVED))
    assert not is_served(other, EARLIER)


def test_record_outlasts_a_later_run_that_is_lost_and_a_cooldown():
    log = Log()
    worker, lost = log.open(), log.open()
    worker.call(ReleaseFor(LockRelease("/a", start(worker), 1_000, SERVED), "/done", 1_000))
    assert is_served(worker, EARLIER)
    log.wait(1_000)
    start(lost)
    assert is_served(worker, EARLIER)
    lost.expire()
    assert is_served(worker, EARLIER)


def test_served_job_gives_up_its_turn():
    log = Log()
    worker = log.open()
    token = start(worker)
    assert worker.call(job(EARLIER, wait=Wait(b"message"))).result.is_parked
    worker.call(LockRelease("/a", token, served=SERVED))
    assert worker.call(job(EARLIER, turn="key", wait=Wait(b"message"))).result == Blocked("served", "/a", RUNNER)
    assert log.machine.query(ParkingInfo("/lot")).pieces == 0


def test_invalid_moments_are_refused():
    worker = Log().open()
    assert code(worker.call(job(*[EARLIER] * (MOMENTS_MAX + 1))).result) == "LimitExceeded"
    assert code(worker.call(AcquireAll("/lot", "key", "id", OWNER, (), called=(EARLIER,))).result) == "InvalidRequest"


def test_oldest_records_are_dropped_and_their_jobs_run(monkeypatch):
    monkeypatch.setattr(last_runs, "LAST_RUNS_KEPT", 3)
    worker = Log().open()
    for number in range(7):
        finish(worker, f"/{number}")
    assert [number for number in range(7) if is_served(worker, EARLIER, path=f"/{number}")] == [3, 4, 5, 6]


@pytest.mark.parametrize("before", range(9))
def test_restored_machine_keeps_and_drops_the_same_records(monkeypatch, before):
    monkeypatch.setattr(last_runs, "LAST_RUNS_KEPT", 3)
    log = Log()
    worker = log.open()
    for number in range(before):
        finish(worker, f"/{number % 5}")
    digest, applied = log.machine.digest(), len(log.entries)
    snapshot, chunks = log.machine.begin_snapshot(), []
    for number in range(4):  # these must not reach the snapshot
        finish(worker, f"/{2 * number}")
    while not snapshot.done:
        chunks += snapshot.step(1)
    log.machine.end_snapshot()

    machine = restored(chunks)
    assert machine.digest() == digest
    for entry in log.entries[applied:]:
        machine.apply(*entry)
    assert machine.digest() == log.machine.digest() == restored(written(machine)).digest()


def test_digest_covers_the_records():
    digests = set()
    for served in (None, SERVED, EARLIER):
        log = Log()
        worker = log.open()
        worker.call(LockRelease("/a", start(worker), served=served))
        digests.add(log.machine.digest())
    assert len(digests) == 3


def test_version_6_ignores_the_moments():
    worker = Log(version=6).open()
    finish(worker)
    assert not is_served(worker, EARLIER)


def test_client_can_leave_the_moments_out():
    release = LockRelease("/a", 1, served=SERVED)
    for operation in (job(EARLIER), release, ReleaseFor(release, "/done", 1)):
        assert 6 < TABLE.needed_by(operation) <= VERSION_MAX
        assert TABLE.needed_by(without_optional_fields(operation)) <= 6
