"""A round serves only requests that arrived before it started, in order, and only when its index is applied."""

import random

import pytest

from coord_core.protocol.locks import LockList
from coord_core.protocol.messages import Ask, KeepAlive, Told
from coord_core.protocol.values import ValueGet, ValueSet
from coord_core.raft.config import RaftConfig
from coord_core.raft.outbox import Persist
from coord_core.replica import Effects, Replica, ReplicaConfig
from coord_core.replica import reads as reads_module
from coord_core.replica.pending_requests import Origin
from coord_core.replica.reads import ExpiryCheck, QueryRead, Reads, Renewal, WaitingRead
from coord_core.replica.work import Work
from coord_core.types import LogIndex, NodeId, SessionId
from tests.replica.harness import TICK_MS, Driver, call, restored

FIRST, SECOND = QueryRead(Origin(1, 1), ValueGet("/a")), Renewal(Origin(1, 2), SessionId(5), 1)


def test_read_that_arrives_during_a_read_index_round_waits_for_the_next_round():
    """It might depend on something that was committed by another leader after this round started."""
    reads = Reads(Work())
    reads.add(FIRST)
    number = reads.begin()
    assert number is not None
    reads.add(SECOND)
    assert reads.begin() is None
    reads.confirm(number, LogIndex(3))
    assert reads.take(LogIndex(3)) == [FIRST]
    assert reads.begin() == number + 1


def test_confirmed_reads_wait_until_their_read_index_is_applied():
    reads = Reads(Work())
    reads.add(FIRST)
    number = reads.begin()
    assert number is not None
    reads.confirm(number, LogIndex(7))
    assert reads.take(LogIndex(6)) == []
    assert reads.take(LogIndex(7)) == [FIRST]


def test_confirmation_of_an_old_read_index_round_does_not_confirm_the_next():
    reads = Reads(Work())
    reads.add(FIRST)
    old = reads.begin()
    assert old is not None
    reads.drain()
    reads.add(SECOND)
    reads.begin()
    reads.confirm(old, LogIndex(1))
    assert reads.take(LogIndex(9)) == []


def test_expiry_check_does_not_overtake_an_earlier_keep_alive():
    reads = Reads(Work())
    check = ExpiryCheck(SessionId(5), 1_000)
    reads.add(SECOND)
    reads.add(check)
    number = reads.begin()
    assert number is not None
    reads.confirm(number, LogIndex(1))
    assert reads.take(LogIndex(1)) == [SECOND, check]


def test_confirmed_reads_are_served_over_several_loop_iterations_before_the_next_round_starts(monkeypatch):
    """Sixty thousand keep-alives would delay votes and heartbeats."""
    monkeypatch.setattr(reads_module, "SERVED_PER_TURN", 3)
    reads = Reads(work := Work())
    keep_alives = [Renewal(Origin(1, seq), SessionId(5), 1) for seq in range(4)]
    items: list[WaitingRead] = [*keep_alives, FIRST]
    for item in items:
        reads.add(item)
    number = reads.begin()
    assert number is not None
    reads.confirm(number, LogIndex(1))
    reads.add(SECOND)
    assert work.take(Reads)
    assert reads.take(LogIndex(1)) == keep_alives[:3]
    assert reads.begin() is None
    assert work.take(Reads)
    assert reads.take(LogIndex(1)) == [keep_alives[3], FIRST]
    assert work.take(Reads), "the next round can begin"
    assert reads.begin() == number + 1
    assert reads.take(LogIndex(1)) == []
    assert Reads not in work, "until a majority has answered"


def test_a_turn_answers_only_four_listings():
    """Each may search thousands of names, even if its answer is small."""
    queries, answered = Reads(work := Work()).queries, []
    for seq in range(5):
        queries.add(QueryRead(Origin(1, seq), LockList()))
    queries.serve(lambda item: answered.append(item.origin.seq) or [])
    assert answered == [0, 1, 2, 3]
    assert work.take(Reads)


def test_drain_returns_each_waiting_read_once():
    reads = Reads(Work())
    reads.add(FIRST)
    reads.begin()
    reads.add(SECOND)
    assert reads.drain() == [FIRST, SECOND]
    assert len(reads) == 0


