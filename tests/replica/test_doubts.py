"""The worker of an ended session gets one TTL of a leader's lease time to come back."""

import pytest

from coord_core.protocol.jobs import PERMITS, AcquireAll, Need
from coord_core.protocol.lost_runs import EndDoubt, Will, WithdrawRuns
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.reads import Reads
from coord_core.replica.work import Work
from tests.machine.driver import OWNER, Log

TTL_MS = 10_000


class Leader:
    """A leader under which a session with two runs has ended at the lease time 100."""

    def __init__(self):
        self.log = Log()
        self.fail_over(0)
        worker = self.log.open(TTL_MS)
        for name in "ab":
            worker.call(AcquireAll("/lot", "key", name, OWNER, (Need(PERMITS, "/s", 1, 2),), will=Will("/lost", name)))
        self.command = EndDoubt(worker.session)
        self.applied(worker.expire(), 100)

    def fail_over(self, now_ms):
        self.state = LeaderState(1, self.log.machine, Reads(Work()), Work(), now_ms, now_ms)

    def applied(self, applied, lease_ms):
        for session in applied.effects.doubted:
            self.state.doubts.watch(session, lease_ms)

    def commands(self, lease_ms, stalled_ms=0):
        self.state.check_expiries(lease_ms + stalled_ms, lease_ms)
        return self.state.own_commands(lease_ms + stalled_ms, 0)


@pytest.fixture
def leader():
    return Leader()


def test_doubt_ends_once_after_a_ttl_without_the_leaders_stalls(leader):
    assert leader.commands(100 + TTL_MS - 1, stalled_ms=30_000) == []
    assert leader.commands(100 + TTL_MS, stalled_ms=30_000) == [leader.command]
    assert leader.commands(100 + TTL_MS + 1, stalled_ms=30_000) == []


def test_new_leader_gives_the_worker_its_full_time(leader):
    leader.fail_over(9_000)
    assert [leader.commands(time_ms) for time_ms in (9_000, 9_000 + TTL_MS - 1, 9_000 + TTL_MS)] == [[], [], [leader.command]]


def test_command_that_was_not_proposed_is_repeated(leader):
    leader.state.not_proposed(leader.commands(100 + TTL_MS))
    assert leader.commands(100 + TTL_MS + 1) == [leader.command]


def test_rest_of_many_runs_follows_at_once_also_under_a_new_leader(leader, monkeypatch):
    monkeypatch.setattr("coord_core.machine.lost_runs.runs.RUNS_CHANGED_MAX", 1)
    (command,) = leader.commands(100 + TTL_MS)
    leader.applied(leader.log.apply(command), 100 + TTL_MS)
    assert leader.commands(100 + TTL_MS) == [command]
    leader.fail_over(20_000)
    assert leader.commands(20_000) == [command]


def test_worker_that_is_back_costs_no_further_entry(leader):
    leader.log.open().call(WithdrawRuns("/lost", leader.command.session))
    assert leader.commands(100 + TTL_MS) == []
