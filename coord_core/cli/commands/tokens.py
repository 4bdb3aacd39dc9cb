"""`coord tokens`: edits the access file, which has a token, a role and namespaces for each program."""

import os
import secrets
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coord_core.access import CLUSTER_TOKEN, Rights, Role
from coord_core.cli.compat import ParamType
from coord_core.cli.durations import parse_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import write_rows
from coord_core.cli.output import write_json
from coord_core.cli.settings import F, Settings, output_option, pass_settings

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from coord_core.client.url import ClientUrl
    from coord_core.config.access import NamedToken

#: The access file to use if neither an option nor a configuration file names one.
DEFAULT_FILE: Final = Path("tokens.toml")
_ROLES: Final = tuple(role.name.lower() for role in Role)
_NEVER: Final = "never"


class _TokenName(ParamType[str]):
    """The name of a token.  The shell completes it from the access file."""

    name = "name"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> "list[CompletionItem]":
        from click.shell_completion import CompletionItem

        from coord_core.config.access import read_access_file
        from coord_core.errors import InvalidConfig

        try:
            entries = read_access_file(_access_file(ctx.params.get("file"), ctx.params.get("config_file")))
        except InvalidConfig:  # stay silent: an error message would garble tab completion
            return []
        return [CompletionItem(each.rights.name) for each in entries if each.rights.name.startswith(incomplete)]


class _Expiry(ParamType["datetime | str"]):
    """The end of a duration that starts now, a date in UTC, or `never`."""

    name = "expiry"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime | str:
        text, now = str(value), datetime.now(UTC).replace(microsecond=0)
        if text == _NEVER:
            return text
        try:
            ends = datetime.fromisoformat(text) if "-" in text else now + timedelta(seconds=parse_duration(text))
        except (ValueError, OverflowError):
            self.fail(f"{text!r} is neither a duration, such as 90d, nor a date, such as 2031-12-31, nor {_NEVER}", param, ctx)
        ends = ends.replace(tzinfo=UTC) if ends.tzinfo is None else ends.astimezone(UTC)
        if ends <= now:
            self.fail(f"{text!r} is not in the future", param, ctx)
        return ends


def _add_file_options(command: F) -> F:
    command = click.option(
        "--config",
        "config_file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        envvar="COORD_CONFIG",
        help="Configuration file of a node: use its access_file.  [env: COORD_CONFIG]",
    )(command)
    return click.option(
        "--file",
        type=click.Path(dir_okay=False, path_type=Path),
        help=f"The access file.  [default: the one in --config, or {DEFAULT_FILE}]",
    )(command)


def _access_file(file: Path | None, config_file: Path | None) -> Path:
    """Raises `InvalidConfig` if the configuration file cannot be read."""
    if file is not None:
        return file
    if config_file is None:
        return DEFAULT_FILE
    from coord_core.config import read_settings
    from coord_core.config.validation import refuse

    loaded, _, faults = read_settings(config_file, environ=os.environ)
    if loaded.access_file is None:
        refuse(faults)  # raise any configuration errors, because one of them may explain why the setting is missing
    return loaded.access_file or DEFAULT_FILE


@click.group(
    epilog="""\b
Examples:
  coord tokens add shop-worker --role use --namespace /shop --expires 90d
  coord tokens ls
  coord tokens revoke shop-worker"""
)
def tokens() -> None:
    """Give each program its own access token, with a role and namespaces.

    The tokens are in the access file, which every node needs: copy it to all nodes after each change.  It has only hashes of the
    tokens.  Comments in it stay.

    docs/access.md explains the roles.
    """


