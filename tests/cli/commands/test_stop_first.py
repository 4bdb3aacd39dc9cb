"""The command line's rows of `tests.stop_first`, with the operator's own commands."""

import subprocess

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests import stop_first
from tests.support.dev_cluster import COORD, TIMEOUT_S, coord
from tests.support.waiting import until

WORDS = {"lock": "lock", "leadership": "elect"}
KINDS = ("lock", "election")


@pytest.mark.slow
@pytest.mark.parametrize("row", stop_first.rows("command line"), ids=str)
def test_next_command_starts_only_after_the_former_one_has_cleaned_up(cluster, tmp_path, row):
    """The TTL is a day, so neither the end of the lease nor a keep-alive that the lease needs comes in time."""
    path, ended = f"/stop-first/{row}", tmp_path / "ended"
    words = [*COORD, "--url", cluster.url, WORDS[row.resource], path, "--ttl", "24h", "--kill-after", "5m", "--", "sh", "-c"]
    works = f"trap 'sleep 1; touch {ended}; exit' TERM; echo ready; while :; do sleep 0.1; done"
    with coord_core.connect(cluster.url) as client, subprocess.Popen([*words, works], stdout=subprocess.PIPE) as former:
        former.stdout.readline()
        with subprocess.Popen([*words, f"test -e {ended}"]) as following:
            try:
                until(lambda: client.list_locks(path, kinds=KINDS).rows[0].waiters_total, what="a waiter")
                (listed,) = client.list_locks(path, kinds=KINDS).rows
                command = {
                    stop_first.BREAK: ("locks", "break", path, "--token", str(listed.holder.token), "--reason", "hangs", "--wait"),
                    stop_first.TRANSFER: ("elections", "transfer", path),
                    stop_first.KILL: ("sessions", "kill", str(listed.holder.session)),
                }[row.way]
                assert coord("--url", cluster.url, *command).returncode == 0
                assert (former.wait(TIMEOUT_S), following.wait(TIMEOUT_S)) == (Exit.LEASE_LOST, 0)
            finally:
                former.kill()
                following.kill()
