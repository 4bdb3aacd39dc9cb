"""Which node is tried next, and when."""

import random

import pytest

from coord_core.client.session.leader_link import Route
from coord_core.client.session.settings import SessionConfig
from coord_core.protocol.base import Owner
from tests.client.script import Script

A, B, C = "a:1", "b:1", "c:1"


def route() -> Route:
    return Route(SessionConfig((A, B, C), Owner("host", 1)), random.Random(1))


def test_recently_failed_node_is_skipped_while_others_have_not_failed():
    """A stopped leader still accepts connections: trying it again costs a whole timeout, and with it perhaps the lease."""
    way = route()
    way.failed(B, 1_000)
    assert {way.advance(1_100)[0] for _ in range(6)} == {A, C}


def test_node_that_failed_is_tried_again_after_a_while():
    way = route()
    way.failed(B, 1_000)
    assert {way.advance(3_000)[0] for _ in range(3)} == {A, B, C}


def test_all_nodes_are_tried_in_turn_if_all_have_failed():
    way = route()
    for address in (A, B, C):
        way.failed(address, 1_000)
    assert {way.advance(1_100)[0] for _ in range(3)} == {A, B, C}


def test_leader_hint_for_a_recently_failed_node_is_ignored():
    way = route()
    way.failed(B, 1_000)
    assert not way.trusts(B, 1_900)
    assert way.trusts(B, 2_100)
    assert not way.trusts("", 0)


def test_leader_hint_for_a_node_that_was_silent_for_long_is_followed():
    """The sender has had contact with it within an election timeout.  After a short silence, it may not have noticed yet."""
    way = route()
    way.failed(B, 3_000, silent_ms=2_000)
    assert way.trusts(B, 3_000)
    way.failed(B, 6_000, silent_ms=500)
    assert not way.trusts(B, 6_400)
    assert way.trusts(B, 6_600)


def reconnecting() -> Script:
    """Return a session that has lost its leader, and has just started an attempt to connect."""
    script = Script()
    script.opened()
    script.cut()
    while not script.at:
        script.sleep(1)
    return script


def run_busy_turns(script: Script, count: int, turn_ms: int) -> None:
    for _ in range(count):
        script.now_ms += turn_ms
        script.session.tick(script.now_ms)
        script.take()


@pytest.mark.parametrize("turn_ms", [130, 200, 400, 900])
def test_busy_process_does_not_blame_the_node_for_its_own_slow_attempt(turn_ms: int):
    """Each step of a connection takes a turn of the event loop.  With thousands of clients in it, no attempt would ever succeed."""
    script = reconnecting()
    run_busy_turns(script, 4, turn_ms)
    script.session.connected(script.at, script.now_ms)
    run_busy_turns(script, 4, turn_ms)
    assert not script.disconnects
    assert script.welcome(script.at), "it sends a keep-alive"


def test_busy_process_leaves_a_silent_node_in_the_end():
    script = reconnecting()
    run_busy_turns(script, 20, 200)
    assert script.disconnects == 1
