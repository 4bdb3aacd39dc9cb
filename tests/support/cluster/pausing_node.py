"""`python -m tests.support.cluster.pausing_node FLAGS...`: `coord server` on a disk that stalls on request.

If there is a file `DATA.pause` beside the data directory, the next write first sleeps for the number of seconds in it, and then
deletes the file.  While there is a file `DATA.slow`, every write sleeps for the seconds in that one.
"""

import functools
import sys
import time
from pathlib import Path

from coord_core.cli.main import run
from coord_core.server import process
from coord_core.server.server import Server
from coord_core.storage.api import Batch
from coord_core.storage.sqlite.sqlite import SqliteStorage

#: The command to run instead of `coord server`.
COMMAND = (sys.executable, "-m", "tests.support.cluster.pausing_node")


class PausingStorage(SqliteStorage):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._pause_file = _pause_file(directory)
        self._slow_file = directory.with_suffix(".slow")

    def write(self, batch: Batch) -> None:
        if self._pause_file.exists():
            time.sleep(float(self._pause_file.read_text()))
            self._pause_file.unlink()
        if self._slow_file.exists():
            time.sleep(float(self._slow_file.read_text()))
        super().write(batch)


def pause(data: Path, seconds: float) -> Path:
    """Make the disk under `data` stall; return the file that is deleted when the stall ends."""
    draft = data.with_suffix(".draft")
    draft.write_text(str(seconds))
    return draft.rename(_pause_file(data))


def slow_down(data: Path, seconds: float) -> None:
    """Let every write to the disk under `data` take this time."""
    draft = data.with_suffix(".draft")
    draft.write_text(str(seconds))
    draft.rename(data.with_suffix(".slow"))


def _pause_file(data: Path) -> Path:
    return data.with_suffix(".pause")


if __name__ == "__main__":
    process.Server = functools.partial(Server, open_storage=PausingStorage)  # type: ignore[misc, assignment]
    sys.exit(run(["server", "--quick-start", *sys.argv[1:]]))
