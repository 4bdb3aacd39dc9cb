"""When a command under a lease gets its signals, and what to print about an outage.  Pure: the time is an argument.

lease renewed                                        SIGTERM    SIGKILL   end of the lease, as this process counts it
|----------------- the command runs -----------------|-----------|--------|
                                                      kill_after  KILL_BEFORE
"""

from collections.abc import Callable
from dataclasses import dataclass

import click

from coord_core.cli.durations import DURATION, show_duration

#: The command gets SIGKILL shortly before its lease ends.  The margin is the fraction KILL_BEFORE of the TTL, but at most
#: KILL_BEFORE_SECONDS_MAX.  SIGKILL acts at once; the margin is needed because a busy machine may wake the watchdog process late.
KILL_BEFORE = 0.1
KILL_BEFORE_SECONDS_MAX = 1.0
#: The default and the maximum of --kill-after, as fractions of the TTL.  A healthy session always has at least two thirds of its
#: lease left.  The maximum is some seconds less than that, so that the command does not get SIGTERM while the cluster elects a new
#: leader.
KILL_AFTER = 0.2
KILL_AFTER_MAX = 0.4

#: An outage shorter than this is not reported, because a leader election can take that long.
SILENT_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class EndTimes:
    """When the command gets SIGTERM and SIGKILL, relative to the end of the lease."""

    #: Seconds from SIGKILL to the end of the lease.
    kill_before: float
    #: Seconds from SIGTERM to SIGKILL.
    kill_after: float

    @classmethod
    def of(cls, ttl: float, kill_after: float | None = None) -> EndTimes:
        """`ttl`: as the cluster has granted it, which can be less than was asked for.  `kill_after`: None for the default."""
        kill_after = KILL_AFTER * ttl if kill_after is None else min(kill_after, KILL_AFTER_MAX * ttl)
        return cls(min(KILL_BEFORE * ttl, KILL_BEFORE_SECONDS_MAX), kill_after)


#: The option of commands that run a COMMAND under a lease.
kill_after_option = click.option(
    "--kill-after",
    type=DURATION,
    help="If the lease cannot be renewed, send SIGKILL this long after SIGTERM.  [default: a fifth of the TTL]",
)


def check_kill_after(kill_after: float | None, ttl: float) -> None:
    """Refuse a time that would end the command while the cluster only changes its leader."""
    most = KILL_AFTER_MAX * ttl
    if kill_after is not None and kill_after > most:
        raise click.BadParameter(
            f"{show_duration(kill_after)} is too long for a TTL of {show_duration(ttl)}: use at most {most:g}s, or a longer --ttl",
            param_hint="--kill-after",
        )


class OutageNotes:
    """Prints a line when an outage lasts, and another one when it is over."""

    def __init__(self, command: str, note: Callable[[str], None]) -> None:
        self._command = command
        self.note = note
        self._since: float | None = None
        self._is_reported = False

    def update(self, now: float, *, is_connected: bool, asked_at: float, has_asked: bool, refusal: str = "") -> None:
        """Print a line if an outage lasts or has ended.

        `asked_at`: when the command gets SIGTERM.  `has_asked`: it has got it.  `refusal`: why the nodes refuse the client.
        """
        if not is_connected:
            self._report_ongoing_outage(now, asked_at, refusal, has_asked=has_asked)
        elif self._since is not None:
            if self._is_reported:
                goes_on = "has already got SIGTERM" if has_asked else "goes on"
                self.note(f"coord: connected again after {show_duration(now - self._since)}: {self._command} {goes_on}")
            self._since, self._is_reported = None, False

    def _report_ongoing_outage(self, now: float, asked_at: float, refusal: str, *, has_asked: bool) -> None:
        if self._since is None:
            self._since = now
        # With a short TTL, the outage must be reported sooner.
        silent = min(SILENT_SECONDS, (asked_at - self._since) / 2)
        if not self._is_reported and not has_asked and now - self._since >= silent:
            self._is_reported = True
            left = show_duration(asked_at - now)
            goes_on = f"{self._command} goes on, and gets SIGTERM in {left}"
            if refusal:
                self.note(f"coord: {refusal}.  {goes_on} if the leader still refuses it then")
            else:
                self.note(f"coord: no leader answers: {goes_on} if none answers until then")
