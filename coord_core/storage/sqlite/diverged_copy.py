"""Keeps a copy of the files of a node whose state was wrong, so that an operator can look for the cause.

The copy is in the directory `diverged` of the data directory: the database with its write-ahead log and commit marker from the
first time, and `reasons`, with one line for each time.  If the majority had lost entries that only this node has, the file
`lost-entries` names them.  The node does not need the directory, so an operator deletes it after the examination.

The files are copied while no storage has them open: closing another handle of the database in this process would drop SQLite's lock
on it.
"""

import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from coord_core.errors import HEALS_WHEN_STARTED
from coord_core.protocol.messages import LostEntries
from coord_core.storage.api import WrongState
from coord_core.storage.directory import COMMIT_MARKER, DATABASE, DIVERGED, WAL, file_size, open_private
from coord_core.storage.suspect_file import SUSPECT, mark_suspect
from coord_core.system.atomic_file import replacing, sync_directory

REASONS = "reasons"
LOST_ENTRIES = "lost-entries"
RECENT_WINDOW_S = 86_400

_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"
_REASONS_READ_BYTES = 65_536


def keep_diverged_copy(
    data_dir: Path, reason: str, *, fits: Callable[[int], bool], clock: Callable[[], float] = time.time
) -> WrongState:
    """Record the reason and copy the files, unless there is an earlier copy.

    `fits`: whether the disk has space for a number of bytes.  `clock`: seconds since 1970.

    Errors of the disk are ignored: the node gets its state without a copy, too.
    """
    directory = data_dir / DIVERGED
    times = 1
    with suppress(OSError):
        directory.mkdir(mode=0o700, exist_ok=True)
        found_s = (data_dir / SUSPECT).stat().st_mtime
        times = _append_reason(directory / REASONS, reason.partition(HEALS_WHEN_STARTED)[0], found_s, clock())
    with suppress(OSError):
        if not (directory / DATABASE).exists() and fits(sum(file_size(data_dir / name) for name in (DATABASE, WAL))):
            _copy_files(data_dir, directory)
    return WrongState(reason, times, str(directory) if (directory / DATABASE).exists() else "")


def _append_reason(path: Path, reason: str, found_s: float, now_s: float) -> int:
    """Add a line, unless an earlier start has added it.  Return the number of lines of the last day.

    Only the time tells whether a start has the same cause: the same state can be found wrong for the same reason again.
    """
    with open(path, "a+b", opener=open_private) as file:
        file.seek(max(0, file_size(path) - _REASONS_READ_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
        found = _format_time(found_s)
        if not lines or lines[-1].partition(" ")[0] != found:
            lines.append(f"{found} {' '.join(reason.split())}")
            file.write(f"{lines[-1]}\n".encode())
    since = _format_time(now_s - RECENT_WINDOW_S)
    return max(1, sum(each >= since for each in lines))


def _format_time(time_s: float) -> str:
    return f"{time.strftime(_TIME_FORMAT, time.gmtime(time_s))}.{int(time_s * 1000) % 1000:03}Z"


def record_lost_entries(data_dir: Path, lost: LostEntries) -> None:
    """Durably record which entries the majority has lost, until an operator deletes the directory.  Raises `OSError`."""
    directory = data_dir / DIVERGED
    directory.mkdir(mode=0o700, exist_ok=True)
    if (former := read_lost_entries(data_dir)) is not None:
        lost = LostEntries(min(lost.first, former.first), max(lost.last, former.last), former.found_ms)
    with replacing(directory / LOST_ENTRIES) as file:
        file.write(msgspec.json.encode(lost))
    sync_directory(data_dir)


def read_lost_entries(data_dir: Path) -> LostEntries | None:
    """Return what `record_lost_entries` has written; None if there is nothing."""
    directory = data_dir / DIVERGED
    try:
        lost = msgspec.json.decode((directory / LOST_ENTRIES).read_bytes(), type=LostEntries)
    except OSError, msgspec.MsgspecError:
        return None
    return msgspec.structs.replace(lost, kept=str(directory))


def _copy_files(data_dir: Path, directory: Path) -> None:
    """Copy the files.  The database gets its name last, which marks the copy as complete."""
    mark_suspect(
        directory, "the state of this node was wrong, and these files are a copy of it for an examination; you can delete them"
    )
    try:
        for name in (COMMIT_MARKER, WAL):
            with (
                suppress(FileNotFoundError),
                (data_dir / name).open("rb") as file,
                open(directory / name, "wb", opener=open_private) as target,
            ):
                shutil.copyfileobj(file, target)
        with (data_dir / DATABASE).open("rb") as file, replacing(directory / DATABASE) as copy:
            shutil.copyfileobj(file, copy)
    except OSError:
        for name in (COMMIT_MARKER, WAL):
            (directory / name).unlink(missing_ok=True)
        raise
