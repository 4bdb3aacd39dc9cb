"""Renders pages as HTML: the templates, and the filters that format names, numbers and times.

Rule: names, labels and messages come from programs, so they are text: Jinja escapes them for HTML, and `escaped` makes control
characters visible.  No page has a script or a style of its own, so browsers are told to run none (`protection`).
"""

import hashlib
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup, escape

from coord_core.access import Role
from coord_core.console.payloads import hex_dump, shown_bytes
from coord_core.health.explain import process_text
from coord_core.protocol.base import Owner
from coord_core.text import command_line, escaped, escaped_command, plural, show_duration

_FOLDER = Path(__file__).parent
#: The content and media type of each static file, by name.
ASSETS: Mapping[str, tuple[bytes, str]] = {
    name: ((_FOLDER / "static" / name).read_bytes(), kind)
    for name, kind in (("console.css", "text/css"), ("console.js", "text/javascript"), ("icon.svg", "image/svg+xml"))
}
#: A hash of the static files for their URLs, so that browsers can cache them forever.
ASSETS_VERSION = hashlib.sha256(b"".join(content for content, _ in ASSETS.values())).hexdigest()[:12]

#: Characters to leave unencoded: browsers do not encode them, and compare the path of a cookie literally.
_SAFE_PATH_CHARACTERS = "/!$&'()*+,=:@"

#: The age of the data of the page that is being rendered.  Macros cannot see the page's variables.
_data_age_s = ContextVar("data_age_s", default=0.0)
#: What that page shows for a text.
_shown = ContextVar[Callable[[str], str]]("shown", default=str)


class _Verbatim(str):
    """A text that gets no alias, although it may look like the name of a task's lock."""

    __slots__ = ()


def ages_from(seconds_ago: float) -> AbstractContextManager[object]:
    """Return a context in which `ago` counts from this long ago, for a page with stale data."""
    return _data_age_s.set(seconds_ago)


def render(template: str, facts: Mapping[str, Any], root_path: str, shown: Callable[[str], str] = str) -> str:
    """Return the HTML of a page.  `root_path`: the path below which the visitor sees the console.  `shown`: adds aliases."""

    def url(path: str, **query: object) -> str:
        return link(path, root_path, **query)

    with _shown.set(shown):
        return _environment.get_template(f"{template}.html").render({"url": url, **facts}, assets=ASSETS_VERSION)


def add_templates(folders: Iterable[Path]) -> None:
    """Add these folders to the search path for templates."""
    _loader.searchpath += [str(folder) for folder in folders if str(folder) not in _loader.searchpath]


def link(path: str, root_path: str = "", **query: object) -> str:
    """Return the address of a page.  Empty values of the query are left out."""
    given = {name: value for name, value in query.items() if value not in ("", None, False)}
    address = quote(root_path, safe=_SAFE_PATH_CHARACTERS) + path
    return _Verbatim(f"{address}?{urlencode(given)}" if given else address)


# --- template filters -------------------------------------------------------------------------------------------------------------


def name(path: object) -> Markup:
    """Return a name that can be wrapped after each slash, and cannot change the direction of the text around it."""
    first, *others = escaped(_with_aliases(path if isinstance(path, str) else str(path))).split("/")
    start = f"{first}/{others.pop(0)}" if others else first
    return Markup("<bdi class=name>{}</bdi>").format(Markup("/<wbr>").join([start, *others]))


def ago(seconds: float) -> Markup:
    """Return a duration that ended when the page's data was read, with the moment at which it started."""
    return _time_element(datetime.now(UTC) - timedelta(seconds=seconds + _data_age_s.get()), show_duration(seconds))


def moment(when: datetime) -> Markup:
    """Return a moment in UTC.  The script writes it in the visitor's time zone."""
    return _time_element(when, f"{when.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC", kind="moment")


def clock(seconds: float) -> Markup:
    """Return a moment that is given in Unix time."""
    return moment(datetime.fromtimestamp(seconds, UTC))


def since(seconds: float) -> Markup:
    """Return how long ago a moment in Unix time is."""
    return _time_element(datetime.fromtimestamp(seconds, UTC), show_duration(time.time() - seconds))


def _time_element(when: datetime, text: str, *, kind: str = "since") -> Markup:
    # Truncated to the second: otherwise each refresh of the page would differ.
    iso = when.astimezone(UTC).replace(microsecond=0).isoformat().replace("+00:00", "Z")
    return Markup('<time class="{}" datetime="{}">{}</time>').format(kind, iso, text)


def count(number: int) -> str:
    return f"{number:,}"


def size(number: float) -> str:
    """Format a number of bytes with a binary unit."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if number < 1024:
            return f"{number:.0f} {unit}" if unit == "B" or number >= 100 else f"{number:.1f} {unit}"
        number /= 1024
    return f"{number:.1f} TiB"


def machine(owner: Owner) -> str:
    """Return the host.  The plugin for Celery writes its app and broker after it."""
    return owner.host.partition(" ")[0]


def process(owner: Owner) -> str:
    return process_text(msgspec.structs.replace(owner, host=machine(owner)))


def waiting(number: int) -> str:
    return plural(number, "waits", "wait") if number else "Nobody waits"


def paragraphs(text: str) -> Markup:
    """Return a text as HTML, with its `backquoted` commands as code."""
    parts = [escaped(part) for part in _shown.get()(text).split("`")]
    return Markup("").join(
        Markup("<code>{}</code>").format(part) if odd else escape(part) for part, odd in _flag_odd_indexes(parts)
    )


def sentence(text: str) -> str:
    """Return the text with a capital letter at its start."""
    return text[:1].upper() + text[1:]


def _flag_odd_indexes(parts: Iterable[str]) -> Iterable[tuple[str, bool]]:
    return ((part, bool(number % 2)) for number, part in enumerate(parts))


def _with_aliases(text: str) -> str:
    return text if isinstance(text, _Verbatim) else _shown.get()(text)


def _finalize(value: object) -> object:
    if type(value) is str or type(value) is _Verbatim:
        return escaped(_with_aliases(value))
    return value


_loader = FileSystemLoader(_FOLDER / "templates")
_environment = Environment(
    loader=_loader,
    autoescape=True,
    finalize=_finalize,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_environment.globals.update(Role=Role, command_line=command_line)
_environment.filters.update(
    name=name,
    verbatim=_Verbatim,
    duration=show_duration,
    ago=ago,
    moment=moment,
    clock=clock,
    since=since,
    count=count,
    size=size,
    process=process,
    machine=machine,
    waiting=waiting,
    plural=plural,
    sentence=sentence,
    paragraphs=paragraphs,
    escaped_command=escaped_command,
    bytes=shown_bytes,
    hex_dump=hex_dump,
)
