"""Bit flips on one node's disk while the cluster writes: each is detected or harmless, and no client gets wrong data."""

import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coord_core
from coord_core.errors import NodeError
from coord_core.machine import Machine
from coord_core.replica import SnapshotConfig
from coord_core.replica.health.state_hash_check import COMPARE_EVERY
from coord_core.replica.snapshots.snapshot_capture import SnapshotCapture
from coord_core.replica.snapshots.snapshot_loader import SnapshotLoader
from coord_core.storage.api import Batch
from coord_core.storage.snapshots import Publish
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.writer import Writer
from tests.support.waiting import until

FILES = ("coord.db", "coord.db-wal", "mark")
#: Enable snapshots and log compaction, so that every table has content.
FLAGS = ("--snapshots.entries", "150", "--snapshots.trailing-entries", "60", "--snapshots.bytes", "20000")
PAGE_BYTES = 4096
PAGE_HEADER_BYTES = 12
DATABASE_HEADER_BYTES = 100
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24


def flip(path: Path, position: int, bit: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 1 << bit
    path.write_bytes(data)


@pytest.mark.search
@pytest.mark.parametrize("rounds", [3, pytest.param(120, marks=pytest.mark.timeout(1200))])
def test_bit_flip_while_a_node_is_down_loses_no_data(tmp_path: Path, rounds: int):
    """A node is killed during writes, corrupted and restarted.  It either recovers fully, or refuses to start with a reason."""
    draw = random.Random(rounds)
    refused = 0
    with Nodes(3, flags=FLAGS) as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            with Writer(client) as writer:
                for number in range(rounds):
                    writer.wait_more(10)
                    name = draw.choice(nodes.names)
                    nodes.kill(name)
                    intact = tmp_path / f"{number} {name}"
                    shutil.copytree(nodes.data(name), intact)
                    file = nodes.data(name) / FILES[number % len(FILES)]
                    flip(file, draw.randrange(file.stat().st_size), draw.randrange(8))
                    refused += starts_or_refuses(nodes, name, intact)
                    shutil.rmtree(intact)
                    writer.wait_more(10)
            nodes.wait_caught_up()
            # Kill each node in turn.  The other two are then a bare majority, so the data of both is needed.
            for name in nodes.names:
                nodes.kill(name)
                writer.check()
                nodes.start(name)
                nodes.wait_caught_up()
    assert refused, "no flip was found; a node that loads whatever it finds would pass too"


def starts_or_refuses(nodes: Nodes, name: str, intact: Path) -> bool:
    """Start the corrupted node; if it refuses, restore its intact files.  Return whether it refused."""
    said = len(nodes.log(name))
    nodes.start(name)
    until(lambda: not nodes.is_up(name) or has_caught_up(nodes, name), f"{name} starting or refusing")
    if nodes.is_up(name):
        return False
    assert nodes.wait_ended(name) != 0
    words = nodes.log(name)[said:]
    assert "must not vote on these files" in words, words
    shutil.rmtree(nodes.data(name))
    shutil.copytree(intact, nodes.data(name))
    nodes.start(name)
    return True


def has_caught_up(nodes: Nodes, name: str) -> bool:
    """Whether the node has applied everything that the leader had committed at the time of the call."""
    seen = nodes.status()
    own = seen[name]
    committed = max((one.commit_index for other, one in seen.items() if one is not None and other != name), default=0)
    return own is not None and own.leader != "" and own.applied_index >= committed - 200


@pytest.fixture(scope="module")
def killed_node_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a node that was killed during writes.  It has a snapshot, later entries, and a write-ahead log with frames
    of several transactions.
    """
    with Nodes(3, flags=FLAGS) as nodes:
        nodes.start_all()
        with nodes.connect() as client, Writer(client, size=300) as writer:
            writer.wait_more(500)
            name = nodes.rest(nodes.wait_leader())[0]
            nodes.kill(name)
        kept = tmp_path_factory.mktemp("killed") / name
        shutil.copytree(nodes.data(name), kept)
    return kept


def headers(killed_node_directory: Path) -> list[tuple[str, range]]:
    """Return the byte ranges of all headers.  These are of the database and its pages, of the write-ahead log, its frames and their
    pages, and the commit marker.
    """
    mark, database = ((killed_node_directory / name).stat().st_size for name in ("mark", "coord.db"))
    found = [("mark", range(mark)), ("coord.db", range(DATABASE_HEADER_BYTES)), ("coord.db-wal", range(WAL_HEADER_BYTES))]
    found += [("coord.db", range(page, page + PAGE_HEADER_BYTES)) for page in range(0, database, PAGE_BYTES)]
    found += [
        ("coord.db-wal", range(at, at + FRAME_HEADER_BYTES + PAGE_HEADER_BYTES))
        for at in frames(killed_node_directory / "coord.db-wal")
    ]
    return found


def frames(log: Path) -> list[int]:
    """Return where the frames of the write-ahead log start (sqlite.org/walformat.html), without those of the last transaction.

    The node may have been killed between that transaction's COMMIT and the marker.  It was then never acknowledged, and its loss
    may go undetected.
    """
    data, step = log.read_bytes(), FRAME_HEADER_BYTES + PAGE_BYTES
    salt = data[16:24]
    found = list(range(WAL_HEADER_BYTES, len(data) - step + 1, step))
    alive = [at for at in found if data[at + 8 : at + 16] == salt]
    commits = [at for at in alive if data[at + 4 : at + 8] != bytes(4)]
    begin = commits[-2] + step if len(commits) > 1 else WAL_HEADER_BYTES
    last = range(begin, commits[-1] + step) if commits else range(0)
    return [at for at in found if at not in last]


@pytest.mark.search
@pytest.mark.parametrize("share", [100, pytest.param(None, marks=pytest.mark.timeout(3600))], ids=["some", "all"])
def test_flipped_bit_in_a_header_is_detected_or_harmless(killed_node_directory: Path, tmp_path: Path, share: int | None):
    """After one flip in a header of a killed node's files, the storage loads the same data or refuses to load."""
    draw = random.Random(7)
    places = headers(killed_node_directory)
    if share is not None:
        places = [*places[:3], *draw.sample(places[3:], min(share, len(places) - 3))]
    expected = load_or_none(shutil.copytree(killed_node_directory, tmp_path / "sound"))
    assert expected is not None
    damaged = tmp_path / "damaged"
    refused = 0
    for name, header in places:
        shutil.copytree(killed_node_directory, damaged)
        position, bit = draw.choice(header), draw.randrange(8)
        flip(damaged / name, position, bit)
        found = load_or_none(damaged)
        assert found in (None, expected), f"bit {bit} of byte {position} of {name}: something else was loaded"
        refused += found is None
        shutil.rmtree(damaged)
    assert refused


def load_or_none(directory: Path) -> object:
    """Return all data that a node would load, or None if it refuses to start."""
    try:
        storage = SqliteStorage(directory)
    except NodeError:
        return None
    try:
        return storage.load()
    except NodeError:
        return None
    finally:
        storage.close()


@pytest.mark.slow
def test_node_that_starts_from_a_wrong_state_gets_the_leaders_state():
    """All checksums match, as if a bit had flipped in memory before the snapshot was written.  Only peers can detect that."""
    # Keep most of the log: a node that lags behind it would get the leader's snapshot before any states are compared.
    with Nodes(3, flags=("--snapshots.entries", "150")) as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            write_many(client, 400)
            nodes.wait_caught_up()
            name = nodes.rest(nodes.wait_leader())[0]
            until(lambda: "took a snapshot" in nodes.log(name), f"a snapshot of {name}")
            nodes.stop(name)
            corrupt_state(nodes.data(name))
            nodes.start(name)
            nodes.wait_caught_up()
            write_many(client, COMPARE_EVERY)
            until(lambda: has_replaced_its_state(nodes, name), f"{name} having another state")
            assert (nodes.data(name) / "diverged" / "coord.db").exists()
            # The repaired node and one other node must be enough for a majority.
            nodes.kill(nodes.rest(name)[0])
            nodes.wait_leader()
            write_many(client, 10)
            nodes.wait_caught_up([name, nodes.rest(name)[1]])


def write_many(client: coord_core.Client, count: int) -> None:
    """Write `count` values concurrently, each in its own entry."""
    with ThreadPoolExecutor(32) as threads:
        list(threads.map(lambda number: client.value(f"/many/{number % 50}").set(b"%d" % number), range(count)))


def has_replaced_its_state(nodes: Nodes, name: str) -> bool:
    status = nodes.status([name])[name]
    return status is not None and status.states_replaced == 1 and not status.healing


def corrupt_state(directory: Path) -> None:
    """Replace a stopped node's snapshot with a different state."""
    storage = SqliteStorage(directory)
    restored = storage.load()
    assert restored is not None
    assert restored.snapshot is not None
    stored, staging = restored.snapshot, restored.next_staging
    machine = Machine()
    build = SnapshotLoader(machine)
    for data in stored.chunks:
        build.add(data)
        while build.has_work:
            build.step(1_000)
    build.finish()
    machine._rolling._adler ^= 1
    taking = SnapshotCapture(SnapshotConfig(), staging, stored.info.metadata, stored.info.members, machine)
    while taking.has_work:
        taking.step(1_000)
    storage.write(Batch(stage=taking.take()))
    index = max(stored.info.metadata.index, restored.records_index)
    storage.write(Batch(publish=Publish(staging, taking.info(), stored.log_index, stored.log_term), records_index=index))
    storage.close()
