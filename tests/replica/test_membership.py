"""Membership changes in replicas: one at a time, durable, and never leaving the cluster without a majority."""

import pytest

from coord_core.errors import LimitExceeded, NodeRemoved, Unavailable, WrongCluster
from coord_core.machine.base import versions
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.messages import Redirect
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.raft.messages import Append, EntryKind, Heartbeat, TimeoutNow
from coord_core.raft.refusals import ProposalBusy
from coord_core.replica import ChangeWaits
from coord_core.replica import membership as membership_module
from coord_core.replica.membership import JOIN_TICKS_MAX
from coord_core.types import LogIndex, NodeId
from tests.replica.harness import TICK_MS, call
from tests.replica.joinable import GrowingCluster, new_node_identity
from tests.replica.nodes import SMALL_SNAPSHOTS
from tests.support.identities import peer_identity

# --- joining ----------------------------------------------------------------------------------------------------------------------


def test_joining_node_is_a_learner_until_it_has_the_log():
    """It must not count in a quorum while it could not vote."""
    nodes = GrowingCluster()
    nodes.load(membership_module.PROMOTION_LAG_MAX + 50)
    leader = nodes.elect()
    nodes.replicas[leader].join(new_node_identity("n4"))
    nodes.wait(lambda: nodes.member("n4") is not None)
    member = nodes.member("n4")
    assert member is not None
    nodes.advance(20 * TICK_MS)
    assert nodes.replicas[leader].status().configuration.learners == (member.node_id,)
    nodes.boot_as(member)
    nodes.wait(lambda: member.node_id in nodes.voters())
    nodes.wait(lambda: nodes.are_in_sync())
    log = nodes.replicas[leader]._raft
    entries = log.entries(log.first_index, LogIndex(log.last_index + 1))
    added_at = next(int(entry.index) for entry in entries if entry.kind == EntryKind.CONFIGURATION)
    assert added_at == member.node_id, "an id is the index of the entry that added it, so it is never used twice"


def test_joining_node_that_only_answers_empty_appends_stays_a_learner():
    """A node with a full disk does that.  The log is short, so the node lacks only a few entries."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    founders = set(nodes.voters())
    nodes.passes = lambda message: message.to in founders or type(message) is not Append or not message.entries
    nodes.replicas[leader].join(new_node_identity("n4"))
    nodes.wait(lambda: nodes.member("n4") is not None)
    member = nodes.member("n4")
    nodes.boot_as(member)
    nodes.advance(40 * TICK_MS)
    assert member.node_id not in nodes.voters()

    nodes.passes = lambda message: True
    nodes.wait(lambda: member.node_id in nodes.voters())


def test_joining_node_installs_a_snapshot_from_before_its_join():
    """That snapshot's configuration lacks the node, but the node needs it to catch up."""
    nodes = GrowingCluster(snapshots=SMALL_SNAPSHOTS)
    nodes.load(100)
    joined = nodes.add_node(new_node_identity("n4"))
    before = nodes.snapshot(nodes.elect()).info.metadata
    assert before.index < joined
    assert joined not in before.configuration.voters
    nodes.wait(lambda: joined in nodes.voters() and nodes.are_in_sync())
    assert nodes.replicas[joined].status().members == nodes.replicas[nodes.elect()].status().members


def test_joining_node_knows_the_members_after_a_restart_on_an_older_snapshot():
    """The members that it learned of when it joined stay valid until the log has newer ones."""
    nodes = GrowingCluster(snapshots=SMALL_SNAPSHOTS)
    nodes.load(100)
    joined = nodes.add_node(new_node_identity("n4"))
    nodes.passes = lambda message: message.to != joined or type(message) is not Append or not has_snapshot()

    def has_snapshot() -> bool:
        return nodes.replicas[joined].status().snapshot_index > 1

    nodes.wait(has_snapshot)
    assert nodes.replicas[joined].status().applied_index < joined
    nodes.crash(joined)
    nodes.start(joined)
    told = {member.name for member in nodes.replicas[joined]._membership.members.values()}
    assert told == {"n1", "n2", "n3", "n4"}
    nodes.passes = lambda message: True
    nodes.wait(lambda: joined in nodes.voters() and nodes.are_in_sync())


