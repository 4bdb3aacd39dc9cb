"""Checks F1: no shared limit or rate is exceeded, and no task starts during a pause.

The cluster admits a run at some moment between its `prerun` and its first hook.  A check reports only what is wrong for every such
moment, so a slow machine can hide a violation, but cannot cause one.  A violation in a prefix of the log is also a violation in the
whole log.
"""

from collections import defaultdict
from collections.abc import Iterator

from tests.coord_celery.generated.history import Delivery, History, position
from tests.coord_celery.generated.scenario import LimitSpec

#: The cluster counts whole milliseconds, on another clock than the log.
_CLOCK_ERROR_S = 0.01

#: Runs that share a limit, each with its cost.
_Users = list[tuple[Delivery, int]]


def check_limits(history: History) -> Iterator[str]:
    scenario, options = history.scenario, history.scenario.task.options
    runs = [each for each in history.deliveries if each.is_run]
    for limit in scenario.task.limits:
        for users in _users_by_key(history, limit, history.holders) if limit.limit else ():
            yield from _excess_of_permits(limit, users)
        for users in _users_by_key(history, limit, runs) if limit.rate else ():
            yield from _excess_of_starts(limit, users)
        yield from _starts_during_pauses(history, limit, runs)
    if "rate_limit" in options:
        own = LimitSpec("the task's own rate", rate=options["rate_limit"], burst=options["burst"])
        for key in {scenario.key_of(run.call) for run in runs}:
            yield from _excess_of_starts(own, [(run, 1) for run in runs if scenario.key_of(run.call) == key])


def _users_by_key(history: History, limit: LimitSpec, runs: list[Delivery]) -> list[_Users]:
    found: dict[str | None, _Users] = defaultdict(list)
    for run in runs:
        call = history.scenario.calls[run.call]
        found[limit.key_of(call)].append((run, limit.cost_of(call)))
    return list(found.values())


def _excess_of_permits(limit: LimitSpec, users: _Users) -> Iterator[str]:
    for run, _ in users:
        running = [(other, cost) for other, cost in users if other.span[0] <= run.span[0] <= other.span[1]]
        if _cost(running) > limit.limit:
            yield f"F1: calls {_numbers(running)} have used {_cost(running)} permits of {limit.name} at a time"


def _excess_of_starts(limit: LimitSpec, users: _Users) -> Iterator[str]:
    """Report the first period that has more than `burst` plus the rate times its length."""
    for begin in sorted(run.lines[0].at for run, _ in users):
        for end in sorted(run.parts[0].at for run, _ in users):
            within = [(run, cost) for run, cost in users if begin <= run.lines[0].at and run.parts[0].at <= end]
            if within and _cost(within) > limit.burst + limit.rate * (end - begin + _CLOCK_ERROR_S):
                yield f"F1: calls {_numbers(within)} have used {_cost(within)} starts of {limit.name} in {end - begin:.3f} s"
                return


def _starts_during_pauses(history: History, limit: LimitSpec, runs: list[Delivery]) -> Iterator[str]:
    """A run whose message was being handled when `pause` returned may have had its grant already."""
    for paused in (line for line in history.lines if line.event == "paused" and line.detail[0] == limit.name):
        _, key, seconds = paused.detail
        asked = next(line for line in reversed(history.lines[: paused.position]) if line.event == "pausing")
        resumed = position((line for line in history.lines[paused.position :] if line.detail == [limit.name, key]), "resuming")
        for run in runs:
            is_before_end = run.parts[0].position < resumed and run.parts[0].at < asked.at + seconds - _CLOCK_ERROR_S
            is_paused = key in (None, limit.key_of(history.scenario.calls[run.call]))
            if is_paused and paused.position < run.lines[0].position and is_before_end:
                yield f"F1: call {run.call} has started during a pause of {limit.name}"


def _cost(users: _Users) -> int:
    return sum(cost for _, cost in users)


def _numbers(users: _Users) -> str:
    return ", ".join(str(run.call) for run, _ in users)
