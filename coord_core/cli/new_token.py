"""What `coord access` and `coord tokens` share: the options of a new access token, its URL, and the row of a name."""

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import click

from coord_core.access import ROLES, covering
from coord_core.cli.durations import parse_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.output import write_json
from coord_core.cli.settings import Settings
from coord_core.cli.standard_files import make_output_private
from coord_core.text import plural

if TYPE_CHECKING:
    from coord_core.client.url import ClientUrl
    from coord_core.protocol.access import AccessEntry

_ROLES: Final = tuple(ROLES)
_NEVER: Final = "never"

#: The columns for the result of `row_of`.
COLUMNS: Final[Mapping[str, Callable[[Any], object]]] = {
    "name": lambda row: row["name"],
    "role": lambda row: row["role"],
    "namespaces": lambda row: ",".join(row["namespaces"]) or "(all)",
    "tokens": lambda row: row["tokens"],
    "expires": lambda row: row["expires"] and row["expires"] + (" (expired)" if row["expired"] else ""),
}


class _Expiry(click.ParamType["datetime | str"]):
    """The end of a duration that starts now, a date in UTC, or `never`."""

    name = "expiry"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime | str:
        text, now = str(value), datetime.now(UTC).replace(microsecond=0)
        if text == _NEVER:
            return text
        try:
            ends = datetime.fromisoformat(text) if "-" in text else now + timedelta(seconds=parse_duration(text))
        except ValueError, OverflowError:
            self.fail(f"{text!r} is neither a duration, such as 90d, nor a date, such as 2031-12-31, nor {_NEVER}", param, ctx)
        ends = ends.replace(tzinfo=UTC) if ends.tzinfo is None else ends.astimezone(UTC)
        if ends <= now:
            self.fail(f"{text!r} is not in the future", param, ctx)
        return ends


def new_token_options[F: Callable[..., Any]](command: F) -> F:
    options = (
        click.option(
            "--role", type=click.Choice(_ROLES), help="What the token allows.  Each role also has the rights of those before it."
        ),
        click.option(
            "-n",
            "--namespace",
            "namespaces",
            multiple=True,
            help="Allow only paths in this namespace, such as /shop.  Repeat it for each one.  [default: all namespaces]",
        ),
        click.option(
            "--expires", type=_Expiry(), help=f"When the tokens of NAME expire: after a duration (90d), on a date, or {_NEVER}."
        ),
        click.option(
            "--out",
            type=click.Path(dir_okay=False, path_type=Path),
            help="Write the token into this new file instead of printing it.",
        ),
        click.option("--token-only", is_flag=True, help="Print the token instead of a URL, for Prometheus and the HTTP API."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True)
class NewToken:
    """A new access token, with the options for its name.  Those that were not given stay as they are."""

    name: str
    role: str | None
    namespaces: tuple[str, ...]
    expires: datetime | str | None
    out: Path | None
    text: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)

    @classmethod
    def checked(
        cls,
        settings: Settings,
        name: str,
        role: str | None,
        namespaces: tuple[str, ...],
        expires: datetime | str | None,
        out: Path | None,
    ) -> Self:
        from coord_core.access.entries import NAMESPACES_MAX, fault_of_name

        if fault := fault_of_name(name):
            raise CommandFailed(Exit.USAGE, f"{name!r} {fault}")
        spaces = tuple(map(_check_namespace, namespaces or filter(None, [settings.namespace])))
        if len(spaces) > NAMESPACES_MAX:
            raise CommandFailed(
                Exit.USAGE, f"{name} may have {NAMESPACES_MAX} namespaces, not {len(spaces)}: use a path above them"
            )
        if out is not None and out.exists():
            raise CommandFailed(Exit.CONFLICT, f"{out} already exists, and a program may use it; give --out a new file")
        if out is None:
            make_output_private()
        return cls(name, role, spaces, expires, out)

    @property
    def hash(self) -> str:
        from coord_core.access.entries import hash_of

        return hash_of(self.text)

    @property
    def files(self) -> dict[Path, bytes]:
        return {} if self.out is None else {self.out: f"{self.text}\n".encode()}

    def check_against(self, old: AccessEntry | None, command: str) -> None:
        """Raise `CommandFailed` if it cannot be added to what its name has.  `command`: for the advice."""
        from coord_core.access.entries import HASHES_MAX, show_time

        name = self.name
        if old is None:
            if self.role is None:
                raise CommandFailed(Exit.USAGE, f"--role is missing, because {name} has no token yet; roles: {', '.join(_ROLES)}")
        elif has_expired(old):
            if self.expires is None:
                day = show_time(old.expires_ms).split()[0]
                raise CommandFailed(Exit.USAGE, f"the tokens of {name} expired on {day}; give a new date with --expires")
        elif len(old.hashes) == HASHES_MAX:
            advice = f"`{command} revoke {name} --old` removes old ones"
            raise CommandFailed(Exit.CONFLICT, f"{name} has {HASHES_MAX} tokens, which is the maximum; {advice}")

    def print(self, settings: Settings, entry: AccessEntry, cluster: ClientUrl | None) -> None:
        """Print the URL with this token.  Without `cluster`, print only the token, unless it is in a file."""
        url = cluster and self._url(cluster, entry.namespaces)
        if settings.output in ("json", "jsonl"):
            where = {"token": self.text} if self.out is None else {"file": str(self.out)}
            write_json(row_of(entry) | where | ({"url": url} if url else {}))
        elif url or self.out is None:
            click.echo(url or self.text)
        if url and settings.url is None and settings.namespace is None and not entry.namespaces:
            settings.note(
                "coord: this URL has no namespace.  If the program uses one, add it after the last node: HOST/NAME?trust=..."
            )

    def _url(self, cluster: ClientUrl, allowed: tuple[str, ...]) -> str:
        """The URL has the namespace in use if the token may use it, and otherwise the token's only one."""
        from coord_core.cli.target import format_url
        from coord_core.client.url import ClientUrl

        namespace = cluster.namespace if covering(allowed)(cluster.namespace) else allowed[0] if len(allowed) == 1 else ""
        url = ClientUrl(cluster.addresses, namespace, tls=cluster.tls, trust=cluster.trust, ca=cluster.ca)
        return format_url(replace(url, token=self.text) if self.out is None else replace(url, token_file=str(self.out.absolute())))


