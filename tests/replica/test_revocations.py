"""The leader renews no lease of a process with an unacknowledged revocation, and ends the wait with its last lease."""

import pytest

from coord_core.protocol.commands import CloseSession
from coord_core.protocol.elections import ElectionTransfer
from coord_core.protocol.locks import LockBreak
from coord_core.protocol.messages import ATTACHED, CLIENT_FRAME_BYTES_MAX, KeptAlive
from coord_core.protocol.revocations import EndRevocation
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.pending_requests import Origin
from coord_core.replica.reads import Reads, Renewal
from coord_core.replica.work import Work
from coord_core.wire.codec import encode
from tests.machine.driver import OWNER, Log

TTL_MS = 10_000


class Leader:
    """A leader with a session that holds a lock and leads an election.  Times are lease times."""

    def __init__(self):
        self.log = log = Log()
        self.keeper, self.operator = log.open(TTL_MS), log.open(24 * 3600 * 1000)
        self.fail_over(0)

    def fail_over(self, now_ms):
        self.state = LeaderState(1, self.log.machine, Reads(Work()), Work(), now_ms, now_ms)

    def take(self, kind, holder, now_ms, path=None, waits=True):
        """Let the holder acquire a lock or a leadership, and revoke it."""
        path = path or f"/{kind}"
        if kind == "lock":
            operation = LockBreak(path, holder.hold(path), "it hangs" * 64, OWNER, waits)
        else:
            operation = ElectionTransfer(path, holder.enter(path).epoch, 0, force=not waits)
            self.operator.enter(path)
        for session in self.operator.call(operation).effects.revoked:
            self.state.revoked(session, now_ms)
        return self.log.index

    def keep_alive(self, now_ms, acknowledged=0, process=None):
        sender, generation = process or self.keeper, ATTACHED if process else 1
        renewal = Renewal(Origin(1, 1), sender.session, generation, attachment=sender.attachment, acknowledged=acknowledged)
        return self.state.renew(renewal, now_ms)

    def ended(self, now_ms):
        self.state.check_expiries(now_ms, now_ms)
        return [command.index for command in self.state.own_commands(now_ms, 0) if isinstance(command, EndRevocation)]


each_kind = pytest.mark.parametrize("kind", ["lock", "election"])


@each_kind
def test_lease_is_renewed_only_after_the_client_acknowledges_the_revocation(kind):
    leader = Leader()
    index = leader.take(kind, leader.keeper, 100)
    for now_ms in (200, 300):  # The revocation is repeated in each response, because the first response may be lost.
        answer = leader.keep_alive(now_ms)
        assert (answer.ttl_ms, [each.index for each in answer.revocations]) == (0, [index])
    assert leader.keep_alive(400, index) == KeptAlive(1, TTL_MS)


@each_kind
def test_revocation_completes_when_the_last_lease_granted_before_it_ends(kind):
    """Not a TTL after the entry's timestamp, and not with a later lease."""
    leader = Leader()
    leader.keep_alive(3_000)
    index = leader.take(kind, leader.keeper, 5_000)
    leader.keep_alive(6_000, index)
    assert leader.ended(3_000 + TTL_MS - 1) == []
    assert leader.ended(3_000 + TTL_MS) == [index]
    assert leader.ended(3_000 + TTL_MS + 1) == []
    leader.state.not_proposed([EndRevocation(leader.keeper.session, index)])
    assert leader.ended(3_000 + TTL_MS + 2) == [index]


@each_kind
def test_pending_revocation_starts_over_after_a_failover(kind):
    leader = Leader()
    index = leader.take(kind, leader.keeper, 100)
    leader.fail_over(9_000)
    assert leader.keep_alive(9_100).ttl_ms == 0
    assert leader.keep_alive(9_200, index).ttl_ms == TTL_MS
    assert (leader.ended(9_000 + TTL_MS - 1), leader.ended(9_000 + TTL_MS)) == ([], [index])


@each_kind
def test_session_gets_no_lease_until_its_attached_process_has_acknowledged_the_revocation(kind):
    """That process relies on the lease of the process that keeps the session alive."""
    leader = Leader()
    child = leader.keeper.attach()
    index = leader.take(kind, child, 100)
    assert leader.keep_alive(200, index) == KeptAlive(1, 0)
    assert [each.index for each in leader.keep_alive(300, process=child).revocations] == [index]
    assert leader.keep_alive(400, index, child) == KeptAlive(1, 0)
    assert leader.keep_alive(500) == KeptAlive(1, TTL_MS)


@each_kind
def test_revocation_that_does_not_wait_for_the_holder_does_not_block_lease_renewal(kind):
    leader = Leader()
    index = leader.take(kind, leader.keeper, 100, waits=False)
    answer = leader.keep_alive(200)
    assert (answer.ttl_ms, [each.index for each in answer.revocations]) == (TTL_MS, [index])


def test_many_revocations_are_split_over_several_keep_alive_responses():
    leader = Leader()
    leader.log.check_every = 1_000
    indexes = [leader.take("lock", leader.keeper, 100, f"/{number}".ljust(512, "x")) for number in range(250)]
    got = []
    while not (answer := leader.keep_alive(200, max(got, default=0))).ttl_ms:
        assert len(encode(answer)) < CLIENT_FRAME_BYTES_MAX // 2
        got += [each.index for each in answer.revocations]
    assert got == indexes


def test_new_leader_knows_that_an_operator_is_ending_a_session():
    leader = Leader()
    child = leader.keeper.attach()
    leader.log.apply(CloseSession(leader.keeper.session, gently=True))
    leader.fail_over(100)
    assert [leader.keep_alive(200, process=each).result.details["by"] for each in (None, child)] == ["operator"] * 2


def test_keep_alive_of_a_process_that_was_removed_from_its_session_gets_an_error():
    leader = Leader()
    child = leader.keeper.attach()
    child.close_attachment()
    assert leader.keep_alive(200, process=child).result.code == "AttachmentClosed"
