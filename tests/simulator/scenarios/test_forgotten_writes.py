"""A disk is rolled back while another node is down.  The usual checkers are off: no guarantee holds until the loss is detected."""

import inspect
from collections.abc import Iterator
from dataclasses import replace

import pytest

from coord_core.machine import VERSION_MAX, Applied, Machine
from coord_core.protocol.locks import Granted
from coord_core.protocol.read_write import ReadWriteGranted
from coord_core.protocol.semaphores import PermitsGranted
from coord_core.protocol.unions import Command
from coord_core.protocol.values import ValueWritten
from coord_core.replica import Effects, StateReplaced
from coord_core.types import LogIndex
from tests.simulator.checkers.applied import AppliedChecks
from tests.simulator.checkers.mutual_exclusion import MutualExclusionChecks
from tests.simulator.checkers.streams import StreamChecks
from tests.simulator.cluster import Checkers, Cluster
from tests.simulator.mix import CALM
from tests.simulator.named_mixes import CRASHES
from tests.simulator.node import Boundary, Node
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator


@pytest.fixture
def replaced(monkeypatch: pytest.MonkeyPatch) -> list[Node]:
    """Turn the checkers off, and collect the nodes whose state was replaced."""
    found: list[Node] = []

    def turned(all_checks: Checkers, node: Node, effects: Effects) -> None:
        found.extend(node for fact in effects.facts if isinstance(fact, StateReplaced))

    monkeypatch.setattr(Checkers, "turned", turned)
    monkeypatch.setattr(Checkers, "machine_for", lambda all_checks, node: Machine())
    for name in ("booted", "asked", "answered"):
        monkeypatch.setattr(Checkers, name, lambda *arguments: None)
    for checks in (AppliedChecks, MutualExclusionChecks, StreamChecks):
        for name in [name for name, value in vars(checks).items() if inspect.isfunction(value) and not name.startswith("_")]:
            monkeypatch.setattr(checks, name, lambda *arguments, **more: None)
    return found


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", range(1, 7))
def test_cluster_that_lost_writes_converges_again(replaced: list[Node], seed: int) -> None:
    simulator = Simulator(seed)
    cluster = Cluster(simulator, replace(CRASHES, nodes=3, kinds=(), weather=CALM))
    cluster.start()

    def run_for(seconds: int) -> None:
        simulator.run_until(simulator.now_us + seconds * SECOND)

    run_for(5)
    nodes = list(cluster.nodes.values())
    simulator.stream("story").shuffle(nodes)
    knowing, set_back, away = nodes
    away.kill()
    copy = set_back.disk._storage.clone()
    run_for(10)
    last = knowing.replica.status().applied_index
    set_back.kill()
    knowing.kill()
    set_back.disk._storage = copy
    set_back.start()
    away.start()
    run_for(5)
    assert not replaced
    knowing.start()
    run_for(20)
    assert replaced == [knowing]
    assert all(node.up for node in nodes)
    for process in cluster.parents():
        process.kill()
    run_for(60)
    assert len({(node.replica.machine.index, node.replica.machine.rolling_hash) for node in nodes}) == 1
    assert set_back.replica.status().applied_index > last


def numbers_in(applied: Applied, machine: Machine) -> Iterator[int]:
    """Yield the fencing tokens and versions that the machine's last entry has given out."""
    # A request that is sent again gets its old answer.
    if isinstance(result := applied.result, Granted | PermitsGranted | ReadWriteGranted) and result.token == machine.index:
        yield result.token
    elif isinstance(result, ValueWritten) and result.version == machine.index:
        yield result.version
    # Below machine version 4, waiters of semaphores keep their fencing tokens.
    kinds = Granted | PermitsGranted | ReadWriteGranted if machine.version == VERSION_MAX else Granted
    yield from (answer.token for _, _, answer in applied.replies if isinstance(answer, kinds))


class IssuedNumbers:
    """Records the fencing tokens and versions that the nodes issue, and when a node first reports the loss."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_reported = False
        #: The numbers issued by entries that were first applied before the loss was reported, and after that.
        self.before: list[int] = []
        self.after: list[int] = []
        numbers, seen = self, set()

        class Observed(Machine):
            def apply(self, index: LogIndex, time_ms: int, command: Command) -> Applied:
                applied = super().apply(index, time_ms, command)
                if (index, time_ms) not in seen:
                    seen.add((index, time_ms))
                    (numbers.after if numbers.is_reported else numbers.before).extend(numbers_in(applied, self))
                return applied

        def turned(all_checks: Checkers, node: Node, effects: Effects) -> None:
            self.is_reported = self.is_reported or node.replica.status().lost is not None

        monkeypatch.setattr(Checkers, "machine_for", lambda all_checks, node: Observed())
        monkeypatch.setattr(Checkers, "turned", turned)


@pytest.mark.quick(0, more=2)
@pytest.mark.usefixtures("replaced")
@pytest.mark.parametrize("seed", range(1, 17))
def test_report_of_lost_writes_survives_crashes(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Nodes crash at random steps before the first report, and at the report.  The node that had the writes then stays down."""
    # After lost writes, the leader appends empty entries to skip the indexes that were already used.  Allow only a few per loop
    # iteration, so that there are many points at which a node can crash.
    monkeypatch.setattr("coord_core.replica.proposals.FILLERS_PER_TURN", 8)
    numbers, simulator = IssuedNumbers(monkeypatch), Simulator(seed)
    draw = simulator.stream("story")
    cluster = Cluster(simulator, replace(CRASHES, nodes=3, kinds=(), weather=CALM))
    cluster.start()

    def run_for(ms: int) -> None:
        simulator.run_until(simulator.now_us + ms * MILLISECOND)

    run_for(2_000)
    nodes = list(cluster.nodes.values())
    knowing, set_back, away = draw.sample(nodes, 3)
    away.kill()
    copy = set_back.disk._storage.clone()
    run_for(10_000)
    highest = max(numbers.before)
    set_back.kill()
    knowing.kill()
    set_back.disk._storage = copy
    set_back.start()
    away.start()
    run_for(2_000)
    knowing.start()
    for node in draw.sample(nodes, draw.randint(0, 3)):
        node.armed, node.back_us = draw.choice(list(Boundary)), draw.randint(1, 300) * MILLISECOND
    for _ in range(30_000):
        if numbers.is_reported:
            break
        run_for(1)
    assert numbers.is_reported
    knowing.kill()
    knowing.removed = True
    for node in draw.sample([set_back, away], draw.randint(1, 2)):
        run_for(draw.choice((0, 0, 5, 20)))
        if node.up:
            node.kill()
        node.start()
    for node in nodes:
        node.armed = None
    run_for(10_000)
    assert min(numbers.after) > highest
    for node in (set_back, away):
        status = node.replica.status()
        assert status.machine_version < VERSION_MAX or (status.lost is not None and status.lost.last >= highest)