def _check_namespace(given: str) -> str:
    """Check a namespace.  An empty one may come from an unset variable, so it must not mean all namespaces."""
    if not (name := given.strip("/")) or "//" in name:
        raise CommandFailed(Exit.USAGE, f"{given!r} is not a namespace, such as /shop; for all namespaces, leave out --namespace")
    return f"/{name}"


def url_of_programs(settings: Settings, url: ClientUrl) -> ClientUrl:
    """Return the command's URL with all nodes.  On a node, it trusts the newest secret."""
    from coord_core.cli.own_node import for_programs, own_secrets
    from coord_core.cli.target import with_all_nodes

    if url.trust and (own := own_secrets()) and url.trust in [each.trust for each in own.secrets]:
        url = for_programs(url, own)
    return with_all_nodes(settings, url)


def has_expired(entry: AccessEntry) -> bool:
    return entry.has_expired(time.time_ns() // 1_000_000)  # rounded down, as on a node


def has_valid_copy(entry: AccessEntry, stored: Mapping[str, AccessEntry]) -> bool:
    """Whether the cluster stores one of the access tokens of a file's entry, and that copy has not expired.

    Nodes look in the file first.  So a token that has expired there is valid again as soon as it leaves the file.
    """
    from coord_core.access.entries import without_hashes

    copy = stored.get(entry.name)
    if copy is None or has_expired(copy):
        return False
    return not set(copy.hashes).isdisjoint(without_hashes(entry).hashes)


def note_dropped(settings: Settings, old: AccessEntry, new: AccessEntry) -> None:
    """Say which expired access tokens a new one has replaced, if any."""
    from coord_core.access.entries import fingerprint, show_time

    dropped = [fingerprint(each) for each in old.hashes if each not in new.hashes]
    if dropped and old.expires_ms:
        tokens = plural(len(dropped), "token")
        hashes = ", ".join(f"{each}..." for each in dropped)
        settings.note(f"coord: dropped {tokens} of {old.name} that expired on {show_time(old.expires_ms)} (SHA-256 {hashes})")


def row_of(entry: AccessEntry) -> dict[str, Any]:
    return {
        "name": entry.name,
        "role": entry.role,
        "namespaces": list(entry.namespaces),
        "tokens": len(entry.hashes),
        "expires": iso_time(entry.expires_ms),
        "expired": has_expired(entry),
    }


def iso_time(time_ms: int) -> str | None:
    """Return a Unix time in UTC; None for 0."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}" if time_ms else None
