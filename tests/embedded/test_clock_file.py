"""Time passes for an embedded node while it does not run, and no lease ends before its client gives it up."""

import errno
import os
import random
from itertools import count

import pytest

from coord_core.embedded.clock_file import ClockFile, Clocks
from coord_core.machine import VERSION_MAX
from coord_core.machine.base.bounds import TIMERS_FIRED_MAX
from coord_core.protocol.commands import Attempt, HandOff, OpenDetached, OpenSession
from coord_core.protocol.locks import LockAcquire, LockInfo
from coord_core.protocol.messages import Ask, KeepAlive, KeptAlive, Redirect, Submit
from coord_core.protocol.topics import TopicCommit, TopicInfo, TopicPublish
from coord_core.protocol.values import ValueGet, ValueSet
from coord_core.replica import Replica, ReplicaConfig
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, TICK_MS, call, raft_config, restored

HOUR_MS = 3_600_000


class Computer(Clocks):
    """A machine whose clocks the test sets, with an embedded node that it starts and kills."""

    def __init__(self, path, version=VERSION_MAX):
        self.path, self.version = path, version
        self.true_ms = self.booted_ms = 0
        self.wall_error_ms = 1_000_000 * HOUR_MS
        self.boot_id = "first"
        self.entries, self.hard_state = [], None
        self.file = self.replica = None
        self.numbers = count(1)
        self.start()
        self.run(TICK_MS)

    def boot(self):
        return self.boot_id

    def boot_ms(self):
        return self.true_ms - self.booted_ms

    def wall_ms(self):
        return self.true_ms + self.wall_error_ms

    def start(self):
        self.file = ClockFile(self.path, self)
        disk = restored(1, 1, tuple(self.entries), self.hard_state, self.version)
        config = ReplicaConfig(raft_config(1), tick_ms=TICK_MS)
        self.replica = Replica(config, disk, rng=random.Random(1), now_ms=self.boot_ms(), timeline=self.file.timeline)

    def restart(self, after_ms, *, reboot=False):
        self.file.close()
        self.true_ms += after_ms
        if reboot:
            self.boot_id, self.booted_ms = f"boot {next(self.numbers)}", self.true_ms - after_ms // 2
        self.start()

    def turn(self):
        effects = self.replica.turn(self.boot_ms())
        self.file.store()
        if effects.persist is not None:
            self.entries += effects.persist.entries
            self.hard_state = effects.persist.hard_state or self.hard_state
            self.replica.persisted(effects.persist.ack)
        if effects.probes_disk:
            self.replica.probed()
        if effects.stage is not None:
            self.replica.staged()
        return [reply for _, reply in effects.replies]

    def run(self, ms):
        for _ in range(ms // TICK_MS):
            self.true_ms += TICK_MS
            self.replica.tick()
            for _ in range(8):
                self.turn()

    def request(self, kind, *fields):
        """Send a request without advancing time, and without a tick."""
        self.replica.request(1, kind(next(self.numbers), *fields))
        for _ in range(100):
            for reply in self.turn():
                return self.request(kind, *fields) if type(reply) is Redirect else reply
        raise AssertionError("no answer")

    def submit(self, command):
        return self.request(Submit, encode_command(command)).result

    def do(self, session, operation):
        number = next(self.numbers)
        return self.submit(call(session, number, operation, number - 1))

    def hold(self, path, ttl_ms, delay_ms=0):
        session = self.submit(OpenSession(ttl_ms, OWNER)).session
        self.do(session, LockAcquire(path, 0, OWNER, delay_ms))
        return session

    def lock(self, path):
        state = self.request(Ask, LockInfo(path)).answer
        return "held" if state.holder else "closed" if state.closed else "free"

    def has(self, path):
        return bool(self.request(Ask, ValueGet(path)).answer.version)


@pytest.fixture
def computer(tmp_path):
    found = Computer(tmp_path / "clock")
    yield found
    found.file.close()


@pytest.mark.quick(2, more=4)
@pytest.mark.parametrize("seed", range(12))
def test_leases_and_values_expire_on_time_and_never_earlier(computer, seed):
    """Runs of any length, kills at any turn, reboots, and jumps of the wall clock between them."""
    rng = random.Random(seed)
    leases, values = {}, {}  # `leases` maps a path to its lease's session, TTL, delay and end time

    def check():
        now_ms = computer.true_ms
        for path, (_, _, delay_ms, end_ms) in leases.items():
            assert computer.lock(path) == ("held" if now_ms < end_ms else "closed" if now_ms < end_ms + delay_ms else "free"), path
        for path, end_ms in values.items():
            assert computer.has(path) == (now_ms < end_ms), path

    for step in range(25):
        path, ttl_ms, delay_ms = f"/{step}", rng.choice([1_000, 3_000, 60_000]), rng.choice([0, 2_000])
        leases[path] = (session := computer.hold(path, ttl_ms, delay_ms)), ttl_ms, delay_ms, computer.true_ms + ttl_ms
        computer.do(session, ValueSet(f"/value{path}", b"", keep_ms := rng.choice([500, 5_000, HOUR_MS])))
        values[f"/value{path}"] = computer.true_ms + keep_ms
        for _ in range(rng.randrange(3)):
            computer.run(rng.choice([50, 500]))
            path = rng.choice(list(leases))
            session, ttl_ms, delay_ms, end_ms = leases[path]
            if computer.true_ms < end_ms:
                assert type(computer.request(KeepAlive, session, 1)) is KeptAlive
                leases[path] = session, ttl_ms, delay_ms, computer.true_ms + ttl_ms
        if has_jumped := rng.random() < 0.3:
            computer.wall_error_ms += rng.choice([-1, 1]) * rng.choice([1_000, 10_000 * HOUR_MS])
        for _ in range(rng.randint(1, 2)):
            computer.restart(rng.choice([0, 50, 400, 2_500, HOUR_MS]), reboot=not has_jumped and rng.random() < 0.3)
            for _ in range(rng.randrange(6)):
                computer.turn()
        check()


def test_wall_clock_that_was_wrong_once_does_not_stop_time(computer):
    computer.wall_error_ms += 10_000 * HOUR_MS
    computer.hold("/a", 60_000)
    computer.wall_error_ms -= 10_000 * HOUR_MS
    computer.restart(HOUR_MS, reboot=True)
    assert computer.lock("/a") == "held"
    computer.restart(60_000, reboot=True)
    assert computer.lock("/a") == "free"


def test_system_without_a_boot_id_uses_the_wall_clock(computer):
    computer.boot_id = ""
    computer.restart(0)
    computer.hold("/a", 60_000)
    computer.booted_ms -= HOUR_MS
    computer.restart(59_000)
    assert computer.lock("/a") == "held"
    computer.restart(1_000)
    assert computer.lock("/a") == "free"


def test_time_passes_while_the_machine_sleeps(computer):
    computer.do(computer.hold("/a", 60_000), ValueSet("/v", b"", HOUR_MS))
    computer.true_ms += HOUR_MS
    computer.run(TICK_MS)
    assert not computer.has("/v")


def test_handed_off_session_expires_after_its_hold_time_and_not_after_its_ttl(computer):
    opened = computer.submit(OpenDetached("job", Attempt(1), 1_000, OWNER, b"actor"))
    computer.do(opened.session, LockAcquire("/a", 0, OWNER))
    computer.submit(HandOff(opened.session, opened.attachment, HOUR_MS))
    computer.restart(HOUR_MS - 1)
    assert computer.lock("/a") == "held"
    computer.restart(1)
    assert computer.lock("/a") == "free"


def test_all_overdue_values_expire_at_restart_even_if_that_takes_several_log_entries(computer):
    session = computer.hold("/a", 1_000)
    for number in range(2 * TIMERS_FIRED_MAX + 1):
        computer.do(session, ValueSet(f"/{number}", b"", 5_000))
    computer.restart(HOUR_MS)
    assert not computer.has(f"/{2 * TIMERS_FIRED_MAX}")


@pytest.mark.parametrize("fault", ["removed", "damaged", "disk full"])
def test_sessions_get_one_full_ttl_if_the_clock_file_is_lost(computer, monkeypatch, fault):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    session = computer.hold("/a", 1_000)
    computer.run(500)
    with monkeypatch.context() as patch:
        if fault == "disk full":
            patch.setattr(os, "pwrite", no_space)
        computer.request(KeepAlive, session, 1)
    if fault == "removed":
        computer.path.unlink()
    elif fault == "damaged":
        computer.path.write_bytes(computer.path.read_bytes().replace(b'"boot_ms":', b'"boot_ms":-'))
    computer.restart(900)
    assert computer.lock("/a") == "held"
    computer.restart(999)
    assert computer.lock("/a") == "held"
    computer.restart(1)
    assert computer.lock("/a") == "free"


def test_clock_file_is_ignored_while_an_earlier_release_can_run_the_node(tmp_path):
    """That release renews leases without writing to the file."""
    computer = Computer(tmp_path / "clock", version=3)
    computer.hold("/a", 1_000)
    computer.restart(HOUR_MS)
    assert computer.lock("/a") == "held"
    computer.file.close()


def test_first_start_after_an_upgrade_keeps_the_unread_messages_that_have_aged_meanwhile(tmp_path):
    computer = Computer(tmp_path / "clock", version=6)
    session = computer.hold("/a", 1_000)
    computer.do(session, TopicPublish("/orders", b"unread"))
    computer.do(session, TopicCommit("/orders", "report", 0))
    computer.restart(8 * 24 * HOUR_MS)
    assert computer.lock("/a") == "free"
    assert computer.request(Ask, TopicInfo("/orders")).answer.earliest == 0
    computer.file.close()
