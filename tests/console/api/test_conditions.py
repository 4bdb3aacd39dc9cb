"""If-Match and If-None-Match on values (RFC 9110, 13.1).  A condition that the console cannot check changes nothing."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count, product

import pytest
from starlette.datastructures import Headers

from coord_core.console.api import _RESOURCES
from coord_core.console.api.conditions import Conditions, conditions_of
from coord_core.console.api.problems import BadRequest
from tests.console.api.consoles import Console

Consoles = tuple[Console, Console]
_name_counter = count(1)

#: For each header: whether its condition is true for a value with the version V, and whether it is true for a missing value.
MATCH = {None: (True, True), "*": (True, False), '"V"': (True, False), '"a,b", ,"V"': (True, False)}
MATCH |= dict.fromkeys(['W/"V"', '"0"', '"0V"', '"1", "x"'], (False, False))
NONE_MATCH = {None: (True, True), '"0", "x"': (True, True)} | dict.fromkeys(["*", '"V"', '"1",W/"V"'], (False, True))


@pytest.fixture
def path() -> str:
    return f"values/conditions/{next(_name_counter)}"


@pytest.mark.quick(1)
@pytest.mark.parametrize("method", ["PUT", "DELETE", "GET"])
@pytest.mark.parametrize("exists", [True, False])
def test_request_is_applied_only_if_its_conditions_are_true(consoles: Consoles, path: str, method: str, exists: bool):
    call_api = consoles[0].call_api
    for number, (match, none_match) in enumerate(product(MATCH, NONE_MATCH)):
        place = f"{path}/{number}"
        version = call_api("PUT", place, b"old")["version"] if exists else 1
        given = {"If-Match": match, "If-None-Match": none_match, "Idempotency-Key": "k" if number % 3 == 0 else None}
        headers = {name: text.replace("V", str(version)) for name, text in given.items() if text}
        is_match, is_none_match = MATCH[match][not exists], NONE_MATCH[none_match][not exists]
        answer = call_api(method, place, b"new" if method == "PUT" else None, headers)
        if method == "GET":
            status = 404 if not exists else 412 if not is_match else 200 if is_none_match else 304
            assert (answer.status, answer.headers["ETag"]) == (status, f'"{version}"' if status < 400 else None), headers
            continue
        done = (200, "new") if method == "PUT" else (204, None)
        expected = done if is_match and is_none_match else (412, "old" if exists else None)
        after = call_api("GET", place)
        assert (answer.status, after.body.get("text")) == expected, headers
        assert answer.status != 200 or answer.headers["ETag"] == after.headers["ETag"]


def test_version_option_and_conditional_header_must_both_be_true(consoles: Consoles, path: str):
    first = consoles[0].call_api("PUT", path, b"old")
    assert consoles[0].call_api("PUT", path, b"new", {"If-Match": "*"}, version=0).status == 412
    assert consoles[0].call_api("PUT", path, b"new", {"If-None-Match": "*"}, version=first["version"]).status == 412
    assert consoles[0].call_api("PUT", path, b"new", {"If-Match": "*"}, version=first["version"]).status == 200


@pytest.mark.parametrize("condition", ["ETAG", '"1", ETAG', "*"])
def test_retried_write_gets_the_response_of_the_original_request(consoles: Consoles, path: str, condition: str):
    headers = {
        "If-Match": condition.replace("ETAG", consoles[0].call_api("PUT", path, b"old").headers["ETag"]),
        "Idempotency-Key": "k",
    }
    written = consoles[0].call_api("PUT", path, b"new", headers)
    consoles[0].call_api("PUT", path, b"later")
    assert (written.status, consoles[1].call_api("PUT", path, b"new", headers).body) == (200, written.body)
    assert consoles[0].call_api("GET", path)["text"] == "later"


@pytest.mark.parametrize("has_key", [True, False])
def test_conditional_write_is_atomic(consoles: Consoles, path: str, has_key: bool):
    def write_all(name: str, condition: str) -> list[int]:
        def write(number: int) -> int:
            key = {"Idempotency-Key": str(number)} if has_key else {}
            return consoles[number % 2].call_api("PUT", path, b"x", {name: condition, **key}).status

        with ThreadPoolExecutor(8) as pool:
            return sorted(pool.map(write, range(8)))

    assert write_all("If-None-Match", "*") == [200] + [412] * 7
    assert write_all("If-Match", f'"1", {consoles[0].call_api("GET", path).headers["ETag"]}') == [200] + [412] * 7
    assert write_all("If-Match", "*") == [200] * 8


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_malformed_condition_is_refused_and_changes_nothing(consoles: Consoles, path: str, method: str):
    version = consoles[0].call_api("PUT", path, b"old")["version"]
    queries = [f"version={text}" for text in ("", "null", "NULL", "undefined", "None", "NaN", "-1", "1.5", "true", 2**53)]
    queries += ["version", "verison=1", "Version=1", "expected=1", "if-match=1", f"version=1&version={version}"]
    for query in queries:
        assert consoles[0].call_api(method, f"{path}?{query}").status == 400, query
    texts = ("", ",", '""', '"*"', str(version), "null", '*, "1"', '"1" "2"', '"1', 'w/"1"')
    names = ("If", "If-Unmodified-Since", "If-Modified-Since", "If-Range", "If-Version", "ETag", "Version", "Content-Range")
    misspelt = ("If-Macth", "IfMatch", "If_Match", "Fi-Match", "Of-Match", "X-If-Match", "If-Not-Match", "None-Match", "Match")
    for header in (*product(("If-Match", "If-None-Match"), texts), *product((*names, *misspelt), ['"1"'])):
        assert consoles[0].call_api(method, path, None, dict([header])).status == 400, header
    assert consoles[0].call_api("GET", path)["version"] == version


def test_writes_to_other_resources_refuse_conditional_headers(consoles: Consoles, path: str):
    required = {"limit": 1, "mode": "read", "lease": "x", "value": 1, "rate": 1, "group": "g", "offset": 0}
    name = path.removeprefix("values/")
    for address, resource in _RESOURCES.items():
        for method, endpoint in resource.endpoints.items():
            if method != "GET" and not endpoint.takes_conditions:
                options = {option: required[option] for option in endpoint.options.__struct_fields__ if option in required}
                for header in ("If-Match", "If-None-Match"):
                    answer = consoles[0].call_api(method, address[1:].format(path=name), None, {header: "*"}, **options)
                    assert (answer.status, "cannot check" in answer["detail"]) == (400, True), endpoint.name
    for text in ("", "null"):
        assert consoles[0].call_api("PUT", f"counters/{name}", value=1, expected=text).status == 400
        assert consoles[0].call_api("POST", f"topics/{name}", fence=text).status == 400


def test_null_means_the_default_for_options_that_are_not_conditions(consoles: Consoles, path: str):
    """Release 0.3.0 accepted these requests."""
    call_api, name = consoles[0].call_api, path.removeprefix("values/")
    assert call_api("PUT", path, b"x", ttl="null").status == 200
    assert call_api("POST", f"rate-limiters/{name}/rate", rate=1, burst="null").status == 204
    assert call_api("POST", f"topics/{name}/topic", b"x").status == 200
    assert call_api("GET", f"topics/{name}/topic", offset="null")["next"] == 1


@pytest.mark.parametrize("text", ["v2", "1.4.0", "2024-06-01", "canary"])
def test_version_header_with_a_program_version_is_not_a_condition(text: str):
    """Service meshes route by such a header, and pass it on."""
    assert conditions_of(Headers({"version": text}), ["version"], has_etag=True, reads=False) == Conditions()


@pytest.mark.parametrize("text", ["", "52", "-1", '"52"', 'W/"52"', "null", "undefined"])
@pytest.mark.parametrize("name", ["version", "expected", "fence"])
def test_write_condition_sent_as_a_header_instead_of_in_the_url_is_refused(name: str, text: str):
    with pytest.raises(BadRequest):
        conditions_of(Headers({name: text}), [name], has_etag=False, reads=False)


def test_common_headers_are_not_treated_as_conditions():
    names = "accept accept-encoding cache-control content-language content-length expect forwarded idempotency-key origin pragma"
    names += " range referer sec-fetch-site te traceparent via x-amzn-trace-id x-forwarded-for x-real-ip x-version"
    headers = Headers(dict.fromkeys(names.split(), "1"))
    assert conditions_of(headers, ["version"], has_etag=True, reads=False) == Conditions()
    of_cache = Headers({"if-none-match": '"1"', "if-modified-since": "Sun, 06 Nov 1994 08:49:37 GMT"})
    assert conditions_of(of_cache, [], has_etag=False, reads=True) == Conditions()


def test_repeated_conditional_headers_are_combined():
    def of(*lines: bytes) -> Conditions:
        return conditions_of(Headers(raw=[(b"if-none-match", line) for line in lines]), [], has_etag=True, reads=False)

    assert of(b'"1"', b'"2"').none_match == ('"1"', '"2"')
    for second in (b"", b"*"):
        with pytest.raises(BadRequest):
            of(b'"1"', second)