@tokens.command(
    epilog="""\b
Examples:
  coord tokens add shop-worker --role use --namespace /shop --expires 90d
  coord tokens add prometheus --role monitor --out prometheus.token"""
)
@click.argument("name", type=_TokenName())
@click.option("--role", type=click.Choice(_ROLES), help="What the token allows.  Each role also has the rights of those before it.")
@click.option(
    "-n",
    "--namespace",
    "namespaces",
    multiple=True,
    help="Allow only paths in this namespace, such as /shop.  Repeat it for each one.  [default: all namespaces]",
)
@click.option("--expires", type=_Expiry(), help=f"When the tokens of NAME expire: after a duration (90d), on a date, or {_NEVER}.")
@click.option(
    "--out", type=click.Path(dir_okay=False, path_type=Path), help="Write the token into this new file instead of printing it."
)
@click.option("--token-only", is_flag=True, help="Print the token instead of a URL, for Prometheus and the HTTP API.")
@_add_file_options
@output_option
@pass_settings
def add(
    settings: Settings,
    name: str,
    role: str | None,
    namespaces: tuple[str, ...],
    expires: datetime | str | None,
    out: Path | None,
    token_only: bool,
    file: Path | None,
    config_file: Path | None,
) -> None:
    """Make an access token for NAME and print it.  It cannot be shown again.

    If the cluster has a secret, the command prints the whole URL for the program instead.  It takes the rest of it from COORD_URL,
    or from the settings of this machine's node.

    If NAME has a token already, both are valid, so that you can change the token while the program runs.  Role, namespaces and
    expiry belong to the name: they stay as they are, unless you give others.

    Exit code 6: NAME has the maximum number of tokens, or the file of --out exists.
    """
    from coord_core.access.entries import NAMESPACES_MAX
    from coord_core.cli.access_file import changing

    _check_name(name)
    spaces = tuple(map(_check_namespace, namespaces or filter(None, [settings.namespace])))
    if len(spaces) > NAMESPACES_MAX:
        raise CommandFailed(Exit.USAGE, f"{name} may have {NAMESPACES_MAX} namespaces, not {len(spaces)}: use a path above them")
    if out is not None and out.exists():
        raise CommandFailed(Exit.CONFLICT, f"{out} already exists, and a program may use it; give --out a new file")
    path, token = _access_file(file, config_file), secrets.token_hex(32)
    cluster = None if token_only else _cluster_with_secret(settings)
    with changing(path) as access:
        entry = _entry_with_new_token(access.get(name), token, name, role, spaces, expires)
        access.put(entry, None if out is None else {out: f"{token}\n".encode()})
    url = cluster and _url_for(cluster, entry, token, out)
    if settings.output in ("json", "jsonl"):
        write_json(_token_row(entry) | ({"token": token} if out is None else {"file": str(out)}) | ({"url": url} if url else {}))
    elif url or out is None:
        click.echo(url or token)
    settings.note(f"coord: {path}: {_describe_token(entry)}; copy this file to all nodes")


@tokens.command(epilog="Example:  coord tokens ls --config /etc/coord/coord.toml")
@_add_file_options
@output_option
@pass_settings
def ls(settings: Settings, file: Path | None, config_file: Path | None) -> None:
    """List the names in the access file and their roles.

    TOKENS is the number of valid tokens of a name.  It is more than 1 while a token is being changed.
    """
    from coord_core.config.access import read_access_file

    path = _require_file(_access_file(file, config_file))
    columns: dict[str, Callable[[Any], object]] = {
        "name": lambda row: row["name"],
        "role": lambda row: row["role"],
        "namespaces": lambda row: ",".join(row["namespaces"]) or "(all)",
        "tokens": lambda row: row["tokens"],
        "expires": lambda row: row["expires"] and row["expires"] + (" (expired)" if row["expired"] else ""),
    }
    write_rows(settings, "tokens", [_token_row(entry) for entry in read_access_file(path)], columns, file=str(path))


@tokens.command(
    epilog="""\b
Examples:
  coord tokens revoke shop-worker
  coord tokens revoke shop-worker --old"""
)
@click.argument("name", type=_TokenName())
@click.option("--old", is_flag=True, help="Keep the newest token of NAME, and its role.")
@_add_file_options
@pass_settings
def revoke(settings: Settings, name: str, old: bool, file: Path | None, config_file: Path | None) -> None:
    """Remove NAME and all its tokens from the access file.

    Exit code 5: the file has no NAME.
    """
    from coord_core.cli.access_file import changing

    path = _require_file(_access_file(file, config_file))
    with changing(path) as access:
        if (entry := access.get(name)) is None:
            raise CommandFailed(Exit.NOT_FOUND, f"{path} has no token for {name}")
        if not old:
            access.remove(name)
        elif entry.hashes[1:]:
            access.put(replace(entry, hashes=entry.hashes[-1:]))
    removed = len(entry.hashes) - old
    if removed:
        settings.note(f"coord: {path}: removed {removed} token{'s'[: removed > 1]} of {name}; copy this file to all nodes")
    else:
        settings.note(f"coord: {path}: {name} has only one token, so there is nothing to remove")


