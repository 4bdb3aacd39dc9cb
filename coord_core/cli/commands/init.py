"""`coord init`: makes the secret of a new cluster, and its URLs for programs and administrators."""

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import click

from coord_core.cli.output import write_json
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.cli.standard_files import make_output_private
from coord_core.errors import CoordError

if TYPE_CHECKING:
    from coord_core.client.url import ClientUrl


@click.command(
    epilog="""\b
Examples:
  coord init 10.0.0.1
  coord init 10.0.0.1,10.0.0.2,10.0.0.3
  coord init n1,n2,n3 > .env"""
)
@click.argument("nodes", nargs=-1, required=True)
@output_option
@pass_settings
def init(settings: Settings, nodes: tuple[str, ...]) -> None:
    """Print a new secret for the NODES of a cluster, and its two URLs.

    NODES are the addresses at which the nodes will listen: HOST, HOST:PORT or NAME=HOST:PORT.  The default port is 7400.

    The command writes no file and needs no node, so it can run anywhere.  Give the secret only to the nodes, with `coord install`
    or `coord server`.  COORD_URL is for programs, and has the role `use`.  COORD_ADMIN_URL is for people and the console, and has
    all rights.  Keep both like passwords.  If the output goes to a file, only its owner can read it.

    The URLs have the namespace of --namespace or COORD_URL.  If NODES belong to the cluster in use, they also have its other nodes,
    and the command lists the access tokens that stay valid with the new secret.
    """
    from coord_core.cli.own_node import with_secret
    from coord_core.cli.target import format_url
    from coord_core.client.url import parse_url
    from coord_core.config.derived import Derived
    from coord_core.config.own_address import entry_of, parse_nodes
    from coord_core.config.secret import new_secret

    try:
        entries = parse_nodes(",".join(nodes))
    except ValueError as error:
        raise click.UsageError(f"NODES: {error}") from None
    secret, addresses = new_secret(), tuple(entry_of(each).address for each in entries)
    derived = Derived(secret)
    admin = with_secret(_complete_url(settings, addresses), derived)
    url, admin_url = format_url(replace(admin, token=derived.program_token)), format_url(admin)
    parse_url(url)  # validate the URL before it is printed
    make_output_private()
    if settings.output in ("json", "jsonl"):
        write_json({"secret": secret, "nodes": list(entries), "url": url, "admin_url": admin_url})
        return
    click.echo(f"COORD_SECRET={secret}\nCOORD_NODES={','.join(entries)}\nCOORD_URL={url}\nCOORD_ADMIN_URL={admin_url}")
    settings.note("coord: give COORD_SECRET only to the nodes, COORD_URL to the programs, and COORD_ADMIN_URL to administrators")


def _complete_url(settings: Settings, addresses: tuple[str, ...]) -> ClientUrl:
    """Return the nodes and the namespace of the new URL.  After a change of the secret, programs must take the same locks."""
    from coord_core.cli.own_node import own_config_file
    from coord_core.cli.target import nodes_without_program_token, target_of, with_all_nodes
    from coord_core.client.url import ClientUrl, check_namespace, parse_url

    check_namespace(namespace := settings.namespace or "", "--namespace", is_encoded=False)
    try:
        if not namespace and settings.url and (namespace := parse_url(settings.url).namespace):
            settings.note(f"coord: the new URL keeps the namespace {namespace}; `coord -n / init` makes one without it")
        present = target_of(settings).url if settings.url or own_config_file() else ClientUrl(())
        if known := tuple(each for each in addresses if each in present.addresses):
            addresses = tuple(dict.fromkeys(addresses + with_all_nodes(settings, replace(present, addresses=known)).addresses))
            _list_stored_tokens(settings)
            if old := nodes_without_program_token(settings, replace(present, addresses=addresses)):
                settings.note(f"coord: warning: until release 0.9.0 on {old} is upgraded, programs need COORD_ADMIN_URL")
            if not namespace and not settings.url:
                settings.note("coord: the new URL has no namespace.  If your programs use one, run `coord --namespace NAME init`")
    except (CoordError, click.UsageError) as error:
        settings.note(f"coord: warning: the new URL may lack the nodes and the namespace in use: {error.message}")
    return ClientUrl(addresses, f"/{namespace.strip('/')}".rstrip("/"))


def _list_stored_tokens(settings: Settings) -> None:
    """A secret is often changed because its URL has leaked, and a thief may have added an access token."""
    from coord_core.access.entries import to_review
    from coord_core.cli.commands.access import stored_in_cluster

    with suppress(CoordError):  # the nodes list them, too, when they drop the old secret
        for line in to_review(stored_in_cluster(settings).values(), "coord: these access tokens stay valid with a new secret"):
            settings.note(line)
