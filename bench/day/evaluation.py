"""Finds faults and waits in a journal.  A function that finds faults returns the names of the calls."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable

from bench.day.journal import Call, Ended, Journal, Look, Period, Received, Started, Totals, WorkerKilled

DISRUPTIONS = ("deploy", "kill", "worker kill")
#: A look belongs to a disruption until this long after its end.  It is the TTL of a worker's session.
MARGIN_S = 15


def succeeded(journal: Journal) -> Counter[str]:
    return Counter(run.name for run in journal.all(Ended) if not run.has_failed)


def unfinished(journal: Journal) -> list[Call]:
    served = succeeded(journal).keys() | _duplicates(journal)
    return [call for call in journal.all(Call) if call.name not in served]


def _duplicates(journal: Journal) -> set[str]:
    """Return the singleton calls that an earlier call has served, which was queued or running when they were sent.

    Most duplicates are never sent.  But after a failover, the publisher can leave it to a worker to skip one.
    """
    success_times = {run.name: run.end_s for run in journal.all(Ended) if not run.has_failed}
    busy_until_s: dict[str, float] = defaultdict(float)
    found = set()
    for call in journal.calls("singleton"):
        if call.name in success_times:
            busy_until_s[call.lock] = success_times[call.name]
        elif call.sent_s < busy_until_s[call.lock]:
            found.add(call.name)
    return found


def lost(journal: Journal) -> set[str]:
    [totals] = journal.all(Totals)
    return {call.name for call in unfinished(journal) if call.sent_s < totals.last_call_s} - totals.waiting


def killed_runs(journal: Journal) -> dict[Started, Ended]:
    """Return the runs that the kill of their worker cut short, each with an end at that kill."""
    kill_times = {kill.worker: kill.at_s for kill in journal.all(WorkerKilled)}
    ended = {(run.name, run.start_s) for run in journal.all(Ended)}
    found = {}
    for start in journal.all(Started):
        if (start.name, start.at_s) in ended:
            continue
        if start.worker in kill_times:
            found[start] = Ended(start.name, start_s=start.at_s, end_s=kill_times[start.worker], has_failed=True)
    return found


def delays_after_kill(journal: Journal) -> dict[str, float]:
    """Return the seconds from the kill to the next start, for each call that the killed worker had.

    A countdown is no delay.  A call that neither starts again nor is finished counts until the end of the day.
    """
    [totals] = journal.all(Totals)
    delays = {}
    for kill in journal.all(WorkerKilled):
        next_starts = {call.name: totals.at_s for call in unfinished(journal)}
        next_starts |= {start.name: start.at_s for start in reversed(journal.all(Started)) if start.at_s > kill.at_s}
        for receipt in _unacknowledged(journal, kill):
            if receipt.name in next_starts:
                delays[receipt.name] = next_starts[receipt.name] - max(kill.at_s, receipt.due_s)
    return delays


def _unacknowledged(journal: Journal, kill: WorkerKilled) -> list[Received]:
    """Return the messages that a worker had at its kill.  A call that it had moved into the cluster is not redelivered."""
    later_receipts = [receipt for receipt in journal.all(Received) if receipt.at_s > kill.at_s]
    names = {receipt.name for receipt in later_receipts if receipt.is_redelivered}
    names |= {start.name for start in killed_runs(journal)}
    names |= lost(journal)
    last_receipts = {receipt.name: receipt for receipt in journal.all(Received) if receipt.worker == kill.worker}
    return [receipt for name, receipt in last_receipts.items() if name in names]


def doubled(journal: Journal) -> set[str]:
    killed = killed_runs(journal)
    starts = Counter((start.name, start.retries) for start in journal.all(Started) if start not in killed)
    started_twice = {name for (name, _), count in starts.items() if count > 1}
    succeeded_twice = {name for name, count in succeeded(journal).items() if count > 1}
    return started_twice | succeeded_twice


def overlapping(journal: Journal) -> set[str]:
    """Return the calls that started while all permits of their lock were in use."""
    found = set()
    ends_by_lock: dict[str, list[float]] = defaultdict(list)
    for call, start_s, end_s in _holds(journal):
        ends = [other_end_s for other_end_s in ends_by_lock[call.lock] if other_end_s > start_s]
        if len(ends) >= call.permits:
            found.add(call.name)
        ends_by_lock[call.lock] = [*ends, end_s]
    return found


def _holds(journal: Journal) -> list[tuple[Call, float, float]]:
    """Return from when to when calls had a lock, by start.  A workflow has it from its first step to its last."""
    calls = {call.name: call for call in journal.all(Call) if call.lock}
    runs_by_holder: dict[str | Ended, list[Ended]] = defaultdict(list)
    for run in sorted([*journal.all(Ended), *killed_runs(journal).values()], key=lambda run: run.start_s):
        if run.name in calls:
            holder = calls[run.name].workflow or run
            runs_by_holder[holder].append(run)
    return [(calls[runs[0].name], runs[0].start_s, max(run.end_s for run in runs)) for runs in runs_by_holder.values()]


def out_of_received_order(journal: Journal, *, kind: str) -> set[str]:
    """Return the calls that started before a call for the same lock that the same worker had received earlier."""
    locks = {call.name: call.lock for call in journal.calls(kind)}
    lines = defaultdict(list)
    for receipt in journal.all(Received):
        if receipt.name in locks:
            lock = locks.pop(receipt.name)  # only the first receipt counts: a call that has waited is received again
            lines[lock, receipt.worker].append(receipt.name)
    return _overtakers(journal, lines.values())


def out_of_sent_order(journal: Journal, *, kind: str) -> set[str]:
    """Return the calls that started before a call for the same lock that was sent earlier."""
    lines = defaultdict(list)
    for call in journal.calls(kind):
        lines[call.lock].append(call.name)
    return _overtakers(journal, lines.values())


def _overtakers(journal: Journal, lines: Iterable[list[str]]) -> set[str]:
    starts = _first_starts(journal)
    found = set()
    for line in lines:
        latest_start_s = -math.inf
        for name in line:
            if name not in starts:
                continue
            if starts[name] < latest_start_s:
                found.add(name)
            latest_start_s = max(latest_start_s, starts[name])
    return found


def waits(journal: Journal, *, kind: str) -> list[Period]:
    """Return the time from each call to its first start, or to the end of the day if it still waits.  Lost calls have none."""
    [totals] = journal.all(Totals)
    starts = dict.fromkeys(totals.waiting, totals.at_s) | _first_starts(journal)
    return [Period("wait", start_s=call.sent_s, end_s=starts[call.name]) for call in journal.calls(kind) if call.name in starts]


def starts_per_s(journal: Journal, *, kind: str, within: list[Period] | None = None) -> float:
    """Return how many runs started a second while calls of this kind were waiting; NaN if none waited."""
    backlogs = _merge(waits(journal, kind=kind))
    if within is not None:
        backlogs = _intersect(backlogs, within)
    if not backlogs:
        return math.nan
    names = {call.name for call in journal.calls(kind)}
    starts = [start.at_s for start in journal.all(Started) if start.name in names]
    count = sum(backlog.contains(at_s) for backlog in backlogs for at_s in starts)
    return count / sum(backlog.length_s for backlog in backlogs)


def split_looks(journal: Journal) -> tuple[list[Look], list[Look]]:
    """Return the ordinary looks, and those during the deploy and the kills."""
    disruptions = journal.periods(*DISRUPTIONS)
    ordinary, disrupted = [], []
    for look in journal.all(Look):
        if any(period.contains(look.at_s, margin_s=MARGIN_S) for period in disruptions):
            disrupted.append(look)
        else:
            ordinary.append(look)
    return ordinary, disrupted


def _first_starts(journal: Journal) -> dict[str, float]:
    return {start.name: start.at_s for start in reversed(journal.all(Started))}


def _merge(periods: list[Period]) -> list[Period]:
    merged: list[Period] = []
    for period in sorted(periods, key=lambda period: period.start_s):
        if merged and period.start_s <= merged[-1].end_s:
            merged[-1] = Period(period.kind, start_s=merged[-1].start_s, end_s=max(merged[-1].end_s, period.end_s))
        else:
            merged.append(period)
    return merged


def _intersect(periods: list[Period], others: list[Period]) -> list[Period]:
    parts = []
    for period in periods:
        for other in others:
            parts.append(Period(period.kind, start_s=max(period.start_s, other.start_s), end_s=min(period.end_s, other.end_s)))
    return [part for part in parts if part.length_s > 0]
