"""Checks P3: without a conflict, a coord task gives the same states, hooks, signals and results as a plain task.

Celery sends a retry and the next step of a chain while the run still has its lock, and a caller can see a result before the lock is
released.  Such a message may have to wait for that moment.  So deliveries that do not run, and the state WAITING, count only for
the first call of a key.  A retry stores STARTED even without `track_started`, so that it can fail if its worker is lost.
"""

from collections.abc import Iterator
from typing import Any

from tests.coord_celery.generated.history import History, first
from tests.coord_celery.generated.scenario import Call


def check_plain(guarded: History, plain: History) -> Iterator[str]:
    for call in guarded.scenario.calls:
        ours, theirs = _observed_behaviour(guarded, call), _observed_behaviour(plain, call)
        for name in ours:
            if ours[name] != theirs[name]:
                yield f"P3: call {call.number} differs in its {name}: {ours[name]}, but for a plain task {theirs[name]}"


def _observed_behaviour(history: History, call: Call) -> dict[str, Any]:
    scenario, lines = history.scenario, history.of(call)
    is_first = all(scenario.key_of(number) != scenario.key_of(call.number) for number in range(call.number))
    own = [each for each in history.deliveries if each.call == call.number]
    counted = sorted((each for each in own if each.is_run or (is_first and not each.retries)), key=lambda each: each.retries)
    answer = first(lines, "returned", "raised")

    def counts(line: Any) -> bool:
        has_waited = (line.event, line.detail) == ("stored", "WAITING") and (line.retries or not is_first)
        replaces_retry = (line.event, line.detail) == ("stored", "STARTED") and line.retries
        return line.event not in ("held", "left") and not (has_waited or replaces_retry)

    return {
        "answer": answer and (answer.event, answer.detail),
        "result": tuple(history.results.get(call.number, ())),
        "runs": [[_format_line(line) for line in each.lines if counts(line)] for each in counted],
        "signals in the main process": {
            _format_line(line) for line in lines if line.event in ("revoked", "failure") and not line.delivery
        },
    }


def _format_line(line: Any) -> str:
    return line.event if line.detail is None or line.event == "prerun" else f"{line.event}({line.detail})"