def _cluster_with_secret(settings: Settings) -> "ClientUrl | None":
    """Return the URL of the cluster if it has all that a program must trust."""
    from coord_core.cli.own_node import for_programs, own_secrets
    from coord_core.cli.target import target_of
    from coord_core.errors import InvalidUrl

    try:
        url = target_of(Settings(settings.url)).url
    except InvalidUrl:
        return None  # an invalid URL is no error here, because this command does not connect
    if url.trust and (own := own_secrets()) and url.trust in [each.trust for each in own.secrets]:
        return for_programs(url, own)
    return url if url.trust else None


def _url_for(cluster: "ClientUrl", entry: "NamedToken", token: str, file: Path | None) -> str:
    """Return the URL of a program with this token.  It has a namespace if the token has only one."""
    from coord_core.cli.target import format_url
    from coord_core.client.url import ClientUrl

    namespace = entry.rights.namespaces[0] if len(entry.rights.namespaces) == 1 else ""
    url = ClientUrl(cluster.addresses, namespace, tls=True, trust=cluster.trust)
    return format_url(replace(url, token=token) if file is None else replace(url, token_file=str(file.absolute())))


def _check_name(name: str) -> None:
    from coord_core.config.validation import NAME

    if not NAME.fullmatch(name) or name == CLUSTER_TOKEN:
        raise CommandFailed(
            Exit.USAGE,
            f"{name!r} is not a valid name: use 1 to 64 letters, digits, dots, dashes or underscores, and not {CLUSTER_TOKEN!r}",
        )


def _entry_with_new_token(
    old: "NamedToken | None", token: str, name: str, role: str | None, namespaces: tuple[str, ...], expires: datetime | str | None
) -> "NamedToken":
    """Return the entry of `name` with one more token.  What is not given stays as it was."""
    from coord_core.access.entries import HASHES_MAX, hash_of
    from coord_core.config.access import NamedToken

    if role is None and old is None:
        raise CommandFailed(Exit.USAGE, f"--role is missing, because {name} has no token yet; roles: {', '.join(_ROLES)}")
    hashes = () if old is None else old.hashes
    if len(hashes) == HASHES_MAX:
        raise CommandFailed(
            Exit.CONFLICT,
            f"{name} has {HASHES_MAX} tokens, which is the maximum; `coord tokens revoke {name} --old` removes old ones",
        )
    if old is not None:
        role, namespaces = role or old.rights.role.name, namespaces or old.rights.namespaces
        expires = expires or old.expires
    ends = expires if isinstance(expires, datetime) else None
    if ends is not None and ends <= datetime.now(UTC):
        raise CommandFailed(Exit.USAGE, f"the tokens of {name} expired on {_format_date(ends)}; give a new date with --expires")
    return NamedToken(Rights(name, Role[str(role).upper()], namespaces), (*hashes, hash_of(token)), ends)


def _require_file(path: Path) -> Path:
    if not path.exists():
        raise CommandFailed(Exit.NOT_FOUND, f"{path} is missing: make a token with `coord tokens add`, or give --file")
    return path


def _check_namespace(given: str) -> str:
    """Check a namespace.  An empty one may come from an unset variable, so it must not mean all namespaces."""
    if not (name := given.strip("/")) or "//" in name:
        raise CommandFailed(Exit.USAGE, f"{given!r} is not a namespace, such as /shop; for all namespaces, leave out --namespace")
    return f"/{name}"


def _token_row(entry: "NamedToken") -> dict[str, Any]:
    return {
        "name": entry.rights.name,
        "role": entry.rights.role.name.lower(),
        "namespaces": list(entry.rights.namespaces),
        "tokens": len(entry.hashes),
        "expires": None if entry.expires is None else entry.expires.isoformat().replace("+00:00", "Z"),
        "expired": entry.expires is not None and entry.expires <= datetime.now(UTC),
    }


def _describe_token(entry: "NamedToken") -> str:
    count, where = len(entry.hashes), ", ".join(entry.rights.namespaces) or "all namespaces"
    until = "" if entry.expires is None else f", until {_format_date(entry.expires)}"
    return (
        f"{entry.rights.name} has {count} token{'s'[: count > 1]} with the role {entry.rights.role.name.lower()} in {where}{until}"
    )


def _format_date(when: datetime) -> str:
    return f"{when:%Y-%m-%d}"
