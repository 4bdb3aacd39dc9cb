"""A snapshot has the state at one index, whatever is applied while it is written, and restores to an equal machine."""

import gc
import random
import weakref
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise

import msgspec
import pytest

from coord_core.errors import ReleaseTooOld, StorageCorrupt
from coord_core.machine import Machine, Snapshot, tear_down
from coord_core.machine.base import snapshot_format
from coord_core.machine.base.snapshot_format import CHUNK_BYTES_MAX, ChunkReader, ChunkWriter, Header
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseAttachment, OpenSession, SetMachineVersion
from coord_core.protocol.locks import Granted, LockAcquire, LockInfo, LockRelease, LockState
from coord_core.protocol.parking import Park
from coord_core.protocol.pending import PendingCall, PutCall
from coord_core.protocol.unions import Call, Operation, Result
from coord_core.protocol.values import ValueSet
from coord_core.types import AttachmentId, FencingToken, LogIndex, RequestNumber, SessionId
from tests.machine.driver import OWNER, Log, Process
from tests.machine.snapshotting import restored, written
from tests.machine.traffic import ClaimTraffic, GatheringTraffic, ParkingTraffic, StreamTraffic, TopicTraffic, Traffic
from tests.simulator.invariants import check


class Writer:
    """Takes snapshots again and again in small slices, between entries."""

    def __init__(self, seed: int, machine: Machine) -> None:
        self._random = random.Random(f"snapshots {seed}")
        self._machine = machine
        self._snapshot: Snapshot | None = None
        self._chunks: list[bytes] = []
        self._digest = b""
        self.finished = 0

    def slice(self) -> None:
        draw = self._random
        if self._snapshot is None:
            if draw.random() < 0.2:
                self._digest = self._machine.digest()
                self._snapshot, self._chunks = self._machine.begin_snapshot(), []
            return
        self._chunks += self._snapshot.step(draw.choice((0, 0, 1, 1, 2, 5)))
        if self._snapshot.done:
            self._machine.end_snapshot()
            self._snapshot = None
            assert restored(self._chunks).digest() == self._digest
            self.finished += 1


@pytest.mark.quick(6, more=12)
@pytest.mark.parametrize("kind", [Traffic, StreamTraffic, ClaimTraffic, GatheringTraffic, TopicTraffic, ParkingTraffic])
@pytest.mark.parametrize("seed", range(8))
def test_snapshot_is_consistent_while_entries_are_applied(seed: int, kind: type[Traffic]) -> None:
    """A snapshot that mixes two indexes causes requests to be applied twice, or false expiries, after a restore."""
    traffic, machine = kind(seed), Machine()
    writer = Writer(seed, machine)
    for index in range(1, 700):
        time_ms, command = traffic.next()
        traffic.deliver_responses(command, machine.apply(LogIndex(index), time_ms, command))
        writer.slice()
    check(machine)
    assert writer.finished >= 5, "too few snapshots for a verdict"


