"""URL parsing: valid URLs, and clear errors for all others, which never show the access token."""

import contextlib
import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.client.url import ClientUrl, parse_duration_ms, parse_url, split_address
from coord_core.errors import InvalidUrl


@pytest.fixture
def long_timeouts() -> None:
    """Keep the real defaults, which conftest.py replaces."""


def test_url_with_all_parts_is_parsed() -> None:
    """The form that the documentation shows."""
    assert parse_url("coord://secret@h1:7401,h2:7402/ns?ttl=30s&timeout=2s") == ClientUrl(
        ("h1:7401", "h2:7402"), "/ns", "secret", tls=False, ttl_ms=30_000, timeout_ms=2_000
    )


def test_minimal_url_gets_the_defaults() -> None:
    """Everything but a host has a default."""
    assert parse_url("coord://host") == ClientUrl(("host:7400",))


def test_tls_url_keeps_its_file_names() -> None:
    """They are kept as written, relative to the working directory."""
    url = parse_url("coords://h1/a/b?ca=ca.pem&cert=/etc/c.pem&key=/etc/k.pem")
    assert (url.tls, url.namespace, url.ca, url.cert, url.key) == (True, "/a/b", "ca.pem", "/etc/c.pem", "/etc/k.pem")


def test_ipv6_hosts_are_written_in_brackets() -> None:
    """With and without a port; and split again for connecting."""
    url = parse_url("coord://[::1]:7401,[fe80::0:1]")
    assert url.addresses == ("[::1]:7401", "[fe80::1]:7400")
    assert split_address(url.addresses[0]) == ("::1", 7401)


def test_access_token_can_have_any_percent_encoded_character() -> None:
    """Users may generate tokens from random bytes."""
    assert parse_url("coord://a%2Fb%40c%3F@host").token == "a/b@c?"


def test_embedded_node_is_named_by_its_directory() -> None:
    """Its namespace is an option, because the path is the directory's; and a directory may have an '@'."""
    url = parse_url("coord+embedded:///var/lib/my%20app@home/?namespace=/a/b&ttl=30s&timeout=2s")
    assert url == ClientUrl(("/var/lib/my app@home",), "/a/b", ttl_ms=30_000, timeout_ms=2_000, embedded=True)
    assert parse_url("coord+embedded:///n") == ClientUrl(("/n",), embedded=True)


def test_repeated_host_counts_once() -> None:
    """Trying it twice finds nothing new."""
    assert parse_url("coord://h1,h1:7400,h2").addresses == ("h1:7400", "h2:7400")


@pytest.mark.parametrize("text", ["coord://h/ns", "coord://h/ns/", "coord://h//ns"])
def test_slashes_around_a_namespace_do_not_count(text: str) -> None:
    """The namespace is a prefix of paths, which start with a slash."""
    assert parse_url(text).namespace == "/ns"


