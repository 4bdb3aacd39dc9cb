"""A witness is a value that ends when another client gets its lock."""

from collections.abc import Callable

import pytest

from coord_core.machine import Machine
from coord_core.protocol.base import Fence
from coord_core.protocol.commands import RecordLostWrites
from coord_core.protocol.jobs import LOCK, AcquireAll, Need
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.types import FencingToken
from tests.machine.driver import OWNER, Log, Process, code

WITNESS = "/run/section/witness"


@pytest.fixture
def log() -> Log:
    return Log()


def write(process: Process, token: int, path: str = WITNESS, ttl_ms: int | None = None) -> Result | None:
    return process.call(ValueSet(path, b"", ttl_ms, until_taken=Fence("/l", FencingToken(token)))).result


def lapse(log: Log, ttl_ms: int | None = None) -> None:
    """Leave the lock free, with a witness."""
    process = log.take_up(b"first", name="/run/section/first")
    assert isinstance(write(process, process.hold(), ttl_ms=ttl_ms), ValueWritten)
    process.close()
    assert log.lock("/l").holder is None


def exists(log: Log, path: str = WITNESS) -> bool:
    return log.value(path).version > 0


RIVALS: dict[str, Callable[[Log], object]] = {
    "a lock": lambda log: log.open().hold(),
    "a permit": lambda log: log.open().taken(path="/l"),
    "a reader": lambda log: log.open().share("/l"),
    "a job": lambda log: log.open().call(AcquireAll("/lot", "key", "id", OWNER, (Need(LOCK, "/l"),))),
    "a detached session in another folder": lambda log: log.take_up(b"other", name="/run/section2/first").hold(),
}


@pytest.mark.parametrize("is_restored", [False, True], ids=["running", "restored"])
@pytest.mark.parametrize("rival", RIVALS)
def test_any_other_holder_ends_the_witness(log: Log, rival: str, is_restored: bool) -> None:
    lapse(log)
    if is_restored:
        digest, snapshot, chunks = log.machine.digest(), log.machine.begin_snapshot(), []
        while not snapshot.done:
            chunks += snapshot.step(100)
        log.machine = Machine.restore(chunks)
        assert log.machine.digest() == digest
    assert exists(log)
    RIVALS[rival](log)
    assert not exists(log)


def test_waiter_ends_the_witness_when_it_gets_the_lock(log: Log) -> None:
    process = log.open()
    token = process.hold()
    write(process, token)
    log.open().acquire()
    assert exists(log)
    process.release(token)
    assert not exists(log)


def test_sessions_in_its_folder_and_other_locks_leave_the_witness(log: Log) -> None:
    lapse(log)
    log.open().hold("/other")
    log.take_up(b"second", name="/run/section/second").hold()
    assert exists(log)


def test_witness_is_written_only_while_the_lock_is_held_with_the_token(log: Log) -> None:
    process = log.open()
    token = process.hold()
    process.release(token)
    assert code(write(process, token)) == "StaleToken"
    assert not exists(log)


def test_lock_has_one_witness(log: Log) -> None:
    process = log.open()
    token = process.hold()
    for path in (WITNESS, WITNESS, "/later"):
        write(process, token, path)
        assert exists(log, path)
    assert not exists(log)


@pytest.mark.parametrize("end", ["overwritten", "deleted", "expired"])
def test_plain_value_at_the_path_of_a_former_witness_outlasts_a_grant(log: Log, end: str) -> None:
    lapse(log, ttl_ms=1000)
    process = log.open()
    if end == "deleted":
        process.delete(WITNESS)
    elif end == "expired":
        log.wait(1000)
    assert exists(log) == (end == "overwritten")
    process.set(WITNESS, b"")
    process.hold()
    assert exists(log)


def test_lost_writes_end_the_witness(log: Log) -> None:
    lapse(log)
    log.apply(RecordLostWrites(log.index, log.index + 1, 0, 0, "n1", "cluster", 1))
    assert not exists(log)
    lapse(log)
    assert exists(log)


def test_new_cluster_has_no_witness(log: Log) -> None:
    lapse(log)
    log.machine.end_witnesses()
    assert not exists(log)
