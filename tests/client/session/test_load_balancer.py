"""A client whose URL names a load balancer, and whose packets to the nodes themselves are dropped."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.client.session.leader_link import Route
from coord_core.client.session.settings import SessionConfig
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Refused, Reply
from coord_core.types import NodeId
from tests.client.script import OWNER, Script, make_welcome, seq_of, session_opened

BALANCER, OTHER_BALANCER = "balancer:7400", "other-balancer:7400"


def cluster_of(size):
    return tuple(Member(NodeId(number), f"n{number}", "", f"n{number}:7400", "") for number in range(size))


def answer(script, members, *, node, leader):
    script.dial()
    return script.deliver(make_welcome(members[node].name, members, members[leader].client_address))


def after_a_lost_leader(url, members, seed):
    script = Script(seeds=url, seed=seed)
    script.session.open(script.now_ms)
    [request] = answer(script, members, node=0, leader=0)
    script.deliver(Reply(seq_of(request), session_opened(100)))
    script.cut()
    return script


def next_attempt(script):
    while not script.at:
        script.sleep(1)
    return script.at


def stay_silent(script):
    disconnects = script.disconnects
    while script.disconnects == disconnects:
        script.sleep(script.session.next_wakeup_ms() - script.now_ms)


def close_connection(script):
    script.dial()
    script.cut()


@given(
    url=st.sampled_from([(BALANCER,), (BALANCER, OTHER_BALANCER)]),
    size=st.sampled_from([2, 3, 5, 7]),
    balancer_states=st.lists(st.sampled_from(["no leader", "old leader"]), max_size=3),
    seed=st.integers(0, 1_000),
)
def test_client_never_waits_for_two_silent_members_in_a_row(url, size, balancer_states, seed):
    members = cluster_of(size)
    script = after_a_lost_leader(url, members, seed)
    for state in [*balancer_states, "new leader"]:
        if next_attempt(script) not in url:
            stay_silent(script)
        assert next_attempt(script) in url
        if state == "no leader":
            close_connection(script)
        elif state == "old leader":
            answer(script, members, node=0, leader=1)
    assert answer(script, members, node=1, leader=1), "it sends a keep-alive"


@pytest.mark.parametrize("seed", range(10))
def test_client_tries_every_member_while_the_balancer_is_down(seed):
    members = cluster_of(3)
    script = after_a_lost_leader((BALANCER,), members, seed)
    tried = set()
    for _ in range(7):
        tried.add(next_attempt(script))
        if script.at == BALANCER:
            close_connection(script)
        else:
            stay_silent(script)
    assert tried == {BALANCER, *(member.client_address for member in members)}


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_client_returns_to_a_silent_balancer_once_most_members_are_silent(size, seed):
    """The balancer was silent because the leader behind it hung."""
    script = after_a_lost_leader((BALANCER,), cluster_of(size), seed)
    while next_attempt(script) != BALANCER:
        stay_silent(script)
    stay_silent(script)
    silent_members = 0
    while next_attempt(script) != BALANCER:
        silent_members += 1
        stay_silent(script)
    assert silent_members <= size // 2 + 1


@given(size=st.sampled_from([3, 5, 7]), url_name=st.sampled_from(["n0:7400", "alias-of-n0:7400"]), seed=st.integers(0, 1_000))
def test_client_does_not_return_to_a_node_of_its_url_that_hangs(size, url_name, seed):
    members = cluster_of(size)
    hanging = {url_name, *(member.client_address for member in members[: size // 2])}
    script = after_a_lost_leader((url_name,), members, seed)
    tried = []
    while next_attempt(script) in hanging:
        tried.append(script.at)
        stay_silent(script)
    assert len(tried) == len(set(tried))


@given(size=st.sampled_from([3, 5]), leader=st.integers(0, 2), seed=st.integers(0, 1_000))
def test_new_client_finds_the_leader_through_a_tunnel_to_each_node(size, leader, seed):
    members = cluster_of(size)
    tunnels = tuple(f"tunnel:{7400 + number}" for number in range(size))
    script = Script(seeds=tunnels, seed=seed)
    script.session.open(script.now_ms)
    for _ in range(2 * size):
        if next_attempt(script) not in tunnels:
            stay_silent(script)
        elif answer(script, members, node=tunnels.index(script.at), leader=leader):
            return
    pytest.fail("the client has not tried the leader's tunnel")


@given(
    size=st.sampled_from([3, 5]), leader=st.integers(0, 2), slow=st.lists(st.integers(0, 2), max_size=3), seed=st.integers(0, 999)
)
def test_new_client_returns_to_tunnels_that_were_silent_before(size, leader, slow, seed):
    """`slow` names a tunnel once for each attempt in which it is silent."""
    members = cluster_of(size)
    tunnels = tuple(f"tunnel:{7400 + number}" for number in range(size))
    silences = [tunnels[number] for number in slow]
    script = Script(seeds=tunnels, seed=seed)
    script.session.open(script.now_ms)
    for _ in range(3 * size * (len(slow) + 1)):
        if next_attempt(script) in silences:
            silences.remove(script.at)
            stay_silent(script)
        elif script.at not in tunnels:
            stay_silent(script)
        elif answer(script, members, node=tunnels.index(script.at), leader=leader):
            return
    pytest.fail("the client has not returned to the leader's tunnel")


@pytest.mark.parametrize("leader", range(3))
@pytest.mark.parametrize("seed", range(5))
def test_new_client_returns_to_the_leaders_tunnel_after_a_refusal(leader, seed):
    """The leader gets a new access token later than its followers."""
    members = cluster_of(3)
    tunnels = tuple(f"tunnel:{7400 + number}" for number in range(3))
    script = Script(seeds=tunnels, seed=seed)
    script.session.open(script.now_ms)
    has_refused = False
    for _ in range(12):
        if next_attempt(script) not in tunnels:
            stay_silent(script)
        elif script.at == tunnels[leader] and not has_refused:
            has_refused = True
            script.dial()
            script.deliver(Refused("AuthenticationFailed", "wrong token"))
        elif answer(script, members, node=tunnels.index(script.at), leader=leader):
            return
    pytest.fail("the client has not returned to the leader's tunnel")


@given(size=st.integers(1, 7), seed=st.integers(0, 1_000))
def test_round_ends_only_when_every_address_was_tried(size, seed):
    """At the end of a round, the client takes a refusal as final."""
    route = Route(SessionConfig((BALANCER,), OWNER), random.Random(seed))
    route.learn(member.client_address for member in cluster_of(size))
    tried, now_ms = set(), 0
    while not route.exhausted():
        address, _ = route.advance(now_ms)
        tried.add(address)
        now_ms += 2_000
        route.failed(address, now_ms, silent_ms=2_000)
    assert tried == set(route.addresses)
