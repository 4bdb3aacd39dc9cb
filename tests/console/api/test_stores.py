"""Values, counters, rate limiters and topics over HTTP, and the validation of all requests."""

import math
from itertools import count
from urllib.parse import quote

import pytest

import coord_core
from tests.console.api.calls import KINDS
from tests.console.api.consoles import Console
from tests.support.dev_cluster import Dev

Consoles = tuple[Console, Console]
_name_counter = count(1)


@pytest.fixture
def name() -> str:
    return f"stores/{next(_name_counter)}"


@pytest.fixture
def client(shared_cluster: Dev):
    with coord_core.connect(shared_cluster.url) as found:
        yield found


def test_values_are_shared_with_python_programs(consoles: Consoles, name: str, client: coord_core.Client):
    path = f"values/{name}"
    assert consoles[0].call_api("GET", path).status == 404
    first = consoles[0].call_api("PUT", path, b"read-only", version=0)
    assert client.value(f"/{name}").get() == (first["version"], b"read-only")
    assert consoles[1].call_api("PUT", path, b"other", version=0).status == 412
    assert consoles[1].call_api("PUT", path, b"\xff\x00", version=first["version"]).status == 200
    assert consoles[0].call_api("GET", path).body.items() >= {"text": None, "base64": "/wA="}.items()
    assert consoles[0].call_api("DELETE", path).status == 204
    assert consoles[0].call_api("DELETE", path).status == 204


def test_write_repeated_with_an_idempotency_key_returns_the_same_response(consoles: Consoles, name: str):
    """Without a key, the repeat would fail on the changed version."""
    key = {"Idempotency-Key": name}
    answers = [each.call_api("PUT", f"values/{name}", b"x", key, version=0) for each in consoles]
    assert answers[0].body == answers[1].body
    assert answers[0].status == 200


def test_repeated_counter_add_is_applied_once(consoles: Consoles, name: str, client: coord_core.Client):
    key = {"Idempotency-Key": name}
    assert [each.call_api("POST", f"counters/{name}", headers=key, add=5)["value"] for each in (*consoles, *consoles)] == [5] * 4
    assert consoles[0].call_api("POST", f"counters/{name}")["value"] == 6
    assert consoles[0].call_api("PUT", f"counters/{name}", value=1, expected=9).status == 412
    assert consoles[0].call_api("PUT", f"counters/{name}", value=-1, expected=6)["value"] == -1
    assert client.counter(f"/{name}").get() == consoles[0].call_api("GET", f"counters/{name}")["value"] == -1


def test_rate_limiter_refusal_has_retry_after(consoles: Consoles, name: str):
    path, rate = f"rate-limiters/{name}", {"rate": 0.001, "burst": 1}
    assert consoles[0].call_api("POST", path, **rate).status == 204
    refused = consoles[1].call_api("POST", path, **rate)
    assert (refused.status, refused.headers["Retry-After"]) == (429, str(math.ceil(refused["retry_after"])))
    assert 900 < refused["retry_after"] <= 1000


def test_request_can_wait_for_a_rate_limiter(consoles: Consoles, name: str):
    assert [each.call_api("POST", f"rate-limiters/{name}", rate=5, burst=1, wait=60).status for each in consoles] == [204, 204]


def test_message_is_published_once_and_read_by_a_group(consoles: Consoles, name: str, client: coord_core.Client):
    topic, key = f"topics/{name}", {"Idempotency-Key": name}
    assert consoles[0].call_api("GET", topic).status == 404
    assert [each.call_api("POST", topic, b"one", key, key="4711")["offset"] for each in consoles] == [0, 0]
    client.topic(f"/{name}").publish(b"\xff", {"kind": "bytes"})
    found = consoles[0].call_api("GET", topic, group="mail")
    assert [(each["text"], each["base64"], each["key"], each["headers"]) for each in found["messages"]] == [
        ("one", None, "4711", {}),
        (None, "/w==", None, {"kind": "bytes"}),
    ]
    position = f"positions/{name}"
    assert consoles[0].call_api("GET", position, group="mail").body == {"offset": None, "lag": 2, "missed": 0}
    assert consoles[1].call_api("PUT", position, group="mail", offset=found["next"])["offset"] == 2
    assert consoles[0].call_api("GET", topic, group="mail", wait=0.3)["messages"] == []
    assert consoles[0].call_api("PUT", position, group="mail", offset=1, seek=True)["offset"] == 1
    assert len(consoles[0].call_api("GET", topic, group="mail")["messages"]) == 1