def test_older_snapshot_does_not_give_a_joining_node_outdated_addresses():
    """The leader may have moved since that snapshot, and would wait forever for responses that go to its old address."""
    nodes = GrowingCluster(snapshots=SMALL_SNAPSHOTS)
    nodes.load(100)
    leader = nodes.elect()
    known = nodes.replicas[leader].status().members[leader - 1]
    nodes.replicas[leader].join(peer_identity(known.name, known.incarnation, "elsewhere:1", "elsewhere:2", leader))
    joined = nodes.add_node(new_node_identity("n4"))

    def leader_is_elsewhere() -> bool:
        return nodes.replicas[joined]._membership.members[NodeId(leader)].peer_address == "elsewhere:1"

    assert leader_is_elsewhere()
    nodes.passes = lambda message: message.to != joined or type(message) is not Append or not has_snapshot()

    def has_snapshot() -> bool:
        return nodes.replicas[joined].status().snapshot_index > 1

    nodes.wait(has_snapshot)
    assert nodes.replicas[joined].status().applied_index < joined
    assert leader_is_elsewhere()
    nodes.crash(joined)
    nodes.start(joined)
    assert leader_is_elsewhere()


def test_simultaneous_changes_are_made_one_after_the_other():
    """Raft accepts one change at a time, but no client has to retry because of that."""
    nodes = GrowingCluster(5)
    leader = nodes.elect()
    for name in ("n6", "n7", "n8"):
        nodes.replicas[leader].join(new_node_identity(name))
    gone = [node for node in nodes.voters() if node != leader][:2]
    for seq, node in enumerate(gone, start=1):
        nodes.request_change(leader, RemoveMember(NodeId(node)), seq)
    nodes.wait(lambda: all(nodes.member(name) for name in ("n6", "n7", "n8")))
    nodes.wait(lambda: [nodes.outcome(1), nodes.outcome(2)] == [Done(), Done()])
    assert not set(gone) & set(nodes.voters())
    assert nodes.turned_away == []


def test_a_cluster_has_a_bounded_number_of_nodes(monkeypatch: pytest.MonkeyPatch):
    """The leader writes to each of them."""
    monkeypatch.setattr(membership_module, "MEMBERS_MAX", 4)
    nodes = GrowingCluster()
    nodes.add_node(new_node_identity("n4"))
    nodes.wait(lambda: len(nodes.voters()) == 4)
    nodes.replicas[nodes.elect()].join(new_node_identity("n5"))
    nodes.wait(lambda: bool(nodes.turned_away))
    caller, error = nodes.turned_away[0]
    assert caller.name == "n5"
    assert isinstance(error, LimitExceeded)


def test_removed_node_is_not_added_again_by_a_stale_join_request():
    """A node sends its request to all nodes.  A follower must not act on the old request when it leads later."""
    nodes = GrowingCluster()
    leader, other = nodes.elect(), nodes.follower()
    nodes.replicas[other].join(new_node_identity("n4"))
    joined = nodes.add_node(new_node_identity("n4"))
    nodes.wait(lambda: joined in nodes.voters())
    nodes.request_change(leader, RemoveMember(NodeId(joined)))
    nodes.wait(lambda: nodes.outcome() == Done())
    nodes.replicas[leader].transfer_leadership(NodeId(other))
    nodes.wait(lambda: nodes.elect() == other)
    nodes.advance(2_000)
    assert nodes.member("n4") is None


def test_abandoned_join_request_to_a_follower_is_not_granted_later():
    """It would add a learner that never connects."""
    nodes = GrowingCluster()
    leader, other = nodes.elect(), nodes.follower()
    nodes.replicas[other].join(new_node_identity("n4"))
    nodes.advance(JOIN_TICKS_MAX * TICK_MS)
    nodes.replicas[leader].transfer_leadership(NodeId(other))
    nodes.wait(lambda: nodes.elect() == other)
    nodes.advance(2_000)
    assert nodes.member("n4") is None


