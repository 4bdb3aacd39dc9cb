"""The cluster is away for twice the TTL: the holders stop, and one standby of each kind takes over."""

import subprocess
import sys
from pathlib import Path

import pytest

from coord_core.system.clocks import clock
from coord_core.testing.real_cluster import RealCluster
from tests.support.waiting import until

KINDS = ("lock", "permit", "lead", "run", "async-lock", "async-run", "coord-lock", "coord-elect")
STANDBYS = 3
#: Most of the TTL is a margin for a busy machine, which starts 32 processes.
TTL_S = 15


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "nodes"), [("kill", (1, 2)), ("pause", (0, 1, 2))])
def test_exactly_one_standby_of_each_kind_works_after_the_outage(fault, nodes, tmp_path):
    def workers(kind):
        return [int(line) for line in (tmp_path / kind).read_text().split()]

    def waiting():
        return sorted(row.waiters_total for row in client.list_locks(kinds=("lock", "semaphore", "election")).rows)

    script, processes = Path(__file__).parents[1] / "standby.py", {}
    with RealCluster(3) as cluster:
        client = cluster.connect()
        try:
            for kind in KINDS:
                (tmp_path / kind).touch()
                command = [sys.executable, script, f"{cluster.url}?ttl={TTL_S}s", kind, tmp_path / kind]
                processes |= {each.pid: each for each in (subprocess.Popen(command) for _ in range(1 + STANDBYS))}
                until(lambda kind=kind: workers(kind), "one works")
            until(lambda: waiting() == [STANDBYS] * len(KINDS), "the others wait")
            for node in nodes:
                getattr(cluster, fault)(node)
            back_at = clock() + 2 * TTL_S
            until(lambda: clock() > back_at, "twice the TTL")
            assert all(processes[workers(kind)[0]].wait(60) for kind in KINDS), "the holders have failed"
            for node in nodes:
                (cluster.restart if fault == "kill" else cluster.resume)(node)
            until(lambda: all(len(workers(kind)) > 1 for kind in KINDS), "a standby of each kind works")
            until(lambda: waiting() == [STANDBYS - 1] * len(KINDS), "the others wait again")
            assert [len(workers(kind)) for kind in KINDS] == [2] * len(KINDS)
            assert sum(each.poll() is None for each in processes.values()) == STANDBYS * len(KINDS)
        finally:
            for each in processes.values():
                each.terminate()
            for each in processes.values():
                each.wait(60)
