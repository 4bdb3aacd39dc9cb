"""Processes of servers that tests start, kill, stop and start again."""

import contextlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.support.databases import reaper
from tests.support.databases.reaper import signal_all

_TIMEOUT_S = 90


@contextlib.contextmanager
def directory_of_servers(kind: str) -> Iterator[Path]:
    """Yield a new directory.  At the end, even if this process is killed, all processes in it are killed, and it is removed.

    It is not below pytest's directory, which only its owner may enter.
    """
    directory = Path(tempfile.mkdtemp(prefix=f"coord-{kind}-")).resolve()
    directory.chmod(0o755)
    command = [sys.executable, "-I", "-S", reaper.__file__, directory]
    # Leaving this block closes the pipe to the reaper process, and waits for that process to exit.
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True):
        yield directory


class ServerProcess:
    """A server whose processes all run in one directory.  It keeps its log and its port across restarts."""

    def __init__(
        self, command: Sequence[str | Path], directory: Path, is_ready: Callable[[], bool], *, user: str | None = None
    ) -> None:
        """`user`: the user that the server runs as, if not the current one."""
        self._command = command
        self._directory = directory
        self._is_ready = is_ready
        self._as_whom: dict[str, Any] = {"user": user, "group": user, "extra_groups": []} if user else {}
        self._process: subprocess.Popen[bytes] | None = None
        self.log = directory / "log"

    def start(self) -> None:
        """Start the server, and wait until it responds."""
        self.launch()
        self.wait_ready()

    def launch(self) -> None:
        assert not self._is_running(), f"{self._command[0]} runs"
        with self.log.open("ab") as out:
            self._process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=self._directory, **self._as_whom
            )

    def wait_ready(self) -> None:
        end = time.monotonic() + _TIMEOUT_S
        while not self._is_ready():
            assert self._is_running(), self.log.read_text()
            assert time.monotonic() < end, self.log.read_text()
            time.sleep(0.02)

    def kill(self) -> None:
        """Kill all of the server's processes with SIGKILL, as a crash of its machine would."""
        while signal_all(str(self._directory), signal.SIGKILL):
            time.sleep(0.001)
        if self._process is not None:
            self._process.wait(_TIMEOUT_S)

    def stop(self) -> None:
        """Stop all of the server's processes with SIGSTOP: its connections stay open, but it does not respond."""
        signal_all(str(self._directory), signal.SIGSTOP)

    def resume(self) -> None:
        signal_all(str(self._directory), signal.SIGCONT)

    def restart(self) -> None:
        """Restart the server.  If it runs, shut it down gracefully first."""
        self.end()
        self.start()

    def end(self, signum: int = signal.SIGINT) -> None:
        """Shut the server down with a signal.  With SIGINT, none of these servers waits for its clients."""
        if self._is_running():
            self.resume()
            self.signal(signum)
            assert self._process is not None
            self._process.wait(_TIMEOUT_S)

    def signal(self, signum: int) -> None:
        assert self._process is not None
        self._process.send_signal(signum)

    def _is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None
