"""The log of a task, and what the checkers read from it.

All processes append to one file for each task.  So if one line precedes another, it was written first.  A line that announces
something ("made") is written before it, and a line that reports something ("returned", "revoke", "stored") after it.

    the caller      made, then returned, raised, or dropped (a commit had nothing to send)
    the player      revoking, then revoke or terminate; kill, ready (it has seen a result), copy, disaster, restart;
                    pausing, then paused; resuming
    signals         sent, received (then delayed, if it has an ETA), prerun, success, failure, retry, postrun, revoked
    the task        the name of a hook, or body; then held, if it waits at a gate; then left
    its functions   function_error
    the backend     stored
"""

import json
import math
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from tests.coord_celery.generated.scenario import HOOKS, Call, Scenario

NEVER = math.inf
PARTS = (*HOOKS, "body")
READY = ("SUCCESS", "FAILURE", "REVOKED")


class Line(NamedTuple):
    position: int
    event: str
    call: int | None = None
    retries: int = 0
    task_id: str | None = None
    #: Identifies one pass of a message, or of an eager call, through Celery's tracer.
    delivery: str | None = None
    detail: Any = None
    #: In a hook or the body: whether the run has its lock.  None if the cluster did not answer.
    is_locked: bool | None = None
    pid: int = 0
    at: float = 0

    def __str__(self) -> str:
        facts = {"call": self.call, "retries": self.retries or None, "id": self.task_id, "in": self.delivery}
        facts |= {"detail": self.detail, "locked": self.is_locked}
        words = " ".join(f"{name}={value}" for name, value in facts.items() if value is not None)
        return f"{self.position:3} {self.at % 1000:7.3f} {self.event} {words}"


class Log:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._lines: list[Line] = []
        self._offset = 0

    def write(self, event: str, call: int | None = None, **facts: Any) -> None:
        """Append a line.  One `write` to a file with O_APPEND is not mixed with others."""
        line = json.dumps({"event": event, "call": call, "pid": os.getpid(), "at": time.time(), **facts})
        descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, f"{line}\n".encode())
        finally:
            os.close(descriptor)

    def read(self) -> list[Line]:
        """Return all lines so far.  Only one thread at a time may call it."""
        if self.path.exists() and self.path.stat().st_size > self._offset:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                for text in file.read().split(b"\n")[:-1]:
                    self._offset += len(text) + 1
                    self._lines = [*self._lines, Line(len(self._lines), **json.loads(text))]
        return self._lines


class Result(NamedTuple):
    """What a caller sees.  The value of a failure is the name of its exception."""

    state: str
    value: Any = None


def first(lines: Iterable[Line], *events: str) -> Line | None:
    return next((line for line in lines if line.event in events), None)


def position(lines: Iterable[Line], *events: str) -> float:
    """Return the position of the first line with one of these events, or NEVER."""
    line = first(lines, *events)
    return NEVER if line is None else line.position


@dataclass
class Delivery:
    """One pass through Celery's tracer.  It is a run, or the message waits, is skipped, or is dropped."""

    lines: list[Line]

    @property
    def call(self) -> int:
        return self.lines[0].call

    @property
    def retries(self) -> int:
        return self.lines[0].retries

    @property
    def outer(self) -> str | None:
        """The delivery whose body has made this eager call."""
        return self.lines[0].detail

    @cached_property
    def parts(self) -> list[Line]:
        """The starts of its hooks and its body."""
        return [line for line in self.lines if line.event in PARTS]

    @cached_property
    def is_run(self) -> bool:
        """Whether the body has started, or `before_start` has prevented that."""
        return any(line.event == "body" or (line.event, line.detail) == ("left", "before_start raises") for line in self.lines)

    @property
    def is_complete(self) -> bool:
        """Whether the delivery has finished.  `task_postrun` has no state after `terminate`, nor if some of the hooks raise."""
        end = first(self.lines, "postrun")
        has_raised = any(line.event == "left" and line.detail in ("on_failure raises", "on_retry raises") for line in self.lines)
        return end is not None and (bool(end.detail) or has_raised)

    @property
    def outcome(self) -> str | None:
        """Whether the run "returns", "raises" or "retries"; None if it has not come so far."""
        ends = [line.detail.split() for line in self.lines if line.event == "left"]
        return next((how for part, how in ends if part == "body" or (part, how) == ("before_start", "raises")), None)

    @property
    def span(self) -> tuple[int, int]:
        """The positions of the first and the last line of a run's hooks and body."""
        positions = [line.position for line in self.lines if line.event in (*PARTS, "held", "left")]
        return positions[0], positions[-1]

    @property
    def body_end(self) -> float:
        return next((line.position for line in self.lines if line.event == "left" and line.detail.startswith("body")), NEVER)


@dataclass
class History:
    """A scenario, its log, and the result of each call that has one.  The results were read before the log."""

    scenario: Scenario
    lines: list[Line]
    results: dict[int, Result] = field(default_factory=dict)
    #: The time at which the results were read.
    now: float = field(default_factory=time.time)
    #: For each duplicate that has a task id of its own, the result under that id.
    own_results: dict[int, Result] = field(default_factory=dict)

    @cached_property
    def deliveries(self) -> list[Delivery]:
        found: dict[str, Delivery] = {}
        for line in self.lines:
            if line.delivery is not None:
                found.setdefault(line.delivery, Delivery([])).lines.append(line)
        return list(found.values())

    @cached_property
    def _by_call(self) -> dict[int | None, list[Line]]:
        found: dict[int | None, list[Line]] = {}
        for line in self.lines:
            found.setdefault(line.call, []).append(line)
        return found

    def of(self, call: Call) -> list[Line]:
        return self._by_call.get(call.number, [])

    def result_of_task(self, call: Call) -> Result:
        """Return the result under the call's own task id, or else that of the task which it is a duplicate of."""
        return self.own_results.get(call.number) or self.results.get(call.number, Result("PENDING"))

    def runs_of(self, call: Call) -> list[Delivery]:
        return [each for each in self.deliveries if each.call == call.number and each.is_run]

    @cached_property
    def holders(self) -> list[Delivery]:
        """The runs that have their own locks and permits.

        An eager call uses those of the run that has made it.  After a kill or an outage, eager calls do not count: they run in the
        test's process, where nothing stops them when their lease ends.
        """
        runs = [each for each in self.deliveries if each.is_run and each.outer is None]
        return [run for run in runs if not (self.scenario.setup.disaster and self.scenario.calls[run.call].how == "eager")]

    def shares_id(self, call: Call) -> bool:
        """Whether another call was given the same task id, so that the stored result may be that of the other."""
        return call.id_label is not None and sum(other.id_label == call.id_label for other in self.scenario.calls) > 1

    def has(self, *events: str) -> bool:
        return first(self.lines, *events) is not None
