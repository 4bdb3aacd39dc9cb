"""Another server of the database takes over, with or without the last writes."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from threading import Thread

import msgspec
import pytest

from coord_core.errors import Fenced, InvalidConfig, LostTail, Unavailable
from coord_core.storage.api import Batch
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql import storage as sql_storage
from coord_core.storage.engine.sql.options import parse
from coord_core.storage.engine.sql.storage import SqlStorage
from coord_core.storage.snapshots import Staging
from coord_core.types import LogIndex
from tests.storage.sample_data import BOOTSTRAP, content, entries, state
from tests.storage.staging import pieces, published, staged, take
from tests.storage.topic_records import held, records
from tests.support.databases.ownership import own
from tests.support.databases.servers import PostgreSQL, ReplicatedPostgreSQL, new_schema, postgresql, replicated_postgresql
from tests.support.waiting import until

#: Counts commits that wait for a standby.  There may be several, because coord retries a slow write.
WAITING = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'coord'"


@pytest.fixture
def asynchronous() -> Iterator[ReplicatedPostgreSQL]:
    with replicated_postgresql(synchronous=False) as servers:
        yield servers


def wait_until_caught_up(servers: ReplicatedPostgreSQL) -> None:
    """Wait until the standby has everything."""
    [(end,)] = servers.primary.execute("SELECT pg_current_wal_lsn()")
    until(lambda: servers.standby.execute(f"SELECT pg_last_wal_replay_lsn() >= '{end}'") == [(True,)], what="the standby")


def cut_off(standby: PostgreSQL) -> None:
    """End the replication, so that later writes are lost."""
    standby.execute("ALTER SYSTEM SET primary_conninfo = ''")
    standby.execute("SELECT pg_reload_conf()")
    until(lambda: standby.execute("SELECT count(*) FROM pg_stat_wal_receiver") == [(0,)], what="the end of the replication")


def fail_over(servers: ReplicatedPostgreSQL) -> None:
    servers.primary.kill()
    servers.promote()


def opened(stack: ExitStack, url: str) -> SqlStorage:
    storage = open_engine(url)
    assert isinstance(storage, SqlStorage)
    return stack.enter_context(closing(storage))


@pytest.mark.more
def test_active_node_replays_writes_that_the_new_database_server_lacks(asynchronous: ReplicatedPostgreSQL) -> None:
    """Entries, votes, records and snapshots.  Then it gives the storage up, and the next owner makes a new cluster."""
    url = f"{new_schema(asynchronous.url)}&coord_replication=asynchronous"
    with ExitStack() as stack:
        owner = opened(stack, url)
        own(owner).write(Batch(entries(2, 10)))
        wait_until_caught_up(asynchronous)
        cut_off(asynchronous.standby)
        owner.write(Batch(entries(12, 10), state(3, 1, 15), records=records(0, 5), records_index=LogIndex(18)))
        data = take(owner, 1, 16, 14)
        owner.write(Batch(entries(22, 1, term=3)))
        fail_over(asynchronous)
        with pytest.raises(LostTail, match="written again"):
            owner.write(Batch())
        other = opened(stack, url)
        seen = other.observe()
        assert (seen.epoch, seen.name) == (1, "")
        assert other.take(seen, "n2", "")
        for _ in range(2):
            with pytest.raises(LostTail):
                other.load()
        restored = other.load_remains()
        assert restored is not None
        assert restored.snapshot is not None
        assert (list(restored.snapshot.chunks), list(restored.entries)) == (data, entries(15, 7) + entries(22, 1, term=3))
        assert (restored.hard_state, restored.records_index) == (state(3, 1, 15), 18)
        assert len(other.read_records(records(0, 1)[0][0], 0, 10, 10_000)) == 5


@pytest.mark.slow
def test_new_cluster_replaces_the_old_one_atomically(asynchronous: ReplicatedPostgreSQL) -> None:
    """An owner that ends before it is complete leaves the same work to the next one."""
    url = f"{new_schema(asynchronous.url)}&coord_replication=asynchronous"
    with ExitStack() as stack:
        owner = opened(stack, url)
        own(owner).write(Batch(entries(2, 10), records=records(0, 5), records_index=LogIndex(11)))
        wait_until_caught_up(asynchronous)
        fail_over(asynchronous)
        with pytest.raises(LostTail):
            owner.write(Batch())
        other, third = opened(stack, url), opened(stack, url)
        for storage in (other, third):
            assert storage.take(storage.observe(), "n2", "")
            with pytest.raises(LostTail):
                storage.load()
            restored = storage.load_remains()
            assert restored is not None
            assert list(restored.entries) == entries(2, 10)
            data = pieces(1)
            storage.write(staged(int(restored.next_staging), data))
        identity = msgspec.structs.replace(BOOTSTRAP.identity, cluster_id="f" * 32)
        publish = published(int(restored.next_staging), data, 1000, 1000, replaces=True)
        third.renew(
            msgspec.structs.replace(BOOTSTRAP, identity=identity),
            Batch((), state(4), publish=publish, records_index=LogIndex(1000)),
        )
        assert third.observe().cluster_id == "f" * 32
        assert content(third) == (state(4), [])
        third.write(Batch(entries(1001, 1)))
        with pytest.raises(Fenced):
            other.write(Batch())
        renewed = own(other).load()
        assert renewed is not None
        assert renewed.bootstrap.identity.cluster_id == "f" * 32
        assert list(renewed.entries) == entries(1001, 1)
        assert held(other)[records(0, 1)[0][0]].end == 5, "topics keep their records"
        assert other.read_chunk(Staging(int(restored.next_staging)), 0) is not None


@pytest.mark.slow
def test_former_active_node_stops_if_the_database_lost_the_takeover(asynchronous: ReplicatedPostgreSQL) -> None:
    """On the new server it is still the owner, and lacks no entry.  But the successor may have granted locks."""
    url = f"{new_schema(asynchronous.url)}&coord_replication=asynchronous"
    with ExitStack() as stack:
        former, successor = opened(stack, url), opened(stack, url)
        own(former).write(Batch(entries(2, 10)))
        wait_until_caught_up(asynchronous)
        cut_off(asynchronous.standby)
        own(successor).write(Batch(entries(12, 1)))
        fail_over(asynchronous)
        with pytest.raises(LostTail):
            former.write(Batch())
        with pytest.raises((LostTail, Fenced)):
            successor.write(Batch())


@pytest.mark.slow
def test_takeover_waits_for_the_active_node_to_replay_lost_writes(
    asynchronous: ReplicatedPostgreSQL, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The standby waits for some seconds after the failover."""
    url = f"{new_schema(asynchronous.url)}&coord_replication=asynchronous"
    with ExitStack() as stack:
        own(opened(stack, url)).write(Batch(entries(2, 10)))
        wait_until_caught_up(asynchronous)
        fail_over(asynchronous)
        standby = opened(stack, url)
        with pytest.raises(Unavailable, match="former owner has"):
            standby.take(standby.observe(), "n2", "")
        monkeypatch.setattr(sql_storage, "REPLAY_GRACE_S", 0.0)
        assert standby.take(standby.observe(), "n2", "")