@pytest.mark.quick(4)
@pytest.mark.parametrize("seed", range(20))
def test_snapshot_is_unaffected_by_changes_to_resources_and_clients_not_yet_written(seed: int) -> None:
    """They are listed incrementally.  Meanwhile names are dropped, bound again, changed and created, and their holders end."""
    draw, log = random.Random(f"churn {seed}"), Log()
    paths = [f"/{number}" for number in range(600)]
    processes = [log.open() for _ in range(4)]
    processes += [draw.choice(processes).attach() for _ in range(20)]
    log.machine = unchecked = Machine.restore(written(log.machine))
    tokens: dict[str, tuple[Process, int]] = {}

    def change() -> None:
        path, process = draw.choice(paths), draw.choice(processes)
        if path in tokens and draw.random() < 0.7:
            holder, token = tokens.pop(path)
            apply(holder, LockRelease(path, FencingToken(token)))
        elif isinstance(granted := apply(process, LockAcquire(path, 0, OWNER)), Granted):
            tokens[path] = (process, granted.token)

    def apply(process: Process, operation: Operation) -> Result | None:
        log.index = LogIndex(log.index + 1)
        process.last_request += 1
        request, low_water = RequestNumber(process.last_request), RequestNumber(process.last_request - 1)
        call = Call(process.session, process.attachment, request, low_water, (), operation)
        return unchecked.apply(log.index, log.time_ms, call).result

    for _ in range(600):
        change()
    digest, rolling = unchecked.digest(), unchecked.rolling_hash
    snapshot = unchecked.begin_snapshot()
    chunks: list[bytes] = []
    while not snapshot.done:
        for _ in range(draw.choice((0, 1, 5))):
            change()
        if processes and draw.random() < 0.05:
            log.index = LogIndex(log.index + 1)
            ended = processes.pop(draw.randrange(len(processes)))
            unchecked.apply(log.index, log.time_ms, CloseAttachment(ended.session, ended.attachment))
            tokens = {path: held for path, held in tokens.items() if held[0] is not ended}
            processes.append(log.open() if draw.random() < 0.2 else processes[0])
        chunks += snapshot.step(draw.choice((1, 3, 20)))
    unchecked.end_snapshot()
    check(unchecked)
    again = restored(chunks)
    assert (again.digest(), again.rolling_hash) == (digest, rolling)


def test_resent_request_gets_the_same_response_after_a_restore() -> None:
    """Exactly-once holds across a restore: the resent acquire gets its grant, not a second place in the queue."""
    log = Log()
    holder, waiter = log.open(), log.open()
    granted = holder.acquire()
    assert waiter.acquire(wait_ms=50) is None
    log.machine = restored(written(log.machine))
    assert holder.send(1, LockAcquire("/l", None, OWNER)).result == granted
    assert waiter.send(1, LockAcquire("/l", 50, OWNER)).result is None
    assert log.lock("/l").waiters_total == 1
    replies = holder.release(granted.token).replies  # type: ignore[union-attr]
    assert [(reply[0], type(reply[2])) for reply in replies] == [(waiter.attachment, Granted)]


def test_restore_sorts_a_sessions_client_processes_by_id() -> None:
    """When a session ends, a restored node must send the responses in the same order as the others."""
    log = Log()
    first = log.open()
    others = [first.attach() for _ in range(5)]
    snapshot = log.machine.begin_snapshot()
    others[3].set("/v", b"")
    chunks = snapshot.step(1_000)
    log.machine.end_snapshot()
    session = next(iter(restored(chunks)._sessions))
    assert list(session.attachments) == [first.attachment, *(other.attachment for other in others)]


def test_snapshot_chunks_are_full_except_for_the_last() -> None:
    """256 KiB fit into one frame to a peer, one database row, and one disk read."""
    log = Log()
    process = log.open()
    for number in range(10):
        process.set(f"/v/{number}", bytes([number]) * 100_000)
    chunks = written(log.machine)
    assert [len(chunk) for chunk in chunks[:-1]] == [CHUNK_BYTES_MAX] * (len(chunks) - 1)
    assert 0 < len(chunks[-1]) <= CHUNK_BYTES_MAX
    assert restored(chunks).digest() == log.machine.digest()


def test_a_queue_longer_than_a_chunk_is_restored_in_its_order() -> None:
    """A row may span several chunks."""
    log = Log()
    process = log.open()
    owners = [Owner("h" * 100, pid, "x" * 300) for pid in range(1, 1_000)]
    index = log.index
    for request, owner in enumerate(owners, 1):
        index = LogIndex(index + 1)
        operation = LockAcquire("/l", None, owner)
        call = Call(process.session, process.attachment, RequestNumber(request), RequestNumber(0), (), operation)
        log.machine.apply(index, 1_000, call)
    chunks = written(log.machine)
    assert len(chunks) > 1
    state = restored(chunks).query(LockInfo("/l", 1_000))
    assert isinstance(state, LockState)
    assert [party.owner.pid for party in state.waiters] == list(range(2, 1_000))


