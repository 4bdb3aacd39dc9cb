"""A leader that is stopped for longer than the TTL, and resumes without knowing that it was replaced."""

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coord_core.system.clocks import clock
from tests.support.dev_cluster import Dev, read_json_lines
from tests.support.waiting import until

#: Most of the TTL is a margin for a busy machine, where clients need some seconds to find the next leader.
TTL_S = 16
HOLDERS = 3


@pytest.mark.slow
def test_resumed_leader_causes_no_second_holder_and_expires_no_live_session(start_dev: Callable[..., Dev], tmp_path: Path):
    """The old leader must not grant, renew or expire anything for the requests that waited in its sockets."""
    dev = start_dev()
    log, stop = tmp_path / "log", tmp_path / "stop"
    command = [
        sys.executable,
        str(Path(__file__).parents[1] / "holder.py"),
        f"{dev.url}?ttl={int(TTL_S * 1000)}ms",
        str(log),
        str(stop),
    ]
    holders = [subprocess.Popen(command) for _ in range(HOLDERS)]
    try:
        until(lambda: len({line["pid"] for line in read_json_lines(log)}) == HOLDERS, what="every holder having had the lock")
        leader = dev.leader()
        os.kill(leader, signal.SIGSTOP)
        stopped_at = clock()
        until(lambda: clock() > stopped_at + 1.25 * TTL_S, what="more than the TTL")
        until(lambda: any(line.get("began", 0) > stopped_at for line in read_json_lines(log)), what="a lock of the next leader")
        os.kill(leader, signal.SIGCONT)
        woken_at = clock()
        until(lambda: sum(line.get("began", 0) > woken_at for line in read_json_lines(log)) > 100, what="100 more grants")
    finally:
        stop.touch()
        codes = [holder.wait(60) for holder in holders]
    assert codes == [0] * HOLDERS

    lines = read_json_lines(log)
    held = sorted((line for line in lines if "token" in line), key=lambda line: line["began"])
    for earlier, later in itertools.pairwise(held):
        assert earlier["until"] <= later["began"], (earlier, later)
        assert earlier["token"] < later["token"], (earlier, later)
    sessions = {line["pid"]: {each["session"] for each in held if each["pid"] == line["pid"]} for line in held}
    assert all(len(ids) == 1 for ids in sessions.values()), sessions
    assert [line for line in lines if "error" in line and line["error"] not in ("Unavailable", "OutcomeUnknown")] == []