def test_reading_misses_no_message_and_leaves_a_group_to_its_consumer(consoles: Consoles, name: str, client: coord_core.Client):
    api, path, topic = consoles[0].call_api, f"topics/{name}", client.topic(f"/{name}")
    topic.publish(b"old")
    assert api("GET", path, offset=2).status == 400
    assert api("GET", path, group="mail", latest=True)["messages"] == []
    topic.publish(b"new")
    assert [each["text"] for each in api("GET", path, group="mail", latest=True)["messages"]] == ["new"]
    topic.claim("mail")
    assert api("GET", path, group="mail").status == 409


def test_binary_key_and_headers_are_not_changed(consoles: Consoles, name: str, client: coord_core.Client):
    for _ in range(2):
        client.topic(f"/{name}").publish(b"", {"text": "é", "raw": b"\x80"}, b"\xff")
    found = consoles[0].call_api("GET", f"topics/{name}", limit=1)
    (message,) = found["messages"]
    assert (message["key"], message["key_base64"], found["more"]) == (None, "/w==", True)
    assert (message["headers"], message["headers_base64"]) == ({"text": "é"}, {"raw": "gA=="})
    assert consoles[0].call_api("POST", f"topics/{name}", b"x", key=b"\xff").status == 400


def test_message_is_refused_if_its_lock_is_lost(consoles: Consoles, name: str):
    held = consoles[0].call_api("POST", f"locks/{name}/lock")
    fence = f"/{name}/lock:{held['token']}"
    assert consoles[0].call_api("POST", f"topics/{name}", b"x", fence=fence).status == 200
    consoles[0].call_api("DELETE", f"locks/{name}/lock", lease=held["lease"])
    assert consoles[0].call_api("POST", f"topics/{name}", b"x", fence=fence)["code"] == "StaleToken"


@pytest.mark.quick(4)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["tenant:42", ":", "a:1/b:2", "ü +&#%?", "a\nb\n", "x" * 480], ids=range(6))
def test_fence_option_accepts_any_resource_name(consoles: Consoles, name: str, kind: str, end: str):
    token = consoles[0].call_api("POST", f"{kind}/{name}/{quote(end)}", **KINDS[kind])["token"]
    fences = (f"/{name}/{end}:{token}", f"{name}/{end}:{token}", f"/{name}/{end}:{2**53 - 1}")
    assert [consoles[0].call_api("POST", f"topics/{name}", b"x", fence=fence).status for fence in fences] == [200, 200, 412]


def test_idempotent_publish_works_with_a_long_topic_name(consoles: Consoles, name: str):
    for padding in ("", "x"):
        path = f"topics/{name}{padding}" + "/x" * 240
        assert consoles[0].call_api("POST", path, b"x", {"Idempotency-Key": name}).status == 200