def test_snapshot_step_stays_within_its_budget() -> None:
    """The driver measures time; it can only do so between slices."""
    log = Log(check_every=100)
    process = log.open()
    for number in range(1_000):
        process.send(number + 1, ValueSet(f"/v/{number}", b""), low_water=number)
    snapshot = log.machine.begin_snapshot()
    steps = 0
    while not snapshot.done:
        snapshot.step(10)
        steps += 1
    assert steps >= 100


def test_paused_snapshot_buffers_the_old_rows_of_changed_values_and_reports_their_size() -> None:
    """The caller must know how much is buffered, so that it can abandon the snapshot when that is too much."""
    log = Log()
    process = log.open()
    for number in range(20):
        process.set(f"/v/{number}", b"x" * 10_000)
    snapshot = log.machine.begin_snapshot()
    for number in range(20):
        process.set(f"/v/{number}", b"y")
    assert snapshot.pending_bytes > 200_000


def test_ended_snapshot_buffers_nothing_more() -> None:
    """An abandoned snapshot must not keep using memory."""
    log = Log()
    process = log.open()
    process.set("/v", b"x" * 10_000)
    snapshot = log.machine.begin_snapshot()
    log.machine.end_snapshot()
    process.set("/v", b"y")
    assert snapshot.pending_bytes < 1_000
    log.machine.begin_snapshot()


# --- damaged snapshots ------------------------------------------------------------------------------------------------------------


def some_chunks() -> list[bytes]:
    log = Log()
    process = log.open()
    process.hold()
    process.set("/v", b"x", ttl_ms=50)
    return written(log.machine)


def test_truncated_snapshot_is_refused() -> None:
    """The snapshot may be cut at any byte."""
    [chunk] = some_chunks()
    for length in range(len(chunk)):
        with pytest.raises(StorageCorrupt):
            Machine.restore([chunk[:length]])


def test_snapshot_with_trailing_data_is_refused() -> None:
    [chunk] = some_chunks()
    with pytest.raises(StorageCorrupt):
        Machine.restore([chunk, b"\0"])


@pytest.mark.quick(3)
@pytest.mark.parametrize("seed", range(10))
def test_snapshot_with_a_changed_byte_is_restored_or_refused_cleanly(seed: int) -> None:
    """Checksums are verified elsewhere.  Here, the only errors allowed are those for an unreadable snapshot."""
    [chunk] = some_chunks()
    draw = random.Random(seed)
    for _ in range(30):
        position = draw.randrange(len(chunk))
        changed = chunk[:position] + bytes([draw.randrange(256)]) + chunk[position + 1 :]
        with suppress(StorageCorrupt, ReleaseTooOld):
            Machine.restore([changed])


@pytest.mark.parametrize("size", [1, 2, 3, 7, 64])
def test_restore_accepts_any_chunk_boundaries(size: int) -> None:
    [chunk] = some_chunks()
    pieces = [chunk[at : at + size] for at in range(0, len(chunk), size)]
    assert written(restored(pieces)) == [chunk]


