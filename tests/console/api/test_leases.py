"""Programs that use HTTP hold the same locks as Python programs, and never at the same time."""

import http.client
import socket
import sys
import time
from itertools import count
from urllib.parse import urlsplit

import pytest

import coord_core
from coord_core.console.api.leases import Lease, _lease_validity_s
from coord_core.console.api.problems import NoSuchLease
from tests.console.api.calls import KINDS, in_thread
from tests.console.api.consoles import Console, console
from tests.support.dev_cluster import TIMEOUT_S, Dev
from tests.support.waiting import until

Consoles = tuple[Console, Console]
_name_counter = count(1)


@pytest.fixture
def name() -> str:
    """A resource name that is unique to this test."""
    return f"http/{next(_name_counter)}"


@pytest.fixture
def client(shared_cluster: Dev):
    with coord_core.connect(shared_cluster.url) as found:
        yield found


def test_refusal_names_the_holder(consoles: Consoles, name: str, client: coord_core.Client):
    """The refusal does not know how long the lock has been held, so `since` is null and not 0."""
    with client.lock(f"/{name}", label="import"):
        holder = consoles[0].call_api("POST", f"locks/{name}")["holder"]
        assert (holder["label"], holder["since"]) == ("import", None)
        assert consoles[0].call_api("GET", f"locks/{name}")["holder"]["since"] >= 0


@pytest.mark.quick(1)
@pytest.mark.parametrize("kind", KINDS)
def test_waiting_program_gets_the_resource_after_its_release(consoles: Consoles, name: str, kind: str):
    one, other = consoles
    path, options = f"{kind}/{name}", KINDS[kind]
    held = one.call_api("POST", path, **options)
    assert held.status == 200, held
    refused = other.call_api("POST", path, **options)
    assert (refused.status, refused["code"]) == (423, "Locked")
    waiting = in_thread(other.call_api, "POST", path, wait=300, **options)
    until(lambda: one.call_api("GET", path)["waiting"] == 1, what="the second program waits")
    assert one.call_api("DELETE", path, lease=held["lease"]).status == 204
    assert waiting.result()["token"] > held["token"]


def test_python_program_waits_for_a_lock_that_is_held_over_http(consoles: Consoles, name: str, client: coord_core.Client):
    held = consoles[0].call_api("POST", f"locks/{name}", label="php worker")
    lock = client.lock(f"/{name}")
    assert lock.try_lock() is None
    assert lock.holder().owner.label == "php worker"
    waiting = in_thread(lock.acquire)
    consoles[1].call_api("DELETE", f"locks/{name}", lease=held["lease"])
    assert waiting.result().token > held["token"]
    refused = consoles[0].call_api("POST", f"locks/{name}")
    assert refused["holder"]["token"] == lock.token
    lock.release()


def test_lease_validity_counts_from_the_start_of_the_request(consoles: Consoles, name: str, client: coord_core.Client):
    """After a wait of a tenth of the TTL or more, the console renews the lease before it responds."""
    lock = client.lock(f"/{name}")
    lock.acquire()
    started = time.monotonic()
    waiting = in_thread(consoles[0].call_api, "POST", f"locks/{name}", ttl=15, wait=300)
    until(lock.waiters, what="a waiter")
    time.sleep(1.6)
    lock.release()
    assert _lease_validity_s(1.6, 15_000) <= waiting.result()["valid_for"] <= _lease_validity_s(time.monotonic() - started, 15_000)


@pytest.mark.more
def test_request_can_wait_for_longer_than_its_ttl(consoles: Consoles, name: str, client: coord_core.Client):
    lock = client.lock(f"/{name}")
    lock.acquire()
    waiting = in_thread(consoles[0].call_api, "POST", f"locks/{name}", ttl=15, wait=300, seconds=120)
    (waiter,) = until(lock.waiters, what="a waiter")
    time.sleep(16)
    lock.release()
    assert waiting.result()["valid_for"] >= _lease_validity_s(16 - 1.5, 15_000)  # the last renewal is at most 1.5 s old
    assert lock.holder().session == waiter.session


@pytest.mark.parametrize(
    ("renewed_s", "ttl_ms", "valid_s"),
    [(0, 1_000, 0.97), (0, 30_000, 29.68), (10, 30_000, 39.58), (0.0014, 2_000, 1.961), (0, 10, 0)],
)
def test_reported_lease_validity_is_shorter_than_the_lease_in_the_cluster(renewed_s: float, ttl_ms: int, valid_s: float):
    assert _lease_validity_s(renewed_s, ttl_ms) == valid_s