def test_keep_alives_are_batched_into_one_read_index_round_but_queries_are_not_delayed():
    """On a shared storage, each round is a write."""
    reads = Reads(work := Work())

    def wants_round() -> bool:
        """Whether the turn after the next one starts a round, without a tick."""
        work.take(Reads)
        assert reads.take(LogIndex(1)) == []
        return Reads in work

    def serve(number: int | None) -> list[WaitingRead]:
        assert number is not None
        reads.confirm(number, LogIndex(1))
        return reads.take(LogIndex(1))

    reads.add(SECOND, can_wait=True)
    assert not wants_round()
    assert serve(reads.begin(1_000)) == [SECOND]
    reads.add(SECOND, can_wait=True)
    assert reads.begin(1_200) is None
    assert serve(reads.begin(1_250)) == [SECOND]
    reads.add(SECOND, can_wait=True)
    reads.add(FIRST)
    assert wants_round()
    assert serve(reads.begin(1_251)) == [SECOND, FIRST]
    assert not wants_round()


@pytest.mark.parametrize(
    ("ttl_ms", "shared", "most"), [(15_000, True, 4), (15_000, False, 0), (1_000, True, 21)], ids=["long", "own disk", "short"]
)
def test_keep_alives_cost_a_shared_storage_four_writes_a_second(ttl_ms: int, shared: bool, most: int):
    """Every keep-alive is answered within a tenth of its lease."""
    driver = Driver()
    config = ReplicaConfig(RaftConfig(NodeId(1), reads_rest_on_disk=shared), tick_ms=TICK_MS)
    owner = driver.replicas[1] = Replica(config, restored(1, 1), rng=random.Random(1), now_ms=0)
    driver.elect()
    session = driver.open(1, ttl_ms)
    writes: list[Persist] = []
    turn = owner.turn

    def counted(now_ms: int) -> Effects:
        effects = turn(now_ms)
        writes.extend([effects.persist] if effects.persist is not None else [])
        return effects

    owner.turn = counted  # type: ignore[method-assign]
    for seq in range(100, 120):
        owner.request(1, KeepAlive(seq, session, 1))
        driver.advance(TICK_MS)
        waited = [earlier for earlier in range(100, seq) if (1, earlier) not in driver.answers]
        assert len(waited) * TICK_MS <= ttl_ms / 10
    assert most / 2 <= len(writes) <= most


def test_read_over_the_limit_is_refused_as_busy_and_earlier_ones_are_served(monkeypatch: pytest.MonkeyPatch):
    driver = Driver()
    leader = driver.replicas[1] = Replica(
        ReplicaConfig(RaftConfig(NodeId(1)), tick_ms=TICK_MS), restored(1, 1), rng=random.Random(1), now_ms=0
    )
    driver.elect()
    monkeypatch.setattr(reads_module, "READS_MAX", 2)
    for seq in (100, 101, 102):
        leader.request(1, Ask(seq, ValueGet("/a")))
    driver.advance(TICK_MS)
    first, second, third = (driver.answers[1, seq] for seq in (100, 101, 102))
    assert (type(first), type(second)) == (Told, Told)
    assert third.result.code == "Busy"


@pytest.mark.parametrize("has_left", [True, False])
def test_query_waits_only_for_a_write_to_its_path_by_a_client_that_has_left(has_left):
    """The next command of a script is another client."""
    driver = Driver()
    leader = driver.replicas[driver.elect()]
    session = driver.open(1, ttl_ms=60_000)
    driver.stuck_disks.add(1)
    driver.submit(1, 1, 2, call(session, 1, ValueSet("/a", b"new")))
    driver.settle()
    if has_left:
        leader.connection_closed(1)
    leader.request(2, Ask(1, ValueGet("/a")))
    leader.request(2, Ask(2, ValueGet("/b")))
    driver.settle()
    assert (2, 2) in driver.answers
    assert ((2, 1) in driver.answers) is not has_left
    driver.unstick(1)
    driver.settle()
    assert (driver.answers[2, 1].answer.value == b"new") is has_left
