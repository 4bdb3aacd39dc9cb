"""`coord url`: prints the URL for programs, from the cluster's secret."""

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings


@click.command(
    epilog="""\b
Examples:
  sudo coord url
  sudo coord --namespace shop url"""
)
@pass_settings
def url(settings: Settings) -> None:
    """Print the URL for programs again.  It has a token that gives access to everything.

    The command needs the secret: run it as root on a node, or set COORD_SECRET or COORD_SECRET_FILE.  Of several secrets, it takes
    the last one.  The addresses are those of COORD_URL, or else of the node's settings.
    """
    from coord_core.cli.own_node import NO_SECRET, own_secrets, with_secret
    from coord_core.cli.target import format_url, target_of

    if (own := own_secrets()) is None:
        raise CommandFailed(Exit.USAGE, NO_SECRET)
    click.echo(format_url(with_secret(target_of(settings, own=own).url, own.secrets[-1])))
