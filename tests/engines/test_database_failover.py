"""The database of real nodes fails over, is restarted, and is dumped, while clients take locks and write values."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from tests.engines.holders import Holders, Writer, nodes_on, start, value
from tests.engines.switchover import PAIRS, switch_often
from tests.support.databases.servers import new_schema, postgresql, replicated_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

#: A short session TTL, because after lost writes the cluster grants no lock until this time has passed.
SHORT_TTL = "15s"


@pytest.mark.parametrize(("synchronous", "owner_dies"), [(True, False), (True, True), (False, False), (False, True)])
async def test_database_failover_keeps_acknowledged_writes(tmp_path: Path, synchronous: bool, owner_dies: bool) -> None:
    """Acknowledged writes stay, unless only the failed server and the failed owner had them: see the table in docs/database.md."""
    with replicated_postgresql(synchronous=synchronous) as servers:
        engine = f"{new_schema(servers.url)}&coord_replication={'synchronous' if synchronous else 'asynchronous'}"
        with nodes_on(engine, tmp_path, 2) as nodes:
            start(nodes, "n1")
            start(nodes, "n2")
            url = nodes.url(ttl="5m" if synchronous else SHORT_TTL)
            writer = Writer(url)
            with Holders(url, tmp_path) as holders:

                def fail_over() -> None:
                    holders.wait_for_grants()
                    servers.primary.kill()
                    if owner_dies:
                        nodes.kill("n1")
                    servers.promote()
                    holders.wait_for_grants()

                await writer.run_while(fail_over)
            holders.check(() if synchronous else ("SessionExpired", "LeaseLost", "SessionLost"))
            if synchronous or not owner_dies:
                assert await asyncio.to_thread(value, url) >= writer.acknowledged > 0


async def test_cluster_survives_a_database_restart_and_dump(tmp_path: Path) -> None:
    """Sessions outlive the restart.  A dump keeps old versions of all rows, and blocks nothing."""
    with postgresql() as server, nodes_on(new_schema(server.url), tmp_path, 2) as nodes:
        start(nodes)
        url = nodes.url(ttl="5m")
        writer = Writer(url)
        with Holders(url, tmp_path) as holders:

            def restart_and_dump() -> None:
                server.restart()
                holders.wait_for_grants()
                address = server.url.replace("+psycopg", "")
                for _ in range(3):
                    subprocess.run(["pg_dump", "--file", str(tmp_path / "dump"), address], check=True)
                    holders.wait_for_grants()

            await writer.run_while(restart_and_dump)
        holders.check()
        assert await asyncio.to_thread(value, url) >= writer.acknowledged > 0
        assert "coord" in (tmp_path / "dump").read_text()


@pytest.mark.search
@pytest.mark.parametrize("kind", PAIRS)
def test_guarantees_hold_across_repeated_failovers(kind: str, tmp_path: Path) -> None:
    switch_often(kind, 4, tmp_path)
