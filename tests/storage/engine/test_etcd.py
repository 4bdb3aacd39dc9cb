"""Behaviour that is specific to etcd: its limits, members that fail, and restored backups."""

import subprocess
import time
from pathlib import Path
from threading import Thread

import msgspec
import pytest

from coord_core.errors import Fenced, InvalidConfig, LostTail, StorageFailed, Unavailable
from coord_core.storage.api import Batch
from coord_core.storage.disk_space import SpaceLevel
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.etcd import health as etcd_health
from coord_core.storage.engine.etcd import storage as etcd_storage
from coord_core.storage.engine.etcd.storage import EtcdStorage
from coord_core.types import LogIndex
from tests.storage.engine.etcd_storages import Open, own
from tests.storage.sample_data import BOOTSTRAP, content, entries, state
from tests.storage.staging import pieces, published, staged
from tests.storage.topic_records import records
from tests.support.databases.etcd_admin import NO_BATCHING_FLAG, etcdctl, free_space
from tests.support.databases.servers import Etcd, etcd, new_schema
from tests.support.programs import program
from tests.support.waiting import until

pytestmark = pytest.mark.slow


# --- limits ----------------------------------------------------------------------------------------------------------------------


def exhaust_quota(server: Etcd) -> None:
    """Write as another user of the etcd does, until it refuses."""
    number = 0
    with pytest.raises(AssertionError, match="database space exceeded"):  # noqa: PT012
        while True:
            etcdctl(server, "put", f"others/{number}", "x" * 100_000)
            number += 1


def test_full_etcd_is_handled_like_a_full_disk(open_etcd: Open, caplog: pytest.LogCaptureFixture) -> None:
    """New commands are refused before the quota is used up.  After that, writes wait until an operator has freed space."""
    with etcd(1, "--quota-backend-bytes=16777216", NO_BATCHING_FLAG) as server:
        storage = own(open_etcd(new_schema(server.url)))
        storage.beat()
        assert storage.measure_space().level is SpaceLevel.AMPLE
        index = 2
        while storage.measure_space().level is SpaceLevel.AMPLE:
            # Write smaller entries at the end, so that the free space does not skip the level LOW between two measurements.
            size = 100_000 if storage.measure_space().free_bytes > 3 << 20 else 10_000
            storage.write(Batch(entries(index, 1, size=size)))
            storage.beat()
            index += 1
        assert storage.measure_space().level is SpaceLevel.LOW
        assert "etcdctl defrag" in storage.measure_space().advice
        storage.write(Batch(entries(index, 1)))
        exhaust_quota(server)
        writer = Thread(target=storage.write, args=(Batch(entries(index + 1, 1)),))
        writer.start()
        until(lambda: "has used up its quota" in caplog.text, what="the reason in the log")
        assert storage.measure_space().level is SpaceLevel.FULL
        with pytest.raises(Unavailable, match="alarm disarm"):
            storage.beat()
        free_space(server)
        writer.join()
        storage.beat()
        assert storage.measure_space().level is not SpaceLevel.FULL
        assert storage.last_index() == index + 1


