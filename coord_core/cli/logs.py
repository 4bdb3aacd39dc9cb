"""Logging to stderr.  A node writes each record as one line."""

import logging
import os
import sys
from typing import TextIO

from coord_core.cli.settings import Settings
from coord_core.system.spool import spool_stderr
from coord_core.text import escaped

_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
#: How long a command waits until a line is written, so that it appears before the next output of its child.
_IN_ORDER_S = 0.1


class OneLine(logging.Formatter):
    """Joins the lines of a traceback, because log collectors split records at newlines."""

    def __init__(self, *, for_journal: bool = False) -> None:
        """`for_journal`: begin each line with its priority (sd-daemon(3)) and leave out the time, which the journal adds."""
        when = "" if for_journal else "%(asctime)s.%(msecs)03d "
        super().__init__(f"{when}%(levelname)-7s %(name)s %(message)s", "%Y-%m-%dT%H:%M:%S")
        self._for_journal = for_journal

    def format(self, record: logging.LogRecord) -> str:
        line = escaped(" | ".join(line for line in super().format(record).splitlines() if line.strip()))
        return f"<{_syslog_priority(record.levelno)}>{line}" if self._for_journal else line


def _syslog_priority(level: int) -> int:
    """Return the syslog priority for a level of `logging`: from 2 (critical) to 7 (debug)."""
    return next((priority for least, priority in _PRIORITIES if level >= least), 7)


def is_journal(file: TextIO) -> bool:
    """Whether `file` is connected to systemd's journal.  JOURNAL_STREAM has its device and inode (systemd.exec(5))."""
    try:
        found = os.fstat(file.fileno())
    except OSError, ValueError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def log_as_node(settings: Settings) -> None:
    """Set up logging for `coord server`: info and above; with -q only warnings, with -v also debug messages.

    The audit log does not depend on the level.  The process never waits for the reader of its log.
    """
    level = logging.WARNING if settings.quiet else logging.DEBUG if settings.verbose else logging.INFO
    formatter = OneLine(for_journal=is_journal(sys.stderr))
    spool_stderr(format_notice=lambda text: formatter.format(logging.LogRecord("coord", logging.WARNING, "", 0, text, (), None)))
    _configure_logging(formatter, level)
    logging.getLogger("coord.audit").setLevel(logging.INFO)


def log_as_supervisor() -> None:
    """For a command that runs until it is stopped, or beside another program: its lease must not depend on its log."""
    spool_stderr(wait_s=_IN_ORDER_S)


def log_as_command(settings: Settings) -> None:
    """Set up logging for all other commands: only errors; -v and -vv add the client's messages."""
    levels = (logging.ERROR, logging.INFO, logging.DEBUG)
    _configure_logging(logging.Formatter("coord: %(message)s"), levels[min(settings.verbose, 2)])


def _configure_logging(formatter: logging.Formatter, level: int) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    logging.basicConfig(level=max(level, logging.WARNING), handlers=[handler], force=True)
    logging.getLogger("coord").setLevel(level)
