"""`coord://[token@]h1:7400,h2:7400/namespace?ttl=15s`: where a cluster is and how to talk to it.

Or `coord+embedded:///directory?namespace=app&ttl=15s`: a node inside the processes of one machine, named by its data directory.

For any input, the parser returns a `ClientUrl` or raises `InvalidUrl`, which names the invalid part and never shows the access
token.  A typo must not select other locks: see `coord_core.typos`.  Parsed by hand: `urllib.parse.urlsplit` refuses the port of an
authority with several hosts.
"""

import difflib
import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from functools import wraps
from typing import Any
from urllib.parse import unquote

from coord_core import typos
from coord_core.config.secret import SECRET, TRUST
from coord_core.config.values import DEFAULT_PORT as DEFAULT_PORT
from coord_core.errors import CoordError, InvalidUrl
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.protocol.commands import SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN
from coord_core.text import duration_ms, show_duration

#: Half of the maximum path length, so that half remains for the names inside the namespace.
NAMESPACE_BYTES_MAX = PATH_BYTES_MAX // 2
INVALID_TRUST_MESSAGE = "the option 'trust' is cut off or has a typo: copy the URL again"
_TIMEOUT_MS_MAX = 24 * 3600 * 1000

_SCHEMES = {"coord": False, "coords": True}
_TLS_OPTIONS = ("ca", "cert", "key", "trust")
_OPTIONS = ("ttl", "timeout", "token_file", *_TLS_OPTIONS)
_EMBEDDED_SCHEME = "coord+embedded"
_EMBEDDED_OPTIONS = ("namespace", "ttl", "timeout")
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,252}[A-Za-z0-9.])?", re.ASCII)
#: Matches ":TOKEN" for the access tokens that coord generates. coord prints them in the URL's password position, because Airflow
#: and others mask only passwords.  In any other token, a colon is an ordinary character.
_TOKEN_AS_PASSWORD = re.compile(r":([a-z2-7]{32}|[0-9a-f]{64})")
#: Maximum length of a DNS label (RFC 1035, 2.3.4).  The access tokens of `coord tls init` are longer.
_DNS_LABEL_MAX = 63
#: Error messages hide text that is longer than this and has no dot, because such text may be an access token.
_UNREDACTED_LENGTH_MAX = 15
#: An alphanumeric host name of at least this length is probably an access token, such as 16 bytes in hexadecimal.
_TOKEN_LENGTH_MIN = 32


@dataclass(frozen=True, slots=True)
class ClientUrl:
    """A parsed URL.  Its `repr` omits the access token."""

    #: host:port of each node, IPv6 in brackets.  For an embedded node: its directory.
    addresses: tuple[str, ...]
    #: The prefix of every path: "" or "/name".
    namespace: str = ""
    token: str = field(default="", repr=False)
    #: The file that contains the access token, as an alternative to `token`.
    token_file: str = ""
    tls: bool = False
    ttl_ms: int = 15_000
    #: The timeout of calls that have none of their own.
    timeout_ms: int = 10_000
    #: PEM files: the CA of the nodes' certificates; the client's own certificate and its key.
    ca: str = ""
    cert: str = ""
    key: str = field(default="", repr=False)
    #: The node runs inside the processes that use it.
    embedded: bool = False
    #: The host name that others see as the holder of a lock; "": the machine's name.  It cannot be set in the URL string.
    machine: str = ""
    #: Nodes of other clusters are refused; "": the first node that answers decides.  It cannot be set in the URL string.
    cluster_id: str = ""
    #: An alternative to `ca`: the public key of the CA that is derived from the cluster's secret.
    trust: str = ""

    def __copy__(self) -> ClientUrl:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> ClientUrl:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        if self.token:
            raise TypeError("a parsed URL with a token cannot be pickled: pass on the text, or name a file with ?token_file=FILE")
        return type(self), tuple(getattr(self, each.name) for each in fields(self))


