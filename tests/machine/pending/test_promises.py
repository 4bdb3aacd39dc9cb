"""The promises of pending calls (`tests/simulator/checkers/pending.py`), with publishers, a broker, a dispatcher and workers."""

from collections import Counter
from itertools import pairwise

import pytest

from coord_core.machine.base.bounds import SEND_PAUSE_MS_MAX
from coord_core.protocol.base import QueryStruct
from coord_core.protocol.results import Failed
from tests.machine.driver import Log
from tests.machine.snapshotting import restored, written
from tests.simulator.checkers.pending import PendingChecks
from tests.simulator.simulator import MILLISECOND, Simulator
from tests.simulator.workloads.pending import DEBOUNCE, REPLACE, SINGLETON, App, Settings, draw_settings


class World:
    """One state machine with an app.  Each activity is a process, and `deaths` is the share of its steps after which it dies."""

    def __init__(self, settings, seed=1, *, deaths=0.0, poll_ms=50):
        self.simulator = Simulator(seed)
        self.rng = self.simulator.stream("world")
        self.log = Log(check_every=50)
        self.checks = PendingChecks()
        self.app = App(self.checks, settings, self.rng, lambda: self.log.time_ms)
        self.deaths = deaths
        self._poll_ms = poll_ms
        self._idle = []
        for activity in (self.app.dispatch, self.app.work, self.app.work):
            self._repeat(activity)

    def call(self, key, after_ms=0):
        self._after(after_ms, lambda: self._start(self.app.call(key or self.app.draw_key())))

    def wait(self, duration_ms):
        self.simulator.run_until(self.simulator.now_us + duration_ms * MILLISECOND)

    def finish(self):
        """End all faults, and check the promises when nothing is left to do."""
        self.deaths = 0.0
        self.app.heal()
        self.wait(4_000)
        for _ in range(300):
            if self.app.is_drained:
                break
            self.wait(1_000)
        assert self.checks.unfinished() == []
        assert not self.app.broker

    def starts(self, key):
        return self.checks.starts[f"/pending/keys/{key}"]

    def _after(self, delay_ms, action):
        def act():
            self.log.time_ms = 1_000 + self.simulator.now_us // MILLISECOND
            action()

        self.simulator.after(delay_ms * MILLISECOND, act)

    def _repeat(self, activity):
        self._start(activity(), lambda: self._after(self._poll_ms, lambda: self._repeat(activity)))

    def _start(self, activity, then=lambda: None):
        process = self._idle.pop() if self._idle else self.log.open()

        def step(answer):
            if self.deaths and self.rng.random() < self.deaths:
                process.expire()
                then()
                return
            try:
                request = activity.send(answer)
            except StopIteration:
                self._idle.append(process)
                then()
                return
            if isinstance(request, int):
                self._after(request, lambda: step(None))
                return
            answer = self._answer(process, request)
            self._after(self.rng.randint(1, 4), lambda: step(answer))

        step(None)

    def _answer(self, process, request):
        log = self.log
        if isinstance(request, QueryStruct):
            deadline_ms = log.machine.next_deadline_ms()
            if deadline_ms is not None and deadline_ms <= log.time_ms:
                log.wait(0)
            return log.machine.query(request, log.time_ms)
        if self.rng.random() < 0.002:
            log.machine = restored(written(log.machine))
        applied = process.call(request, low_water=process.last_request)
        assert not isinstance(applied.result, Failed), applied.result
        self.checks.applied(log.machine, log.index, log.entries[-1][2], applied)
        return applied.result


def run(seed, monkeypatch):
    rng = Simulator(seed).stream("settings")
    monkeypatch.setattr("coord_core.machine.pending.tables.PENDING_MESSAGES_MAX", rng.choice((4, 1_000, 1_000)))
    world = World(draw_settings(rng), seed, deaths=rng.choice((0.0, 0.01)))
    for _ in range(rng.choice((30, 120))):
        world.call("", after_ms=rng.randrange(15_000))
    for _ in range(3):
        world.wait(5_000)
        if rng.random() < 0.2:
            world.app.purge()
    world.finish()
    return world.checks.seen


