"""Counters, barriers and read-write locks under random traffic: against a naive model, and by the simulator's checker.

The machine is restored from a snapshot again and again.  Set COORD_MACHINE_SEEDS=7,8 to run other seeds; a failure names its seed
and step.
"""

import os
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from coord_core.machine import Applied
from coord_core.protocol.barriers import BarrierPassed
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.counters import Counted
from coord_core.protocol.read_write import ReadWriteGranted
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.unions import Command
from coord_core.types import LogIndex
from tests.machine.barrier_model import GatheringModel
from tests.machine.restore_check import small_bounds
from tests.machine.snapshotting import written
from tests.machine.traffic import GatheringTraffic
from tests.simulator.checkers.applied import InspectableMachine
from tests.simulator.checkers.barriers import BarrierChecks
from tests.simulator.invariants import check

STEPS = 800
SEEDS = [int(seed) for seed in os.environ.get("COORD_MACHINE_SEEDS", "1,2,3,4,5,6").split(",")]

# A limit of unanswered requests that is small enough for random clients to reach it.
WINDOW = 12


@pytest.fixture
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.machine.machine.WINDOW_REQUESTS_MAX", WINDOW)
    monkeypatch.setattr("coord_core.machine.machine.WINDOW_CONTROL_MAX", 2 * WINDOW)


def run(seed: int, version: int) -> Iterator[tuple[InspectableMachine, LogIndex, int, Command, Applied]]:
    """Yield each entry with its result.  The machine is upgraded to `version` along the way."""
    traffic, draw, machine = GatheringTraffic(seed), Random(f"gatherings {seed}"), InspectableMachine()
    rises_at = draw.randrange(1, STEPS // 2)
    for step in range(1, STEPS + 1):
        stamp, command = traffic.next()
        if step == rises_at and version > 1:
            command = SetMachineVersion(version)
        applied = machine.apply(LogIndex(step), stamp, command)
        yield machine, LogIndex(step), stamp, command, applied
        if draw.random() < 0.02:
            check(machine)
            machine = InspectableMachine.restore(written(machine))
        traffic.deliver_responses(command, applied)


def plain(answer: Any) -> Any:
    """Return a refusal's code, so that the model need not know its message."""
    return answer.code if isinstance(answer, Failed) else answer


@pytest.mark.quick(2, more=4)
@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("seed", SEEDS)
def test_machine_answers_as_the_naive_model_does(seed: int, version: int) -> None:
    """Every response to every request is compared, in order: readers, writers, barrier parties, and the state that is left."""
    model = GatheringModel(WINDOW, 2 * WINDOW)
    for machine, index, stamp, command, applied in run(seed, version):
        where = f"seed {seed}, step {index}: {command}"
        assert plain(applied.result) == model.apply(index, stamp, command), where
        assert [(*reply[:2], plain(reply[2])) for reply in applied.replies] == model.replies, where
        assert len(machine._names) == sum(map(len, model.kinds())), where


@pytest.mark.usefixtures("small_window")
def test_random_traffic_covers_the_intended_cases() -> None:
    """A random test in which nobody passes, reads or gives up would pass for any machine."""
    seen: Counter[object] = Counter()
    for seed in range(1, 4):
        for _, _, _, _, applied in run(seed, 1):
            answers = (applied.result, *(answer for _, _, answer in applied.replies))
            seen.update(answer.reason if isinstance(answer, NotGranted) else type(answer) for answer in answers)
    expected = (BarrierPassed, ReadWriteGranted, Counted, "busy", "timeout", "cancelled")
    assert [what for what in expected if seen[what] < 10] == [], seen


@pytest.mark.quick(2)
@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold_while_ended_sessions_are_freed_incrementally(seed: int) -> None:
    """An ended session does not count at a barrier and is never granted a lock, even before its cleanup step."""
    checks = BarrierChecks(read_write=["/rw"], barriers=["/m"])
    with small_bounds(), pytest.MonkeyPatch.context() as patch:
        # Defer the cleanup of every ended session to later log entries, so that other commands run in between.
        patch.setattr("coord_core.machine.session_cleanup.ENTRY_WORK_MAX", 0)
        for module in ("coord_core.machine.session_cleanup", "tests.simulator.invariants"):
            patch.setattr(f"{module}.SLICE_EVERY_MS", 400)
        for machine, index, _, command, applied in run(seed, 2):
            checks.applied(machine, index, command, applied)
