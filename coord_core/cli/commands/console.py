"""`coord console`: serves the console, a web application for operators, until SIGTERM or SIGINT."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings

if TYPE_CHECKING:
    from ssl import SSLContext

    from coord_core.cli.own_node import OwnSecrets

DEFAULT_LISTEN = "127.0.0.1:7490"
_EXISTING_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(
    epilog="""\b
Examples:
  coord --url coord://127.0.0.1:7401 console
  coord --url coords://h1,h2,h3?ca=ca.pem console --listen 10.0.0.1:7490 --tls-cert h1.pem --tls-key h1.key"""
)
@click.option("--listen", default=DEFAULT_LISTEN, show_default=True, help="host:port on which the console listens.")
@click.option("--tls-cert", type=_EXISTING_FILE, help="Certificate of the console (PEM), for HTTPS.")
@click.option("--tls-key", type=_EXISTING_FILE, help="Private key of --tls-cert (PEM).")
@click.option("--tls-host", "tls_hosts", multiple=True, help="With COORD_SECRET: a host name for the console's own certificate.")
@click.option("--root-path", default="", help="The path at which a proxy shows the console, such as /coord.")
@click.option(
    "--secret-file",
    type=_EXISTING_FILE,
    help="File with random text.  Consoles with the same file accept each other's logins.  [default: a secret of its own]",
)
@click.option("--audit-topic", help="The setting `audit_topic` of the nodes.  [default: that of this node, or /audit]")
@click.option("--insecure", is_flag=True, help="Allow other machines to connect without TLS and an access token.")
@pass_settings
def console(
    settings: Settings,
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_hosts: tuple[str, ...],
    root_path: str,
    secret_file: Path | None,
    audit_topic: str | None,
    insecure: bool,
) -> None:
    """Serve the console: a web application that shows the cluster and lets operators act, and an HTTP API for other languages.

    It runs until SIGTERM or Ctrl-C, and keeps no state, so several can run.

    If the cluster needs a token, each visitor logs in with one, and can see and do what this token allows.  The console itself does
    not use a token: one in --url, or --token-file, is ignored.

    For other machines, it serves HTTPS: with --tls-cert, which it reads again when it changes; or, if it has the cluster's secret
    (COORD_SECRET, COORD_SECRET_FILE), with a certificate that it makes itself.

    On a node, it needs no URL, and takes the node's secret or certificate.
    """
    from coord_core.cli.own_node import own_config

    node = own_config()
    if audit_topic is None:
        audit_topic = (node.audit_topic if node else "") or "/audit"
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key go together: give both or none")
    is_open = _is_externally_reachable(listen)
    if node and node.tls.enabled and not node.has_secret and is_open and not (tls_cert or tls_hosts or insecure):
        tls_cert, tls_key = node.tls.cert, node.tls.key
    needs_certificate = tls_cert is None and (bool(tls_hosts) or (is_open and not insecure))
    if tls_hosts and tls_cert is not None:
        raise click.UsageError(
            "--tls-host and --tls-cert exclude each other: --tls-host is for a certificate that the console makes"
        )
    own = _secret_for_certificate(listen, has_hosts=bool(tls_hosts)) if needs_certificate else None
    try:
        from coord_core.console.app import create_app
        from coord_core.console.serving import ListenConfig, serve
    except ImportError as error:
        advice = "run `pip install '.[console]'` in a checkout of coord, or see docs/install.md"
        raise CommandFailed(Exit.FAILED, f"the console needs more packages ({error.name} is missing): {advice}") from error
    from coord_core.cli.logs import log_as_node
    from coord_core.cli.target import target_of

    target, tls = target_of(settings, own=own), _make_ssl_context(tls_cert, tls_key, own, listen, tls_hosts)
    log_as_node(settings)
    app = create_app(
        target.url,
        needs_token=is_open and not insecure,
        needs_own_host=not is_open and not insecure,
        root_path=root_path,
        secret_file=secret_file,
        audit_topic=audit_topic,
    )
    serve(app, ListenConfig(listen, tls, app.state.root_path), lambda url: click.echo(f"The console is at {url}"))


def _secret_for_certificate(listen: str, *, has_hosts: bool) -> OwnSecrets:
    """Return the newest secret.  Raises `click.UsageError` if the console has none."""
    from coord_core.cli.own_node import own_secrets

    if own := own_secrets():
        return own.newest()
    if has_hosts:
        raise click.UsageError("--tls-host needs COORD_SECRET, from which the console makes its certificate")
    raise click.UsageError(
        f"--listen {listen} can be reached from other machines without TLS: give --tls-cert and --tls-key, or set "
        "COORD_SECRET, or listen on 127.0.0.1, or, in a network that you trust, use --insecure"
    )


def _make_ssl_context(
    cert: Path | None, key: Path | None, own: OwnSecrets | None, listen: str, hosts: tuple[str, ...]
) -> SSLContext | None:
    from coord_core.cli.own_node import OwnHosts
    from coord_core.config.validation import host_of
    from coord_core.console import certificate

    if cert is not None and key is not None:
        return certificate.dynamic_context(certificate.CertificateFiles(cert, key))
    if own is None:
        return None
    node = OwnHosts(own.config)

    def get_hosts() -> tuple[str, ...]:
        return (*hosts, *filter(None, [host_of(listen)]), *node.get())

    return certificate.dynamic_context(certificate.DerivedCertificate(own.secrets[-1], get_hosts))


def _is_externally_reachable(listen: str) -> bool:
    """Return whether other machines can connect to an address."""
    from coord_core.config.values import is_loopback, parse_address

    try:
        return not is_loopback(parse_address(listen)[0])
    except ValueError as error:
        raise click.UsageError(f"--listen {listen!r}: {error}") from None
