"""The URL that the fields of an Airflow connection produce, and how mistakes in them are reported."""

import json
import logging
from typing import Any

import pytest
from airflow.sdk import Connection
from coord_airflow.hooks.connection import parse_connection, url_of

import coord_core
from coord_core.cli.main import run
from coord_core.client.url import parse_url
from tests.support.typos import SECRET, STRAY


@pytest.mark.parametrize(
    ("fields", "url"),
    [
        ({"host": "h1:7400,h2:7400"}, "coord://h1:7400,h2:7400/?"),
        ({"host": "h1,h2:7402,[::1]", "port": 7401, "schema": "app"}, "coord://h1:7401,h2:7402,[::1]:7401/app?"),
        ({"host": "h1", "password": "a/b@c", "extra": {"ttl": "20s"}}, "coord://a%2Fb%40c@h1/?ttl=20s"),
        ({"host": "h1", "extra": {"token_file": "/etc/coord/token"}}, "coord://h1/?token_file=%2Fetc%2Fcoord%2Ftoken"),
        ({"host": "h1", "extra": {"tls": True}}, "coords://h1/?"),
        ({"host": "h1", "extra": {"ca": "/etc/coord/ca.pem"}}, "coords://h1/?ca=%2Fetc%2Fcoord%2Fca.pem"),
        ({"host": "coords://h1/app?ttl=20s", "password": "secret"}, "coords://secret@h1/app?ttl=20s"),
    ],
)
def test_connection_fields_are_turned_into_a_url(fields: dict[str, Any], url: str):
    extra = json.dumps(fields.pop("extra", {}))
    assert url_of(Connection(conn_id="c", conn_type="coord", extra=extra, **fields)) == url


def test_connection_that_is_given_as_a_uri_keeps_its_encryption():
    """Airflow turns the URI's scheme into the connection's type.  Ignoring it would send the access token without encryption."""
    connection = Connection.from_uri("coords://:a-token@h1:7400/app?ttl=20s", conn_id="c")
    assert url_of(connection) == "coords://a-token@h1:7400/app?ttl=20s"


@pytest.mark.parametrize("nodes", ["10.0.0.1", "h1:7500", "10.0.0.1,h2.org", "h1,h2:7500", "h:1,h:2", "::1", "[::1]:1,::2"])
def test_url_from_coord_init_works_unchanged_as_a_connection(nodes: str, capsys: pytest.CaptureFixture[str]):
    assert run(["-n", "airflow", "-o", "json", "init", nodes]) == 0
    url = json.loads(capsys.readouterr().out)["url"]
    connection = Connection.from_uri(url, conn_id="c")
    assert parse_connection(connection) == parse_url(url)
    assert connection.password == parse_url(url).token


@pytest.mark.parametrize(
    "fields",
    [
        {"host": "coord://h1:7400", "schema": "app"},
        {"host": "coord://h1", "port": 7401},
        {"host": "coord://h1:7400", "extra": '{"tls": true}'},
        {"host": "h1:7400", "login": "a-token"},
        {"host": "coords://a-token@h1:7400"},
    ],
    ids=["namespace", "port", "TLS", "token", "token in the host"],
)
def test_connection_with_a_field_that_would_be_ignored_is_refused(fields: dict[str, Any]):
    """With an ignored namespace, for example, tasks would not exclude each other."""
    with pytest.raises(coord_core.InvalidUrl):
        url_of(Connection(conn_id="c", conn_type="coord", **fields))


def connection(**extra: Any) -> Connection:
    return Connection(conn_id="c", conn_type="coord", host="h1", password="a-token", extra=json.dumps(extra))


@pytest.mark.parametrize(
    "name",
    [
        "cafile",
        "ca_file",
        "CA",
        "certfile",
        "keyfile",
        "crt",
        "kye",
        "tsl",
        "TLS",
        "ssl",
        "use_ssl",
        "tokenfile",
        "token",
        "sslRootCa",
        "verify",
        "insecure",
    ],
)
def test_misspelt_option_for_tls_or_the_token_is_refused(name: str):
    """Ignoring it would send the access token without encryption."""
    with pytest.raises(coord_core.InvalidUrl, match=f"'{name}'.* extras tls, ca, cert and key"):
        url_of(connection(**{name: "/etc/coord/ca.pem"}))


def test_other_unknown_extras_cause_a_warning(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        assert parse_connection(connection(tll="20s", owner="data team", category="locks", ttl="15s")).ttl_ms == 15_000
    assert "c has unknown extras, which have no effect: tll, owner, category; coord knows ttl," in caplog.text


@pytest.mark.parametrize(("given", "tls"), [(False, False), ("false", False), ("No", False), ("", False), ("true", True)])
def test_tls_option_accepts_a_boolean_written_as_a_string(given: object, tls: bool):
    """In a URI, and in many forms and secrets backends, every value is text."""
    assert parse_connection(connection(tls=given)).tls is tls


@pytest.mark.parametrize(("given", "ms"), [(20, 20_000), (2.5, 2_500), ("20", 20_000), (" 20 ", 20_000), ("2m", 120_000)])
def test_duration_without_a_unit_is_in_seconds(given: object, ms: int):
    url = parse_connection(connection(ttl=given, timeout=given))
    assert (url.ttl_ms, url.timeout_ms) == (ms, ms)


@pytest.mark.parametrize("extra", [{"tls": "maybe"}, {"ca": True}, {"ttl": True}, {"ttl": [15]}, {"ttl": "soon"}, {"ttl": 1e9}])
def test_extra_of_the_wrong_type_is_refused(extra: dict[str, Any]):
    (name,) = extra
    with pytest.raises(coord_core.InvalidUrl, match=f"'{name}'"):
        url_of(connection(**extra)) and parse_connection(connection(**extra))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"host": "h1", "schema": "shop"}, "schema"),
        ({"host": "h1", "port": 7401, "schema": "shop"}, "host"),
        ({"host": "h1/shop", "port": 7401}, "host"),
        ({"host": "coord://h1/shop"}, "host"),
    ],
)
def test_stray_character_in_a_connection_field_never_selects_another_namespace(fields: dict[str, Any], field: str):
    for stray in STRAY:
        for wrong in (fields[field] + stray, stray + fields[field]):
            try:
                found, shown = (
                    parse_connection(Connection(conn_id="c", conn_type="coord", **{**fields, field: wrong})).namespace,
                    "",
                )
            except coord_core.InvalidUrl as error:
                found, shown = "/shop", str(error)
            assert found == "/shop", wrong
            assert SECRET not in shown


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"host": "h1", "schema": "shop "}, "schema has a blank.*%20.*host can be a whole URL"),
        ({"host": "h1/shop", "schema": "shop"}, "only nodes"),
        ({"host": "h1?token_file=/token", "schema": "shop"}, "only nodes"),
        ({"host": "h1", "extra": '{"namespace": "shop"}'}, "'namespace' has no effect"),
        ({"host": "h1", "schema": "shop", "extra": '{"Namspace": "other"}'}, "'Namspace' has no effect"),
    ],
)
def test_namespace_with_a_typo_or_in_the_wrong_field_is_refused_with_the_cause(fields: dict[str, Any], cause: str):
    with pytest.raises(coord_core.InvalidUrl, match=cause):
        parse_connection(Connection(conn_id="c", conn_type="coord", **fields))


def test_namespace_with_special_characters_works_in_a_full_url():
    assert parse_connection(Connection(conn_id="c", conn_type="coord", host="coord://h1/my%20shop")).namespace == "/my shop"
