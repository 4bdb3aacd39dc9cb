"""Evaluates the journal of a cell.  It has a `Call` only for each publish that has succeeded."""

from collections.abc import Set
from dataclasses import dataclass

from bench.day import evaluation
from bench.day.journal import Call, Ended, Journal, Started, WorkerKilled
from bench.faults import plan


@dataclass(frozen=True, slots=True)
class CellOutcome:
    """The sets have names of calls or workers.  bench/README.md defines each."""

    not_ended: Set[str]
    ran_twice: Set[str]
    copies_left: Set[str]
    overlapping: Set[str]
    ended_workers: Set[str]
    not_sent: Set[str]
    delay_s_max: float

    def problems(self) -> dict[str, Set[str]]:
        by_label = {
            "not ended": self.not_ended,
            "ran twice": self.ran_twice,
            "copies left": self.copies_left,
            "overlaps": self.overlapping,
            "workers ended": self.ended_workers,
            "not sent": self.not_sent,
        }
        return {label: names for label, names in by_label.items() if names}

    def __str__(self) -> str:
        counts = [f"{label}: {len(names)}" for label, names in self.problems().items()]
        return ", ".join([*counts, f"delay: {self.delay_s_max:.0f} s"])


def evaluate(journal: Journal, *, has_limits: bool, pending: Set[str], ended_workers: Set[str]) -> CellOutcome:
    """`pending`: the calls that still have a message in Redis or in the cluster."""
    return CellOutcome(
        not_ended=not_ended(journal),
        ran_twice=evaluation.doubled(journal),
        copies_left=pending & evaluation.succeeded(journal).keys(),
        overlapping=_overlapping(journal, has_limits=has_limits),
        ended_workers=ended_workers,
        not_sent={call.name for call in plan.calls()} - _due_times(journal).keys(),
        delay_s_max=_delay_s_max(journal),
    )


def not_ended(journal: Journal) -> set[str]:
    return _due_times(journal).keys() - evaluation.succeeded(journal).keys()


def running(journal: Journal) -> list[Started]:
    ends = [*journal.all(Ended), *evaluation.killed_runs(journal).values()]
    ended = {(run.name, run.start_s) for run in ends}
    return [start for start in journal.all(Started) if (start.name, start.at_s) not in ended]


def count_states(journal: Journal, *, now_s: float) -> dict[str, int]:
    """Count the calls that a fault would strike now."""
    started = {start.name for start in journal.all(Started)}
    due_times = [due_s for name, due_s in _due_times(journal).items() if name not in started]
    return {
        "running": len(running(journal)),
        "waiting": sum(due_s <= now_s for due_s in due_times),
        "counting down": sum(due_s > now_s for due_s in due_times),
    }


def _overlapping(journal: Journal, *, has_limits: bool) -> set[str]:
    # The locks come from the plan, because a call can run although its publish has failed.
    own_locks, limits = [], []
    for call in plan.calls():
        if call.kind in plan.KINDS_WITH_LOCK:
            own_locks.append(Call(call.name, call.kind, sent_s=0, lock=call.name))
        if call.kind in plan.PERMITS:
            limits.append(Call(call.name, call.kind, sent_s=0, lock=call.kind, permits=plan.PERMITS[call.kind]))
    runs = [*journal.all(Started), *journal.all(Ended), *journal.all(WorkerKilled)]
    found = evaluation.overlapping(Journal([*own_locks, *runs]))
    if has_limits:
        found |= evaluation.overlapping(Journal([*limits, *runs]))
    return found


def _delay_s_max(journal: Journal) -> float:
    first_starts = {run.name: run.start_s for run in reversed(journal.all(Ended))}
    delays = [first_starts[name] - due_s for name, due_s in _due_times(journal).items() if name in first_starts]
    return max(delays, default=0)


def _due_times(journal: Journal) -> dict[str, float]:
    countdowns = {call.name: call.countdown_s for call in plan.calls()}
    return {call.name: call.sent_s + countdowns[call.name] for call in journal.all(Call)}