@pytest.mark.parametrize(
    ("text", "part", "says"),
    [
        ("redis://h", "scheme", "redis"),
        ("h1:7400", "scheme", "coord://"),
        ("", "scheme", "coord://"),
        ("coord://", "host", "a host is missing"),
        ("coord://h1,,h2", "host", "a host is missing"),
        ("coord://:7400", "host", "a host is missing"),
        ("coord://h:0", "port", "'0'"),
        ("coord://h:65536", "port", "65536"),
        ("coord://h:http", "port", "http"),
        ("coord://h:", "port", "''"),
        ("coord://::1:7400", "host", "[ADDRESS]:PORT"),
        ("coord://[::1", "host", "[ADDRESS]:PORT"),
        ("coord://[nonsense]:7400", "host", "nonsense"),
        ("coord://h_!st", "host", "h_!st"),
        ("coord://@h", "token", "is empty"),
        ("coord://h?tttl=5s", "options", "did you mean 'ttl'?"),
        ("coord://h?wait=5s", "options", "ttl, timeout, token_file, ca, cert, key"),
        ("coord://h?ttl=5s&ttl=6s", "options", "twice"),
        ("coord://h?ttl=soon", "options", "such as 15s"),
        ("coord://h?ttl=1h30", "options", "such as 15s"),
        ("coord://h?ttl=1ms", "options", "500 milliseconds"),
        ("coord://h:7401;i:7402", "host", "commas between the nodes"),
        ("coord://h?ttl=", "options", "no value"),
        ("coord://h?ca=x", "options", "coords://"),
        ("coord://s@h?token_file=x", "token", "remove one of them"),
        ("coords://h?cert=x", "options", "given together"),
        ("coord+embedded://", "path", "coord+embedded:///var"),
        ("coord+embedded:///", "path", "coord+embedded:///var"),
        ("coord+embedded:/n", "path", "coord+embedded:///var"),
        ("coord+embedded://host/n", "path", "coord+embedded:///var"),
        ("coord+embedded:relative", "path", "coord+embedded:///var"),
        ("coord+embedded:///a%0Ab", "path", "unprintable"),
        ("coord+embedded:///a%FF", "path", "UTF-8"),
        ("coord+embedded:///a#b", "fragment", "%23"),
        ("coord+embedded:///n?ca=x", "options", "makes its own token"),
        ("coord+embedded:///n?token=x", "options", "makes its own token"),
        ("coord+embedded:///n?namespac=x", "options", "did you mean 'namespace'?"),
        ("coord+embedded:///n?namespace=a//b", "namespace", "empty part"),
        ("coord+embedded:///n?ttl=1ms", "options", "500 milliseconds"),
        ("coord://h?namespace=a", "options", "there is no option"),
        ("coord://h#x", "fragment", "%23"),
        ("coord://h/a//b", "namespace", "empty part"),
        ("coord://h/%ff", "namespace", "UTF-8"),
        (f"coord://h/{'n' * 300}", "namespace", "longer"),
    ],
)
def test_error_names_the_invalid_part_of_the_url(text: str, part: str, says: str) -> None:
    """It also says what to write instead."""
    with pytest.raises(InvalidUrl) as caught:
        parse_url(text)
    assert caught.value.details["part"] == part
    assert says in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        "coord://s3cr3t@h:bad",
        "coord://s3cr3t@",
        "coord://s3/cr3t@h",
        "coord://s3cr3t/x@h",
        "coord://s3cr3t@h?no=1",
        "s3cr3t@h",
        "coord://h?token=s3cr3t",
        "coord://s3cr3t%ff@h",
        # An unescaped base64 token: a part of it looks like a host or an option.
        "coord://s3cr3t+!/x@h",
        "coord://s3:cr3t:x/y@h",
        "coord://x?s3cr3t@h",
        "coord://x?ttl=s3cr3t@h",
        "coord://x@s3cr3t!/y@h",
        # A URL with only the token, because the host was forgotten.
        f"coord://{'s3cr3t' * 11}",
        "coord://s3cr3t+s3cr3t+s3cr3t=",
        "coord://s3cr3t_s3cr3t_s3cr3t_",
        "coord://:s3cr3ts3cr3ts3cr3t",
        "coord://h:s3cr3ts3cr3ts3cr3t",
        "coord://s3cr3ts3cr3t:s3cr3t:x",
        "coord://h//s3cr3ts3cr3t//s3cr3t",
    ],
)
def test_access_token_is_never_shown_in_errors(text: str) -> None:
    """Errors are logged, and logs are read by many."""
    with pytest.raises(InvalidUrl) as caught:
        parse_url(text)
    assert "cr3t" not in str(caught.value) + repr(caught.value) + repr(caught.value.details)


def test_token_is_not_in_the_repr() -> None:
    """The `repr` appears in tracebacks and debuggers."""
    assert "s3cr3t" not in repr(parse_url("coord://s3cr3t@h"))


_URL_FRAGMENTS = st.sampled_from(
    [
        "coord://",
        "coords://",
        "h1",
        ":7400",
        ":",
        ",",
        "@",
        "/",
        "ns",
        "?",
        "ttl=15s",
        "&",
        "=",
        "[",
        "::1",
        "]",
        "%",
        "%ff",
        "#",
        "\x00",
    ]
)


@given(st.one_of(st.text(), st.lists(st.one_of(_URL_FRAGMENTS, st.text(max_size=3)), max_size=12).map("".join)))
def test_parse_url_returns_a_valid_url_or_raises_invalid_url(text: str) -> None:
    """There is never another exception, and a parsed URL is complete."""
    try:
        url = parse_url(text)
    except InvalidUrl:
        return
    assert url.addresses
    for address in url.addresses:
        host, port = split_address(address)
        assert host
        assert 1 <= port <= 65535


@given(st.text())
def test_any_text_is_a_duration_or_is_refused(text: str) -> None:
    """Never another exception."""
    with contextlib.suppress(InvalidUrl):
        assert parse_duration_ms(text) >= 0


@pytest.mark.parametrize(("text", "ms"), [("500ms", 500), ("15s", 15_000), ("1.5m", 90_000), ("2h", 7_200_000)])
def test_durations_are_parsed_to_milliseconds(text: str, ms: int) -> None:
    """A number and a unit."""
    assert parse_duration_ms(text) == ms


def test_parsed_url_can_be_copied_with_its_access_token() -> None:
    """Only pickling is refused, because the token would leave the process."""
    url = parse_url("coord://secret@h1:7401/ns")
    assert copy.copy(url) == copy.deepcopy(url) == url