def test_snapshot_of_a_newer_format_is_refused_with_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a downgrade of the package."""
    monkeypatch.setattr(snapshot_format, "FORMAT", 9)
    chunks = some_chunks()
    monkeypatch.undo()
    with pytest.raises(ReleaseTooOld, match="format 9, this release reads up to 2: start a newer release"):
        Machine.restore(chunks)
    with pytest.raises(StorageCorrupt, match="no snapshot of a machine"):
        Machine.restore([b"something else"])


def test_snapshot_of_an_unknown_machine_version_is_refused() -> None:
    """This code would apply later entries differently from the release that wrote the snapshot."""
    cutter = ChunkWriter(Header(Machine.VERSION_MAX + 1, LogIndex(5), 0, 1))
    cutter.finish()
    known = Machine.VERSION_MAX
    with pytest.raises(ReleaseTooOld, match=f"needs version {known + 1} of the machine, this release knows up to {known}"):
        Machine.restore(cutter.take(rest=True))


def test_snapshot_with_orphaned_or_unknown_rows_is_refused() -> None:
    """An attachment without a session, a claim without an attachment, a kind that this release does not know."""
    log = Log()
    log.open().hold()
    sound = written(log.machine)
    for leave_out in ("session", "attachment"):
        with pytest.raises(StorageCorrupt, match=f"which the snapshot does not have|{leave_out}"):
            Machine.restore(without(sound, leave_out))
    cutter = ChunkWriter(Header(Machine.VERSION_MAX, LogIndex(5), 0, 1))
    cutter.add("queue", (1, 2), 2)
    cutter.finish()
    with pytest.raises(StorageCorrupt, match="'queue', which this release does not know"):
        Machine.restore(cutter.take(rest=True))


def without(chunks: list[bytes], kind: str) -> list[bytes]:
    """Return the snapshot without the rows of one kind."""
    reader = ChunkReader()
    for chunk in chunks:
        reader.feed(chunk)
    header = reader.next()
    assert isinstance(header, Header)
    cutter = ChunkWriter(header)
    while (record := reader.next()) is not None:
        if isinstance(record, snapshot_format.Rows) and record.kind != kind:
            for row in msgspec.msgpack.decode(record.rows):
                cutter.add(record.kind, row, 1)
            cutter.end_section()
    cutter.finish()
    return cutter.take(rest=True)


# --- teardown of a replaced machine -----------------------------------------------------------------------------------------------


def test_teardown_leaves_nothing_for_the_garbage_collector() -> None:
    """Timers and their claims refer to each other; a server never runs a full collection by itself."""

    class Watched(Machine):
        """A machine whose deallocation can be observed."""

    machine = Watched()
    gone = weakref.ref(machine)
    machine.apply(LogIndex(1), 0, OpenSession(5_000, OWNER))
    machine.apply(LogIndex(2), 0, SetMachineVersion(Machine.VERSION_MAX))
    operations: tuple[Operation, ...] = (LockAcquire("/l", None, OWNER), LockAcquire("/l", 50, OWNER), ValueSet("/v", b"", 9))
    operations += (PutCall("/key", "/outbox", PendingCall("id", "task", "route", b"message", lock="/l"), ("app",)),)
    for request, operation in enumerate(operations, 1):
        call = Call(SessionId(1), AttachmentId(1), RequestNumber(request), RequestNumber(0), (), operation)
        machine.apply(LogIndex(2 + request), 0, call)
    gc.collect()
    gc.disable()
    try:
        steps = 0
        while tear_down(machine, 1):
            steps += 1
        assert 3 <= steps <= 20
        del machine
        assert gone() is None
        gc.set_debug(gc.DEBUG_SAVEALL)  # keep the garbage, so that garbage from other tests' threads can be filtered out
        gc.collect()
        assert [thing for thing in gc.garbage if type(thing).__module__.startswith("coord_core.machine")] == []
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


def meet(process: Process, path: str) -> None:
    process.meet(path=path)


def park(process: Process, key: str) -> object:
    return process.call(Park("/lot", key, "piece", b"", "/lock"))


def test_teardown_of_pending_calls_is_split_into_many_steps() -> None:
    log = Log(check_every=1_000)
    process = log.open()
    for number in range(100):
        process.call(PutCall(f"/{number}", "/outbox", PendingCall("id", "task", "route", b"x"), ("app",), delay_ms=number % 2))
    tables = log.machine._pending.tables
    sizes = []
    while tear_down(log.machine, 5):
        sizes.append(len(tables.places) + len(tables.by_task_id) + len(tables.paths) + len(tables.forgettable))
    assert (sizes[0], sizes[-1]) == (300, 0)
    assert max(before - after for before, after in pairwise(sizes)) == 5


@pytest.mark.quick(1)
@pytest.mark.parametrize("way", [Process.hold, lambda process, path: process.taken(path=path), Process.share, meet, park])
def test_teardown_of_a_client_with_many_locks_is_split_into_many_steps(way: Callable[[Process, str], object]) -> None:
    """Neither its table of claims nor its unacknowledged responses may be freed in one step."""
    log = Log()
    process = log.open()
    for number in range(100):
        way(process, f"/{number}")
    steps = 1
    while tear_down(log.machine, 5):
        steps += 1
    assert steps >= 40
