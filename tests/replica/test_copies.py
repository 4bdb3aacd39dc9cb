"""Which process a node accepts as a member: the one that answers at the member's address."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.errors import Busy, CoordError, WrongCluster
from coord_core.protocol.messages import PeerIdentity
from coord_core.replica.known_peers import COPY_REPORTED_MS, MOVE_AFTER_MS, PROBE_VALID_MS, REFUSED_CALLERS_MAX, KnownPeers
from coord_core.types import LogIndex, NodeId

N2 = NodeId(2)


def process(process_id: str, peer: str = "home", client: str = "") -> PeerIdentity:
    return PeerIdentity("n2", "life", f"{peer}:1", f"{client or peer}:2", N2, process_id=process_id)


ORIGINAL, COPY = process("original"), process("copy", "away")


class Observer:
    """Another node, whose probes are answered at once by the processes in `running`."""

    def __init__(self, *running, has_moved=False):
        self.known = KnownPeers([ORIGINAL.as_member(N2)], LogIndex(5), has_moved=has_moved)
        self.running = {each.peer_address: each.process_id for each in running}
        self.now_ms = 0

    def call(self, caller, after_ms=500):
        """Return the class of the refusal; None if the caller is accepted."""
        self.now_ms += after_ms
        try:
            self.known.check_caller(self.known.member_of(caller), caller, self.now_ms)
        except CoordError as error:
            return type(error)
        finally:
            for member in self.known.take_probes():
                self.known.probed(member, self.running.get(member.peer_address), self.now_ms, self.now_ms)
        return None

    def calls(self, caller, for_ms):
        return {self.call(caller) for _ in range(for_ms // 500)}

    def answers(self, process_id):
        """The process at the present address changes, and the link notices it."""
        member = self.known.everyone()[N2]
        self.running[member.peer_address] = process_id
        self.known.reached(member, process_id, self.now_ms)

    def record(self, caller):
        self.known.follow([caller.as_member(N2)], LogIndex(self.known.index + 1))


@pytest.mark.parametrize("copy", [COPY, process("copy", client="away"), process("copy")], ids=["both", "client", "neither"])
def test_cloned_node_is_refused_whichever_of_its_addresses_differ(copy):
    node = Observer()
    node.answers("original")
    assert [node.call(copy), node.call(copy)] == [Busy, WrongCluster]
    assert node.known.everyone() == {N2: ORIGINAL.as_member(N2)}
    assert node.known.copies(node.now_ms) == {"n2": copy.peer_address}
    assert node.known.copies(node.now_ms + COPY_REPORTED_MS) == {}


def test_known_clone_stays_refused_after_the_original_node_goes_down():
    node = Observer(ORIGINAL)
    node.call(COPY)
    node.answers(None)
    assert node.calls(COPY, 3 * MOVE_AFTER_MS) == {WrongCluster}
    assert [node.call(process("moved", "away")) for _ in range(2)] == [Busy, None]


def test_new_address_is_accepted_when_the_old_one_has_been_silent_for_long_enough():
    node = Observer()
    node.answers(None)
    assert node.calls(COPY, MOVE_AFTER_MS) == {Busy}
    assert node.call(COPY) is None
    assert node.known.everyone() == {N2: COPY.as_member(N2)}
    assert not node.known.still_accepts(N2, ORIGINAL)


def test_outdated_probe_result_does_not_let_a_cloned_node_in():
    node = Observer(has_moved=True)
    node.call(COPY)
    node.running["home:1"] = "original"
    assert [node.call(COPY, PROBE_VALID_MS + 1), node.call(COPY)] == [Busy, WrongCluster]


def test_moved_node_waits_only_for_peer_addresses_that_it_has_reached():
    node = Observer(has_moved=True)
    assert [node.call(COPY), node.call(COPY)] == [Busy, None]
    node = Observer(has_moved=True)
    node.answers("original")
    node.answers(None)
    assert node.calls(COPY, MOVE_AFTER_MS) == {Busy}


def test_restarted_member_is_accepted_although_the_connection_to_its_former_process_seems_open():
    node = Observer()
    node.answers("original")
    node.running["home:1"] = "restarted"
    assert [node.call(process("restarted")) for _ in range(2)] == [Busy, None]
    assert not node.known.still_accepts(N2, ORIGINAL)


def test_original_node_is_accepted_again_when_the_clone_that_replaced_it_stops():
    node = Observer(COPY)
    node.record(COPY)
    assert [node.call(ORIGINAL), node.call(ORIGINAL)] == [Busy, WrongCluster]
    node.answers(None)
    assert None in node.calls(ORIGINAL, 2 * MOVE_AFTER_MS)


def test_memory_for_refused_peers_is_bounded():
    node = Observer(ORIGINAL)
    for number in range(3 * REFUSED_CALLERS_MAX):
        with contextlib.suppress(Busy):
            node.known.check_caller(ORIGINAL.as_member(N2), process(f"copy {number}", "away"), number)
    assert len(node.known._refused_callers) == REFUSED_CALLERS_MAX


@given(st.lists(st.tuples(st.sampled_from(["stop", "start", "away", "far", "client"]), st.integers(0, 2_000)), max_size=60))
def test_clone_is_never_accepted_during_short_outages_of_the_original_node(steps):
    node, lives, down_since_ms = Observer(), 0, 0
    for step, pause_ms in steps:
        node.now_ms += pause_ms
        if down_since_ms is not None and (step == "start" or node.now_ms - down_since_ms >= MOVE_AFTER_MS):
            lives, down_since_ms = lives + 1, None
            node.answers(f"life {lives}")
            assert node.call(process(f"life {lives}"), 0) is None
        if step == "stop" and down_since_ms is None:
            down_since_ms = node.now_ms
            node.answers(None)
        elif step not in ("stop", "start"):
            copy = process(step, client="away") if step == "client" else process(step, step)
            assert node.call(copy, 0) in (Busy, WrongCluster)
        assert node.known.everyone() == {N2: ORIGINAL.as_member(N2)}
