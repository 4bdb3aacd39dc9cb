"""`coord group join --rejoin` outlives its sessions, and ends when an operator removes the member."""

import json
import signal

import pytest

from coord_core.cli.exits import Exit
from tests.support.dev_cluster import TIMEOUT_S, coord, running


@pytest.mark.slow
@pytest.mark.parametrize("command", [(), ("--", "sleep", "600")], ids=["alone", "command"])
def test_member_comes_back_after_an_outage_but_not_after_its_removal(start_dev, command):
    own = start_dev("--nodes", "1")

    def members():
        listed = coord("--url", own.url, "group", "ls", "/g", "-o", "json")
        return [row["member"] for row in json.loads(listed.stdout)["members"]]

    with running(own, "group", "join", "/g", "--ttl", "4s", "--id", "h1", "--rejoin", *command) as process:
        assert "joined" in process.stderr.readline()
        first = members()
        own.signal_nodes(signal.SIGSTOP)
        assert any("joining again" in line for line in process.stderr)
        own.signal_nodes(signal.SIGCONT)
        assert "joined /g again" in process.stderr.readline()
        assert members() > first
        assert process.poll() is None
        assert coord("--url", own.url, "group", "remove", "/g", "h1").returncode == 0
        assert process.wait(TIMEOUT_S) == Exit.LEASE_LOST
        assert "an operator has removed this process from /g" in process.stderr.read()
        assert members() == []
