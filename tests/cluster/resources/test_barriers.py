"""Barriers, latches and read-write locks with real processes, while clients and leaders are killed."""

import pytest

from tests.cluster.participants import LONG_TTL_S, SHORT_TTL_S, Participant
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")


@pytest.mark.slow
def test_barrier_does_not_count_a_killed_process_and_survives_a_failover(nodes: Nodes):
    """A barrier of three: two parties wait, one of them is killed, and two more arrive."""
    with nodes.connect() as client:
        barrier = client.barrier("/b", 3)

        def wait_for(*parties: Participant) -> None:
            pids = [party.pid for party in parties]
            until(lambda: [party.owner.pid for party in barrier.state().waiters] == pids, f"{pids} to wait")

        first, dead = (Participant(nodes, "meet", "/b", ttl_s=ttl_s) for ttl_s in (LONG_TTL_S, SHORT_TTL_S))
        until(lambda: barrier.state().waiters_total == 2, "two to wait")
        dead.kill()
        wait_for(first)
        second = Participant(nodes, "meet", "/b")
        wait_for(first, second)
        nodes.kill(nodes.wait_leader())
        assert not first.events("met")
        third = Participant(nodes, "meet", "/b")
        met = [party.wait("met") for party in (first, second, third)]
    assert len({line["generation"] for line in met}) == 1
    assert [line["place"] for line in met] == [0, 1, 2]
    assert not dead.events("met")


@pytest.mark.slow
def test_read_write_lock_keeps_its_queue_order_when_processes_are_killed(nodes: Nodes):
    """Killing a writer admits both readers, a killed waiter blocks no one, and a writer waits for the last reader."""
    with nodes.connect() as client:
        lock = client.read_write_lock("/rw")

        def wait_for(holders: list[Participant], waiters: list[Participant]) -> None:
            expected = [party.pid for party in holders], [party.pid for party in waiters]

            def has_expected_parties() -> bool:
                state = lock.state()
                return ([it.owner.pid for it in state.holders], [it.owner.pid for it in state.waiters]) == expected

            until(has_expected_parties, f"{expected[0]} to hold the lock and {expected[1]} to wait")

        def start_waiter(part: str, ttl_s: float) -> Participant:
            """Start a participant that queues behind all others."""
            party = Participant(nodes, part, "/rw", ttl_s=ttl_s)
            parties.append(party)
            wait_for(parties[:1], parties[1:])
            return party

        parties: list[Participant] = []
        writer, dead = start_waiter("write", SHORT_TTL_S), start_waiter("write", SHORT_TTL_S)
        first, second, last = start_waiter("read", SHORT_TTL_S), start_waiter("read", LONG_TTL_S), start_waiter("write", LONG_TTL_S)
        dead.kill()
        nodes.kill(nodes.wait_leader())
        wait_for([writer], [first, second, last])
        tokens = [writer.wait("holds")["token"]]
        writer.kill()
        wait_for([first, second], [last])
        tokens += [party.wait("holds")["token"] for party in (first, second)]
        first.kill()
        wait_for([second], [last])
    assert tokens == sorted(set(tokens))
    assert not dead.events("holds") + last.events("holds")


@pytest.mark.more
def test_latch_opens_for_its_waiters_after_a_failover(nodes: Nodes):
    """The count from before the leader died is kept, and the waiters are notified of later counts."""
    with nodes.connect() as client:
        waiters = [Participant(nodes, "await", "/latch") for _ in range(2)]
        latch = client.latch("/latch", 2)
        assert latch.count_down() == 1
        nodes.kill(nodes.wait_leader())
        assert latch.count_down() == 0
        assert [waiter.wait("open")["is_open"] for waiter in waiters] == [True, True]