# --- replacing a node -------------------------------------------------------------------------------------------------------------


def test_failed_node_can_be_replaced_but_a_node_that_still_responds_cannot():
    """Two nodes of one name must not push each other out for ever."""
    nodes = GrowingCluster()
    leader, lost = nodes.elect(), nodes.follower()
    name = f"n{lost}"
    nodes.advance(1_000)
    nodes.replicas[leader].join(new_node_identity(name))
    nodes.wait(lambda: bool(nodes.turned_away))
    assert isinstance(nodes.turned_away[0][1], WrongCluster)
    nodes.replicas[leader].join(new_node_identity(name, replaces=True))
    nodes.wait(lambda: len(nodes.turned_away) == 2)
    assert "still runs, so it is not replaced" in nodes.turned_away[1][1].message
    nodes.crash(lost)
    nodes.advance(1_000)
    joined = nodes.add_node(new_node_identity(name, replaces=True))
    nodes.wait(lambda: joined in nodes.voters())
    assert lost not in nodes.voters()


def test_replacement_with_a_new_name_waits_until_the_lost_node_is_removed():
    """A name follows from the address.  With a fourth voter beside the lost one, the cluster would tolerate no failure."""
    nodes = GrowingCluster()
    leader, lost = nodes.elect(), nodes.follower()
    nodes.crash(lost)
    nodes.advance(1_000)
    nodes.replicas[leader].join(new_node_identity("n4", replaces=True))
    nodes.wait(lambda: bool(nodes.turned_away))
    ((_, error),) = nodes.turned_away
    assert isinstance(error, Unavailable), "the node tries again"
    assert f"coord members remove n{lost}" in error.message
    nodes.request_change(leader, RemoveMember(NodeId(lost)))
    nodes.wait(lambda: lost not in nodes.voters())
    joined = nodes.add_node(new_node_identity("n4", replaces=True))
    nodes.wait(lambda: joined in nodes.voters())
    assert len(nodes.voters()) == 3


def test_node_with_a_leftover_replace_joins_a_cluster_that_has_lost_no_node():
    """As after a restore, or when a Helm release grows."""
    nodes = GrowingCluster()
    nodes.elect()
    joined = nodes.add_node(new_node_identity("n4", replaces=True))
    nodes.wait(lambda: joined in nodes.voters())


def test_replacement_completes_despite_a_leadership_transfer_in_between():
    """Until then both majorities are needed and no other change is possible, so it must not wait for the next command."""
    nodes = GrowingCluster()
    leader, lost = nodes.elect(), nodes.follower()
    other = next(node for node in nodes.voters() if node not in (leader, lost))
    nodes.crash(lost)
    nodes.advance(1_000)
    nodes.passes = lambda message: type(message) is not TimeoutNow
    nodes.replicas[leader].join(new_node_identity(f"n{lost}", replaces=True))
    nodes.turn(leader)
    nodes.replicas[leader].transfer_leadership(NodeId(other))
    nodes.wait(lambda: bool(nodes.replicas[leader].status().configuration.outgoing))
    nodes.wait(lambda: not nodes.replicas[leader].status().configuration.outgoing)
    assert nodes.elect() == leader


def test_sole_voter_leads_at_once_when_restarted_after_a_membership_change():
    """Otherwise its clients would wait for an election timeout, although no other node could lead."""
    nodes = GrowingCluster(1)
    nodes.elect()
    known = nodes.replicas[1].status().members[0]
    nodes.replicas[1].join(peer_identity(known.name, known.incarnation, "elsewhere:1", "elsewhere:2", 1))
    nodes.wait(lambda: nodes.replicas[1].status().members[0].peer_address == "elsewhere:1")
    nodes.load(1)  # One more write puts the commit index of the membership change on the disk.
    nodes.crash(1)
    nodes.start(1)
    nodes.settle()
    assert nodes.replicas[1].status().ready