@pytest.mark.more
def test_synchronous_failover_only_delays_writes() -> None:
    """The owner continues, and nothing is missing."""
    with replicated_postgresql(synchronous=True) as servers, ExitStack() as stack:
        url = f"{new_schema(servers.url)}&coord_replication=synchronous"
        owner = opened(stack, url)
        own(owner)
        for index in range(2, 30):
            owner.write(Batch(entries(index, 1)))
        fail_over(servers)
        # The promoted server has no standby of its own yet.
        servers.standby.execute("ALTER SYSTEM SET synchronous_standby_names = ''")
        servers.standby.execute("SELECT pg_reload_conf()")
        owner.write(Batch())
        owner.write(Batch(entries(30, 2)))
        assert content(own(opened(stack, url)))[1] == entries(2, 30)


@pytest.mark.slow
def test_write_waits_for_the_synchronous_standby_even_if_the_role_disables_synchronous_commit() -> None:
    """With synchronous_commit = off, it would be acknowledged, and lost with the primary."""
    with replicated_postgresql(synchronous=True) as servers, ExitStack() as stack:
        url = f"{new_schema(servers.url)}&coord_replication=synchronous"
        servers.primary.execute("ALTER ROLE coord SET synchronous_commit = off")
        for portable in (False, True):
            owner = SqlStorage(parse(url), portable=portable)
            own(stack.enter_context(closing(owner)))
            servers.standby.stop()
            for batch in (Batch(), Batch(entries(owner.last_index() + 1, 1))):
                writing = Thread(target=owner.write, args=(batch,))
                writing.start()
                until(lambda: servers.primary.execute(WAITING) == [(True,)], what="a write that waits")
                servers.standby.resume()
                writing.join()
                servers.standby.stop()
            servers.standby.resume()


@pytest.mark.slow
def test_a_standby_server_is_not_used() -> None:
    """The message says how to find the primary."""
    with replicated_postgresql(synchronous=True) as servers, pytest.raises(Unavailable, match="name all servers"):
        open_engine(new_schema(servers.standby.url))


@pytest.mark.slow
def test_asynchronous_replication_is_refused_unless_the_url_declares_it(asynchronous: ReplicatedPostgreSQL) -> None:
    """The error names both solutions.  A subscriber of logical replication does not count as a standby server."""
    with pytest.raises(InvalidConfig, match=r"coord_replication=synchronous.*coord_replication=asynchronous"):
        open_engine(new_schema(asynchronous.url))


@pytest.mark.more
def test_restored_backup_of_a_synchronous_database_is_treated_as_lost_writes() -> None:
    """The operator has declared that a failover loses nothing.  But the last owner was active long ago."""
    with postgresql() as server, ExitStack() as stack:
        url = f"{new_schema(server.url)}&coord_replication=synchronous"
        own(opened(stack, url)).beat()
        schema = parse(url).schema
        other = opened(stack, url)
        for age_s, is_lost in ((500, False), (700, True)):
            server.execute(f"UPDATE {schema}.owner SET history = 'another server'")
            server.execute(f"UPDATE {schema}.beat SET time = time - {age_s}")
            assert other.take(other.observe(), "n2", "")
            other.beat()
            if is_lost:
                with pytest.raises(LostTail):
                    other.load()
            else:
                assert other.load() is not None
                other.beat()