# --- validation of all requests ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "path", "options", "status", "detail"),
    [
        ("POST", "locks/a", {"ttl": 0}, 400, "'ttl' is not valid: expected a duration >= 1.0 seconds"),
        ("POST", "locks/a", {"ttl": "nan"}, 400, "'ttl'"),
        ("POST", "locks/a", {"ttl": "soon"}, 400, "expected seconds, or a duration such as 500ms"),
        ("POST", "locks/a", {"wait": "5m1s"}, 400, "'wait' is not valid: expected a duration <= 300.0 seconds"),
        ("POST", "locks/a", {"": 1}, 400, "no option ''"),
        ("POST", "openapi.json", {}, 405, "use GET, HEAD"),
        ("POST", "locks/a", {"wait": 1e9}, 400, "'wait'"),
        ("POST", "locks/a", {"tll": 3}, 400, "no option 'tll' in this request; use ttl, wait, label"),
        ("GET", "locks/a", {"ttl": 3}, 400, "it has no options"),
        ("POST", "locks/", {}, 400, "must"),
        ("POST", "locks/a//b", {}, 400, "empty part"),
        ("POST", "locks/%ff", {}, 400, "UTF-8"),
        ("PUT", "locks/a%0Ab", {}, 400, "'lease' is missing"),
        ("POST", "semaphores/a", {}, 400, "'limit' is missing"),
        ("POST", "read-write-locks/a", {"mode": "raed"}, 400, "'mode' is not valid: invalid enum value 'raed'"),
        ("POST", "semaphores/a", {"limit": 1, "permits": 2}, 409, "permits"),
        ("PUT", "locks/a", {"lease": "x"}, 404, "POST"),
        ("PATCH", "locks/a", {}, 405, "POST, PUT, DELETE, GET, HEAD"),
        ("GET", "loks/a", {}, 404, "openapi.json"),
    ],
)
def test_invalid_request_gets_a_helpful_error(consoles: Consoles, method: str, path: str, options: dict, status: int, detail: str):
    answer = consoles[0].call_api(method, path, **options)
    assert (answer.status, answer.headers["Content-Type"], answer["status"]) == (status, "application/problem+json", status)
    assert detail in answer["detail"]


@pytest.mark.parametrize("body", [b"ttl=600", b'{"ttl": 600}'])
def test_options_in_the_body_are_refused(consoles: Consoles, name: str, body: bytes):
    """The program would work for 600 s under a lock that lasts 30 s."""
    answer = consoles[0].call_api("POST", f"locks/{name}", body)
    assert (answer.status, "put its options into the URL" in answer["detail"]) == (400, True)
    assert consoles[0].call_api("GET", f"locks/{name}")["holder"] is None


@pytest.mark.parametrize(("ttl", "seconds"), [("30s", 30), ("1h30m", 5400), ("1500ms", 1.5), ("1.001", 1.001), ("1d", 86400)])
def test_durations_can_have_units(consoles: Consoles, name: str, ttl: str, seconds: float):
    assert consoles[0].call_api("POST", f"locks/{name}", ttl=ttl, wait="1m")["ttl"] == seconds


@pytest.mark.parametrize("resource", [*KINDS, "values", "counters", "topics", "positions", "rate-limiters"])
def test_head_returns_the_status_and_headers_of_get_without_a_body(consoles: Consoles, name: str, resource: str):
    path, options = f"{resource}/{name}", {"group": "g"} if resource == "positions" else {}
    if resource == "values":
        consoles[0].call_api("PUT", path, b"x")
    head, get = (consoles[0].call_api(method, path, **options) for method in ("HEAD", "GET"))
    assert (head.status, head.body) == (get.status, None)
    assert all(head.headers[header] == get.headers[header] for header in ("Content-Type", "ETag", "Allow"))


def test_request_from_another_website_gets_403_problem_details(consoles: Consoles):
    answer = consoles[0].call_api("POST", "locks/a", None, {"Origin": "http://localhost:1"})
    assert (answer.status, answer["code"]) == (403, "PermissionDenied")


def test_name_of_another_resource_type_is_refused(consoles: Consoles, name: str):
    consoles[0].call_api("PUT", f"values/{name}", b"x")
    assert consoles[0].call_api("POST", f"locks/{name}").status == 409


def test_name_can_include_its_leading_slash(consoles: Consoles, name: str):
    """Generated clients encode the slashes of a name."""
    held = consoles[0].call_api("POST", f"locks/{name}")
    for path in (f"locks//{name}", "locks/%2F" + name.replace("/", "%2F")):
        assert consoles[0].call_api("PUT", path, lease=held["lease"]).status == 200


def test_oversized_body_gets_413(consoles: Consoles, name: str):
    assert consoles[0].call_api("PUT", f"values/{name}", bytes(256 * 1024)).status == 200
    assert consoles[0].call_api("PUT", f"values/{name}", bytes(256 * 1024 + 1)).status == 413
