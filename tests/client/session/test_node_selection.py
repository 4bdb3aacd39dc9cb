"""Which node is tried next, and when."""

import random

import pytest

from coord_core.client.session.leader_link import Route
from coord_core.client.session.settings import SessionConfig
from coord_core.protocol.base import Owner
from coord_core.protocol.values import ValueGet
from tests.client import script as scripts
from tests.client.script import TTL_MS, Script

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


# --- outages ---------------------------------------------------------------------------------------------------------------------


def next_delay_ms(script: Script) -> int:
    """Let time pass until the next attempt starts."""
    began_ms = script.now_ms
    script.take()
    while not script.at:
        script.sleep(script.session.next_wakeup_ms() - script.now_ms)
    return script.now_ms - began_ms


def delays_without_leader(script: Script, duration_ms: int) -> list[int]:
    """Let each node answer that it knows no leader."""
    delays, end_ms = [], script.now_ms + duration_ms
    while script.now_ms < end_ms:
        delays.append(next_delay_ms(script))
        script.dial()
        script.welcome("")
    return delays


def waiter_without_leader(seed: int) -> Script:
    script = Script(seed=seed)
    script.opened()
    script.acquire()
    script.cut()
    return script


def waiters_after_their_lease() -> list[Script]:
    waiters = [waiter_without_leader(seed) for seed in range(20)]
    for script in waiters:
        delays_without_leader(script, 2 * TTL_MS)
    return waiters


def test_client_tries_each_second_until_its_lease_ends():
    for seed in range(20):
        assert max(delays_without_leader(waiter_without_leader(seed), TTL_MS - 1_000)) <= 1_000


def test_new_client_tries_each_second_for_the_time_of_a_call():
    for seed in range(20):
        script = Script(seed=seed)
        script.acquire()
        assert max(delays_without_leader(script, 10_000)) <= 1_000


def test_clients_whose_lease_has_ended_come_seldom_and_not_together():
    delays = [delay for script in waiters_after_their_lease() for delay in delays_without_leader(script, 60_000)]
    assert sum(delays) / len(delays) > 3_000
    assert {delay // 1_000 for delay in delays} == set(range(8))


def follow_a_hint(script: Script) -> None:
    follower = script.dial()
    script.welcome(scripts.B if follower == scripts.A else scripts.A)


def find_a_node_down(script: Script) -> None:
    next_delay_ms(script)
    address, script.at = script.at, ""
    script.session.connection_failed(address, script.now_ms)


def open_session(script: Script) -> None:
    script.session.open(script.now_ms)


def close_client(script: Script) -> None:
    script.session.close(script.now_ms)


@pytest.mark.parametrize("event", [Script.set, open_session, close_client, follow_a_hint, find_a_node_down])
def test_client_that_has_backed_off_goes_on_within_a_second(event):
    for script in waiters_after_their_lease():
        event(script)
        assert next_delay_ms(script) <= 1_000


def test_client_stops_connecting_when_its_last_call_has_timed_out():
    script = Script()
    call = script.session.ask(ValueGet("/value"), script.now_ms)
    late_attempts = 0
    for _ in range(600):
        if script.at:
            late_attempts += call in script.outcomes
            script.dial()
            script.welcome("")
        script.sleep(50)
    assert late_attempts <= 1


def test_busy_leader_gets_more_time_for_each_handshake_although_its_followers_answer():
    script = Script(seeds=(scripts.A, scripts.B))
    script.acquire()
    timeouts = []
    while len(timeouts) < 9:
        next_delay_ms(script)
        script.session.securing(script.now_ms)
        if script.at == scripts.A:
            timeouts.append(script.session.next_wakeup_ms() - script.now_ms)
            script.sleep(timeouts[-1])
        else:
            script.dial()
            script.welcome(scripts.A)
    assert timeouts[:3] == [2_000] * 3, "at first, the leader may hang"
    assert timeouts[-2:] == [8_000] * 2
