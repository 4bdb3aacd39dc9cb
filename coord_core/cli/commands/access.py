"""`coord access`: adds, lists and revokes the access tokens that the cluster stores."""

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import write_rows
from coord_core.cli.new_token import (
    COLUMNS,
    NewToken,
    has_expired,
    has_valid_copy,
    iso_time,
    new_token_options,
    note_dropped,
    row_of,
    url_of_programs,
)
from coord_core.cli.settings import Settings, output_option, pass_settings

if TYPE_CHECKING:
    from coord_core.client.operators.access import KnownName
    from coord_core.protocol.access import AccessChange, AccessChanged, AccessEntry

#: How many changes of an import wait for the cluster at a time.
_CHANGES_AT_A_TIME: Final = 100


@click.group(
    epilog="""\b
Examples:
  coord access add anna --role read
  coord access ls
  coord access revoke anna"""
)
def access() -> None:
    """Give each program and person an access token, with a role and namespaces.

    The cluster stores the hashes of the tokens, so there is no file to copy and nothing to restart.  These commands need
    COORD_ADMIN_URL, or root on a node.

    docs/access.md explains the roles.
    """


@access.command(
    epilog="""\b
Examples:
  coord access add anna --role read --expires 90d
  coord access add shop-worker --role use --namespace /shop
  coord access add prometheus --role monitor --out prometheus.token"""
)
@click.argument("name")
@new_token_options
@output_option
@pass_settings
def add(settings: Settings, /, token_only: bool, **options: Any) -> None:
    """Make an access token for NAME, and print a URL with it.  It cannot be shown again.

    If NAME has a token already, both are valid, so that you can change the token while the program runs.  Role, namespaces and
    expiry belong to the name: they stay as they are, unless you give others, which then also apply to its older tokens.  If these
    have expired, the command drops them, and needs --expires.

    Exit code 6: NAME has the maximum number of tokens or is in an access file, or the file of --out exists.
    """
    from coord_core.access.entries import describe
    from coord_core.cli.files import write
    from coord_core.protocol.access import AddAccess

    new, cluster = NewToken.checked(settings, **options), _Cluster(settings)
    if nodes := cluster.files_with(new.name):
        advice = "choose another name, use `coord tokens add`, or import the file and remove it from the nodes"
        raise CommandFailed(Exit.CONFLICT, f"{new.name} is in the access file of {nodes}: {advice}")
    old = cluster.stored.get(new.name)
    new.check_against(old, "coord access")
    expires_ms = round(new.expires.timestamp() * 1000) if isinstance(new.expires, datetime) else 0 if new.expires else None
    url = None if token_only else url_of_programs(settings, cluster.url)
    # The file comes first: a token that cannot be saved must not change the rights of its name.
    write(new.files, secret=new.files)
    try:
        entry = cluster.change([AddAccess(new.name, (new.hash,), new.role, new.namespaces or None, expires_ms)]).entry
    except BaseException:
        for file in new.files:
            file.unlink()
        raise
    assert entry is not None, "it was just added"
    new.print(settings, entry, url)
    if old is not None:
        note_dropped(settings, old, entry)
    settings.note(f"coord: {describe(entry)}")


@access.command(epilog="Example:  coord access ls -o json")
@output_option
@pass_settings
def ls(settings: Settings) -> None:
    """List all access tokens that the nodes accept, and show which are in use.

    SOURCE is `cluster`, `file` for an access file, or `settings` for the cluster's own tokens, which come from the nodes' secret or
    token file.  CLIENTS counts open connections; "old" ones do not use the name's newest token.  Nodes forget the last use when
    they restart.  This command does not count as a use.
    """
    cluster = _Cluster(settings)
    columns = {
        **COLUMNS,
        "source": lambda row: row["source"],
        "clients": lambda row: f"{row['clients']} ({row['old_clients']} old)" if row["old_clients"] else row["clients"],
        "last use": lambda row: row["last_use"],
        "added": lambda row: row["added"] and f"{row['added'][:10]} by {row['added_by']}",
    }
    silent = cluster.survey.silent
    write_rows(settings, "tokens", [_row_with_use(each) for each in cluster.survey.names], columns, silent_nodes=silent)
    if silent:
        settings.note(f"coord: warning: no list from {', '.join(silent)}, so clients and access files there are missing")
    if cluster.survey.cluster.leader is None:
        settings.note("coord: warning: no leader has answered, so the list may lack the latest changes")


@access.command(
    epilog="""\b
Examples:
  coord access revoke anna
  coord access revoke shop-worker --old"""
)
@click.argument("name")
@click.option("--old", is_flag=True, help="Keep the newest token of NAME, and its role.")
@pass_settings
def revoke(settings: Settings, name: str, old: bool) -> None:
    """Revoke all access tokens of NAME.  The nodes close its connections, and its locks are free when their leases end.

    \b
    Exit codes:
      5  there is no such name
      6  an access file still has the name, or may have it
    """
    from coord_core.access import CLUSTER_TOKEN, LISTED_PROGRAM_TOKEN
    from coord_core.access.entries import to_review
    from coord_core.protocol.access import RevokeAccess

    if name in (CLUSTER_TOKEN, LISTED_PROGRAM_TOKEN):
        advice = 'see "Change the secret" in docs/maintenance.md'
        raise CommandFailed(Exit.USAGE, f"the cluster's own token ends only with the nodes' secret or token file: {advice}")
    cluster = _Cluster(settings)
    if (before := cluster.stored.get(name)) is not None:
        cluster.change([RevokeAccess(name, keeps_newest=old)])
        count = len(before.hashes) - old
        settings.note(f"coord: removed {count} token{'s'[: count != 1]} of {name} from the cluster")
        added = (each for each in cluster.stored.values() if each.added_by == name and (old or each.name != name))
        for line in to_review(added, f"coord: {name} has added access tokens, which stay valid"):
            settings.note(line)
    advice = f"run `coord tokens revoke {name}{' --old' * old}`, and copy the file to all nodes"
    if nodes := cluster.files_with(name):
        raise CommandFailed(Exit.CONFLICT, f"{name} still has access, because it is in the access file of {nodes}: {advice}")
    if before is None:
        raise CommandFailed(Exit.NOT_FOUND, f"there is no access token for {name!r}: see `coord access ls`")
    has_files = any(status.access_file != "none" for status in cluster.survey.cluster.answered)
    if before.is_imported and has_files and (silent := ", ".join(cluster.survey.silent)):
        raise CommandFailed(Exit.CONFLICT, f"no answer from {silent}.  If an access file there still has {name}, {advice}")