def test_a_node_that_moved_keeps_its_id():
    """It keeps its vote, and only its address changes."""
    nodes = GrowingCluster()
    moved = nodes.follower()
    known = nodes.replicas[moved].status().members[moved - 1]
    caller = peer_identity(known.name, known.incarnation, "elsewhere:1", "elsewhere:2", moved)
    nodes.replicas[nodes.elect()].join(caller)
    nodes.wait(
        lambda: all(each.status().members[moved - 1].peer_address == "elsewhere:1" for each in nodes.replicas.values()),
    )
    assert nodes.voters() == (1, 2, 3)


def test_stale_address_change_is_dropped_when_the_node_returns_to_its_old_address():
    """A follower that got the first request drops it when the second arrives."""
    nodes = GrowingCluster()
    moved = nodes.follower()
    other = next(node for node in nodes.voters() if node not in (moved, nodes.elect()))
    known = nodes.replicas[moved].status().members[moved - 1]
    for address in ("wrong:1", known.peer_address):
        nodes.replicas[other].join(peer_identity(known.name, known.incarnation, address, known.client_address, moved))
    nodes.replicas[nodes.elect()].transfer_leadership(NodeId(other))
    nodes.wait(lambda: nodes.elect() == other)
    nodes.advance(2_000)
    assert nodes.replicas[other].status().members[moved - 1] == known


# --- removal ----------------------------------------------------------------------------------------------------------------------


def test_last_node_remembers_a_removal_after_a_crash_and_elects_itself():
    """The removed node stops permanently, so the remaining node must not need its vote."""
    nodes = GrowingCluster(2)
    leader, gone = nodes.elect(), nodes.follower()
    nodes.request_change(leader, RemoveMember(NodeId(gone)))
    nodes.wait(lambda: nodes.outcome() == Done())
    nodes.settle()
    nodes.crash(gone)
    nodes.crash(leader)
    nodes.start(leader)
    assert nodes.elect() == leader
    assert nodes.voters() == (leader,)


def test_a_removal_that_leaves_no_majority_is_refused_unless_it_is_forced():
    """The message names the unreachable nodes."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    alive, dead = (node for node in nodes.voters() if node != leader)
    nodes.crash(dead)
    nodes.advance(1_000)
    nodes.request_change(leader, RemoveMember(NodeId(alive)))
    nodes.wait(lambda: nodes.outcome() is not None)
    refusal = nodes.outcome()
    assert isinstance(refusal, Failed)
    assert refusal.code == "Unsafe"
    assert f"no answer from n{dead}" in refusal.message
    nodes.request_change(leader, RemoveMember(NodeId(dead)), 2)
    nodes.wait(lambda: nodes.outcome(2) == Done())
    nodes.request_change(leader, RemoveMember(NodeId(alive)), 3)
    nodes.wait(lambda: nodes.outcome(3) == Done())


def test_new_leader_waits_for_its_peers_responses_before_it_decides_whether_a_removal_is_safe():
    """Right after an election, it has no responses from the other nodes."""
    nodes = GrowingCluster()
    first = nodes.elect()
    nodes.crash(first)
    second = nodes.elect()
    nodes.start(first)
    heard = [each.node_id for each in nodes.replicas[second]._raft.progress() if each.is_active]
    nodes.request_change(second, RemoveMember(NodeId(second)))
    nodes.wait(lambda: nodes.outcome() is not None)
    assert first not in heard
    assert isinstance(nodes.outcome(), Redirect), "it handed over, which it does only where the removal is safe"


def test_removal_safety_check_ignores_peer_responses_from_before_the_leader_stalled():
    """A node may have died during the stall."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    alive, dead = (node for node in nodes.voters() if node != leader)
    nodes.advance(1_000)
    nodes.now_ms += 250
    nodes.turn(leader)
    nodes.crash(dead)
    nodes.request_change(leader, RemoveMember(NodeId(alive)))
    nodes.turn(leader)
    assert nodes.outcome() is None
    nodes.wait(lambda: nodes.outcome() is not None)
    refusal = nodes.outcome()
    assert isinstance(refusal, Failed)
    assert refusal.code == "Unsafe"


