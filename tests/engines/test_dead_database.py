"""The database of an idle cluster stops responding: status requests and waiting programs report that."""

import json
import re
import signal
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

import coord_core
from coord_core.cli.exits import Exit
from coord_core.errors import Unavailable
from tests.engines.holders import TIMEOUT_S, nodes_on, start
from tests.support.cluster.nodes import Nodes
from tests.support.databases.servers import PostgreSQL, new_schema, postgresql
from tests.support.dev_cluster import coord
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

REASON = "PostgreSQL does not answer, so nobody can get a lock"


def ready(nodes: Nodes, name: str) -> tuple[int, str]:
    """Return the status and the text of `/readyz`."""
    (address,) = re.findall(r"health checks and metrics on (\S+)", nodes.log(name))[-1:]
    try:
        with urllib.request.urlopen(f"http://{address}/readyz", timeout=TIMEOUT_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


@pytest.mark.parametrize(
    "end",
    [PostgreSQL.stop, PostgreSQL.kill, lambda server: server.end(signal.SIGINT)],
    ids=["paused", "killed", "shut down"],
)
def test_idle_cluster_reports_that_its_database_does_not_answer(tmp_path: Path, end: Callable[[PostgreSQL], None]) -> None:
    with postgresql() as server, nodes_on(new_schema(server.url), tmp_path, 3) as nodes:
        start(nodes)
        url = nodes.url(ttl="5m")
        until(lambda: all(ready(nodes, name)[0] == 200 for name in nodes.names), "nodes that are ready", timeout_s=TIMEOUT_S)
        assert coord("--url", url, "status", "--check").returncode == 0
        end(server)

        def shown() -> dict[str, object]:
            return json.loads(coord("--url", url, "-o", "json", "status").stdout)

        until(lambda: REASON in [each["what"] for each in shown()["findings"]], "the verdict", timeout_s=TIMEOUT_S)
        assert shown()["tolerates"] == 0
        table = coord("--url", url, "status")
        assert table.returncode == Exit.UNAVAILABLE
        assert table.stdout.startswith(REASON)
        for name in nodes.names:
            until(lambda name=name: ready(nodes, name)[0] == 503, f"{name} is not ready", timeout_s=TIMEOUT_S)

        job = coord("--url", url, "lock", "--wait", "3", "/jobs/nightly", "--", "true")
        assert job.returncode == Exit.UNAVAILABLE
        assert REASON in job.stderr
        with coord_core.connect(url) as client, pytest.raises(Unavailable, match=REASON):
            client.wait_connected(2)
        assert REASON in coord("--url", url, "--timeout", "2", "locks", "ls").stderr

        if end is PostgreSQL.stop:
            server.resume()
        else:
            server.start()
        until(lambda: coord("--url", url, "status", "--check").returncode == 0, "a cluster that works", timeout_s=TIMEOUT_S)
        assert coord("--url", url, "lock", "/jobs/nightly", "--", "true").returncode == 0


def test_nodes_that_start_without_their_database_report_it(tmp_path: Path) -> None:
    """A database that hangs must not keep the nodes from answering."""
    with postgresql() as server, nodes_on(new_schema(server.url), tmp_path, 1) as nodes:
        server.stop()
        nodes.start("n1")
        why = "this node does not know its cluster yet, and tries again: the database does not answer"
        until(lambda: why in coord("--url", nodes.url(ttl="5m"), "status").stderr, "the reason", timeout_s=TIMEOUT_S)
        server.resume()
        with coord_core.connect(nodes.url(ttl="5m")) as client:
            client.wait_connected(TIMEOUT_S)
