"""Evaluates the journal of a cell.  It has a `Call` only for each publish that has succeeded."""

from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass
from itertools import pairwise

from bench.day import evaluation
from bench.day.journal import Call, Due, DueRan, Ended, Journal, Started, WorkerKilled
from bench.faults import plan

#: The name of the beat's process, and the kind of the `Period` that ends when it gets SIGTERM.
BEAT = "beat"


@dataclass(frozen=True, slots=True)
class CellOutcome:
    """The sets have names of calls, due times or processes.  bench/README.md defines each."""

    not_ended: Set[str]
    failed: Set[str]
    ran_twice: Set[str]
    copies_left: Set[str]
    overlapping: Set[str]
    ended_processes: Set[str]
    hung_processes: Set[str]
    not_sent: Set[str]
    due_ran_twice: Set[str]
    due_never_ran: Set[str]
    due_skipped: int
    delay_s_max: float
    plain_delay_s_max: float

    @property
    def guarded_without_outcome(self) -> set[str]:
        """The singleton and limited calls that have neither succeeded nor failed."""
        return {name for name in self.not_ended if not plan.is_plain(name)}

    def problems(self) -> dict[str, Set[str]]:
        by_label = {
            "not ended": self.not_ended,
            "failed": self.failed,
            "ran twice": self.ran_twice,
            "copies left": self.copies_left,
            "overlaps": self.overlapping,
            "workers ended": self.ended_processes - {BEAT},
            "workers hung": self.hung_processes - {BEAT},
            "beat ended": self.ended_processes & {BEAT},
            "beat hung": self.hung_processes & {BEAT},
            "not sent": self.not_sent,
            "due times run twice": self.due_ran_twice,
            "due times never run": self.due_never_ran,
        }
        return {label: names for label, names in by_label.items() if names}

    def __str__(self) -> str:
        counts = [f"{label}: {_count(names)}" for label, names in self.problems().items()]
        if self.due_skipped:
            counts.append(f"due times skipped: {self.due_skipped}")
        return ", ".join([*counts, f"delay: {self.delay_s_max:.0f} s (plain: {self.plain_delay_s_max:.0f} s)"])


def _count(names: Set[str]) -> str:
    plain = sum(map(plan.is_plain, names))
    return f"{len(names)} ({plain} plain)" if plain else str(len(names))


def evaluate(
    journal: Journal,
    *,
    planned: Sequence[plan.FaultCall],
    has_limits: bool,
    pending: Set[str],
    failed: Set[str],
    ended_processes: Set[str],
    hung_processes: Set[str],
) -> CellOutcome:
    """`pending`: the calls and due times that still have a message in the broker or in the cluster.

    `failed`: the calls whose result is FAILURE.
    """
    runs_by_due_time = Counter(run.name for run in journal.all(DueRan))
    delays = _delays(journal)
    return CellOutcome(
        not_ended=not_ended(journal) - failed,
        failed=failed,
        ran_twice=evaluation.doubled(journal),
        copies_left=pending & {*evaluation.succeeded(journal), *runs_by_due_time},
        overlapping=_overlapping(journal, has_limits=has_limits),
        ended_processes=ended_processes,
        hung_processes=hung_processes,
        not_sent={call.name for call in planned} - _due_times(journal).keys(),
        due_ran_twice={name for name, count in runs_by_due_time.items() if count > 1},
        due_never_ran=due_never_ran(journal),
        due_skipped=_due_skipped(journal),
        delay_s_max=max(delays.values(), default=0),
        plain_delay_s_max=max((delay_s for name, delay_s in delays.items() if plan.is_plain(name)), default=0),
    )


def not_ended(journal: Journal) -> set[str]:
    return _due_times(journal).keys() - evaluation.succeeded(journal).keys()


def due_never_ran(journal: Journal) -> set[str]:
    """Return the due times that the beat has tried to publish, and that have no run.

    The beat's last interval does not count, because SIGTERM may have interrupted that publish.
    """
    [beat] = journal.periods(BEAT)
    tried = {due.name for due in journal.all(Due) if due.due_s < beat.end_s - plan.BEAT_INTERVAL_S}
    return tried - {run.name for run in journal.all(DueRan)}


def _due_skipped(journal: Journal) -> int:
    """Count the due times that the beat has not tried to publish, from the gaps between the others."""
    [beat] = journal.periods(BEAT)
    times = sorted({beat.end_s, *(due.due_s for due in journal.all(Due))})
    intervals = [round((later_s - earlier_s) / plan.BEAT_INTERVAL_S) for earlier_s, later_s in pairwise(times)]
    return sum(count - 1 for count in intervals if count > 1)


def running(journal: Journal) -> list[Started]:
    ends = [*journal.all(Ended), *evaluation.killed_runs(journal).values()]
    ended = {(run.name, run.start_s) for run in ends}
    return [start for start in journal.all(Started) if (start.name, start.at_s) not in ended]


def last_activity_s(journal: Journal) -> float:
    """Return when the last call was sent or has ended."""
    return max([*(call.sent_s for call in journal.all(Call)), *(run.end_s for run in journal.all(Ended))])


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


def _delays(journal: Journal) -> dict[str, float]:
    first_starts = {run.name: run.start_s for run in reversed(journal.all(Ended)) if not run.has_failed}
    return {name: first_starts[name] - due_s for name, due_s in _due_times(journal).items() if name in first_starts}


def _due_times(journal: Journal) -> dict[str, float]:
    countdowns = {call.name: call.countdown_s for call in plan.calls(fills_workers=True)}
    return {call.name: call.sent_s + countdowns[call.name] for call in journal.all(Call)}
