"""`coord console`: serves the console, a web application for operators, until SIGTERM or SIGINT."""

from pathlib import Path

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings

DEFAULT_LISTEN = "127.0.0.1:7490"
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(
    epilog="""\b
Examples:
  coord --url coord://127.0.0.1:7401 console
  coord --url coords://h1,h2,h3?ca=ca.pem console --listen 10.0.0.1:7490 --tls-cert h1.pem --tls-key h1.key"""
)
@click.option("--listen", default=DEFAULT_LISTEN, show_default=True, help="host:port on which the console listens.")
@click.option("--tls-cert", type=_FILE, help="Certificate of the console (PEM), for HTTPS.")
@click.option("--tls-key", type=_FILE, help="Private key of --tls-cert (PEM).")
@click.option("--tls-host", "tls_hosts", multiple=True, help="With COORD_SECRET: a host name for the console's own certificate.")
@click.option("--root-path", default="", help="The path at which a proxy shows the console, such as /coord.")
@click.option(
    "--secret-file",
    type=_FILE,
    help="File with random text.  Consoles with the same file accept each other's logins.  [default: a secret of its own]",
)
@click.option("--audit-topic", default="/audit", show_default=True, help="The setting `audit_topic` of the nodes.")
@click.option("--insecure", is_flag=True, help="Allow other machines to connect without TLS and a token.")
@pass_settings
def console(
    settings: Settings,
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_hosts: tuple[str, ...],
    root_path: str,
    secret_file: Path | None,
    audit_topic: str,
    insecure: bool,
) -> None:
    """Serve the console: a web application that shows the cluster and lets operators act, and an HTTP API for other languages.

    It runs until SIGTERM or Ctrl-C, and keeps no state, so several can run.

    If the cluster needs a token, each visitor logs in with one, and can see and do what this token allows.  The console itself does
    not use a token: one in --url, or --token-file, is ignored.

    For other machines, it serves HTTPS: with --tls-cert, which it reads again when it changes; or, if it has the cluster's secret
    (COORD_SECRET, COORD_SECRET_FILE), with a certificate that it makes itself.
    """
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key go together: give both or none")
    is_open = _is_open(listen)
    from coord_core.cli.own_node import own_secrets

    needs_certificate = tls_cert is None and (bool(tls_hosts) or (is_open and not insecure))
    own = own_secrets() if needs_certificate else None
    if tls_hosts and own is None:
        raise click.UsageError("--tls-host is for the certificate that the console makes: set COORD_SECRET, and no --tls-cert")
    if needs_certificate and own is None:
        raise click.UsageError(
            f"--listen {listen} can be reached from other machines without TLS: give --tls-cert and --tls-key, or set "
            "COORD_SECRET, or listen on 127.0.0.1, or, in a network that you trust, use --insecure"
        )
    try:
        from coord_core.console import certificate
        from coord_core.console.app import create_app
        from coord_core.console.serving import Listening, serve
    except ImportError as error:
        raise CommandFailed(
            Exit.FAILED, f"the console needs more packages ({error.name} is missing): install coord-core[console]"
        ) from error
    from coord_core.cli.logs import log_as_node
    from coord_core.cli.target import target_of
    from coord_core.config.faults import host_of

    target = target_of(settings, own=own and own.newest())
    tls = None
    if tls_cert is not None and tls_key is not None:
        tls = certificate.changing(certificate.FromFiles(tls_cert, tls_key))
    elif own is not None:
        hosts = (*tls_hosts, *filter(None, (host_of(listen), host_of(own.config.advertise))))
        tls = certificate.changing(certificate.from_secret(own.secrets[-1], hosts))
    log_as_node(settings)
    path = f"/{root_path.strip('/')}".rstrip("/")
    app = create_app(
        target.url,
        needs_token=is_open and not insecure,
        needs_own_host=not is_open and not insecure,
        root_path=path,
        secret_file=secret_file,
        audit_topic=audit_topic,
        next_due=_next_due,
    )
    serve(app, Listening(listen, tls, path), lambda url: click.echo(f"The console is at {url}"))


def _is_open(listen: str) -> bool:
    """Return whether other machines can connect to an address."""
    from coord_core.config.values import is_loopback, parse_address

    try:
        return not is_loopback(parse_address(listen)[0])
    except ValueError as error:
        raise click.UsageError(f"--listen {listen!r}: {error}") from None


def _next_due(rule: str, zone: str, after_ms: int) -> int | None:
    """Return when a periodic task is due next.  Celery is loaded only if there is one."""
    from coord_celery.beat.rules import next_due_ms

    return next_due_ms(rule, zone, after_ms)
