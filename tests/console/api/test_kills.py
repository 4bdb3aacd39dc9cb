"""A Node.js program and a Python program never consider the same lock theirs at the same time.

Meanwhile consoles and nodes are killed, and consoles are paused for longer than the TTL.  The Node.js program uses the module that
`docs/http-programs.md` offers.  Both record each moment at which they consider the lock held, with its fencing token, by one clock.
"""

import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.console.api.consoles import ConsoleProcess
from tests.docs.sources import ROOT
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.cluster.nodes import Nodes
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

HERE = Path(__file__).parent
MODULE = ROOT / "examples" / "http" / "lock.mjs"


class Faults:
    """Kills and stops consoles and nodes, one after the other."""

    def __init__(self, nodes: Nodes, seed: int) -> None:
        self.nodes = nodes
        self.rng = random.Random(seed)
        self.consoles = [ConsoleProcess(nodes.url()) for _ in range(2)]
        self.done: list[str] = []

    def inject_one(self) -> None:
        fault = self.rng.choice([self.kill_console, self.stop_console, self.kill_node])
        self.done.append(fault.__name__)
        fault()

    def kill_console(self) -> None:
        at = self.rng.randrange(2)
        listen = self.consoles[at].url.partition("://")[2]
        self.consoles[at].kill()
        time.sleep(self.rng.uniform(0, 1))
        self.consoles[at] = ConsoleProcess(self.nodes.url(), listen)

    def stop_console(self) -> None:
        """Pause a console for up to two TTLs.  It then resumes with stale keep-alives, responses and requests."""
        pid = self.rng.choice(self.consoles).process.pid
        os.kill(pid, signal.SIGSTOP)
        time.sleep(self.rng.uniform(0.1, 4))
        os.kill(pid, signal.SIGCONT)

    def kill_node(self) -> None:
        name = self.rng.choice(self.nodes.names)
        self.nodes.kill(name)
        time.sleep(self.rng.uniform(0, 1))
        self.nodes.start(name)
        self.nodes.wait_leader()


@pytest.mark.search
@pytest.mark.needs("node")
@pytest.mark.parametrize("seed", [1])
def test_programs_never_hold_a_lock_together(seed: int, tmp_path: Path):
    seconds = 60
    journals = [tmp_path / "node", tmp_path / "python"]
    with Nodes(3, network="loopback") as nodes:
        nodes.start_all()
        faults = Faults(nodes, seed)
        apis = ",".join(console.api for console in faults.consoles)
        programs = [
            ["node", str(HERE / "holder.mjs"), str(MODULE), str(journals[0]), apis, str(seconds)],
            [sys.executable, "-m", "tests.console.api.holder", nodes.url(ttl="2s"), str(journals[1]), str(seconds)],
        ]
        environment = {**os.environ, "API": "http://api"}
        running = [subprocess.Popen(tied_to_parent(program), env=environment) for program in programs]
        try:
            until(lambda: all(journal.exists() for journal in journals), what="both programs have had the lock")
            end = time.monotonic() + seconds
            while time.monotonic() < end - 5:
                faults.inject_one()
                time.sleep(faults.rng.uniform(0, 2))
            assert [program.wait(60) for program in running] == [0, 0]
        finally:
            for program in running:
                program.kill()
            for console in faults.consoles:
                console.stop()
    moments = sorted((at, token, program) for program, journal in enumerate(journals) for at, token in read_json_lines(journal))
    tokens = [token for _, token, _ in moments]
    assert tokens == sorted(tokens), f"two holders at a time, after {faults.done}"
    holders = {token: program for _, token, program in moments}
    turns = sum(inject_one != other for inject_one, other in zip(list(holders.values()), list(holders.values())[1:], strict=False))
    assert turns > seconds / 10, f"the programs have had the lock {len(holders)} times, and {turns} times after the other one"


@pytest.mark.more
@pytest.mark.needs("node")
@pytest.mark.parametrize("seconds", [0.3, 1.94])
def test_program_is_notified_in_time_if_renewals_get_no_response(seconds: float):
    command = ["node", str(HERE / "late.mjs"), str(MODULE), str(seconds)]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout == "true\n"
