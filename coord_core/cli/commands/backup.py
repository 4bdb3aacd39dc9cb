"""`coord backup`: backs up a node while it runs.  `coord recover` makes a new cluster from a backup."""

import contextlib
import signal
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import write_rows
from coord_core.cli.output import write_json, write_line
from coord_core.cli.places import PLACE, own_place
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.errors import StorageCorrupt

if TYPE_CHECKING:
    from coord_core.storage.sqlite.backup import Backup

_COLUMNS = {column: itemgetter(column) for column in ("file", "cluster", "node", "index", "taken", "size")}


@click.group(epilog="Example:  coord backup save --to /var/backups/coord.backup")
def backup() -> None:
    """Back up a node while it runs, and verify backups.

    `coord recover` makes a new cluster from a backup.
    """


@backup.command(epilog="Example:  coord backup save --from /var/lib/coord --to /var/backups/coord.backup")
@click.option(
    "--from",
    "source",
    type=PLACE,
    help="Data directory of a node on this machine, or a database: its URL, or the engine file.  [default: that of this node]",
)
@click.option("--to", "target", required=True, type=click.Path(path_type=Path), help="Backup file to write.  It must not exist.")
@output_option
@pass_settings
def save(settings: Settings, source: Path | str | None, target: Path) -> None:
    """Save all data of a node in one file.

    The node may be running or stopped; a running node is not slowed down.  The file appears under its name only when it is
    complete, verified and on disk.

    A backup has the data of this node only.  If the node was cut off from the others, it lacks their latest changes.  So back up
    several nodes.  To restore, use the backup with the highest entry.

    If the nodes share a database, one backup has everything.
    """
    with unwound_when_terminated():
        row = _backup_row(target, _save_backup(source or own_place("--from"), target))
    if settings.output in ("json", "jsonl"):
        write_json(row)
    else:
        settings.note(_describe_backup(row))


def _save_backup(source: Path | str, target: Path) -> Backup:
    if isinstance(source, str):
        from coord_core.server.recovery.recovery_places import save_engine

        return save_engine(source, target)
    from coord_core.storage.sqlite.backup_creation import save as save_node

    return save_node(source, target)


@backup.command(epilog="Example:  coord backup verify /var/backups/*.backup")
@click.argument("files", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@output_option
@pass_settings
def verify(settings: Settings, files: tuple[Path, ...]) -> None:
    """Verify backups, and show what each contains.

    The command reads every byte.  Exit code 65: a file is damaged, incomplete or not a backup.  Exit code 1: none is, but a file
    cannot be read.
    """
    from coord_core.storage.sqlite.backup import verify as verify_file

    rows, faults, code = [], [], Exit.FAILED
    for file in files:
        try:
            rows.append(_backup_row(file, verify_file(file)))
        except StorageCorrupt as error:
            faults.append(error.message)
            code = Exit.UNUSABLE_DATA
        except OSError as error:
            faults.append(f"{file}: {error.strerror or error}")
    if settings.output == "table":
        # File names are long, and a table would truncate them.
        for row in rows:
            write_line(_describe_backup(row))
    else:
        write_rows(settings, "backups", rows, _COLUMNS)
    if faults:
        raise CommandFailed(code, "; ".join(faults))


@contextlib.contextmanager
def unwound_when_terminated() -> Iterator[None]:
    """Within this context, SIGTERM and SIGHUP leave no incomplete copy behind.  An ignored SIGHUP (`nohup`) stays ignored."""

    is_ending = False

    def end(signum: int, _frame: object) -> None:
        nonlocal is_ending
        if not is_ending:  # a second signal would interrupt the cleanup
            is_ending = True
            sys.exit(128 + signum)

    caught = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    for number in caught:
        signal.signal(number, end)
    try:
        yield
    finally:
        for number in caught:
            signal.signal(number, signal.SIG_DFL)


def _backup_row(file: Path, about: Backup) -> dict[str, Any]:
    taken = datetime.fromtimestamp(about.taken_ms / 1000, UTC).isoformat(timespec="seconds")
    return {
        "file": str(file),
        "cluster": about.cluster,
        "node": about.node,
        "index": about.index,
        "taken": taken,
        "size": file.stat().st_size,
    }


def _describe_backup(row: dict[str, Any]) -> str:
    what = f"node {row['node']} of cluster {row['cluster']}, entries up to {row['index']}"
    return f"{row['file']}: {what}, taken {row['taken']}, {row['size'] / 2**20:.1f} MiB"