def test_etcd_without_compaction_is_reported(
    etcd_server: Etcd, open_etcd: Open, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    own(open_etcd(new_schema(etcd_server.url)))
    monkeypatch.setattr(etcd_health, "_UNCOMPACTED_REVISIONS_MAX", 1)
    own(open_etcd(new_schema(etcd_server.url)))
    assert "--auto-compaction-retention" in caplog.text
    caplog.clear()
    with etcd() as compacted:
        for _ in range(5):
            etcdctl(compacted, "put", "a", "b")
        etcdctl(compacted, "compact", "4")
        own(open_etcd(compacted.url))
    assert "--auto-compaction-retention" not in caplog.text


def test_etcd_user_needs_permission_on_the_prefix(open_etcd: Open) -> None:
    """The user needs no other permission, and not the role root."""
    with etcd() as server:
        for command in (
            "user add root:r",
            "user add me:p",
            "role add coord",
            "user grant-role root root",
            "user grant-role me coord",
        ):
            etcdctl(server, *command.split())
        etcdctl(server, "role", "grant-permission", "coord", "readwrite", "/coord/", "--prefix=true")
        etcdctl(server, "auth", "enable")
        hosts = server.url.removeprefix("etcd://")
        with pytest.raises(InvalidConfig, match="asks for a user"):
            open_engine(server.url)
        with pytest.raises(InvalidConfig, match="invalid user ID or password"):
            open_engine(f"etcd://me:wrong@{hosts}")
        with pytest.raises(InvalidConfig, match="grant-permission ROLE readwrite /other/"):
            open_engine(f"etcd://me:p@{hosts}/other")
        storage = own(open_etcd(f"etcd://me:p@{hosts}"))
        storage.write(Batch(entries(2, 1)))
        storage.beat()
        server.nodes[0].kill()
        server.nodes[0].start()
        storage.write(Batch(entries(3, 1)))


# --- members that fail -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def open_as_a_node(open_etcd: Open, monkeypatch: pytest.MonkeyPatch) -> Open:
    """Opens a storage with short timeouts, which soon moves on from a member that does not answer."""

    def opened(url: str) -> EtcdStorage:
        with monkeypatch.context() as times:
            times.setattr(etcd_storage, "_REQUEST_TIMEOUT_S", 2.0)
            times.setattr(etcd_storage, "_HEARTBEAT_TIMEOUT_S", 1.0)
            return open_etcd(url)

    return opened


def test_writes_continue_when_members_are_killed_or_stopped(open_etcd: Open, open_as_a_node: Open) -> None:
    """The failed member is always the one that the owner is connected to.  A stopped one keeps its connections open."""
    with etcd(3) as server:
        storage = own(open_as_a_node(server.url))
        index = 2
        first, second, _ = server.nodes
        for act, undo in ((first.kill, first.start), (second.stop, second.resume)):
            act()
            for _ in range(5):
                storage.write(Batch(entries(index, 1)))
                storage.write(Batch())
                index += 1
            undo()
        assert content(own(open_etcd(server.url), "n2"))[1] == entries(2, index - 2)
        with pytest.raises(Fenced):
            storage.write(Batch())


def test_without_an_etcd_majority_calls_wait_or_raise_unavailable(open_as_a_node: Open) -> None:
    """Calls that must not wait raise an error, and a call that waits ends when the storage is closed."""
    with etcd(3) as server:
        storage, standby = own(open_as_a_node(server.url)), open_as_a_node(server.url)
        for node in server.nodes[:2]:
            node.kill()
        with pytest.raises(Unavailable):
            standby.observe()
        failures: list[BaseException] = []

        def write() -> None:
            try:
                storage.write(Batch(entries(2, 1)))
            except StorageFailed as error:
                failures.append(error)

        writer = Thread(target=write)
        writer.start()
        time.sleep(0.2)
        storage.close()
        writer.join(60)
        assert len(failures) == 1


# --- a restored backup -----------------------------------------------------------------------------------------------------------


def restore(server: Etcd, backup: Path) -> None:
    """Restore the only member as its manual says, with the same name and addresses."""
    [node] = server.nodes
    node.kill()
    options = [str(option) for option in node._command if str(option).startswith(("--name", "--initial-"))]
    data = next(str(option).partition("=")[2] for option in node._command if str(option).startswith("--data-dir"))
    subprocess.run(["rm", "-r", data], check=True)
    done = subprocess.run(
        [program("etcdctl"), "snapshot", "restore", backup, f"--data-dir={data}", *options],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    node.start()


def test_etcd_restored_from_a_backup_is_treated_as_lost_writes(open_etcd: Open, tmp_path: Path) -> None:
    """After the restore, a stalled owner is the owner again, and lacks no entry.  But its successor may have granted locks."""
    with etcd() as server:
        former, successor = own(open_etcd(server.url)), open_etcd(server.url)
        former.write(Batch(entries(2, 10), records=records(0, 5), records_index=LogIndex(11)))
        for _ in range(20):
            former.beat()
        etcdctl(server, "snapshot", "save", tmp_path / "backup")
        own(successor, "n2").write(Batch(entries(12, 5)))
        restore(server, tmp_path / "backup")
        with pytest.raises(LostTail):
            former.write(Batch())
        with pytest.raises(LostTail):
            successor.write(Batch(entries(17, 1)))
        data = pieces(1)
        # The first node exits before it has finished creating the new cluster.
        for storage in (open_etcd(server.url), open_etcd(server.url)):
            assert storage.take(storage.observe(), "n3", "")
            for _ in range(2):
                with pytest.raises(LostTail):
                    storage.load()
            restored = storage.load_remains()
            assert restored is not None
            assert list(restored.entries) == entries(2, 10)
            storage.beat()
            storage.write(staged(int(restored.next_staging), data))
        identity = msgspec.structs.replace(BOOTSTRAP.identity, cluster_id="f" * 32)
        publish = published(int(restored.next_staging), data, 1000, 1000, replaces=True)
        renewal = Batch((), state(4), publish=publish, records_index=LogIndex(1000))
        storage.renew(msgspec.structs.replace(BOOTSTRAP, identity=identity), renewal)
        assert storage.observe().cluster_id == "f" * 32
        assert content(storage) == (state(4), [])
        storage.write(Batch(entries(1001, 1)))
        storage.beat()
        assert content(own(open_etcd(server.url))) == (state(4), entries(1001, 1))
