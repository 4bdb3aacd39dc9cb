"""`coord tokens`: edits the access file, which has a token, a role and namespaces for each program."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coord_core.access import ROLES, Rights, Role
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import write_rows
from coord_core.cli.new_token import (
    COLUMNS,
    NewToken,
    has_expired,
    has_valid_copy,
    new_token_options,
    note_dropped,
    row_of,
    url_of_programs,
)
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.errors import CoordError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from coord_core.client.url import ClientUrl
    from coord_core.config.access import NamedToken
    from coord_core.protocol.access import AccessEntry

#: The access file to use if neither an option nor a configuration file names one.
DEFAULT_FILE: Final = Path("tokens.toml")


class _TokenName(click.ParamType[str]):
    """The name of a token.  The shell completes it from the access file."""

    name = "name"

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        from coord_core.config.access import read_access_file
        from coord_core.errors import InvalidConfig

        try:
            entries = read_access_file(_access_file(ctx.params.get("file"), ctx.params.get("config_file")))
        except InvalidConfig:  # stay silent: an error message would garble tab completion
            return []
        return [CompletionItem(each.rights.name) for each in entries if each.rights.name.startswith(incomplete)]


def _add_file_options[F: Callable[..., Any]](command: F) -> F:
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
        help=f"The access file.  [default: the one in --config, or ./{DEFAULT_FILE} if it exists, or that of this machine's node]",
    )(command)


def _access_file(file: Path | None, config_file: Path | None) -> Path:
    """Raises `InvalidConfig` if the configuration file cannot be read."""
    if file is not None:
        return file
    if config_file is None:
        # A script that keeps the file in its directory goes on to install that one.
        return DEFAULT_FILE if DEFAULT_FILE.exists() else _installed_file() or DEFAULT_FILE
    from coord_core.config import read_settings
    from coord_core.config.validation import refuse

    loaded, _, faults = read_settings(config_file, environ=os.environ)
    if loaded.access_file is None:
        refuse(faults)  # raise any configuration errors, because one of them may explain why the setting is missing
    return loaded.access_file or DEFAULT_FILE


def _installed_file() -> Path | None:
    """Return the access file of this machine's node."""
    from coord_core.cli.own_node import own_config

    config = own_config()
    return None if config is None else config.access_file


@click.group(
    epilog="""\b
Examples:
  coord tokens add shop-worker --role use --namespace /shop
  coord tokens ls
  coord tokens revoke shop-worker"""
)
def tokens() -> None:
    """Edit an access file, for nodes that keep access tokens in a file.

    Every node needs the file: copy it to all nodes after each change.  It has only hashes of the tokens, and comments in it stay.
    `coord access` stores access tokens in the cluster instead, and needs no file.

    docs/access.md explains the roles.
    """


