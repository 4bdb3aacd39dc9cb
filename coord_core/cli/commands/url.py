"""`coord url`: prints the URL for programs or administrators, from the cluster's secret or a node's settings."""

import os
from dataclasses import replace
from typing import TYPE_CHECKING

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings
from coord_core.cli.standard_files import make_output_private

if TYPE_CHECKING:
    from coord_core.client.url import ClientUrl


@click.command(
    epilog="""\b
Examples:
  sudo coord url
  sudo coord --namespace shop url
  sudo coord url --admin"""
)
@click.option("--admin", is_flag=True, help="Print COORD_ADMIN_URL, which has all rights, for people and the console.")
@click.option("--token-only", is_flag=True, help="Print only its access token, for Prometheus and HTTP.  COORD_URL is enough.")
@pass_settings
def url(settings: Settings, admin: bool, token_only: bool) -> None:
    """Print the URL for programs again.  With a secret, its token has the role `use`.

    Run it as root on a node, or set COORD_SECRET or COORD_SECRET_FILE.  Of several secrets, it takes the last one.

    It asks the cluster for all its nodes: at the addresses in the setting `nodes`, or else in COORD_URL or the node's other
    settings.  The namespace is that of --namespace or COORD_URL.

    Exit code 6: a node still runs release 0.9.0, which accepts only the URL of --admin.
    """
    from coord_core.cli.own_node import NO_SECRET, addresses_of, for_programs, own_config, own_secrets
    from coord_core.cli.target import format_url, nodes_without_program_token, target_of, with_all_nodes

    own = own_secrets()
    target = target_of(settings if admin else replace(settings, is_shared_url=False), own=own)
    found = target.url
    if own is not None:
        found = for_programs(found, own)
        if admin:
            found = replace(found, token=own.secrets[-1].token)
    elif token_only and (token := _given_token(settings, found, admin=admin)):
        found = replace(found, token=token)
    elif token_only or (config := own_config()) is None or config.has_secret or not config.name:
        raise CommandFailed(Exit.USAGE, NO_SECRET)
    elif settings.url is None:
        found = replace(found, addresses=addresses_of(config))
    if not token_only:
        found = with_all_nodes(settings, found)
    if own is not None and not admin and (old := nodes_without_program_token(settings, found)):
        advice = "upgrade all nodes first.  Until then, programs keep their URL, which `coord url --admin` prints"
        raise CommandFailed(Exit.CONFLICT, f"release 0.9.0 on {old} would refuse the URL for programs: {advice}")
    if found.token:
        make_output_private()
    if token_only:
        click.echo(found.token)
        return
    click.echo(format_url(replace(found, timeout_ms=target.given.timeout_ms)))
    if settings.url is None and settings.namespace is None:
        settings.note("coord: this URL has no namespace.  If your programs use one, run `coord --namespace NAME url`")


def _given_token(settings: Settings, given: ClientUrl, *, admin: bool) -> str:
    """Return the command's own token; empty if it has none, or only the one for the other kind of client."""
    from coord_core.client.token import read_tokens
    from coord_core.config.secret import PROGRAM_PREFIX

    if given.token_file:
        return read_tokens(given.token_file)[0].text
    if admin:
        return "" if given.token.startswith(PROGRAM_PREFIX) else given.token
    return "" if settings.url == os.environ.get("COORD_ADMIN_URL") else given.token