def hides_url[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that takes a URL: the traceback of its errors does not refer to the URL, which may contain the token.

    Error trackers and debuggers show the local variables of each function in a traceback.
    """

    @wraps(function)
    def hidden(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except CoordError as error:
            found = error.with_traceback(None)
        found.__context__ = None
        args, kwargs = (), {}  # type: ignore[assignment]
        raise found

    return hidden


def parse_url(text: str) -> ClientUrl:
    """Return the parsed URL. Raises `InvalidUrl`."""
    if not isinstance(text, str):
        raise InvalidUrl(f"the URL must be text, not {type(text).__name__}", part="url")
    if SECRET.search(text):
        raise InvalidUrl("this is the secret of the nodes, which programs must not have: `coord url` prints their URL", part="url")
    if text and not text[0].isalnum():
        raise InvalidUrl(f"the URL must start with coord:// or coords://, not with {typos.describe(text[0])}", part="scheme")
    if text.lower().startswith(f"{_EMBEDDED_SCHEME}:"):
        return _parse_embedded(text)
    try:
        return _parse_url(text)
    except InvalidUrl as error:
        # Replace the error, because its message could quote the start of the access token as a host or option.
        if _may_show_token(text):
            message = "there is an '@' after the hosts; in the token, write '/' as %2F and '?' as %3F"
            raise InvalidUrl(message, part=error.details["part"]) from None
        raise


def _may_show_token(text: str) -> bool:
    """Return whether an '@' comes after the first '/' or '?' behind the scheme.

    Then the token ends later than the parser assumes.
    """
    return "@" in "".join(re.split("[/?]", text.partition("://")[2], maxsplit=1)[1:])


def _parse_url(text: str) -> ClientUrl:
    scheme, found, rest = text.partition("://")
    tls = _scheme_uses_tls(scheme if found else "")
    if "#" in rest:
        raise InvalidUrl(
            "the URL must not have a '#': remove a comment; in the token or namespace, write it as %23", part="fragment"
        )
    before, _, query = rest.partition("?")
    authority, slash, path = before.partition("/")
    userinfo, at, hosts = authority.rpartition("@")
    options = _parse_options(query, _OPTIONS, tls)
    if at and "token_file" in options:
        raise InvalidUrl("the URL has both a token before the hosts and the option 'token_file': remove one of them", part="token")
    if "trust" in options or _TOKEN_AS_PASSWORD.fullmatch(userinfo):
        userinfo = userinfo.removeprefix(":")
    return ClientUrl(
        addresses=_parse_addresses(hosts),
        namespace=_parse_namespace(path) if slash else "",
        token=_parse_token(userinfo) if at else "",
        token_file=options.get("token_file", ""),
        tls=tls,
        ttl_ms=_ttl_ms(options),
        timeout_ms=_timeout_ms(options),
        ca=options.get("ca", ""),
        cert=options.get("cert", ""),
        key=options.get("key", ""),
        trust=options.get("trust", ""),
    )


def _parse_embedded(text: str) -> ClientUrl:
    rest = text[len(_EMBEDDED_SCHEME) + 1 :]
    before, _, query = rest.partition("?")
    if "#" in rest:
        raise InvalidUrl("the URL must not have a '#': remove a comment; in the directory, write it as %23", part="fragment")
    if not before.startswith("///") or not before.strip("/"):
        message = "coord+embedded needs an absolute directory: coord+embedded:///var/lib/app/coord"
        raise InvalidUrl(message, part="path")
    if typo := typos.in_directory(before):
        raise InvalidUrl(f"the directory {typo}", part="path")
    directory = "/" + _percent_decode(before, "path").strip("/")
    if not directory.isprintable():
        raise InvalidUrl(f"the directory {directory!r} has an unprintable character", part="path")
    options = _parse_options(query, _EMBEDDED_OPTIONS, tls=False)
    return ClientUrl(
        addresses=(directory,),
        namespace=_normalize_namespace(options.get("namespace", "")),
        ttl_ms=_ttl_ms(options),
        timeout_ms=_timeout_ms(options),
        embedded=True,
    )


def _ttl_ms(options: dict[str, str]) -> int:
    return _parse_bounded_duration("ttl", options.get("ttl", "15s"), SESSION_TTL_MS_MIN, SESSION_TTL_MS_MAX)


def _timeout_ms(options: dict[str, str]) -> int:
    return _parse_bounded_duration("timeout", options.get("timeout", "10s"), 1, _TIMEOUT_MS_MAX)


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of "host:port" or "[v6]:port".  Raises `InvalidUrl`."""
    host, _, port = address.rpartition(":")
    if not host:
        raise InvalidUrl(f"{address!r} is not host:port", part="host")
    return host.removeprefix("[").removesuffix("]"), _parse_port(port)


def shown_address(address: str) -> str:
    """Return host:port for a log or an error; without the host if it may be the token, because the URL was `coord://TOKEN`."""
    host, _, port = address.rpartition(":")
    if len(host) < _TOKEN_LENGTH_MIN or not host.isalnum():
        return address
    return f"(perhaps a token: write coord://TOKEN@HOST):{port}"


def parse_duration_ms(text: str) -> int:
    """Return the milliseconds of a duration, such as "15s" or "1h30m".  Raises `InvalidUrl`."""
    try:
        return round(duration_ms(text))
    except ValueError as error:
        raise InvalidUrl(str(error), part="duration") from None


def _scheme_uses_tls(scheme: str) -> bool:
    tls = _SCHEMES.get(scheme.lower())
    if tls is not None:
        return tls
    if re.fullmatch(r"[A-Za-z][A-Za-z0-9+.-]{0,30}", scheme, re.ASCII):
        message = f"unknown scheme {scheme!r}: use coord://, coords:// (with TLS) or coord+embedded:// (a node in this process)"
        raise InvalidUrl(message, part="scheme")
    raise InvalidUrl("the URL must start with coord:// or coords:// (with TLS), as in coord://127.0.0.1:7400", part="scheme")


def _parse_addresses(hosts: str) -> tuple[str, ...]:
    # Decode the colons and square brackets that `coord init` percent-encodes.
    hosts = re.sub("%(3A|5B|5D)", lambda found: unquote(found[0]), hosts, flags=re.IGNORECASE)
    addresses = tuple(_parse_address(part.strip()) for part in hosts.split(","))
    return tuple(dict.fromkeys(addresses))


def _parse_address(part: str) -> str:
    if part.startswith("["):
        host, closed, after = part[1:].partition("]")
        if not closed or (after and not after.startswith(":")):
            raise InvalidUrl("write an IPv6 address as [ADDRESS]:PORT", part="host")
        return f"[{_parse_ipv6(host)}]:{_parse_port(after[1:]) if after else DEFAULT_PORT}"
    if part.count(":") > 1:
        advice = "write commas between the nodes, and an IPv6 address as [ADDRESS]:PORT"
        raise InvalidUrl(f"the host {_redact(part)} has several colons; {advice}", part="host")
    host, colon, port = part.partition(":")
    if not host:
        raise InvalidUrl("a host is missing: write HOST:PORT, with commas between the nodes", part="host")
    if not _HOST.fullmatch(host) or max(map(len, host.split("."))) > _DNS_LABEL_MAX:
        raise InvalidUrl(
            f"{_redact(host)} is not a valid host name; a token must be before an '@': coord://TOKEN@HOST", part="host"
        )
    return f"{host}:{_parse_port(port) if colon else DEFAULT_PORT}"


def _parse_ipv6(text: str) -> str:
    try:
        return ipaddress.IPv6Address(text).compressed
    except ValueError:
        raise InvalidUrl(f"{text!r} is not an IPv6 address", part="host") from None


def _redact(text: str) -> str:
    """Return the text as a message may show it: in `coord://TOKEN`, the token is where a host or a port should be."""
    if re.search("=[^=]", text):  # the text contains an option, whose value may be a secret
        return "(not shown: it has an option in the wrong place; write ?ttl=30s&timeout=5s)"
    return repr(text) if len(text) <= _UNREDACTED_LENGTH_MAX or "." in text else "(not shown)"


def _parse_port(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text, re.ASCII) or not 1 <= int(text) <= 65535:
        raise InvalidUrl(f"the port must be a number from 1 to 65535, not {_redact(text)}", part="port")
    return int(text)


def _parse_namespace(path: str) -> str:
    if "@" in path:
        raise InvalidUrl("the namespace must not have an '@'", part="namespace")
    check_namespace(path)
    return _normalize_namespace(_percent_decode(path, "namespace"))


def check_namespace(text: str, what: str = "the namespace", *, is_encoded: bool = True) -> None:
    """Raise `InvalidUrl` if a namespace has a typo.  `is_encoded`: False for a setting of its own, in which `%20` is no blank."""
    if typo := typos.in_namespace(text, is_encoded=is_encoded):
        raise InvalidUrl(f"{what} {typo}", part="namespace")


def _normalize_namespace(namespace: str) -> str:
    name = namespace.strip("/")
    if not name:
        return ""
    if "//" in name or not name.isprintable():
        raise InvalidUrl(f"the namespace {_redact(name)} has an empty part or an unprintable character", part="namespace")
    if len(name.encode()) > NAMESPACE_BYTES_MAX:
        raise InvalidUrl(f"the namespace is longer than {NAMESPACE_BYTES_MAX} bytes", part="namespace")
    return f"/{name}"


def _parse_token(userinfo: str) -> str:
    token = _percent_decode(userinfo, "token")
    if not token:
        raise InvalidUrl("the token before the '@' is empty", part="token")
    return token


def _parse_options(query: str, known: tuple[str, ...], tls: bool) -> dict[str, str]:
    options: dict[str, str] = {}
    for item in filter(None, query.split("&")):
        name, _, value = item.partition("=")
        name = _percent_decode(name, "options")
        if name not in known:
            raise InvalidUrl(_unknown_option_message(name, known), part="options", option=name[:40])
        if name in options:
            raise InvalidUrl(f"the option {name!r} is given twice", part="options", option=name)
        if name in _TLS_OPTIONS and not tls:
            raise InvalidUrl(f"the option {name!r} needs TLS: use coords://", part="options", option=name)
        if name == "namespace":
            check_namespace(value)
        elif re.search("=" if name in ("ttl", "timeout") else r"[?;]\w+=", value):  # omit the value: it may hold a secret
            message = f"the option {name!r} is followed by another in the wrong place: write '&' between options, and a '=' as %3D"
            raise InvalidUrl(message, part="options", option=name)
        options[name] = _percent_decode(value, name)
        if not options[name]:
            raise InvalidUrl(f"the option {name!r} has no value", part="options", option=name)
    if ("cert" in options) != ("key" in options):
        raise InvalidUrl("the options 'cert' and 'key' must be given together", part="options", option="cert")
    if "trust" in options and "ca" in options:
        raise InvalidUrl("the options 'trust' and 'ca' exclude each other: remove one of them", part="options", option="trust")
    if stray := re.search(r"[^\w/]", options.get("trust", ""), re.ASCII):
        raise InvalidUrl(f"the option 'trust' has {typos.describe(stray[0])}: remove it", part="options", option="trust")
    if "trust" in options and not TRUST.fullmatch(options["trust"]):
        raise InvalidUrl(f"{INVALID_TRUST_MESSAGE}, and write a namespace before the '?'", part="options", option="trust")
    return options


def _unknown_option_message(name: str, known: tuple[str, ...]) -> str:
    if known is _EMBEDDED_OPTIONS and name in (*_TLS_OPTIONS, "token"):
        return f"an embedded node has no option {name!r}: it serves only its own machine and makes its own token"
    if name.lower() in ("token", "password", "secret"):
        return f"there is no option {name!r}: write coord://TOKEN@HOST, or name a file with ?token_file=FILE"
    near = difflib.get_close_matches(name[:40], known, n=1)
    hint = f" (did you mean {near[0]!r}?)" if near else ""
    return f"there is no option {name[:40]!r}{hint}; the options are {', '.join(known)}"


def _parse_bounded_duration(name: str, text: str, least_ms: int, most_ms: int) -> int:
    try:
        value_ms = parse_duration_ms(text)
    except InvalidUrl as error:
        raise InvalidUrl(f"the option {name!r}: {error.message}", part="options", option=name) from None
    if not least_ms <= value_ms <= most_ms:
        bounds = f"from {show_duration(least_ms / 1000)} to {show_duration(most_ms / 1000)}"
        raise InvalidUrl(f"the option {name!r} must be {bounds}, not {text}", part="options", option=name)
    return value_ms


def _percent_decode(text: str, part: str) -> str:
    try:
        value = unquote(text, errors="strict")
        value.encode()
    except UnicodeError:
        raise InvalidUrl(f"the {part} is not UTF-8", part=part) from None
    if "\x00" in value:
        raise InvalidUrl(f"the {part} has a zero byte", part=part)
    return value
