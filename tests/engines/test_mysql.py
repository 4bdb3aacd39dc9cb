"""MySQL with a replica: `python3 -m scripts.engines mysql-8 mysql-9`."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from coord_core.errors import InvalidConfig
from coord_core.storage.engine import open_engine
from tests.engines.holders import Holders, Writer, nodes_on, start, value
from tests.engines.mariadb_pair import Address
from tests.support.databases.ownership import own
from tests.support.databases.processes import directory_of_servers
from tests.support.databases.servers import MYSQL, MySQL, new_schema
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not MYSQL, reason="run `python3 -m scripts.engines mysql-8 mysql-9`")]

SETTINGS = (
    "--gtid-mode=ON",
    "--enforce-gtid-consistency",
    "--plugin-load=semisync_source.so;semisync_replica.so",
    "--rpl-semi-sync-replica-enabled=ON",
    "--rpl-semi-sync-source-timeout=604800000",
)


@pytest.fixture
def pair() -> Iterator[tuple[MySQL, MySQL]]:
    """A primary and its asynchronous replica."""
    with directory_of_servers("mysql") as one, directory_of_servers("mysql") as two:
        primary, replica = (MySQL(each, *SETTINGS, f"--server-id={number}") for number, each in enumerate((one, two), 1))
        primary.start()
        replica.follow(primary)
        until(lambda: primary.execute("SHOW STATUS LIKE 'Rpl_semi_sync_source_clients'")[0][1] == "1", what="the replica")
        yield primary, replica


def test_an_asynchronous_replica_is_noticed(pair: tuple[MySQL, MySQL], caplog: pytest.LogCaptureFixture) -> None:
    """MySQL shows replicas only to a user with the privilege PROCESS."""
    primary, _ = pair
    url, new = (sa.make_url(new_schema(primary.url)).set(username="plain") for _ in range(2))
    primary.execute("CREATE USER plain")
    for each in (url, new):
        primary.execute(f"GRANT ALL ON {each.database}.* TO plain")

    def warnings(replication: str = "") -> str:
        caplog.clear()
        open_engine(f"{url}?coord_replication={replication}" if replication else str(url)).close()
        return caplog.text

    assert "GRANT PROCESS" in warnings()
    assert "GRANT PROCESS" in warnings("synchronous")
    assert not warnings("asynchronous")
    primary.execute("GRANT PROCESS ON *.* TO plain")
    with pytest.raises(InvalidConfig, match="replicate asynchronously"):
        open_engine(str(new))
    with closing(open_engine(f"{url}?coord_replication=asynchronous")) as storage:
        own(storage)
    assert "replicate asynchronously" in warnings(), "an existing cluster goes on"
    assert "rpl_semi_sync_source_enabled = ON" in warnings("synchronous")
    primary.execute("SET GLOBAL rpl_semi_sync_source_enabled = ON")
    assert not warnings("synchronous")


async def test_a_semisynchronous_replica_takes_over(pair: tuple[MySQL, MySQL], tmp_path: Path) -> None:
    primary, replica = pair
    primary.execute("SET GLOBAL rpl_semi_sync_source_enabled = ON")
    address = Address(primary.port)
    engine = sa.make_url(new_schema(primary.url)).set(port=address.port)
    with nodes_on(f"{engine}?coord_replication=synchronous", tmp_path, 2) as nodes:
        start(nodes)
        url = nodes.url(ttl="5m")
        writer = Writer(url)
        with Holders(url, tmp_path) as holders:

            def fail_over() -> None:
                holders.wait_for_grants()
                primary.kill()
                replica.execute("STOP REPLICA IO_THREAD")
                received = "SELECT received_transaction_set FROM performance_schema.replication_connection_status"
                replica.execute(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{replica.execute(received)[0][0]}', 30)")
                replica.execute("STOP REPLICA")
                replica.execute("SET GLOBAL read_only = OFF")
                address.forward_to(replica.port)
                holders.wait_for_grants()

            await writer.run_while(fail_over)
        holders.check()
        assert await asyncio.to_thread(value, url) >= writer.acknowledged > 0
