"""The rolling hash is the same on every node and in every process, and differs from the first entry with another effect."""

import os
import subprocess
import sys
from pathlib import Path
from zlib import adler32, crc32

import msgspec
import pytest

from coord_core import errors
from coord_core.machine import Machine
from coord_core.machine.base import entry, failures, versions
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.unions import Call
from coord_core.protocol.upgrades.introduced import INTRODUCED
from coord_core.protocol.upgrades.versions import Table
from coord_core.types import LogIndex, RequestNumber
from tests.machine.driver import OWNER, Log, Process
from tests.machine.released_snapshots import story
from tests.machine.snapshotting import restored, written
from tests.machine.traffic import Traffic
from tests.simulator import invariants

ROOT = Path(__file__).resolve().parents[3]


def hash_of(seed: int, entries: int = 300) -> int:
    traffic, machine = Traffic(seed), Machine()
    for index in range(1, entries):
        time_ms, command = traffic.next()
        traffic.deliver_responses(command, machine.apply(LogIndex(index), time_ms, command))
    return machine.rolling_hash


@pytest.mark.parametrize("seed", range(5))
def test_machines_that_applied_the_same_entries_have_the_same_hash(seed: int) -> None:
    """That includes a machine that is restored from the other's snapshot, taken at any entry."""
    traffic, one, other = Traffic(seed), Machine(), Machine()
    seen = {one.rolling_hash}
    for index in range(1, 300):
        time_ms, command = traffic.next()
        traffic.deliver_responses(command, one.apply(LogIndex(index), time_ms, command))
        other.apply(LogIndex(index), time_ms, command)
        assert one.rolling_hash == other.rolling_hash
        assert 0 < one.rolling_hash < 2**64
        seen.add(one.rolling_hash)
        if index % 50 == 0:
            other = restored(written(one))
            assert one.rolling_hash == other.rolling_hash
    assert len(seen) == 300, "an entry left no trace"


@pytest.mark.more
def test_hash_is_the_same_in_every_process() -> None:
    """It must not depend on PYTHONHASHSEED, because nodes compare their hashes."""
    code = "from tests.machine.base.test_rolling_hash import hash_of; print(hash_of(7))"
    numbers = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert numbers == {f"{hash_of(7)}\n"}


def test_hash_equals_that_of_the_last_release() -> None:
    """Members of two releases compare their hashes.  It changes only with the machine's version, or with `frozen.story`."""
    assert f"{story().machine.rolling_hash:016x}" == "51bff88895aba6ba"


def log_with_holder() -> tuple[Log, Process, Process]:
    log = Log()
    return log, log.open(), log.open(owner=Owner("host-2", 7))


@pytest.mark.parametrize("meets", ["refused", "released"])
def test_diverged_lock_holder_changes_the_hash_at_the_next_use_of_the_lock(meets: str) -> None:
    """An injected fault gives a lock another holder on one node.  That node's responses are the first to differ."""
    hashes = []
    for faulty in (False, True):
        log, first, second = log_with_holder()
        token = first.hold()
        if faulty:
            claim = log.machine._locks.all()[0][1].holder
            assert claim is not None
            claim.attachment = log.machine._sessions.attachment(second.attachment)
            claim.owner = claim.attachment.owner
        before = log.machine.rolling_hash
        operation = LockAcquire("/l", 0, OWNER) if meets == "refused" else LockRelease("/l", token)
        call = Call(first.session, first.attachment, RequestNumber(2), RequestNumber(0), (), operation)
        log.machine.apply(LogIndex(log.index + 1), log.time_ms, call)
        hashes.append((before, log.machine.rolling_hash))
    assert hashes[0][0] == hashes[1][0]
    assert hashes[0][1] != hashes[1][1]


@pytest.mark.more
def test_state_hashes_that_have_diverged_never_match_again() -> None:
    """The leader compares hashes only periodically, so later entries must not make unequal hashes equal again."""
    one, other = Log(), Log()
    one.open(ttl_ms=5_000)
    other.open(ttl_ms=6_000)
    for _ in range(1_000):
        one.wait(7)
        other.wait(7)
        assert one.machine.rolling_hash != other.machine.rolling_hash


def hash_after_refusals() -> int:
    """Return the hash after an immediate refusal and a delayed one."""
    log, first, second = log_with_holder()
    first.set("no path", b"")
    first.hold()
    second.acquire("/l")
    second.close()
    return log.machine.rolling_hash


def test_hash_covers_the_code_of_a_refusal_but_not_its_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """A release may reword a message, and its nodes must still agree with those of the previous release."""
    expected = hash_after_refusals()
    with monkeypatch.context() as patched:
        patched.setattr(failures, "invalid", lambda field, message: failures.refuse(errors.InvalidRequest, "better words"))
        patched.setattr(failures, "session_closed", lambda session: failures.refuse(errors.SessionClosed, "better words"))
        assert hash_after_refusals() == expected
    with monkeypatch.context() as patched:
        patched.setattr(failures, "session_closed", failures.session_expired)
        assert hash_after_refusals() != expected


# --- releases -------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that version 2 added a field to a result and one to an operation."""
    first = INTRODUCED[1].replace("holder_token waiters", "holder_token").replace("token quarantine_ms", "token")
    monkeypatch.setattr(entry, "TABLE", Table({1: first, 2: "NotGranted waiters\nLockRelease quarantine_ms"}))
    for module in (versions, invariants):
        monkeypatch.setattr(module, "VERSION_MAX", 2)


@pytest.mark.usefixtures("next_release")
def test_new_result_field_is_hashed_only_from_its_version_on() -> None:
    """Before that, the response has the field's default, and the hash equals that of a release without the field."""
    log = Log(version=1)
    first, second, third = log.open(), log.open(), log.open()
    token = first.hold()
    second.acquire()
    before = log.machine.rolling_hash
    assert third.acquire(wait_ms=0) == NotGranted("busy", OWNER, token)
    data = msgspec.msgpack.encode((log.index, log.time_ms, [6, "busy", OWNER, token], [], []))
    assert log.machine.rolling_hash == crc32(data, before >> 32) << 32 | adler32(data, before & 0xFFFF_FFFF)
    log.apply(SetMachineVersion(2))
    assert third.acquire(wait_ms=0) == NotGranted("busy", OWNER, token, waiters=1)


@pytest.mark.usefixtures("next_release")
def test_new_operation_field_has_no_effect_before_its_version() -> None:
    """A leader of the first release lets it into the log, and the older nodes do not see it."""
    log = Log(version=1)
    holder = log.open()
    token = holder.hold()
    holder.call(LockRelease("/l", token, quarantine_ms=5_000))
    assert log.open().hold() > token
    log.apply(SetMachineVersion(2))
    token = holder.hold("/other")
    holder.call(LockRelease("/other", token, quarantine_ms=5_000))
    assert log.open().acquire("/other", wait_ms=0) == NotGranted("closed")


def test_subscription_to_a_new_kind_is_refused_before_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """The older nodes refuse it too."""
    monkeypatch.setattr(entry, "TABLE", Table({1: INTRODUCED[1].replace(" counter, ", " "), 2: "Subscribe.kind = counter"}))
    for module in (versions, invariants):
        monkeypatch.setattr(module, "VERSION_MAX", 2)
    log = Log(version=1)
    process = log.open()
    hash_after_refusals = process.call(Subscribe("counter", "/n")).result
    assert isinstance(hash_after_refusals, Failed)
    assert hash_after_refusals.code == "InvalidRequest"
    log.apply(SetMachineVersion(2))
    assert process.subscribe("counter", "/n")
