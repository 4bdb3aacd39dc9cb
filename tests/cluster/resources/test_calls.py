"""Calls between members on three real nodes, while members and leaders are killed before the result arrives."""

import os
import signal
import threading
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core import NotFound, OutcomeUnknown, RemoteError
from tests.cluster.participants import LONG_TTL_S, SHORT_TTL_S, Participant
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")

ROOT = Path(__file__).parents[3]


def start_callee(nodes: Nodes, ttl_s: float = LONG_TTL_S) -> Participant:
    """Start a member of the group that can be called."""
    return Participant(nodes, "/g", program="callee", ttl_s=ttl_s)


def ran(callee: Participant) -> list[int]:
    return [line["number"] for line in callee.events("ran")]


class Call(threading.Thread):
    """A call that runs in a background thread."""

    def __init__(self, remote: coord_core.RemoteMember, *args: Any, **options: Any) -> None:
        super().__init__(daemon=True)
        self._remote, self._args, self._options = remote, args, options
        self.outcome: Any = None
        self.start()

    def run(self) -> None:
        try:
            self.outcome = self._remote.execute(*self._args, **self._options)
        except coord_core.CoordError as error:
            self.outcome = error

    def wait(self) -> Any:
        self.join(TIMEOUT_S)
        return self.outcome


@pytest.mark.more
def test_call_runs_once_even_if_the_leader_dies_meanwhile(nodes: Nodes):
    """Results and exceptions are returned, across any number of failovers."""
    callee, other = start_callee(nodes), start_callee(nodes)
    killed: list[str] = []
    with nodes.connect() as client:
        remote = client.group("/g").member(callee.ready["member"])
        for number in range(2):
            call = Call(remote, "run", number, 2.0)
            until(lambda: len(ran(callee)) > len(killed), "the call having begun")
            killed.append(nodes.wait_leader())
            nodes.kill(killed[-1])
            assert call.wait() == [number, callee.pid]
            nodes.start(killed[-1])
        with pytest.raises(RemoteError, match="ValueError: as it should"):
            remote.execute("fail")
        assert ran(callee) == [0, 1]
        assert ran(other) == []


@pytest.mark.slow
def test_scheduled_call_runs_after_all_nodes_were_killed(nodes: Nodes):
    callee = start_callee(nodes, 60)
    with nodes.connect(ttl="60s") as client:
        work = client.group("/g").member(callee.ready["member"]).schedule(3, "run", 7, 0)
        nodes.kill(*nodes.names)
        for name in nodes.names:
            nodes.start(name)
        assert work.result(TIMEOUT_S) == [7, callee.pid]
        assert ran(callee) == [7]


@pytest.mark.slow
def test_caller_of_a_killed_member_learns_whether_the_call_had_started(nodes: Nodes):
    begun, not_begun, heir = (start_callee(nodes, ttl_s) for ttl_s in (SHORT_TTL_S, SHORT_TTL_S, LONG_TTL_S))
    with nodes.connect() as client:
        group = client.group("/g")
        first = Call(group.member(begun.ready["member"]), "run", 1, 60.0)
        until(lambda: ran(begun) == [1], "the call having begun")
        again = Call(group.member(begun.ready["member"]), "run", 2, 0, retry=True)
        os.kill(not_begun.pid, signal.SIGSTOP)
        second = Call(group.member(not_begun.ready["member"]), "run", 3, 0)
        os.kill(begun.pid, signal.SIGKILL)
        os.kill(not_begun.pid, signal.SIGKILL)
        assert isinstance(first.wait(), OutcomeUnknown)
        assert isinstance(second.wait(), NotFound)
        assert again.wait() == [2, heir.pid]
        assert ran(heir) == [2]
