"""A node that applies its stored log again reports no event a second time, and still reports new ones."""

import random

import pytest

from coord_core.protocol.administration import RemoveMember
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.locks import LockAcquire, LockBreak, LockBroken
from coord_core.raft.messages import AppendReply
from coord_core.replica import MemberChanged, SessionsEnded, VersionRaised
from coord_core.replica.entry_format import timestamp_prefix
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, call
from tests.replica.joinable import FEW_SNAPSHOTS, GrowingCluster, new_node_identity
from tests.replica.nodes import SMALL_SNAPSHOTS

#: The facts that come from applying an entry.
EVENTS = LockBroken | MemberChanged | SessionsEnded | VersionRaised


def events(nodes):
    return [(node, fact) for node, fact in nodes.facts if isinstance(fact, EVENTS)]


def restart(nodes, *restarted):
    for node in restarted:
        nodes.crash(node)
        nodes.start(node)


def raise_version(nodes, version=2):
    nodes.replicas[nodes.elect()]._raft.propose([timestamp_prefix(0) + encode_command(SetMachineVersion(version))])
    nodes.settle()


def break_lock(nodes):
    leader = nodes.elect()
    session = nodes.session(leader)
    granted = nodes.ask(leader, session, LockAcquire("/l", 0, OWNER))
    nodes.ask(leader, session, LockBreak("/l", granted.token, "it hangs", OWNER))


@pytest.mark.parametrize("later_writes", [0, 3])
@pytest.mark.parametrize(("count", "restarted"), [(1, [1]), (3, [1]), (3, [2]), (3, [1, 2, 3])])
def test_restarted_node_does_not_report_an_old_upgrade(count, restarted, later_writes):
    """Without later writes, the stored commit index would normally be below the upgrade's entry."""
    nodes = GrowingCluster(count)
    raise_version(nodes)
    nodes.load(later_writes)
    assert len(nodes.facts_of(VersionRaised)) == count
    restart(nodes, *restarted)
    nodes.advance(3_000)
    assert nodes.are_in_sync()
    assert len(nodes.facts_of(VersionRaised)) == count


def test_node_reports_an_upgrade_that_it_has_missed():
    """Only now does its data become unusable for the earlier release."""
    nodes = GrowingCluster()
    away = nodes.follower()
    nodes.crash(away)
    raise_version(nodes)
    nodes.load(3)
    nodes.start(away)
    nodes.wait(nodes.are_in_sync)
    assert len(nodes.facts_of(VersionRaised, away)) == 1


def test_node_reports_an_upgrade_that_it_had_stored_but_not_applied():
    nodes = GrowingCluster()
    nodes.passes = lambda message: not isinstance(message, AppendReply)
    raise_version(nodes)
    assert not nodes.facts_of(VersionRaised)
    restart(nodes, 1, 2, 3)
    nodes.passes = lambda message: True
    nodes.advance(3_000)
    assert sorted(node for node, _ in events(nodes)) == [1, 2, 3]


def test_break_of_a_lock_is_reported_if_its_leader_fails_before_it_applies_the_entry():
    """The next leader applies the entry before it is ready, and reports the break when the client repeats its request."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    session = nodes.open(leader, ttl_ms=60_000)
    nodes.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    nodes.settle()
    request = call(session, 2, LockBreak("/l", nodes.result(1, 2).token, "it hangs", OWNER))
    nodes.passes = lambda message: not isinstance(message, AppendReply)
    nodes.submit(leader, 1, 3, request)
    nodes.settle()
    nodes.crash(leader)
    nodes.passes = lambda message: True
    nodes.submit(nodes.elect(), 2, 1, request)
    nodes.settle()
    assert len(nodes.facts_of(LockBroken)) == 1


@pytest.mark.quick(4, more=20)
@pytest.mark.parametrize("seed", range(100))
def test_each_event_is_reported_once_through_restarts(seed):
    """Each event comes as soon as there is a leader, when other nodes may still apply their stored logs."""
    rng = random.Random(seed)
    nodes = GrowingCluster(rng.choice([1, 3]), rng.choice([FEW_SNAPSHOTS, SMALL_SNAPSHOTS]))
    founders = list(nodes.replicas)
    kinds = ["upgrade", "break", "expiry", "members"]
    rng.shuffle(kinds)
    for kind in kinds:
        if kind == "upgrade":
            raise_version(nodes)
        elif kind == "break":
            break_lock(nodes)
        elif kind == "expiry":
            nodes.open(nodes.elect(), ttl_ms=1_000)
        else:
            new = nodes.add_node(new_node_identity("new", machine_version=2))
            nodes.wait(lambda new=new: new in nodes.voters())
            nodes.request_change(nodes.elect(), RemoveMember(new))
            nodes.wait(lambda: nodes.member("new") is None)
            nodes.crash(new)
        nodes.advance(2_000)
        restart(nodes, *rng.sample(founders, rng.randint(1, len(founders))))
    nodes.advance(3_000)
    reported = [(node, fact) for node, fact in events(nodes) if node in founders]
    assert len({(node, repr(fact)) for node, fact in reported}) == len(reported)
    assert sorted(node for node, fact in reported if isinstance(fact, VersionRaised)) == founders
    assert len(nodes.facts_of(LockBroken)) == 1
    assert [fact.how for fact in nodes.facts_of(MemberChanged)] == ["joined", "removed"]
    assert nodes.facts_of(SessionsEnded)
