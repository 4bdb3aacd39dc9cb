"""A damaged URL, namespace or name is refused with its cause, or it selects the same locks."""

import re
from urllib.parse import quote

import click
import pytest
import tooz
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from coord_celery.config.settings import Settings as CelerySettings
from coord_tooz.driver import CoordDriver
from hypothesis import given, settings
from hypothesis import strategies as st
from oslo_utils.netutils import urlsplit

from coord_core.cli.main import run
from coord_core.cli.names import LOCK
from coord_core.cli.settings import Settings
from coord_core.cli.target import format_url, target_of
from coord_core.client.arguments import full_path
from coord_core.client.url import ClientUrl, parse_url
from coord_core.errors import InvalidConfig, InvalidRequest, InvalidUrl
from coord_core.storage.engine.etcd import url as etcd_url
from coord_core.storage.engine.sql import options as sql_options
from tests.support import tiers
from tests.support.typos import SECRET, STRAY, damaged

REFUSALS = (InvalidUrl, InvalidConfig, ImproperlyConfigured, tooz.ToozError, click.UsageError)
URLS = [
    "coord://127.0.0.1:7400/shop",
    "coord://127.0.0.1",
    f"coord://{SECRET}@127.0.0.1,[::1]/shop/eu/",
    "coord://127.0.0.1/shop?ttl=65s",
    "coords://127.0.0.1/shop?ca=/etc/ca.pem",
    "coord+embedded:///var/coord",
    "coord+embedded:///var/coord?namespace=shop",
    "coord+embedded:///var/coord?timeout=5s&namespace=shop",
]


def locks_of(url):
    return url.addresses, url.namespace


def in_celery(url, **more):
    app = Celery(set_as_current=False)
    app.conf.update(coord_url=url, **more)
    return CelerySettings.read(app).cluster


def in_tooz(url, **more):
    try:
        parsed = urlsplit(url)
    except ValueError as error:  # tooz parses the URL, and raises this, before it calls the driver
        raise tooz.ToozError("not a URL") from error
    return parse_url(CoordDriver(b"member", parsed, {name: [value] for name, value in more.items()})._url)


def assert_refused_or_same(read, right, wrong):
    expected = read(right)
    try:
        found = read(wrong)
    except REFUSALS as error:
        found = expected
        shown = f"{error} {getattr(error, 'details', '')}"
    else:
        shown = ""
    assert found == expected
    assert SECRET not in shown


@pytest.mark.parametrize(
    "read",
    [parse_url, lambda url: target_of(Settings(url=url)).url, tiers.more(in_celery), in_tooz],
    ids=["Python", "command line", "Celery", "tooz"],
)
@pytest.mark.parametrize("url", URLS)
def test_url_with_stray_trailing_characters_is_refused_or_selects_the_same_locks(read, url):
    if read is in_tooz and ",[" in url:
        pytest.skip("tooz parses URLs with urllib, whose newer releases refuse an IPv6 address in a list of nodes")
    for stray in STRAY:
        assert_refused_or_same(lambda text: locks_of(read(text)), url, url + stray)


@settings(max_examples=100, deadline=None)
@given(st.sampled_from(URLS).flatmap(damaged))
def test_damaged_url_is_refused_or_selects_the_same_locks(case):
    assert_refused_or_same(lambda text: locks_of(parse_url(text)), *case)


@pytest.mark.parametrize(
    "read",
    [
        lambda text: target_of(Settings(url="coord://127.0.0.1/other", namespace=text)).url,
        lambda text: in_celery("coord://127.0.0.1/other", coord_namespace=text),
        tiers.more(lambda text: in_celery("coord+embedded:///var/coord", coord_namespace=text)),
        lambda text: in_tooz("coord+embedded:///var/coord", namespace=text),
    ],
    ids=["--namespace", "Celery", "Celery, embedded", "tooz"],
)
@settings(max_examples=40, deadline=None)
@given(damaged("shop/eu"))
def test_damaged_namespace_setting_is_refused_or_selects_the_same_locks(read, case):
    assert_refused_or_same(lambda text: locks_of(read(text)), *case)


@pytest.mark.parametrize(
    ("read", "url"),
    [
        (lambda text: etcd_url.parse(text).prefix, f"etcd://coord:{SECRET}@127.0.0.1/team"),
        (lambda text: sql_options.parse(text).schema, f"postgresql://coord:{SECRET}@127.0.0.1/app?coord_schema=team"),
    ],
    ids=["etcd", "PostgreSQL"],
)
def test_damaged_url_of_a_database_is_refused_or_selects_the_same_cluster(read, url):
    for stray in STRAY:
        assert_refused_or_same(read, url, url + stray)
        assert_refused_or_same(read, url, url.replace("team", f"{stray}team"))


