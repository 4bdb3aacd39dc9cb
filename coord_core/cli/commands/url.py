"""`coord url`: prints the URL for programs, from the cluster's secret or a node's settings."""

from dataclasses import replace

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings


@click.command(
    epilog="""\b
Examples:
  sudo coord url
  sudo coord --namespace shop url"""
)
@click.option("--token-only", is_flag=True, help="Print only its access token, for Prometheus and HTTP.  COORD_URL is enough.")
@pass_settings
def url(settings: Settings, token_only: bool) -> None:
    """Print the URL for programs again.  It has a token that gives access to everything.

    Run it as root on a node, or set COORD_SECRET or COORD_SECRET_FILE.  Of several secrets, it takes the last one.

    It asks the cluster for all its nodes: at the addresses in the setting `nodes`, or else in COORD_URL or the node's other
    settings.  The namespace is that of --namespace or COORD_URL.
    """
    from coord_core.cli.own_node import NO_SECRET, addresses_of, for_programs, own_config, own_secrets
    from coord_core.cli.target import format_url, target_of, with_all_nodes
    from coord_core.client.token import read_tokens

    own = own_secrets()
    target = target_of(settings, own=own)
    found = target.url
    if own is not None:
        found = for_programs(found, own)
    elif token_only and (found.token or found.token_file):
        found = replace(found, token=found.token or read_tokens(found.token_file)[0].text)
    elif token_only or (config := own_config()) is None or config.has_secret or not config.name:
        raise CommandFailed(Exit.USAGE, NO_SECRET)
    elif settings.url is None:
        found = replace(found, addresses=addresses_of(config))
    if token_only:
        click.echo(found.token)
        return
    click.echo(format_url(replace(with_all_nodes(settings, found), timeout_ms=target.given.timeout_ms)))
    if settings.url is None and settings.namespace is None:
        settings.note("coord: this URL has no namespace.  If your programs use one, run `coord --namespace NAME url`")
