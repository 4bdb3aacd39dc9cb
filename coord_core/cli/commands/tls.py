"""`coord tls`: prints the authority of a secret; makes an authority, a token and certificates, without OpenSSL commands."""

import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings

if TYPE_CHECKING:
    from coord_core.cli.authority import Authority

_directory_option = click.option(
    "--dir",
    "directory",
    default=".",
    show_default=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory of these files.",
)


@click.group(epilog="Example:  coord tls init && coord tls node n1 --host 10.0.0.1")
def tls() -> None:
    """Print the certificate of the cluster's authority, or run an authority of your own.

    A cluster with a secret from `coord init` needs no files: `ca` prints its authority for other programs.

    For an authority of your own, `init` makes it and a token, once.  `node` makes a certificate for each node, and `client` for
    each program that needs one.
    """


@tls.command(epilog="Example:  coord tls ca > ca.pem && curl --cacert ca.pem https://10.0.0.1:7480/readyz")
@pass_settings
def ca(settings: Settings) -> None:
    """Print the certificate of the authority that follows from the cluster's secret, for curl, browsers and Prometheus.

    The command needs the URL of the cluster, or the secret: then it prints a certificate for each of the node's secrets.  It asks
    no node.  On a node with your own authority, it prints the file in `tls.ca`.
    """
    from coord_core.cli.own_node import own_config, own_secrets
    from coord_core.client.runtime.tls import trusted_authority
    from coord_core.client.url import parse_url

    trust, own = settings.url and parse_url(settings.url).trust, own_secrets()
    if own is not None and (not trust or trust in [each.trust for each in own.secrets]):
        click.echo("".join(each.authority for each in own.secrets), nl=False)
    elif trust:
        click.echo(trusted_authority(trust), nl=False)
    elif (config := own_config()) and config.tls.ca:
        # Only the certificates: the file may have a key, too.
        for found in re.findall(rb"(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", config.tls.ca.read_bytes()):
            click.echo(found.decode())
    else:
        raise CommandFailed(Exit.USAGE, "set COORD_URL to the URL from `coord init`, or run this as root on a node with a secret")


@tls.command(epilog="Example:  coord tls init --dir secrets")
@_directory_option
@pass_settings
def init(settings: Settings, directory: Path) -> None:
    """Make a certificate authority (ca.pem, ca.key) and an access token.

    Copy ca.pem to every node and client, and token to every node.  Clients need a token, too: this one, which gives access to
    everything, or one of their own, which `coord access add` makes.

    Keep ca.key safe, and not on a node: with it, anybody can make certificates that your nodes accept.
    """
    made = _authority(directory).found()
    settings.note(f"coord: made {', '.join(map(str, made))}; next, run `coord tls node NAME --host ADDRESS` for each node")


@tls.command(epilog="Example:  coord tls node n1 --host 10.0.0.1 --host h1.example.com")
@click.argument("name")
@click.option(
    "--host", "hosts", multiple=True, help="Host name or IP address to which clients and nodes connect.  Repeat it for each one."
)
@click.option("--renew", is_flag=True, help="Replace an existing certificate.  Without --host, the new one is for the same hosts.")
@_directory_option
@pass_settings
def node(settings: Settings, name: str, hosts: tuple[str, ...], renew: bool, directory: Path) -> None:
    """Make a certificate for the node NAME (NAME.pem, NAME.key).

    NAME must be the node's `name` in its configuration: other nodes compare it.  The certificate is valid for 825 days.  Copy both
    files to the node.
    """
    from coord_core.config import ServerConfig, TlsConfig, strict_verification_error

    certificate = _authority(directory).issue(name, hosts, renew=renew)
    settings.note(
        f"coord: {certificate.file} is for {', '.join(certificate.hosts)} until {certificate.ends:%Y-%m-%d}"
        f"{', when its authority ends' if certificate.ends_with_authority else ''}; "
        f"copy it to the node, with {name}.key, ca.pem and token"
    )
    files = TlsConfig(certificate.file, directory / f"{name}.key", directory / "ca.pem")
    host = certificate.hosts[0].replace("*", "any")
    if warning := strict_verification_error(ServerConfig(advertise=f"{host}:7400", tls=files)):
        settings.note(f"coord: warning: {warning}")


@tls.command(epilog="Example:  coord tls client shop-worker")
@click.argument("name")
@click.option("--host", "hosts", multiple=True, help="Host name or IP address, if other programs verify it.  Usually not needed.")
@click.option("--renew", is_flag=True, help="Replace an existing certificate.")
@_directory_option
@pass_settings
def client(settings: Settings, name: str, hosts: tuple[str, ...], renew: bool, directory: Path) -> None:
    """Make a certificate for the client NAME (NAME.pem, NAME.key).

    Clients need one only for proxies that require it.  No node accepts it from another
    node, so a program that has it cannot join the cluster.  It is valid for 825 days.
    """
    certificate = _authority(directory).issue(name, hosts, renew=renew, for_client=True)
    settings.note(
        f"coord: {certificate.file} is valid until {certificate.ends:%Y-%m-%d}"
        f"{', when its authority ends' if certificate.ends_with_authority else ''}; "
        f"copy it to the client, with {name}.key, and add cert={name}.pem&key={name}.key to its URL"
    )


def _authority(directory: Path) -> Authority:
    from coord_core.cli.authority import Authority

    return Authority(directory)
