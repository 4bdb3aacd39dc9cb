"""`CpuYielder` yields the core to other threads, unless they keep it busy."""

import os

from coord_core.server.loop import NO_YIELD_S, SLOW_YIELD_S, CpuYielder


class Core:
    """A fake core on which other threads run for `busy_s` if this one yields."""

    def __init__(self) -> None:
        self.now_s, self.busy_s, self.given = 100.0, 0.0, 0

    def clock(self) -> float:
        return self.now_s

    def yield_cpu(self) -> None:
        self.given += 1
        self.now_s += self.busy_s


def test_yielder_yields_each_time_if_yields_are_fast():
    core = Core()
    giver = CpuYielder(core.yield_cpu, core.clock)
    for core.busy_s in (0.0, SLOW_YIELD_S / 2, 0.0):
        giver.yield_cpu()
    assert core.given == 3


def test_yielder_stops_yielding_for_a_while_after_a_slow_yield():
    core = Core()
    giver = CpuYielder(core.yield_cpu, core.clock)
    core.busy_s = 2 * SLOW_YIELD_S
    giver.yield_cpu()
    core.busy_s = 0.0
    core.now_s += NO_YIELD_S / 2
    giver.yield_cpu()
    assert core.given == 1
    core.now_s += NO_YIELD_S
    giver.yield_cpu()
    giver.yield_cpu()
    assert core.given == 3


def test_yielder_does_nothing_without_sched_yield():
    CpuYielder(None).yield_cpu()


def test_yielder_uses_the_systems_sched_yield_by_default():
    assert CpuYielder()._sched_yield is os.sched_yield
