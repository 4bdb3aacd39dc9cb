"""Runs Python processes with a release, in one folder.  Each has a name and a log, and ends if this process is killed."""

import signal
import subprocess
from pathlib import Path

from bench.day.release import Release, clean_environment
from coord_core.cli.processes import signal_group
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.waiting import TIMEOUT_S, until


class Supervisor:
    def __init__(self, release: Release, *, folder: Path) -> None:
        self._release = release
        self._folder = folder
        self.environment = clean_environment()
        #: The processes that should be running, by name.
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *arguments: str) -> None:
        with self.log(name).open("ab") as log:
            self.processes[name] = subprocess.Popen(
                tied_to_parent([str(self._release.python), *arguments]),
                cwd=self._folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_worker(self, name: str, *, app: str, concurrency: int) -> None:
        self.start(name, "-m", "celery", "-A", app, "worker", "-n", f"celery@{name}", "-c", str(concurrency), "-l", "info")
        self.wait_for_log(name, text=" ready.")

    def wait_for_log(self, name: str, *, text: str) -> None:
        def is_logged() -> bool:
            self.check(name)
            return text in self.log(name).read_text()

        until(is_logged, f"{name} is ready", poll_s=0.2)

    def check(self, name: str) -> None:
        """Raise if the process has exited."""
        code = self.processes[name].poll()
        if code is not None:
            raise RuntimeError(f"{name} has exited with {code}: see {self.log(name)}")

    def has_finished(self, name: str) -> bool:
        """Whether the process has exited with 0.  Raises if it has failed."""
        code = self.processes[name].poll()
        if code:
            self.check(name)
        return code == 0

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        self.processes[name].wait(TIMEOUT_S)
        del self.processes[name]

    def kill(self, name: str) -> None:
        """Kill the process and its children."""
        process = self.processes.pop(name)
        if process.returncode is None:
            signal_group(process.pid, signal.SIGKILL)
        process.wait()

    def kill_all(self) -> None:
        for name in reversed(list(self.processes)):
            self.kill(name)

    def log(self, name: str) -> Path:
        return self._folder / f"{name}.log"
