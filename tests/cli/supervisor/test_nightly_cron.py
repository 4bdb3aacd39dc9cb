"""The crontab of the recipes, unchanged, for ten nights with failures and kills.

All processes have shifted clocks: the test moves them on by hours, and each machine's wall clock has an error of its own.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord_core
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.recipe_node import CRON_LINE, production_node
from tests.support.waiting import until

SITECUSTOMIZE = """
import mmap, os, time
with open(os.path.join(os.path.dirname(__file__), "hours"), "rb") as file:
    hours = mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ)

def shift(name, error=0):
    real, unit = getattr(time, name), 10**9 if name.endswith("_ns") else 1
    setattr(time, name, lambda *clock: real(*clock) + (hours[0] * 3600 + error) * unit)

for name in ("monotonic_ns", "clock_gettime", "clock_gettime_ns"):
    shift(name)
for name in ("time", "time_ns"):
    shift(name, int(os.environ.get("CLOCK_ERROR", 0)))
"""
REPORT = """#!/bin/sh
echo started
read -r ending
eval "$ending"
echo "$NIGHT" >> reports
"""
#: The exit code of `coord lock` for each way in which the first run of a night ends.
ENDINGS = {
    "true": 0,
    "exit 7": 7,
    "kill -KILL $$": 128 + signal.SIGKILL,
    "kill -KILL $PPID; sleep 60": -signal.SIGKILL,
    "trap 'exit 0' TERM; kill -TERM $PPID; while :; do sleep 0.05; done 2>&-": 0,  # simulates a system shutdown
    # Simulates a machine failure.  Stop `coord lock` first, so that it cannot react to the death of its watchdog process.
    "kill -STOP $PPID; kill -KILL $COORD_GUARD $PPID $$": -signal.SIGKILL,
}
NIGHTS = [*ENDINGS, "true", "exit 7", "kill -KILL $PPID; sleep 60", "true"]


class Cron:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
        (directory / "hours").write_bytes(b"\0")
        (directory / "report").write_text(REPORT)
        (directory / "report").chmod(0o755)
        path = f"{directory}:{Path(sys.executable).parent}:/usr/bin:/bin"
        self.environment = {"PATH": path, "PYTHONPATH": os.pathsep.join([str(directory), *sys.path])}

    def move_to(self, night: int, hour: int = 0) -> None:
        self.environment["NIGHT"] = str(night)
        with (self._directory / "hours").open("r+b") as hours:
            hours.write(bytes([24 * night + hour]))

    def start(self, url: str, clock_error: int = 0, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[str]:
        environment = {**self.environment, "COORD_URL": url, "CLOCK_ERROR": str(clock_error)}
        files = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(["sh", "-c", f"exec {CRON_LINE}"], cwd=self._directory, env=environment, text=True, **files)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start_first(self, url: str, clock_error: int = 0) -> subprocess.Popen[str]:
        """Return when the job runs.  It keeps running until it reads from stdin how to end."""
        first = self.start(url, clock_error, subprocess.PIPE)
        assert first.stdout.readline() == "started\n"
        return first

    def reports(self) -> list[int]:
        return [int(night) for night in (self._directory / "reports").read_text().split()]


@pytest.fixture
def cron(tmp_path: Path) -> Iterator[Cron]:
    with ExitStack() as stack:
        yield Cron(tmp_path, stack)


def outcome(process: subprocess.Popen[str], ending: str | None = None) -> tuple[str, int]:
    return process.communicate(ending, TIMEOUT_S)[0], process.returncode


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_three_machines_write_one_report_each_night(cron: Cron, tmp_path: Path) -> None:
    with production_node(tmp_path, cron.environment) as url:
        for night, ending in enumerate(NIGHTS):
            cron.move_to(night)
            errors = [60 * ((night + machine) % 3 - 1) for machine in range(3)]
            first = cron.start_first(url + "&ttl=4s" * ("GUARD" in ending), errors[0])
            others = [cron.start(url, errors[1])]
            if night % 2:  # on the other nights, the third machine starts only after the job has ended
                others.append(cron.start(url, errors[2]))
            with coord_core.connect(url) as client:
                pids = {other.pid for other in others}
                until(lambda pids=pids: pids <= {row.owner.pid for row in client.list_sessions().rows if row.owner})
            assert outcome(first, ending)[1] == ENDINGS[ending]
            outcomes = [outcome(other) for other in others]
            if not night % 2:
                outcomes.append(outcome(cron.start(url, errors[2])))
            assert sorted(outcomes) == [("", 0), ("" if ending == "true" else "started\n", 0)], (night, ending)
    assert cron.reports() == list(range(10))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_one_machine_with_an_embedded_node_writes_one_report_each_night(cron: Cron, tmp_path: Path) -> None:
    """Cron starts the job again an hour later."""
    url = f"coord+embedded://{tmp_path}/coord"
    for night, ending in enumerate(NIGHTS):
        cron.move_to(night)
        said, code = outcome(cron.start_first(url), ending)
        assert (code, bool(said)) == (ENDINGS[ending], "TERM" in ending), said
        cron.move_to(night, hour=1)
        assert outcome(cron.start(url)) == ("" if ending == "true" else "started\n", 0), (night, ending)
    assert cron.reports() == list(range(10))
