"""Parses single values from text or TOML.  A `ValueError` says what was expected."""

from ipaddress import ip_address
from pathlib import Path
from typing import Final

from coord_core.text import duration_ms

DEFAULT_PORT: Final = 7400
#: A node's durations are short.  A number this large without a unit was probably meant as milliseconds, not seconds.
_UNIT_REQUIRED_FROM_S: Final = 100
_TRUE_WORDS: Final = ("1", "true", "yes", "on")
_FALSE_WORDS: Final = ("0", "false", "no", "off")


def parse_duration_ms(value: object) -> int:
    """Return the milliseconds of a duration, which is text or a number of TOML."""
    text = str(value).strip()
    try:
        ms = round(duration_ms(text))
    except ValueError:
        raise ValueError("expected a duration, such as 300ms, 15s or 1h30m") from None
    if text[-1].isdigit() and ms >= _UNIT_REQUIRED_FROM_S * 1000:
        raise ValueError(f"expected a duration with its unit, such as {text}ms or {text}s")
    return ms


def parse_address(value: str) -> tuple[str, int]:
    """Return host and port of `host:port` or `[v6]:port`."""
    host, colon, port = value.rpartition(":")
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not port.isascii() or not port.isdecimal() or int(port) > 65_535:
        raise ValueError("expected host:port")
    if ":" in host and not _is_ipv6(host):
        raise ValueError("expected host:port, with an IPv6 address in brackets, such as [::1]:7400")
    return host, int(port)


def _is_ipv6(host: str) -> bool:
    try:
        return ip_address(host).version == 6
    except ValueError:
        return False


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether only this machine can connect to a host (an address or a name)."""
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def parse_text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("expected text")
    return value


def parse_number(value: object) -> int:
    if isinstance(value, str) and value.strip().isdecimal():
        return int(value)
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError("expected a whole number")
    return value


def parse_switch(value: object) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in _TRUE_WORDS + _FALSE_WORDS:
        return value.lower() in _TRUE_WORDS
    raise ValueError("expected true or false")


def parse_list(value: object) -> tuple[str, ...]:
    parts = value.split(",") if isinstance(value, str) else value
    if not isinstance(parts, list | tuple) or not all(isinstance(part, str) for part in parts):
        raise ValueError("expected a list of text (in flags and the environment: separated by commas)")
    return tuple(part.strip() for part in parts if part.strip())


def parse_path(value: object) -> Path:
    if not isinstance(value, str | Path) or not str(value):
        raise ValueError("expected a path")
    return Path(value)
