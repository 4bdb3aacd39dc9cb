"""A worker's pool processes run tasks or are idle, while leaders die, locks are broken and attachments are closed.

Each seed draws the steps.  The promises: an idle process does not connect after a failover; a holder learns of a break in time, so
that the session lives on; the next task of an idle process works, unless its attachment has ended; and then it has no effect.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

from coord_core.client.session.session import SessionState
from coord_core.errors import AttachmentClosed
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.locks import Granted, LockAcquire, LockBreak, LockInfo, LockRelease
from tests.simulator.cluster import Cluster
from tests.simulator.mix import CALM
from tests.simulator.named_mixes import JOBS
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator

#: A mix with jobs starts with the newest machine version.  Its workloads and faults are not started.
MIX = replace(JOBS, nodes=3, weather=CALM, habits=replace(JOBS.habits, ttl_ms=15_000))


class Pool:
    def __init__(self, seed):
        self.simulator, self.rng = Simulator(seed), random.Random(seed)
        self.cluster = Cluster(self.simulator, MIX)
        self.main = self.cluster._make_client("main", 0.0)
        for process in (*self.cluster.nodes.values(), self.main):
            process.start()
        self.acquire(self.main)
        self.session_id = self.main.session.session_id
        self.tokens, self.seen = {}, Counter()
        self.children = [self.spawn() for _ in range(3)]

    def wait(self, condition):
        assert self.simulator.run_until(self.simulator.now_us + 10 * SECOND, condition)

    def sleep(self, duration_us):
        self.simulator.run_until(self.simulator.now_us + duration_us)

    def outcome(self, process, send, request):
        outcomes = []
        process.arrive(send, request, outcomes.append)
        self.wait(lambda: bool(outcomes))
        return outcomes[0]

    def owner(self, process):
        return Owner("simulated", 1, self.cluster.shared_records.name(process))

    def acquire(self, process):
        return self.outcome(process, process.call, LockAcquire(f"/{process.name}", None, self.owner(process)))

    def holder(self, child):
        return self.outcome(self.main, self.main.ask, LockInfo(f"/{child.name}")).holder

    def spawn(self):
        self.seen["child"] += 1
        child = self.cluster._spawn_child(self.main, f"child{self.seen['child']}", self.session_id)
        child.start()
        self.start_task(child)
        return child

    def start_task(self, child):
        granted = self.acquire(child)
        assert isinstance(granted, Granted)
        assert child.session.believes_held(f"/{child.name}", granted.token, child.now_ms())
        self.tokens[child] = granted.token

    def end_task(self, child):
        self.outcome(child, child.call, LockRelease(f"/{child.name}", self.tokens.pop(child)))

    def break_lock(self, child):
        """The task ends before its process has learned of the break, or after.  The leader may die in between."""
        path, token = f"/{child.name}", self.tokens[child]
        self.outcome(
            self.main, self.main.call, LockBreak(path, token, "stuck", self.owner(self.main), waits=self.rng.random() < 0.7)
        )
        if self.rng.random() < 0.5:
            self.fail_over(child)
        if self.rng.random() < 0.5:
            self.wait(lambda: not child.session.holds(path, token))
        self.end_task(child)
        assert self.holder(child) is None

    def close_attachment(self, child):
        self.outcome(self.main, self.main.command, CloseAttachment(self.session_id, child.session.attachment_id))
        assert isinstance(self.acquire(child), AttachmentClosed)
        assert self.holder(child) is None
        child.kill()
        self.children[self.children.index(child)] = self.spawn()

    def fail_over(self, _child):
        leader = self.cluster.leader()
        self.cluster.all_checks.stability.disturbed(self.simulator.now_us + 5 * SECOND)
        leader.kill()
        self.sleep(4 * SECOND)
        for child in self.children:
            assert child.session.state is SessionState.CONNECTED
            assert (child.session.leader_address is not None) == (child in self.tokens)
        leader.start()
        self.sleep(SECOND)

    def step(self):
        child = self.rng.choice(self.children)
        actions = (self.end_task, self.break_lock) if child in self.tokens else (self.start_task, self.close_attachment)
        action = self.rng.choice((*actions, self.fail_over))
        self.seen[action.__name__, child.session.leader_address is None] += 1
        action(child)
        self.sleep(self.rng.choice((1, 100, 1_000)) * MILLISECOND)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("first_seed", range(1, 21, 5))
def test_idle_processes_stay_away_and_miss_nothing(first_seed):
    seen = Counter()
    for seed in range(first_seed, first_seed + 5):
        pool = Pool(seed)
        for _ in range(20):
            pool.step()
        pool.sleep(20 * SECOND)
        assert pool.main.session.session_id == pool.session_id, f"seed {seed}"
        seen += pool.seen
    assert seen.keys() >= {("start_task", True), ("close_attachment", True), ("break_lock", False)}