class StallingCluster(GrowingCluster):
    """From `start_stalls` on, all nodes stall after every few ticks."""

    _stall_ms = _every = _ticks = 0

    def start_stalls(self, stall_ms: int, every_ticks: int) -> None:
        self._stall_ms, self._every = stall_ms, every_ticks
        self.advance(1_000)

    def advance(self, ms: int, *, nodes: tuple[int, ...] = ()) -> None:
        for _ in range(ms // TICK_MS):
            self._ticks += 1
            if self._every and not self._ticks % self._every:
                self.now_ms += self._stall_ms
            super().advance(TICK_MS, nodes=nodes)


STALLS = pytest.mark.parametrize(("stall_ms", "every_ticks"), [(130, 7), (60, 1), (400, 3)])


@STALLS
def test_leader_that_stalls_again_and_again_replaces_a_lost_node_but_not_one_that_runs(stall_ms: int, every_ticks: int):
    nodes = StallingCluster()
    leader, lost = nodes.elect(), nodes.follower()
    nodes.start_stalls(stall_ms, every_ticks)
    caller = new_node_identity(f"n{lost}", replaces=True)
    nodes.replicas[leader].join(caller)
    nodes.wait(lambda: bool(nodes.turned_away))
    assert "still runs" in nodes.turned_away[0][1].message
    assert nodes.facts_of(ChangeWaits) == [ChangeWaits("admit", caller.name)]
    nodes.crash(lost)
    nodes.advance(1_000)
    joined = nodes.add_node(caller)
    nodes.wait(lambda: joined in nodes.voters())
    assert lost not in nodes.voters()


@STALLS
def test_leader_that_stalls_again_and_again_removes_a_node_only_if_that_is_safe(stall_ms: int, every_ticks: int):
    nodes = StallingCluster()
    leader = nodes.elect()
    alive, dead = (node for node in nodes.voters() if node != leader)
    nodes.start_stalls(stall_ms, every_ticks)
    nodes.crash(dead)
    nodes.request_change(leader, RemoveMember(NodeId(alive)))
    nodes.wait(lambda: nodes.outcome() is not None)
    assert nodes.outcome().code == "Unsafe"
    assert nodes.facts_of(ChangeWaits) == [ChangeWaits("remove", f"n{alive}")]
    nodes.request_change(leader, RemoveMember(NodeId(dead)), 2)
    nodes.wait(lambda: nodes.outcome(2) == Done())


def test_long_stall_restarts_the_wait_of_a_removal():
    nodes = GrowingCluster()
    leader = nodes.elect()
    alive, dead = (node for node in nodes.voters() if node != leader)
    nodes.now_ms += 250
    nodes.request_change(leader, RemoveMember(NodeId(alive)))
    nodes.advance((2 * nodes.replicas[leader]._raft.election_timeout_ticks - 1) * TICK_MS)
    assert nodes.outcome() is None
    nodes.crash(dead)
    nodes.now_ms += 60_000
    nodes.wait(lambda: nodes.outcome() is not None)
    assert nodes.outcome().code == "Unsafe"


def test_leader_to_be_removed_hands_over_and_its_successor_removes_it():
    """No node leads a cluster to which it does not belong.  The client repeats its request at the successor."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    nodes.advance(1_000)
    nodes.request_change(leader, RemoveMember(NodeId(leader)))
    nodes.wait(lambda: nodes.outcome() is not None)
    assert isinstance(nodes.outcome(), Redirect)
    successor = nodes.elect()
    assert successor != leader
    nodes.request_change(successor, RemoveMember(NodeId(leader)), 2)
    nodes.wait(lambda: nodes.outcome(2) == Done())
    assert leader not in nodes.voters()


def test_removed_node_that_returns_at_a_new_address_is_refused_and_not_added_again():
    """It was down during its removal, and first reports its new address.  As a new member, it would never connect."""
    nodes = GrowingCluster()
    leader, gone = nodes.elect(), nodes.follower()
    known = nodes.replicas[gone].status().members[gone - 1]
    nodes.crash(gone)
    nodes.request_change(leader, RemoveMember(NodeId(gone)))
    nodes.wait(lambda: nodes.outcome() == Done())
    caller = peer_identity(known.name, known.incarnation, "elsewhere:1", "elsewhere:2", gone)
    nodes.replicas[leader].join(caller)
    nodes.wait(lambda: bool(nodes.turned_away) or nodes.member(known.name) is not None)
    assert nodes.member(known.name) is None
    assert isinstance(nodes.turned_away[0][1], NodeRemoved)


# --- leadership -----------------------------------------------------------------------------------------------------------------


def test_commands_wait_while_leadership_is_handed_over():
    """They are redirected to the successor and applied once.  No client gets a Busy error."""
    nodes = GrowingCluster()
    leader, successor = nodes.elect(), nodes.follower()
    session = nodes.session(leader)
    nodes.passes = lambda message: type(message) is not TimeoutNow
    nodes.replicas[leader].transfer_leadership(NodeId(successor))
    nodes.submit(leader, 50, 1, call(session, 500, ValueSet("/during", b"x"), low_water=499))
    nodes.settle()
    assert (50, 1) not in nodes.answers
    assert not nodes.replicas[leader].has_work(), "a driver would turn in circles"
    nodes.wait(lambda: (50, 1) in nodes.answers)
    assert isinstance(nodes.result(50, 1), ValueWritten), "the other did not take over, and this one led on"

    nodes.passes = lambda message: True
    nodes.replicas[leader].transfer_leadership(NodeId(successor))
    nodes.submit(leader, 50, 2, call(session, 501, ValueSet("/during", b"y"), low_water=500))
    nodes.wait(lambda: (50, 2) in nodes.answers)
    assert isinstance(nodes.answers[50, 2], Redirect)
    assert nodes.elect() == successor


def test_transfer_that_times_out_returns_an_error():
    """The error comes after an election timeout, and the leader keeps leading."""
    nodes = GrowingCluster()
    leader, other = nodes.elect(), nodes.follower()
    nodes.passes = lambda message: type(message) is not TimeoutNow
    nodes.request_change(leader, TransferLeadership(NodeId(other)))
    nodes.wait(lambda: nodes.outcome() is not None)
    refusal = nodes.outcome()
    assert isinstance(refusal, Failed)
    assert refusal.code == "Unavailable"
    assert nodes.elect() == leader


def test_leadership_transfer_reaches_its_target_and_a_repeat_succeeds():
    """A node that does not lead redirects the request."""
    nodes = GrowingCluster()
    leader, other = nodes.elect(), nodes.follower()
    nodes.request_change(other, TransferLeadership(NodeId(other)))
    nodes.settle()
    assert isinstance(nodes.outcome(), Redirect)
    nodes.request_change(leader, TransferLeadership(NodeId(other)), 2)
    nodes.wait(lambda: nodes.outcome(2) is not None)
    nodes.wait(lambda: nodes.elect() == other)
    nodes.request_change(other, TransferLeadership(NodeId(other)), 3)
    nodes.wait(lambda: nodes.outcome(3) == Done())
    nodes.request_change(other, TransferLeadership(NodeId(99)), 4)
    nodes.wait(lambda: nodes.outcome(4) is not None)
    refusal = nodes.outcome(4)
    assert isinstance(refusal, Failed)
    assert refusal.code == "InvalidRequest"


def test_waiting_membership_requests_are_bounded(monkeypatch: pytest.MonkeyPatch):
    """One more is refused with Busy.  The waiting ones are redirected when the leader is deposed."""
    monkeypatch.setattr(membership_module, "WAITING_MAX", 2)
    nodes = GrowingCluster()
    leader = nodes.elect()
    nodes.passes = lambda message: type(message) is Heartbeat
    for seq, node in enumerate((node for node in (*nodes.voters(), 77) if node != leader), start=1):
        nodes.request_change(leader, RemoveMember(NodeId(node), force=True), seq)
    nodes.turn(leader)
    refusal = nodes.outcome(3)
    assert isinstance(refusal, Failed)
    assert refusal.code == "Busy"
    nodes.cut.add(leader)
    nodes.wait(lambda: nodes.outcome(1) is not None and nodes.outcome(2) is not None)
    assert isinstance(nodes.outcome(1), Redirect)
    assert isinstance(nodes.outcome(2), Redirect)


# --- releases -------------------------------------------------------------------------------------------------------------------


def test_state_machine_version_rises_when_the_last_member_supports_it(monkeypatch: pytest.MonkeyPatch):
    """A rolling upgrade: until then the new releases behave as the old one does."""
    monkeypatch.setattr(versions, "VERSION_MAX", 2)
    nodes = GrowingCluster()

    def announce_version_two(node: int) -> None:
        known = nodes.replicas[node].status().members[node - 1]
        caller = peer_identity(known.name, known.incarnation, known.peer_address, known.client_address, node, machine_version=2)
        nodes.replicas[nodes.elect()].join(caller)

    announce_version_two(1)
    announce_version_two(2)
    nodes.wait(lambda: sum(member.machine_version == 2 for member in nodes.replicas[3].status().members) == 2)
    nodes.advance(1_000)
    assert {each.machine.version for each in nodes.replicas.values()} == {1}
    announce_version_two(3)
    nodes.wait(lambda: {each.machine.version for each in nodes.replicas.values()} == {2})
    nodes.replicas[nodes.elect()].join(new_node_identity("old", known_version=1))
    nodes.wait(lambda: bool(nodes.turned_away))
    assert "start a newer release" in nodes.turned_away[0][1].message


def test_node_without_support_for_a_proposed_version_cannot_join(monkeypatch: pytest.MonkeyPatch):
    """The version precedes its join in the log.  It would stop at that entry, and as a member block every later version."""
    monkeypatch.setattr(versions, "VERSION_MAX", 2)
    nodes = GrowingCluster()
    leader = nodes.elect()
    nodes.advance(1_000)
    for node in (1, 2, 3):
        known = nodes.replicas[node].status().members[node - 1]
        caller = peer_identity(known.name, known.incarnation, known.peer_address, known.client_address, node, machine_version=2)
        nodes.replicas[leader].join(caller)
    replica = nodes.replicas[leader]
    for _ in range(100):
        nodes.turn(leader)
        if sum(member.machine_version == 2 for member in replica.status().members) == 3:
            break
        nodes.settle(1)
    nodes.turn(leader)
    assert replica.machine.version == 1
    nodes.replicas[leader].join(new_node_identity("old", known_version=1))
    nodes.wait(lambda: {each.machine.version for each in nodes.replicas.values()} == {2})
    nodes.wait(lambda: bool(nodes.turned_away) or nodes.member("old") is not None)
    assert nodes.member("old") is None
    assert "start a newer release" in nodes.turned_away[0][1].message


def test_join_request_gets_a_retryable_error_while_the_log_is_full(monkeypatch: pytest.MonkeyPatch):
    """The node must recognize the error: a Raft error would make it stop retrying."""
    nodes = GrowingCluster()
    leader = nodes.elect()
    nodes.advance(60 * TICK_MS)

    def refuse(*_: object) -> LogIndex:
        raise ProposalBusy("too much waits to be committed")

    monkeypatch.setattr(nodes.replicas[leader]._raft, "propose_membership", refuse)
    nodes.replicas[leader].join(new_node_identity("n4"))
    nodes.wait(lambda: bool(nodes.turned_away))
    assert [type(error) for _, error in nodes.turned_away] == [Unavailable]