@pytest.mark.parametrize("end", ["&coord_schema=team", "?a=b?coord_schema=team", "?a=b;coord_schema=team", "?a=b& coord_schema=t"])
def test_schema_in_the_wrong_place_is_refused(end):
    with pytest.raises(InvalidConfig, match="wrong place"):
        sql_options.parse(f"postgresql://127.0.0.1/app{end}")


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("coord://h/shop ", "a blank.*' ' as %20"),
        ("coord://h/shop\r", "Windows line ends"),
        ("\ufeffcoord://h/shop", "byte order mark"),
        ('"coord://h/shop"', "a quote"),
        ("coord://h/shop\u3164", r"U\+3164"),
        ("coord://h/${STAGE}", "variable that was not expanded"),
        ("coord://h/shop # production", "comment"),
        ("coord://h/shop&ttl=65s", "wrong place.*'&' as %26, '=' as %3D"),
        ("coord://h&ttl=65s", "wrong place"),
        ("coord://h/shop?ttl=65s?timeout=5s", "'&' between options"),
        ("coord+embedded:///var/coord;ttl=65s", "the directory .* wrong place"),
    ],
)
def test_refusal_names_the_cause(url, cause):
    with pytest.raises(InvalidUrl, match=cause):
        parse_url(url)


@given(st.text(st.sampled_from("a1 .:,&=$'\"(\u2013\u0301\u3164ü"), min_size=1, max_size=8))
def test_percent_encoding_suggested_by_the_error_works_for_every_namespace(name):
    url = f"coord://h/{name}"
    try:
        found = parse_url(url)
    except InvalidUrl as error:
        spellings = {character: code for _, character, code in re.findall(r"(['\"])(.)\1 as ([%0-9A-F]+)", error.message)}
        found = parse_url("coord://h/" + "".join(spellings.get(each, each) for each in name))
    assert found.namespace == f"/{name}"


@given(st.text(st.characters(exclude_characters="/"), min_size=1, max_size=8).filter(str.isprintable) | st.just("a."))
def test_url_for_a_child_process_keeps_every_namespace_and_directory(name):
    for url in (ClientUrl(("h:7400",), f"/{name}"), ClientUrl((f"/{name}",), f"/{name}", embedded=True)):
        assert parse_url(format_url(url)) == url


@pytest.mark.parametrize("name", ["shop-eu_2", "v1.2", "team:shop", "a+b", "bücher", "商店", "दुकान"])
def test_usual_namespace_needs_no_encoding(name):
    assert parse_url(f"coord://h/{name}").namespace == parse_url(f"coord://h/{quote(name)}").namespace == f"/{name}"


@pytest.mark.parametrize("directory", ["/Users/o'brien/Library/Application Support/coord", "/Dropbox (work)/a,b@c/../.coord"])
def test_usual_directory_needs_no_encoding(directory):
    assert parse_url(f"coord+embedded://{directory}").addresses == (directory,)


def test_empty_namespace_option_does_not_replace_that_of_the_url():
    with pytest.raises(click.UsageError, match="write -n /"):
        target_of(Settings(url="coord://h/shop", namespace=""))
    assert target_of(Settings(url="coord://h/shop", namespace="/")).url.namespace == ""


@pytest.mark.parametrize(
    "name", ["nightly\r", "/eu\r/nightly", " /nightly", "\ufeff/nightly", "/nightly\u200b", '"/a/b"', "/a/$JOB", "/a # note"]
)
def test_name_with_a_likely_typo_is_refused_on_the_command_line_without_exact_names(name, capsys):
    assert run(["--url", "coord://127.0.0.1:1", "locks", "show", name]) == 2
    assert "--exact-names" in capsys.readouterr().err
    context = click.Context(click.Command("lock"), obj=Settings(exact_names=True))
    assert LOCK.convert(name, None, context) == "/" + name.removeprefix("/")


@pytest.mark.parametrize("name", ["nightly", "jobs/two words", "key='a'", "5$"])
def test_command_line_completes_a_name_without_a_slash_as_the_python_error_suggests(name):
    with pytest.raises(InvalidRequest) as caught:
        full_path("", name)
    assert f"such as {LOCK.convert(name, None, None)!r}" in caught.value.message