@access.command("import", epilog="Example:  coord access import /etc/coord/tokens.toml")
@click.argument("file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@pass_settings
def import_(settings: Settings, file: Path | None) -> None:
    """Store the access tokens of an access file in the cluster.  Programs keep their tokens and their locks.

    Without FILE, this takes the access file of this machine's node.  Expired names are left out.  If the command is interrupted,
    run it again.

    Exit code 6: the cluster has one of the names with other tokens or rights, so nothing was changed.
    """
    from coord_core.access.entries import describe, without_hashes
    from coord_core.cli.own_node import own_config
    from coord_core.config.access import read_access_file
    from coord_core.protocol.access import AddAccess

    if file is None and ((config := own_config()) is None or (file := config.access_file) is None):
        raise click.UsageError("FILE is missing, and this machine has no node with an access file")
    entries, cluster = [each.as_entry() for each in read_access_file(file)], _Cluster(settings)
    valid = [each for each in entries if not has_expired(each)]
    known = (without_hashes(each) for each in valid if each.name in cluster.stored)
    if other := [each.name for each in known if _content(each) != _content(cluster.stored[each.name])]:
        advice = "remove them from the file, or revoke them in the cluster.  Nothing was changed"
        raise CommandFailed(Exit.CONFLICT, f"the cluster has other tokens or rights for {', '.join(other)}: {advice}")
    if new := [each for each in valid if each.name not in cluster.stored]:
        cluster.change([AddAccess(each.name, *_content(each), is_imported=True) for each in new])
    for each in new:
        settings.note(f"coord: {describe(each)}")
    settings.note(f"coord: {len(new)} imported, {len(valid) - len(new)} stored already, {len(entries) - len(valid)} expired")
    for each in entries:
        if has_expired(each) and has_valid_copy(each, cluster.stored):
            advice = f"run `coord access revoke {each.name}`, or it is valid without the file"
            settings.note(f"coord: warning: a token of {each.name} has expired in the file, but not in the cluster: {advice}")
    if any(cluster.files_with(each.name) for each in valid):
        settings.note("coord: next, leave only the line `# end` in each node's access file: a name is valid while either has it")


class _Cluster:
    """The cluster of a command, and the access tokens that it had when the command started."""

    def __init__(self, settings: Settings) -> None:
        import asyncio

        from coord_core.cli.logs import log_as_command
        from coord_core.cli.target import target_of
        from coord_core.client.operators.access import survey
        from coord_core.protocol.access import IN_CLUSTER, IN_FILE

        log_as_command(settings)
        self._settings = settings
        self.url = target_of(settings).url
        self.survey = asyncio.run(survey(self.url, settings.timeout))
        self.stored = {name: each.entry for name, each in self.survey.of_source(IN_CLUSTER).items()}
        self._in_files = self.survey.of_source(IN_FILE)

    def files_with(self, name: str) -> str:
        """Return the nodes whose access files have a name, as text."""
        return ", ".join(self._in_files[name].nodes) if name in self._in_files else ""

    def change(self, commands: Sequence[AccessChange]) -> AccessChanged:
        """Apply the commands, wait until the nodes have them, and return the result of the latest."""
        import asyncio

        from coord_core.cli.client import run
        from coord_core.client.client import AsyncClient
        from coord_core.client.operators.access import wait_for_revision

        async def send() -> AccessChanged:
            results: list[AccessChanged] = []
            for at in range(0, len(commands), _CHANGES_AT_A_TIME):
                results += await asyncio.gather(*map(client._core.driver().command, commands[at : at + _CHANGES_AT_A_TIME]))
            return max(results, key=lambda each: each.revision)

        client = AsyncClient(self.url)
        latest = run(client, send())
        if behind := asyncio.run(wait_for_revision(self.url, latest.revision)):
            self._settings.note(f"coord: warning: the change has not reached {', '.join(behind)} yet: see `coord status`")
        return latest


def stored_in_cluster(settings: Settings) -> dict[str, AccessEntry]:
    """Return the stored names, for a command that also works without the cluster.  Raises `CoordError` if it cannot be asked."""
    from dataclasses import replace

    from coord_core.cli.target import ASK_S

    return _Cluster(replace(settings, timeout=min(settings.timeout, ASK_S))).stored


def _content(entry: AccessEntry) -> tuple[tuple[str, ...], str, tuple[str, ...], int]:
    return entry.hashes, entry.role, entry.namespaces, entry.expires_ms


def _row_with_use(known: KnownName) -> dict[str, Any]:
    return row_of(known.entry) | {
        "source": known.source,
        "nodes": list(known.nodes),
        "clients": sum(known.connections),
        "old_clients": sum(known.connections[:-1]),
        "last_use": iso_time(max(known.used_ms)),
        "old_last_use": iso_time(max(known.used_ms[:-1], default=0)),
        "added": iso_time(known.entry.added_ms),
        "added_by": known.entry.added_by or None,
    }
