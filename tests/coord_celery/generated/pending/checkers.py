"""The promises of pending calls, for one key.  They use only the order of its log's lines, and so hold on a machine of any speed.

`check_safety` reports what no later line can repair.  `check_progress` also reports calls that are still on their way, so the
player repeats it until it finds nothing.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from tests.coord_celery.generated.history import NEVER, READY, Line, Result, first, position
from tests.coord_celery.generated.pending.scenario import Key

REPLACED = Result("SUCCESS", None)


@dataclass
class KeyHistory:
    """A key, its log, and the results by task id.  The results were read before the log."""

    key: Key
    lines: list[Line]
    results: dict[str, Result]

    def all(self, *events: str) -> list[Line]:
        return [line for line in self.lines if line.event in events]

    def of(self, number: int) -> list[Line]:
        return [line for line in self.lines if line.call == number]

    @cached_property
    def starts(self) -> list[Line]:
        return self.all("body")

    @cached_property
    def answers(self) -> list[Line]:
        return self.all("returned")

    def made(self, number: int) -> float:
        return position(self.of(number), "made")

    def result(self, answer: Line) -> Result:
        return self.results.get(answer.task_id, Result("PENDING"))

    def end_of(self, start: Line) -> float:
        """Return when a process was done with the message of this line."""
        return position((line for line in self.lines[start.position :] if line.pid == start.pid), "postrun")

    def has_fault_after(self, moment: float, *events: str) -> bool:
        return any(line.position > moment for line in self.all(*events))

    def was_killed(self, line: Line) -> bool:
        """Whether the process of this line was killed.  Even after `task_postrun`, it may not have finished the message."""
        return any(line.pid in killing.detail for killing in self.all("killing"))

    def is_cut_off(self, number: int) -> bool:
        """Whether a worker had taken the call, and died.  It is lost as in Celery, unless the broker delivers it again."""
        for line in self.of(number):
            if line.event == "prerun" and self.end_of(line) == NEVER and self.was_killed(line):
                return not self.key.task.endswith(".late") or self.has_fault_after(line.position, "purged")
        return False

    def may_be_lost(self, number: int) -> bool:
        """Whether only the broker had the call's message, and may have lost it.  Redis can lose one on its way to a worker."""
        lines = self.of(number)
        if not first(lines, "returned"):
            return first(lines, "body") is None or self.is_cut_off(number)
        if self.is_cut_off(number):
            return True
        if not first(lines, "published"):
            return False
        made = self.made(number)
        if self.has_fault_after(made, "killed") and not first(lines, "received"):
            return True
        return any(made < purged.position and purging.position < position(lines, "body") for purging, purged in self._purges)

    @cached_property
    def _purges(self) -> list[tuple[Line, Line]]:
        return list(zip(self.all("purging"), self.all("purged"), strict=False))


def check_safety(history: KeyHistory) -> Iterator[str]:
    for line in history.all("raised"):
        yield f"call {line.call} has raised {line.detail}"
    if history.all("starved"):
        yield "constant calls have starved the task"
    for earlier, later in itertools.combinations(history.starts, 2):
        if history.key.kind != "duplicate" and later.call < earlier.call:
            yield f"call {later.call} has started after the newer call {earlier.call}"
        is_finished = history.end_of(earlier) < NEVER and not history.was_killed(earlier)
        is_same = later.call == earlier.call or (history.key.kind == "duplicate" and later.task_id == earlier.task_id)
        if is_same and is_finished:
            yield f"the task of call {earlier.call} has run twice"


def check_progress(history: KeyHistory) -> Iterator[str]:
    check = {"replace": _check_replaced, "debounce": _check_debounced, "duplicate": _check_duplicate}[history.key.kind]
    for answer in history.answers:
        yield from (f"call {answer.call} {violation}" for violation in check(history, answer))


def _is_followed_by_run(history: KeyHistory, answer: Line) -> bool:
    """Whether this call or a later one has started, or the last one is lost."""
    last = history.all("made")[-1].call
    return any(start.call >= answer.call for start in history.starts) or history.may_be_lost(last)


def _check_replaced(history: KeyHistory, answer: Line) -> Iterator[str]:
    if not _is_followed_by_run(history, answer):
        yield "is followed by no run"
    lines, result = history.of(answer.call), history.result(answer)
    runs = [start for start in history.starts if start.call == answer.call]
    allowed = {Result("SUCCESS", answer.call)} if first(lines, "left") else set()
    if history.made(answer.call + 1) < NEVER and all(history.was_killed(run) or history.end_of(run) == NEVER for run in runs):
        allowed.add(REPLACED)

    if result.state not in READY:
        if not _may_lack_result(history, answer.call, runs):
            yield f"has the state {result.state} for ever"
    elif result not in allowed:
        yield f"has the result {tuple(result)}"
    elif _lacks_callback(history, answer.call):
        yield "has not called its callback"


def _may_lack_result(history: KeyHistory, number: int, runs: list[Line]) -> bool:
    """The last replaced call gets its result only when the newest one starts."""
    if history.may_be_lost(number) or (runs and history.has_fault_after(runs[0].position, "purged")):
        return True
    last = history.all("made")[-1].call
    return history.may_be_lost(last) and not any(start.call >= number for start in history.starts)


def _lacks_callback(history: KeyHistory, number: int) -> bool:
    """A callback is a plain task, which a fault can lose."""
    if not history.key.call(number).has_callback or first(history.of(number), "callback"):
        return False
    return not history.has_fault_after(position(history.of(number), "prerun"), "purged", "killed")


def _check_debounced(history: KeyHistory, answer: Line) -> Iterator[str]:
    if not _is_followed_by_run(history, answer):
        yield "is followed by no run"
    result = history.result(answer)
    later = [line.call for line in history.all("made") if line.call >= answer.call]
    if result.state == "SUCCESS" and result.value in later:
        return
    # If a later window has overtaken the call's own, a message brings it the result.
    overtaking = (start for start in history.starts if start.call > answer.call and start.task_id != answer.task_id)
    is_result_purged = history.has_fault_after(position(overtaking, "body"), "purged")
    if result.state == "SUCCESS" or not (is_result_purged or any(map(history.may_be_lost, later))):
        yield f"has the result {tuple(result)}, and not that of a run after it"


def _check_duplicate(history: KeyHistory, answer: Line) -> Iterator[str]:
    made = history.made(answer.call)
    if any(start.task_id == answer.task_id or history.end_of(start) > made for start in history.starts):
        return
    if history.key.call(answer.call).expires or history.may_be_lost(answer.call):
        return
    # A duplicate is also lost with the run that serves it.  And few copies of large ones are sent, which only the broker has.
    sharing = [line.call for line in history.all("prerun", "published") if line.task_id == answer.task_id]
    if any(map(history.is_cut_off, sharing)):
        return
    is_large = history.key.call(answer.call).is_large
    if not (is_large and any(history.key.call(each).is_large and history.may_be_lost(each) for each in sharing)):
        yield "is followed by no run"