@tokens.command(
    epilog="""\b
Examples:
  coord tokens add shop-worker --role use --namespace /shop
  coord tokens add anna --role read --expires 90d
  coord tokens add prometheus --role monitor --out prometheus.token"""
)
@click.argument("name", type=_TokenName())
@new_token_options
@_add_file_options
@output_option
@pass_settings
def add(settings: Settings, /, token_only: bool, file: Path | None, config_file: Path | None, **options: Any) -> None:
    """Make an access token for NAME and print it.  It cannot be shown again.

    If the cluster has a secret, the command prints the whole URL for the program instead.  It takes the rest of it from COORD_URL,
    or from the settings of this machine's node.

    If NAME has a token already, both are valid, so that you can change the token while the program runs.  Role, namespaces and
    expiry belong to the name: they stay as they are, unless you give others.  If its tokens have expired, the command drops them,
    and needs --expires.

    Exit code 6: NAME has the maximum number of tokens, the cluster stores a valid copy of an expired one (`coord access import`),
    or the file of --out exists.
    """
    from coord_core.access.entries import describe
    from coord_core.cli.access_file import changing

    new, path = NewToken.checked(settings, **options), _access_file(file, config_file)
    cluster, is_new_file = None if token_only else _cluster_with_secret(settings), not path.exists()
    with changing(path) as access:
        old = access.get(new.name)
        entry = _with_new_token(old, new)
        if old is not None:
            _check_stays_expired(settings, old.as_entry())
        access.put(entry, new.files)
    new.print(settings, entry.as_entry(), cluster)
    if old is not None:
        note_dropped(settings, old.as_entry(), entry.as_entry())
    settings.note(f"coord: {path}: {describe(entry.as_entry())}; copy this file to all nodes")
    if is_new_file:
        settings.note("coord: this file is new, so do not copy it over one that the nodes have.  `coord access add` needs no file")
    _warn_of_missing_names(settings, path)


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
    write_rows(settings, "tokens", [row_of(each.as_entry()) for each in read_access_file(path)], COLUMNS, file=str(path))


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

    Exit code 5: the file has no NAME.  Exit code 6: the cluster answers, and also stores NAME (`coord access import`).  If NAME
    has expired only in the file, the file then stays as it is.
    """
    from coord_core.cli.access_file import changing

    path = _require_file(_access_file(file, config_file))
    with changing(path) as access:
        if (entry := access.get(name)) is None:
            raise CommandFailed(
                Exit.NOT_FOUND, f"{path} has no token for {name}; `coord access revoke` is for those in the cluster"
            )
        _check_stays_expired(settings, entry.as_entry())
        if not old:
            access.remove(name)
        elif entry.hashes[1:]:
            access.put(replace(entry, hashes=entry.hashes[-1:]))
    removed = len(entry.hashes) - old
    if removed:
        settings.note(f"coord: {path}: removed {removed} token{'s'[: removed > 1]} of {name}; copy this file to all nodes")
    else:
        settings.note(f"coord: {path}: {name} has only one token, so there is nothing to remove")
    _warn_of_missing_names(settings, path, revoked=name)
    _check_not_stored(settings, entry, old=old)


def _cluster_with_secret(settings: Settings) -> ClientUrl | None:
    """Return the URL of the cluster if it has all that a program must trust."""
    from coord_core.cli.target import target_of
    from coord_core.errors import InvalidUrl

    try:
        url = target_of(Settings(settings.url)).url
    except InvalidUrl:
        return None  # an invalid URL is no error here, because this command does not connect
    return url_of_programs(settings, url) if url.trust else None


def _with_new_token(old: NamedToken | None, new: NewToken) -> NamedToken:
    from coord_core.config.access import NamedToken

    new.check_against(None if old is None else old.as_entry(), "coord tokens")
    old = old or NamedToken(Rights(new.name, Role.MONITOR), ())
    rights = Rights(new.name, ROLES[new.role] if new.role else old.rights.role, new.namespaces or old.rights.namespaces)
    expires = new.expires or old.expires
    kept = () if has_expired(old.as_entry()) else old.hashes
    return NamedToken(rights, (*kept, new.hash), expires if isinstance(expires, datetime) else None)


def _warn_of_missing_names(settings: Settings, path: Path, revoked: str = "") -> None:
    """Warn if the file would lock out programs that this machine's node accepts."""
    from coord_core.config.access import read_access_file

    if (installed := _installed_file()) is not None and installed != path:
        with suppress(CoordError):  # only root may read it
            used, edited = ({each.rights.name for each in read_access_file(file)} for file in (installed, path))
            if missing := ", ".join(sorted(used - edited - {revoked})):
                settings.note(f"coord: warning: this node uses {installed}.  If you replace it with {path}, you revoke {missing}")


def _stored_if_reachable(settings: Settings) -> dict[str, AccessEntry]:
    from coord_core.cli.commands.access import stored_in_cluster

    if settings.url or _installed_file():
        with suppress(CoordError, click.UsageError):  # this command needs no cluster
            return stored_in_cluster(settings)
    return {}


def _check_stays_expired(settings: Settings, entry: AccessEntry) -> None:
    """Raise `CommandFailed` if an expired access token would be valid again once it has left the file."""
    if has_expired(entry) and has_valid_copy(entry, _stored_if_reachable(settings)):
        problem = f"an expired token of {entry.name} would be valid again, because the cluster stores it with another expiry"
        raise CommandFailed(Exit.CONFLICT, f"{problem}: run `coord access revoke {entry.name}` first.  Nothing was changed")


def _check_not_stored(settings: Settings, entry: NamedToken, *, old: bool) -> None:
    name, stored = entry.rights.name, _stored_if_reachable(settings)
    if name in stored and len(stored[name].hashes) > old:
        advice = f"run `coord access revoke {name}{' --old' * old}`"
        raise CommandFailed(Exit.CONFLICT, f"{name} still has access, because the cluster stores it, too: {advice}")
    older = replace(entry, hashes=entry.hashes[:-1])
    if has_valid_copy(older.as_entry(), stored):
        advice = f"run `coord access revoke {name}`"
        settings.note(f"coord: warning: an old token of {name} stays valid, because the cluster stores it, too: {advice}")


def _require_file(path: Path) -> Path:
    if not path.exists():
        advice = "give --file, or make it with `coord tokens add`.  For the tokens in the cluster, use `coord access`"
        raise CommandFailed(Exit.NOT_FOUND, f"{path} is missing: {advice}")
    return path