@pytest.mark.more
def test_lease_can_be_renewed_through_another_console(consoles: Consoles, shared_cluster: Dev, name: str, client):
    with console(shared_cluster.url) as killed:
        held = killed.call_api("POST", f"locks/{name}", ttl=600)
        killed.kill()
    session = client.lock(f"/{name}").holder().session

    def renewal_adds_time() -> bool:
        before_ms = client.session_lease_left_ms(session)
        renewed = consoles[0].call_api("PUT", f"locks/{name}", lease=held["lease"])
        assert (renewed["token"], renewed["lease"]) == (held["token"], held["lease"])
        return client.session_lease_left_ms(session) > before_ms

    until(renewal_adds_time, poll_s=0.5)


@pytest.mark.quick(1, more=0)
@pytest.mark.parametrize("kind", KINDS)
def test_late_renewal_is_refused(consoles: Consoles, name: str, kind: str):
    path, options = f"{kind}/{name}", KINDS[kind]
    # Retry, because a stall can end the short lease before the response.
    held = until(lambda: (answer := consoles[0].call_api("POST", path, ttl=1, **options)).status == 200 and answer)
    assert consoles[1].call_api("POST", path, wait=300, **options).status == 200
    lost = consoles[0].call_api("PUT", path, lease=held["lease"])
    assert (lost.status, lost["code"]) == (410, "LeaseLost")
    assert consoles[0].call_api("DELETE", path, lease=held["lease"]).status == 204
    assert consoles[0].call_api("POST", path, **options).status == 423


def test_renewal_is_refused_if_an_operator_has_broken_the_lock(consoles: Consoles, name: str, client: coord_core.Client):
    held = consoles[0].call_api("POST", f"locks/{name}")
    client.lock(f"/{name}").break_(held["token"], "a test", force=True)
    assert consoles[1].call_api("PUT", f"locks/{name}", lease=held["lease"]).status == 410


def test_lease_is_valid_only_for_its_own_resource(consoles: Consoles, name: str):
    held = consoles[0].call_api("POST", f"locks/{name}")
    for path in (f"locks/{name}/other", f"semaphores/{name}"):
        assert consoles[0].call_api("PUT", path, lease=held["lease"])["code"] == "NoSuchLease"
    for text in ("x", "lock", "é", "kwE"):
        with pytest.raises(NoSuchLease):
            Lease.decode(text, "lock", f"/{name}")


# --- repeated requests -----------------------------------------------------------------------------------------------------------


@pytest.mark.quick(2)
@pytest.mark.parametrize("kind", KINDS)
def test_repeated_request_gets_the_same_lease(consoles: Consoles, name: str, kind: str):
    path, key = f"{kind}/{name}", {"Idempotency-Key": name}
    answers = [each.call_api("POST", path, headers=key, **KINDS[kind]) for each in (*consoles, *consoles)]
    assert {(answer.status, answer["token"], answer["lease"]) for answer in answers} == {
        (200, answers[0]["token"], answers[0]["lease"])
    }


def test_repeated_request_gets_no_lock_that_an_operator_has_broken(consoles: Consoles, name: str, client: coord_core.Client):
    lock, key = client.lock(f"/{name}"), {"Idempotency-Key": name}
    held = consoles[0].call_api("POST", f"locks/{name}", headers=key)
    lock.break_(held["token"], "a test", force=True)
    again = consoles[1].call_api("POST", f"locks/{name}", headers=key)
    assert again["token"] > held["token"]
    lock.break_(again["token"], "a test", force=True)
    lock.acquire()
    assert consoles[1].call_api("POST", f"locks/{name}", headers=key).status == 423


def test_same_idempotency_key_with_other_options_is_a_new_request(consoles: Consoles, name: str):
    path, key = f"read-write-locks/{name}", {"Idempotency-Key": name}
    assert consoles[0].call_api("POST", path, headers=key, mode="read").status == 200
    assert consoles[0].call_api("POST", path, headers=key, mode="write").status == 423


def test_two_requests_with_one_idempotency_key_can_wait_at_the_same_time(consoles: Consoles, name: str, client: coord_core.Client):
    lock = client.lock(f"/{name}")
    lock.acquire()
    key = {"Idempotency-Key": name}
    waiting = [in_thread(each.call_api, "POST", f"locks/{name}", headers=key, wait=300) for each in (*consoles, *consoles)]
    until(lock.waiters, what="a waiter")
    time.sleep(0.3)  # usually enough for the other requests to arrive; later ones get the same result
    assert len(lock.waiters()) == 1
    lock.release()
    assert len({(answer.result().status, answer.result()["token"]) for answer in waiting}) == 1
    assert waiting[0].result().status == 200


def test_repeated_request_waits_again_after_a_refusal(consoles: Consoles, name: str, client: coord_core.Client):
    lock, key = client.lock(f"/{name}"), {"Idempotency-Key": name}
    lock.acquire()
    assert consoles[0].call_api("POST", f"locks/{name}", headers=key).status == 423
    waiting = in_thread(consoles[1].call_api, "POST", f"locks/{name}", headers=key, wait=300)
    until(lock.waiters, what="a waiter")
    lock.release()
    assert waiting.result().status == 200


