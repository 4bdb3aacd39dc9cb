"""Leases over HTTP that an operator revokes, and a cluster that does not answer."""

import threading
import time
from itertools import count

import pytest

import coord_core
from tests import stop_first
from tests.console.api.calls import in_thread
from tests.console.api.consoles import Console, console
from tests.support.cluster.nodes import Nodes
from tests.support.dev_cluster import Dev
from tests.support.waiting import until

Consoles = tuple[Console, Console]
_name_counter = count(1)


@pytest.fixture
def name() -> str:
    """A resource name that is unique to this test."""
    return f"taken/{next(_name_counter)}"


@pytest.fixture
def client(shared_cluster: Dev):
    with coord_core.connect(shared_cluster.url) as found:
        yield found


def transfer(client: coord_core.Client, name: str) -> threading.Thread:
    """Start a transfer of the leadership to the waiting candidate."""
    election = client.election(f"/{name}")
    until(election.candidates, what="a second candidate")
    transferring = threading.Thread(target=election.transfer)
    transferring.start()
    return transferring


def test_renewal_and_retry_are_refused_while_the_leadership_is_being_transferred(
    consoles: Consoles, name: str, client: coord_core.Client
):
    path, key = f"elections/{name}", {"Idempotency-Key": name}
    held = consoles[0].call_api("POST", path, ttl=600, headers=key)
    waiting = in_thread(consoles[1].call_api, "POST", path, wait=300)
    transferring = transfer(client, name)
    until(lambda: consoles[0].call_api("PUT", path, lease=held["lease"]).status == 410, what="a refusal")
    assert consoles[1].call_api("POST", path, ttl=600, headers=key).status == 423
    assert consoles[0].call_api("GET", path)["waiting"] == 1, "the refusal may get lost, so the program may still lead"
    assert consoles[0].call_api("DELETE", path, lease=held["lease"]).status == 204
    assert waiting.result()["token"] > held["token"]
    transferring.join()


def test_old_lease_of_a_reelected_leader_cannot_be_renewed(consoles: Consoles, name: str, client: coord_core.Client):
    """The leader has a new fencing token, so a renewal of the old one is refused."""
    held = consoles[0].call_api("POST", f"elections/{name}")
    waiting = in_thread(consoles[1].call_api, "POST", f"elections/{name}", wait=300)
    election = client.election(f"/{name}")
    until(election.candidates, what="a second candidate")
    election.transfer(force=True)
    other = waiting.result()
    assert consoles[1].call_api("DELETE", f"elections/{name}", lease=other["lease"]).status == 204
    assert election.leader().epoch > other["token"]
    assert consoles[0].call_api("PUT", f"elections/{name}", lease=held["lease"]).status == 410


@pytest.mark.slow
def test_next_leader_waits_for_the_old_lease_to_expire_even_after_its_renewal_was_refused(
    consoles: Consoles, name: str, client: coord_core.Client
):
    """The refusal may get lost.  Then the program considers itself the leader until `valid_for` has passed."""
    started = time.monotonic()
    held = consoles[0].call_api("POST", f"elections/{name}", ttl=15)
    waiting = in_thread(consoles[1].call_api, "POST", f"elections/{name}", wait=300)
    transferring = transfer(client, name)
    until(lambda: consoles[0].call_api("PUT", f"elections/{name}", lease=held["lease"]).status == 410, what="a refusal")
    assert waiting.result().status == 200
    assert time.monotonic() > started + held["valid_for"]
    transferring.join()


def test_graceful_lock_break_refuses_renewals_and_completes_when_the_holder_releases(
    consoles: Consoles, name: str, client: coord_core.Client
):
    held, lock = consoles[0].call_api("POST", f"locks/{name}", ttl=600), client.lock(f"/{name}")
    breaking = in_thread(lock.break_, held["token"], "it hangs")
    until(lambda: consoles[1].call_api("PUT", f"locks/{name}", lease=held["lease"]).status == 410, what="a refusal")
    assert "it hangs" in consoles[0].call_api("PUT", f"locks/{name}", lease=held["lease"])["detail"]
    assert lock.holder().token == held["token"], "the refusal may get lost, so the program may still work"
    assert consoles[0].call_api("DELETE", f"locks/{name}", lease=held["lease"]).status == 204
    assert breaking.result().token == held["token"]
    assert lock.holder() is None


@pytest.mark.parametrize("how", ["break", "kill"])
def test_repeated_request_does_not_get_a_lock_that_is_being_revoked(consoles: Consoles, name: str, client, how: str):
    key, lock = {"Idempotency-Key": name}, client.lock(f"/{name}")
    held = consoles[0].call_api("POST", f"locks/{name}", ttl=600, headers=key)
    if how == "break":
        taking = in_thread(lock.break_, held["token"], "it hangs")
    else:
        taking = in_thread(client.end_session, lock.holder().session)
    until(lambda: consoles[1].call_api("PUT", f"locks/{name}", lease=held["lease"]).status == 410, what="a refusal")
    assert consoles[0].call_api("POST", f"locks/{name}", ttl=600, headers=key).status == 423
    assert lock.holder().token == held["token"]
    assert consoles[0].call_api("DELETE", f"locks/{name}", lease=held["lease"]).status == 204
    assert taking.result()


@pytest.mark.slow
def test_waiting_request_ends_soon_after_its_timeout_although_no_node_answers():
    """This also holds for a request with a long TTL."""
    with Nodes(1, network="loopback") as nodes:
        nodes.start_all()
        with console(nodes.url()) as one:
            assert one.call_api("POST", "locks/a", ttl=3600).status == 200
            waiting = in_thread(one.call_api, "POST", "locks/a", ttl=3600, wait=15, seconds=120)
            until(lambda: one.call_api("GET", "locks/a")["waiting"], what="a waiter")
            nodes.kill(nodes.names[0])
            assert waiting.result().status == 504


ENDPOINTS = {
    "lock": ("locks", {}),
    "permits": ("semaphores", {"limit": 1}),
    "read-write lock": ("read-write-locks", {"mode": "write"}),
    "leadership": ("elections", {}),
}


@pytest.mark.parametrize("row", stop_first.rows("http"), ids=str)
def test_resource_that_is_taken_away_stays_held_until_the_program_releases_it(consoles, name, client, row):
    """The program learns of it with its next renewal."""
    kind, options = ENDPOINTS[row.resource]
    place = f"{kind}/{name}"
    held = consoles[0].call_api("POST", place, ttl=600, label=name, **options)
    (session,) = (each.session for each in client.list_sessions(limit=10_000).rows if each.owner.label == name)
    waiting = in_thread(consoles[1].call_api, "POST", place, wait=300, **options)
    until(lambda: consoles[0].call_api("GET", place)["waiting"], what="a waiter")
    taking = in_thread(stop_first.take_away, client, row.way, f"/{name}", held["token"], session)
    until(lambda: consoles[0].call_api("PUT", place, lease=held["lease"]).status == 410, what="a refusal")
    assert consoles[0].call_api("GET", place)["waiting"] == 1, "the refusal may get lost, so the program may still work"
    assert consoles[0].call_api("DELETE", place, lease=held["lease"]).status == 204
    taking.result()
    assert waiting.result().status == 200