@pytest.mark.more
def test_promises_hold_in_seeds_that_cover_each_kind_of_event(monkeypatch):
    seen = sum((run(seed, monkeypatch) for seed in range(1, 21)), Counter())
    wanted = {"kept", "send", "send and register", "joined", "deleted", "revoked", "copy", "started as a copy"}
    wanted |= {"duplicate: kept", "duplicate: send", "ended: replaced", "ended: revoked", "blocked: replaced", "blocked: done"}
    assert wanted - set(seen) == set(), "too little for a verdict"


@pytest.mark.quick(4, more=0)
@pytest.mark.parametrize("seed", range(21, 300))
def test_promises_hold_despite_faults(seed, monkeypatch):
    assert run(seed, monkeypatch)["started"] > 0


# --- constant calls --------------------------------------------------------------------------------------------------------------

BACKLOG_MS = 10_000


def call_constantly(world, key, duration_ms, every_ms=500):
    for after_ms in range(0, duration_ms, every_ms):
        world.call(key, after_ms)


def longest_gap_ms(world, key, until_ms):
    """Return the longest time without a start."""
    times = [0, *(time_ms for time_ms, _ in world.starts(key) if time_ms < until_ms), until_ms]
    return max(after - before for before, after in pairwise(times))


@pytest.mark.parametrize("large", [0.0, 0.5, 1.0])
@pytest.mark.parametrize(
    ("key", "options"),
    [(REPLACE, {}), (DEBOUNCE, {"debounce_ms": 200}), (DEBOUNCE, {"debounce_ms": 2_000, "max_wait_ms": 5_000})],
    ids=["replace", "short debounce", "max_wait"],
)
def test_constant_calls_behind_a_backlog_starve_no_key(key, options, large):
    world = World(Settings(backlog_ms=BACKLOG_MS, jitter_ms=1_000, large=large, **options), poll_ms=200)
    call_constantly(world, key, 120_000)
    world.wait(120_000)
    assert longest_gap_ms(world, key, 120_000) < 2 * BACKLOG_MS + SEND_PAUSE_MS_MAX
    world.finish()


@pytest.mark.parametrize("large", [0.0, 1.0])
def test_purge_of_a_firm_message_starves_no_key(large):
    world = World(Settings(backlog_ms=BACKLOG_MS, large=large), poll_ms=200)
    call_constantly(world, REPLACE, 200_000)
    world.wait(BACKLOG_MS + 7_000)
    assert world.log.machine._pending.tables.find(f"/pending/keys/{REPLACE}").previous.is_firm
    world.app.purge()
    world.wait(150_000)
    assert world.starts(REPLACE)


@pytest.mark.more
def test_messages_that_overtake_each_other_starve_no_key():
    world = World(Settings(backlog_ms=1_000, jitter_ms=3_000, large=1.0), poll_ms=1)
    call_constantly(world, REPLACE, 20_000, every_ms=20)
    world.wait(20_000)
    assert longest_gap_ms(world, REPLACE, 20_000) < 7_000


def test_constant_calls_behind_a_long_backlog_add_few_messages():
    world = World(Settings(backlog_ms=60_000, probe_ms=600_000), poll_ms=500)
    call_constantly(world, REPLACE, 300_000, every_ms=1_000)
    world.wait(300_000)
    assert world.app.published <= 6 + 300_000 // SEND_PAUSE_MS_MAX
    assert world.starts(REPLACE)


@pytest.mark.parametrize("key", [REPLACE, DEBOUNCE])
@pytest.mark.parametrize("settings", [Settings(run_ms=2_000), Settings(backlog_ms=BACKLOG_MS)], ids=["running", "backlog"])
@pytest.mark.parametrize("every_ms", [2, 20])
def test_burst_of_50_calls_needs_at_most_4_messages(key, settings, every_ms):
    world = World(settings)
    call_constantly(world, key, 50 * every_ms, every_ms)
    world.finish()
    assert 1 <= world.app.published <= 4


# --- duplicates ------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_lost", [False, True])
def test_duplicate_leads_to_one_run_whether_the_queued_message_is_late_or_lost(is_lost):
    world = World(Settings(backlog_ms=45_000), poll_ms=500)
    call_constantly(world, SINGLETON, 2_000)
    world.wait(3_000)
    if is_lost:
        world.app.purge()
    world.finish()
    assert world.checks.seen["copy"] >= 1
    assert len(world.starts(SINGLETON)) == 1