@pytest.mark.more
def test_retry_keeps_its_queue_position_after_a_console_is_killed(
    shared_cluster: Dev, consoles: Consoles, name: str, client: coord_core.Client
):
    lock, key = client.lock(f"/{name}"), {"Idempotency-Key": name}
    lock.acquire()
    with console(shared_cluster.url) as killed:
        lost = in_thread(killed.call_api, "POST", f"locks/{name}", headers=key, wait=300, ttl=600)
        (first,) = until(lock.waiters, what="a waiter")
        killed.kill()
        with pytest.raises((OSError, http.client.HTTPException)):
            lost.result()
    later = in_thread(consoles[1].call_api, "POST", f"locks/{name}", wait=300, ttl=600)
    until(lambda: len(lock.waiters()) == 2, what="a later waiter")
    waiting = in_thread(consoles[0].call_api, "POST", f"locks/{name}", headers=key, wait=300, ttl=600)
    time.sleep(0.5)  # usually the retry arrives while it still has to wait; the result is the same if it comes later
    lock.release()
    held = waiting.result()
    assert (lock.holder().session, lock.holder().token) == (first.session, held["token"])
    assert consoles[0].call_api("DELETE", f"locks/{name}", lease=held["lease"]).status == 204
    assert later.result().status == 200


@pytest.mark.quick(2)
@pytest.mark.parametrize("kind", KINDS)
def test_program_that_disconnects_leaves_no_waiter(consoles: Consoles, name: str, kind: str):
    path, options = f"{kind}/{name}", {**KINDS[kind], "ttl": 600}
    held = consoles[0].call_api("POST", path, **options)
    address = urlsplit(consoles[1].url)
    connection = http.client.HTTPConnection(address.hostname, address.port)
    query = "&".join(f"{option}={value}" for option, value in {**options, "wait": 300}.items())
    connection.request("POST", f"/api/v1/{path}?{query}")
    until(lambda: consoles[0].call_api("GET", path)["waiting"], what="a waiter")
    connection.close()
    until(lambda: not consoles[0].call_api("GET", path)["waiting"], what="an empty queue")
    assert consoles[0].call_api("PUT", path, lease=held["lease"]).status == 200


@pytest.mark.more
def test_console_that_stops_ends_waiting_requests(shared_cluster: Dev, consoles: Consoles, name: str):
    consoles[0].call_api("POST", f"locks/{name}", ttl=600)
    # After its grace period, the console cancels requests.  A stall must not let that overtake the response.
    long_grace = "from coord_core.console import serving; serving.SHUTDOWN_GRACE_S = 3600"
    coord = [sys.executable, "-c", f"{long_grace}; from coord_core.cli.main import main; main()"]
    with console(shared_cluster.url, coord=coord) as stopping:
        waiting = in_thread(stopping.call_api, "POST", f"locks/{name}", ttl=600, wait=300)
        until(lambda: consoles[0].call_api("GET", f"locks/{name}")["waiting"], what="a waiter")
        stopping.process.terminate()
        answer = waiting.result()
    assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
    until(lambda: not consoles[0].call_api("GET", f"locks/{name}")["waiting"], what="an empty queue")


@pytest.mark.more
def test_request_that_a_stopping_console_cancels_has_an_unknown_outcome(shared_cluster: Dev, name: str):
    """This one never sends its body.  Others are cancelled because the cluster has not answered."""
    with console(shared_cluster.url) as stopping:
        where = urlsplit(stopping.url)
        with socket.create_connection((where.hostname, where.port), TIMEOUT_S) as connection, connection.makefile("rb") as answer:
            head = (
                f"PUT /api/v1/values/{name} HTTP/1.1\r\nHost: {where.netloc}\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"
            )
            connection.sendall(head.encode())
            assert answer.readline().split()[1] == b"100"
            stopping.process.terminate()
            assert answer.read().split()[1] == b"504"


@pytest.mark.quick(2)
@pytest.mark.parametrize("kind", KINDS)
def test_refused_request_with_an_idempotency_key_leaves_no_waiter(consoles: Consoles, name: str, kind: str):
    path, options = f"{kind}/{name}", {**KINDS[kind], "ttl": 600}
    held = consoles[0].call_api("POST", path, **options)
    assert consoles[1].call_api("POST", path, headers={"Idempotency-Key": name}, wait=0.1, **options).status == 423
    assert consoles[0].call_api("GET", path)["waiting"] == 0
    waiting = in_thread(consoles[0].call_api, "POST", path, headers={"Idempotency-Key": name}, wait=300, **options)
    until(lambda: consoles[0].call_api("GET", path)["waiting"], what="a waiter")
    consoles[0].call_api("DELETE", path, lease=held["lease"])
    assert consoles[1].call_api("PUT", path, lease=waiting.result()["lease"]).status == 200
