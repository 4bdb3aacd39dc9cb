"""Ages include the time for which cluster time stood still, and timeouts don't."""

from coord_core.machine import Machine
from coord_core.machine.base.wall_clock import NO_WALL_CLOCK, PERIODS_MAX
from coord_core.protocol.commands import RecordClock
from tests.machine.driver import Log

HOUR_MS = 3_600_000
EPOCH_MS = 1_800_000_000_000


def record_clock(log: Log, missed_ms: int) -> None:
    log.wait(1)
    log.apply(RecordClock(EPOCH_MS + log.machine.time_ms + missed_ms))


def test_ages_include_only_the_outages_after_their_start() -> None:
    log = Log()
    process = log.open()
    record_clock(log, 0)
    process.hold("/before")
    token = process.hold("/ended")
    record_clock(log, HOUR_MS)
    process.hold("/between")
    process.release(token, "/ended")
    record_clock(log, 3 * HOUR_MS)
    process.hold("/after")
    assert [log.lock(path).holder.since_ms // HOUR_MS for path in ("/before", "/between", "/after")] == [3, 2, 0]
    last = log.lock("/ended").last
    assert (last.held_ms // HOUR_MS, last.ago_ms // HOUR_MS) == (1, 2)


def test_outage_ends_no_ttl() -> None:
    log = Log()
    record_clock(log, 0)
    log.open().set("/v", b"kept", ttl_ms=60_000)
    record_clock(log, HOUR_MS)
    log.wait(1)
    assert log.value("/v").value == b"kept"


def test_snapshot_has_the_outages() -> None:
    log = Log()
    record_clock(log, 0)
    record_clock(log, HOUR_MS)
    snapshot, chunks = log.machine.begin_snapshot(), []
    while not snapshot.done:
        chunks += snapshot.step(100)
    assert Machine.restore(chunks).wall_clock == log.machine.wall_clock != NO_WALL_CLOCK


def test_leader_whose_clock_is_behind_shortens_no_age_and_adds_nothing_to_later_ones() -> None:
    clock = NO_WALL_CLOCK.recorded(0, EPOCH_MS).recorded(10, EPOCH_MS + 10 - HOUR_MS)
    assert clock.missed_ms(5) == 0
    assert clock.recorded(20, EPOCH_MS + 20).missed_ms(5) == 0


def test_many_short_outages_do_not_evict_a_long_one() -> None:
    clock = NO_WALL_CLOCK.recorded(0, EPOCH_MS)
    for number in range(1, 2 * PERIODS_MAX):
        clock = clock.recorded(10 * number, EPOCH_MS + HOUR_MS + 1_000 * number)
    assert len(clock.periods) == PERIODS_MAX
    assert clock.missed_ms(5) > HOUR_MS > clock.missed_ms(15)
