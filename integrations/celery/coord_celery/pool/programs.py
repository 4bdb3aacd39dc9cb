"""Finds and kills the programs that a run has started (`coord_kill_programs`, ADR 118).  Linux only.

During a run, its pool process has a mark in its environment.  Programs inherit it and pass it on, and /proc shows it.  The run's
number is also in the process's slot, so others know the mark if the process dies.  The programs are killed by

    the pool process    if an exception cuts the run short (`running/interruptions.py`)
    the main process    if the pool process dies (`worker/child_monitor.py`)
    the watchdog        if the main process dies or hangs, too (`watchdog.py`)

Rule: a thread that stops pool processes never calls `kill`.  It waits, and reading a hung process's environment can block.
"""

import contextlib
import logging
import os
import signal
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from coord_celery.pool.processes import ProcessId
from coord_celery.pool.shared_state import Slot, process_started

logger = logging.getLogger("coord.celery")

#: How long to wait for the end of killed programs, in seconds.
WAIT_S = 1.0
#: The pause between two searches, in seconds.
_PAUSE_S = 0.01
#: So many searches in a row must find nothing, because a process shows no environment in the middle of an `exec`.
_EMPTY_SEARCHES = 2
_LOGGED_PIDS_MAX = 20

# glibc keeps each value that a variable has ever had.  So a run's number is split between two variables with few values each.
# Their names start with an underscore, because a node takes an unknown variable `COORD_...` for a mistyped setting.
_SERIES_VARIABLE = b"_COORD_CELERY_SERIES"
_RUN_VARIABLE = b"_COORD_CELERY_RUN"
_VALUES = 4096
#: A pool process numbers its runs from 1 to this, and then starts again.
RUN_NUMBER_MAX = _VALUES * _VALUES - 1


class RunMark(NamedTuple):
    """Identifies one run on this machine."""

    pool_process: ProcessId
    number: int

    def variables(self) -> dict[bytes, bytes]:
        series, run = divmod(self.number, _VALUES)
        return {_SERIES_VARIABLE: b"%d-%d-%d" % (*self.pool_process, series), _RUN_VARIABLE: b"%d" % run}


def set_mark(slot: Slot, number: int) -> None:
    """Pool process: mark the programs that it starts from now on."""
    slot.set_run_number(number)
    mark = RunMark(ProcessId(slot.pid, slot.started), number)
    os.environb.update(mark.variables())


def remove_mark(slot: Slot) -> None:
    slot.set_run_number(0)
    os.environb.pop(_RUN_VARIABLE, None)
    os.environb.pop(_SERIES_VARIABLE, None)


def mark_of(slot: Slot) -> RunMark | None:
    """Return the mark of the run in the slot's process; None if there is none."""
    number = slot.run_number
    if not number:
        return None
    return RunMark(ProcessId(slot.pid, slot.started), number)


def marks_of(slots: Iterable[Slot]) -> list[RunMark]:
    return [mark for mark in map(mark_of, slots) if mark is not None]


class KilledPrograms(NamedTuple):
    found: set[ProcessId]
    #: Those that had not ended after `WAIT_S`.
    running: set[ProcessId]


def kill(marks: Collection[RunMark]) -> KilledPrograms:
    """Kill the programs of these runs until none is left, for at most `WAIT_S`.  Logs nothing.  Raises `OSError`."""
    if not marks:
        return KilledPrograms(found=set(), running=set())

    found = _search_and_signal(marks)
    running = set(found)
    empty_searches = 0 if found else 1
    deadline = time.monotonic() + WAIT_S
    while True:
        time.sleep(_PAUSE_S)
        # A dying process loses its environment before it closes its files, so a search alone would not tell.
        running = {program for program in running if not program.has_ended()}
        running |= _search_and_signal(marks)
        found |= running
        empty_searches = 0 if running else empty_searches + 1
        if empty_searches == _EMPTY_SEARCHES or time.monotonic() >= deadline:
            return KilledPrograms(found, running)


def _search_and_signal(marks: Collection[RunMark]) -> set[ProcessId]:
    programs = _search(marks)
    for program in programs:
        with contextlib.suppress(PermissionError):  # then it does not end, and the warning names it
            program.send_signal(signal.SIGKILL)
    return set(programs)


def kill_and_log(marks: Collection[RunMark], owner: str) -> None:
    """Like `kill`, but logs the result and errors.  `owner`: what has started the programs, for the log."""
    try:
        killed = kill(marks)
    except OSError as error:
        logger.warning("cannot kill the programs of %s, so they may overlap the next run: %s", owner, error)
        return

    if killed.running:
        problem = f"have not ended within {WAIT_S:g} s, and may overlap the next run"
        logger.warning("programs of %s %s: pid %s", owner, problem, _pids_of(killed.running))
    elif killed.found:
        logger.info("killed the programs of %s: pid %s", owner, _pids_of(killed.found))


def _pids_of(programs: set[ProcessId]) -> str:
    pids = [str(program.pid) for program in sorted(programs)]
    if len(pids) > _LOGGED_PIDS_MAX:
        pids[_LOGGED_PIDS_MAX:] = ["..."]
    return ", ".join(pids)


def _search(marks: Collection[RunMark]) -> list[ProcessId]:
    """Return the processes with one of these marks.  The oldest is first, so that a shell cannot go on with its next command."""
    wanted = [set(map(b"=".join, mark.variables().items())) for mark in marks]
    earliest_start = min(mark.pool_process.started for mark in marks)
    programs = []
    for path in Path("/proc").iterdir():
        if not path.name.isdigit():
            continue
        pid = int(path.name)
        started = process_started(pid)  # before the environment: if the pid is reused in between, no process gets the signal
        if started < earliest_start:
            continue
        environment = _environment_of(path)
        if any(variables <= environment for variables in wanted):
            programs.append(ProcessId(pid, started))
    return sorted(programs, key=lambda program: (program.started, program.pid))


def _environment_of(process: Path) -> set[bytes]:
    try:
        return set((process / "environ").read_bytes().split(b"\0"))
    except FileNotFoundError, ProcessLookupError, PermissionError:  # it has ended, or belongs to another user
        return set()
