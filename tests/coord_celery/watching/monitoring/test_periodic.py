"""The rule for schedules, for generated histories: an entry is missed if, and only if, it has had no success since it was due."""

import time

from coord_celery.watching.monitoring.periodic import FIRST_RUN_S, judge
from coord_celery.watching.monitoring.problem import LATE_S
from coord_celery.watching.monitoring.schedules import Entry
from coord_celery.watching.reports.outcomes import Run, Runs
from hypothesis import given
from hypothesis import strategies as st

#: What becomes of a due time.  None: no worker hears of it.
fates = st.lists(st.sampled_from(["succeeded", "failed", "expired", "skipped", "started", "waiting", "retried", None]), min_size=1)
TOOK_S = 2


def history(fates, every_s, ago_s):
    """Return an entry whose last due time was `ago_s` ago, its runs, and its due times."""
    last = round(time.time()) - ago_s
    due_times, runs = [last - every_s * number for number in reversed(range(len(fates)))], Runs()
    for due, fate in zip(due_times, fates, strict=True):
        if fate is not None:
            runs = runs.merged(Runs.of_entry(Run(fate, due + TOOK_S, str(due), took=TOOK_S, due=due), "task"))
    entry = Entry("nightly", "", "", len(fates), last, last + every_s, "", stored_rule=f"every {every_s}")
    return entry, runs, due_times


@given(fates, st.sampled_from([600, 3_600, 86_400]), st.sampled_from([5, 300]))
def test_entry_is_missed_exactly_if_it_has_had_no_success_since_it_was_due(fates, every_s, ago_s):
    entry, runs, due_times = history(fates, every_s, ago_s)
    state = judge(entry, runs, recorded_since=0)
    if fates[-1] == "succeeded":
        assert (state.is_missed, state.due) == (False, None)
        return
    first = max((at + 1 for at, fate in enumerate(fates) if fate == "succeeded"), default=0)
    assert 0 <= state.due - due_times[first] <= TOOK_S
    patience_s = LATE_S + (2 * TOOK_S if first else min(every_s, FIRST_RUN_S))
    if {"failed", "expired"} & set(fates[first:]) or time.time() - due_times[first] > patience_s + TOOK_S:
        assert state.is_missed
    elif time.time() - due_times[first] < LATE_S:
        assert not state.is_missed


@given(fates)
def test_due_times_before_the_first_report_are_not_judged(fates):
    entry, _, due_times = history(fates, 3_600, 300)
    assert judge(entry, Runs(), recorded_since=due_times[-1] + 1).due is None


def test_workflow_that_fails_after_its_call_has_returned_is_missed():
    entry, runs, [due] = history(["succeeded"], 86_400, 300)
    assert judge(entry, runs.merged(Runs.of_entry(Run("failed", due + 60, str(due), due=due), "task")), 0).is_missed


def test_countdown_is_that_of_the_current_run_or_else_of_the_last_success():
    entry, _, [_, due] = history(["succeeded", None], 86_400, 400)
    runs = Runs(success=Run("succeeded", due - 85_000, due=due - 86_400, delay=600))
    assert not judge(entry, runs, 0).is_missed, "a quorum queue keeps the message until its ETA"
    for delay, is_missed in ((10, True), (600, False), (0, False)):
        assert judge(entry, runs.merged(Runs(other=Run("started", due + 10, due=due, delay=delay))), 0).is_missed == is_missed
