"""Detached sessions on three real nodes: a lock stays held while processes and leaders die, stop and are replaced."""

import signal
from pathlib import Path

import pytest

import coord_core
from tests.cluster.participants import LONG_TTL_S, SHORT_TTL_S, Participant
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")

ROOT = Path(__file__).parents[3]


def start_actor(nodes: Nodes, attempt: int = 1, *, ttl_s: float = LONG_TTL_S, name: str = "/etl/load") -> Participant:
    """Start one process of one attempt."""
    return Participant(nodes, name, str(attempt), "/l", program="actor", ttl_s=ttl_s)


def wait_for_grant(actor: Participant) -> int:
    """Wait until the process has the lock, and return its fencing token."""
    token: int = actor.wait("holds")["token"]
    return token


def holder(client: coord_core.Client) -> int | None:
    found = client.lock("/l").holder()
    return None if found is None else found.token


@pytest.mark.more
def test_lock_stays_held_while_its_processes_and_the_leader_die(nodes: Nodes):
    """The session is resumed after a hand-off and a failover, and again after a kill.  The fencing token never changes."""
    first = start_actor(nodes, ttl_s=60)
    token = wait_for_grant(first)
    first.send_line("hand-off 120")
    first.wait("done")
    nodes.kill(nodes.wait_leader())
    nodes.wait_leader()
    second = start_actor(nodes, ttl_s=60)
    assert wait_for_grant(second) == token
    second.signal(signal.SIGKILL)
    third = start_actor(nodes, ttl_s=60)
    assert wait_for_grant(third) == token
    with nodes.connect() as client:
        assert holder(client) == token
        third.send_line("release")
        third.wait("done")
        assert holder(client) is None


@pytest.mark.more
def test_replaced_process_cannot_release_the_lock_after_it_resumes(nodes: Nodes):
    """Like a triggerer that is restarted while the old one hangs: the old one's cleanup is not applied."""
    stalled = start_actor(nodes, ttl_s=30)
    token = wait_for_grant(stalled)
    stalled.signal(signal.SIGSTOP)
    replacement = start_actor(nodes, ttl_s=30)
    assert wait_for_grant(replacement) == token
    stalled.send_line("release")
    stalled.signal(signal.SIGCONT)
    # The outcome is unknown if the leader has changed meanwhile and the request is sent again.
    assert stalled.wait("refused")["code"] in ("Superseded", "LockLost", "OutcomeUnknown")
    stalled.wait("lost")
    replacement.send_line("check")
    replacement.wait("done")
    with nodes.connect() as client:
        assert holder(client) == token


@pytest.mark.slow
def test_later_attempt_gets_the_lock_only_after_the_earlier_lease_ends(nodes: Nodes):
    """The earlier attempt is notified but does not react.

    When its lease ends, the later one gets the lock before older waiters.
    """
    first = start_actor(nodes, attempt=1, ttl_s=SHORT_TTL_S)
    token = wait_for_grant(first)
    with nodes.connect() as client:
        stranger = start_actor(nodes, name="/other")
        until(lambda: len(client.lock("/l").waiters()) == 1, "the stranger waiting")
        second = start_actor(nodes, attempt=2)
        granted = second.wait("holds")
        assert granted["token"] > token
        first.wait("lost")
        assert first.wait("believed")["until"] < granted["at"]
        assert stranger.events("holds") == []
        assert start_actor(nodes, attempt=1).wait("refused")["code"] == "Superseded"
        second.send_line("release")
        assert wait_for_grant(stranger) > granted["token"]


@pytest.mark.more
def test_handed_off_session_expires_if_no_process_resumes_it(nodes: Nodes):
    """Cluster time advances without traffic, and across a change of leader."""
    worker = start_actor(nodes)
    wait_for_grant(worker)
    with nodes.connect() as client:
        worker.send_line("hand-off 2")
        worker.wait("done")
        nodes.kill(nodes.wait_leader())
        nodes.wait_leader()
        assert client.lock("/l").acquire(timeout=TIMEOUT_S) is not None
