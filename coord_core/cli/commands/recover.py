"""`coord recover`: makes a new cluster from the data of one node, or of a database."""

import shlex
from pathlib import Path

import click

from coord_core.cli.output import write_json
from coord_core.cli.places import PLACE, own_place, shown
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.text import plural


@click.command(
    epilog="""\b
Example:
  coord recover --from /var/lib/coord --to /var/lib/coord-2
  coord server --name n1 --data-dir /var/lib/coord-2 --listen 10.0.0.1:7400"""
)
@click.option(
    "--from",
    "source",
    required=True,
    type=PLACE,
    help="Data directory of a remaining node, which must be stopped, or a backup, or a database: its URL, or the engine file.",
)
@click.option(
    "--to",
    "target",
    type=PLACE,
    help="Data directory of the new cluster's node, which must be empty or missing, or a database.  [default: that of this node]",
)
@click.option(
    "--name", default="", help="Name of the new cluster's node.  [default: that of this node in its directory, else of the old one]"
)
@output_option
@pass_settings
def recover(settings: Settings, source: Path | str, target: Path | str | None, name: str) -> None:
    """Make a new cluster from one node's data or a backup, after a majority was lost for good.

    The command also moves a cluster from the nodes' disks into a database that they share (`coord server --engine`), and back.

    The new cluster has everything that this node had: sessions, locks, queues, values and messages.  Changes that only
    the lost nodes had are missing, so use the node with the most log entries.

    The new cluster has one node.  Afterwards:

    \b
    - never start a node on its old directory again;
    - let the other nodes join on empty directories;
    - restart all programs that were connected to the old cluster;
    - revoke the listed access tokens that must no longer work.

    New fencing tokens are greater than all earlier ones, if this machine's clock is correct.
    """
    from coord_core.access.entries import to_review
    from coord_core.cli.own_node import own_config
    from coord_core.server.recovery.recovery import recover as recover_cluster

    target, own_name = target or own_place("--to"), ""
    if (config := own_config()) and config.data_dir and isinstance(target, Path) and config.data_dir.resolve() == target.resolve():
        own_name = config.name
    found = recover_cluster(source, target, name=name or own_name)
    for line in to_review(found.access, "these access tokens are valid in the new cluster, even if you have revoked them since"):
        settings.note(line)
    if settings.output in ("json", "jsonl"):
        write_json(
            {
                "name": found.name,
                "former_cluster": found.former_cluster,
                "cluster": found.cluster,
                "index": found.index,
                "committed": found.committed,
                "sessions": found.sessions,
                "lost": list(found.lost),
                "doubt": found.doubt,
            }
        )
        return
    what = f"entries up to {found.index}, {plural(found.sessions, 'session')}"
    nodes = "" if isinstance(target, str) else f", with node {found.name} alone"
    settings.note(f"{shown(target)} has the new cluster {found.cluster}{nodes}: {what}")
    if found.index > found.committed:
        settings.note(f"entries after {found.committed} were not known to be committed; they are kept and count as committed")
    if found.doubt:
        settings.note(f"warning: {found.doubt}; if another node's directory is left, use that one")
    if isinstance(source, str):
        settings.note("never start a node on the old database again: drop coord's schema there when nobody needs it")
    elif found.lost:
        own = f"on {source}" if source.is_dir() else "as it was"
        settings.note(f"never start again on their old directories: {', '.join(found.lost)}, and {found.former_name} {own}")
    settings.note(f"next: {_start_command_hint(target, found.name, is_own=found.name == own_name)}")


def _start_command_hint(target: Path | str, name: str, *, is_own: bool) -> str:
    if is_own:
        return f"start the node; as a service: chown -R coord: {shlex.quote(str(target))} && systemctl start coord"
    if isinstance(target, str):
        return "coord server --engine-file FILE --listen HOST:PORT, on one machine or more; or start the installed nodes"
    return f"coord server --name {name} --data-dir {shlex.quote(str(target))} --listen HOST:PORT"
