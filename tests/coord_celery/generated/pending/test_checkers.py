"""The checkers accept valid histories and report invalid ones.  A step is an event, with the number of its call."""

import pytest

from tests.coord_celery.generated.history import Line, Result
from tests.coord_celery.generated.pending.checkers import REPLACED, KeyHistory, check_progress, check_safety
from tests.coord_celery.generated.pending.player import Stage
from tests.coord_celery.generated.pending.scenario import Call, Key, generate

WORKER = 7
_STEPS = {
    "keep": ("made", "returned"),
    "send": ("made", "published", "returned"),
    "start": ("received", "prerun", "body"),
    "run": ("received", "prerun", "body", "left", "postrun"),
    "purge": ("purging", "purged"),
    "kill": ("killing", "killed"),
}


def violations(task, steps, *values, **fields):
    """`values`: the result of each call.  Only replaced calls have task ids of their own."""
    lines = []
    for step in steps.split(", "):
        name, _, number = step.partition(" ")
        facts = {"task_id": number if task.startswith("replace") else "0", "pid": WORKER, "detail": [WORKER]}
        for event in _STEPS.get(name, (name,)):
            lines.append(Line(len(lines), event, int(number) if number else None, **facts))
    results = {str(number): value if value is REPLACED else Result("SUCCESS", value) for number, value in enumerate(values)}
    history = KeyHistory(Key("key", task, (Call(0, **fields),)), lines, results)
    return "; ".join([*check_safety(history), *check_progress(history)])


@pytest.mark.parametrize(
    ("task", "steps", "values", "expected"),
    [
        ("replace", "send 0, keep 1, run 1", (REPLACED, 1), ""),
        ("replace", "send 0, keep 1, run 1, run 0", (0, 1), "call 0 has started after the newer call 1"),
        ("replace.late", "send 0, start 0, keep 1, kill, run 1, run 0", (0, 1), "call 0 has started after the newer call 1"),
        ("replace", "send 0, run 0", (REPLACED,), "call 0 has the result ('SUCCESS', None)"),
        ("replace", "keep 0", (), "call 0 is followed by no run; call 0 has the state PENDING for ever"),
        ("replace", "send 0, purge", (), ""),
        ("replace", "send 0, run 0, starved", (0,), "constant calls have starved the task"),
        ("debounce", "keep 0, keep 1, run 1", (1,), ""),
        ("debounce", "keep 0, purge", (0,), "call 0 is followed by no run"),
        ("duplicate", "send 0, keep 1, purge, run 1", (), ""),
        ("duplicate", "send 0, keep 1, purge", (), "call 1 is followed by no run"),
        ("duplicate", "send 0, keep 1, run 0, run 1", (), "the task of call 0 has run twice"),
        ("duplicate.late", "send 0, start 0, kill, run 0", (), ""),
    ],
)
def test_checkers_report_only_broken_promises(task, steps, values, expected):
    assert violations(task, steps, *values) == expected


def test_debounced_call_must_get_the_result_of_a_later_run():
    assert "call 1 has the result ('SUCCESS', 0)" in violations("debounce", "keep 0, run 0, keep 1, run 1", 0)


def test_replaced_call_must_call_its_callback():
    steps = "send 0, send 1, prerun 0, postrun 0, run 1, callback 1"
    assert violations("replace", steps, REPLACED, 1, has_callback=True) == "call 0 has not called its callback"
    assert not violations("replace", f"{steps}, callback 0", REPLACED, 1, has_callback=True)


def test_scenarios_are_repeatable_and_cover_every_fault():
    scenarios = [generate(seed) for seed in range(8)]
    assert scenarios == [generate(seed) for seed in range(8)]
    faults = {name for name in vars(Stage) if not name.startswith("_")} - {"running", "make_calls", "history", "settle", "cause"}
    assert {fault.action for scenario in scenarios for fault in scenario.faults} == faults
