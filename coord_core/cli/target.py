"""The cluster that a command uses: the URL combined with the global options.

The access token is secret.  It is passed to the client, but never printed, and a child process gets it only if this process already
had it in its environment.
"""

import contextlib
import os
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from coord_core.cli.own_node import OwnSecrets, addresses_of, own_config, own_config_file, own_secrets, url_from_files, with_secret
from coord_core.cli.settings import Settings
from coord_core.client.token import Token, read_tokens
from coord_core.client.url import DEFAULT_PORT, ClientUrl, check_namespace, parse_url
from coord_core.config.secret import ADMIN_TOKEN, PROGRAM_PREFIX, program_token_of
from coord_core.config.stamps import ONCE, stamp_of
from coord_core.config.validation import WILDCARDS, host_of
from coord_core.errors import CoordError, InvalidConfig, InvalidUrl
from coord_core.typos import encode

if TYPE_CHECKING:
    from coord_core.health.report import ClusterReport

#: The default address of `coord server`.
DEFAULT_URL = "coord://127.0.0.1:7400"
#: How long a node may take to answer a command that also works without it.
ASK_S = 2.0
#: The options of a URL that name files.
_FILE_OPTIONS = ("token_file", "ca", "cert", "key")


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed URL with the options applied."""

    url: ClientUrl
    #: The path of --token-file, if a child process can read it, too.
    token_file: str | None
    #: The URL as given, without the options applied.
    given: ClientUrl

    @property
    def text(self) -> str:
        """The whole URL with the token, only for the client."""
        return format_url(self.url)

    def environment(self) -> dict[str, str]:
        """Return the environment variables with which a child process reaches the same cluster.

        They name the token's file.  They contain a token only if it is in COORD_URL of this process, or follows from
        COORD_ADMIN_URL: one from --url or from a pipe is left out.  --ttl and --timeout are for this process only.
        """
        url = replace(self.url, token="", ttl_ms=self.given.ttl_ms, timeout_ms=self.given.timeout_ms)
        inherited_text, inherited = os.environ.get("COORD_URL", ""), ClientUrl(())
        with contextlib.suppress(InvalidUrl):  # COORD_URL may be invalid if --url overrides it
            inherited = parse_url(inherited_text)
        is_same_cluster = (set(inherited.addresses), inherited.tls) == (set(url.addresses), url.tls)
        if not url.token_file and (is_same_cluster or (inherited.token and inherited.token == self.url.token)):
            url = replace(url, token=inherited.token, token_file=inherited.token_file)
        needs_token = not url.token and bool(url.trust)
        if needs_token and ADMIN_TOKEN.fullmatch(self.url.token) and self.url.token == _admin_url().token:
            url = replace(url, token=program_token_of(self.url.token))
        # Make the paths absolute, because the child may change its directory.
        files: dict[str, Any] = {name: os.path.abspath(file) for name in _FILE_OPTIONS if (file := getattr(url, name))}
        url = replace(url, **files)
        found = {"COORD_URL": inherited_text if url == inherited else format_url(url)}
        if self.token_file is not None:
            found["COORD_TOKEN_FILE"] = os.path.abspath(self.token_file)
        return found


def default_hint(settings: Settings) -> str:
    """Return a hint for the case that no node answers and no URL was given; otherwise an empty string."""
    if settings.url is not None or own_secrets() is not None or format_url(_default_url()) != DEFAULT_URL:
        return ""
    advice = "`coord dev` starts a cluster for tests"
    if file := own_config_file():
        advice = f"To use the node of {file}, run this as root; `coord config check` finds mistakes in its settings"
    return f"; no URL was given (--url or COORD_URL), so the default {DEFAULT_URL} was used.  {advice}"


def _default_url() -> ClientUrl:
    """Return the URL for a command that has neither a URL nor the secret."""
    config, default = own_config(), parse_url(DEFAULT_URL)
    if config is None or (config.has_secret and not config.tls.enabled):
        return default
    url = url_from_files(config)
    if not url.tls and host_of(config.listen) in WILDCARDS and config.listen.endswith(f":{DEFAULT_PORT}"):
        # A container may be unable to reach the address that it advertises.
        return replace(url, addresses=tuple(dict.fromkeys(default.addresses + url.addresses)))
    return url


def target_of(settings: Settings, *, ttl: float | None = None, own: OwnSecrets | None = None) -> Target:
    """Apply the options to the URL.  `own`: the secrets of this machine's node, if they were read already.

    Raises:
        InvalidUrl: the URL, or what an option made of it.
        click.UsageError: options that do not go together.
        AuthenticationFailed: the token's file cannot be read.
    """
    given = parse_url(settings.url or DEFAULT_URL)
    url = _with_node_defaults(given, settings, own)
    if settings.is_shared_url:
        url = _with_admin_token(url)
    url = _with_tls_options(url, settings)
    url = replace(url, timeout_ms=round(settings.timeout * 1000))
    if settings.namespace is not None:
        url = _with_namespace(url, settings.namespace)
    if ttl is not None:
        url = replace(url, ttl_ms=round(ttl * 1000))

    token_file = settings.token_file
    if token_file is not None:
        is_pipe = stamp_of(token_file) == ONCE
        first = read_tokens(token_file)[0]
        if url.embedded or is_pipe:
            url = replace(url, token=first.text, token_file="")
        else:  # keep only the path, so that the client can read the token file again when it changes
            url = replace(url, token="", token_file=os.path.abspath(token_file))
        if is_pipe:
            token_file = None  # A child process cannot read the pipe again.

    # Parse the URL once more, so that values from options are checked like those in a URL.
    return Target(url=parse_url(format_url(url)), token_file=token_file, given=given)


def operators_url(url: str) -> str:
    """Return a program's URL with the rights that `coord` would take for it, such as those of COORD_ADMIN_URL."""
    return target_of(Settings(url, is_shared_url=True)).text


def _with_node_defaults(url: ClientUrl, settings: Settings, own: OwnSecrets | None) -> ClientUrl:
    """Fill in the addresses and credentials that the user has left out, from the settings of this machine's node."""
    if _needs_node_credentials(url, settings):
        own = own or own_secrets()
        if own is not None:
            if not settings.url:
                url = ClientUrl(addresses_of(own.config))
            return _add_node_credentials(url, own)
    if settings.url is None:
        return _default_url()
    return url


def _with_admin_token(url: ClientUrl) -> ClientUrl:
    """Replace the token for programs by the one for administrators, if this process has that of the same cluster.

    The nodes and the namespace stay, so COORD_ADMIN_URL never sends a command to another cluster than COORD_URL.
    """
    if url.token_file or (url.token and not url.token.startswith(PROGRAM_PREFIX)):
        return url
    admin = _admin_url()
    is_same_cluster = url.token == program_token_of(admin.token) or (url.trust and url.trust == admin.trust)
    if is_same_cluster and (admin.token or admin.token_file):
        return replace(url, token=admin.token, token_file=admin.token_file)
    if not url.token:
        return url
    with contextlib.suppress(InvalidConfig):  # the URL works without the secret
        if own := own_secrets():
            return next((replace(url, token=each.token) for each in own.secrets if each.program_token == url.token), url)
    return url


def _admin_url() -> ClientUrl:
    """Return COORD_ADMIN_URL; a URL without nodes if there is no valid one."""
    with contextlib.suppress(InvalidUrl):
        return parse_url(os.environ.get("COORD_ADMIN_URL", ""))
    return ClientUrl(())


def _needs_node_credentials(url: ClientUrl, settings: Settings) -> bool:
    if settings.cacert:
        return False
    if settings.url is None:
        return True
    if url.token or url.token_file or settings.token_file:
        return False
    return url.tls and not url.ca


def _with_tls_options(url: ClientUrl, settings: Settings) -> ClientUrl:
    has_tls_option = settings.cacert or settings.cert or settings.key
    if has_tls_option and not url.tls:
        raise click.UsageError("--cacert, --cert and --key need TLS: use a URL that begins with coords://")
    if settings.cacert:
        url = replace(url, ca=settings.cacert, trust="")
    if settings.cert:
        url = replace(url, cert=settings.cert)
    if settings.key:
        url = replace(url, key=settings.key)
    return url


def _with_namespace(url: ClientUrl, namespace: str) -> ClientUrl:
    check_namespace(namespace, "--namespace", is_encoded=False)
    if url.namespace and not namespace:
        raise click.UsageError("--namespace is empty, as from a variable that is not set; for no namespace, write -n /")
    name = namespace.strip("/")
    if not name:
        return replace(url, namespace="")
    return replace(url, namespace=f"/{name}")


def _add_node_credentials(url: ClientUrl, own: OwnSecrets) -> ClientUrl:
    """Return the URL with the token and the authority of this machine's node, unless it is for another cluster's secret."""
    secret = next((each for each in own.secrets if url.trust in ("", each.trust)), None)
    return url if secret is None else with_secret(url, secret)


def with_all_nodes(settings: Settings, url: ClientUrl) -> ClientUrl:
    """Return `url` with the addresses of all nodes.  If the cluster cannot be asked, warn and return it as it is.

    The nodes are asked with this machine's secret, or else with the token of `url`.  An address that answers stays in the URL.
    """
    if url.embedded:
        return url
    try:
        cluster = ask_addresses(settings, _with_oldest_secret(url))
        error = next((each.error for each in cluster.nodes), None)
    except CoordError as raised:
        cluster, error = None, raised
    if cluster is None or not cluster.members:
        settings.note(f"coord: warning: the URL may lack nodes, because the cluster cannot be asked: {error}")
        return url
    addresses = _current_addresses(settings, list(url.addresses), cluster)
    if addresses is None:
        return url
    return replace(url, addresses=tuple(dict.fromkeys(addresses)))


def nodes_without_program_token(settings: Settings, url: ClientUrl) -> str:
    """Return the nodes that answer, and that would refuse the token for programs, as text."""
    with contextlib.suppress(CoordError):  # `with_all_nodes` warns of this
        answered = ask_addresses(settings, _with_oldest_secret(url)).answered
        return ", ".join(sorted({status.node for status in answered if status.version.startswith("0.9.")}))
    return ""


def _with_oldest_secret(url: ClientUrl) -> ClientUrl:
    """Use this machine's secret, if the URL is for its cluster.  During a rotation, all nodes know only the oldest secret."""
    if not url.trust:
        return url
    own = own_secrets()
    if own is None:
        return url
    if url.trust not in [each.trust for each in own.secrets]:
        return url
    return with_secret(url, own.secrets[0])


def _current_addresses(settings: Settings, addresses: list[str], cluster: ClusterReport) -> list[str] | None:
    """Add the members that a URL's `addresses` lack, and remove replaced nodes.  None: the URL may name a load balancer."""
    members = [each.client_address for each in cluster.members if each.client_address]
    answering = [each.address for each in cluster.nodes if each.status is not None and each not in cluster.foreign]
    gone = [each for each in addresses if each not in members + answering]
    is_complete = {each.name for each in cluster.members} <= {each.node for each in cluster.answered}

    if cluster.answered[0].engine:
        # Only running nodes are members here, and behind a load balancer their addresses may change with each start.
        if not is_complete and set(addresses).isdisjoint(members):
            settings.note(f"coord: unless {answering[0]} is a load balancer, add the nodes to the URL: {','.join(members)}")
            return None
    elif not any(each.leader for each in cluster.answered):
        settings.note("coord: warning: the URL may lack nodes, because those that answer know no leader")
    elif gone and len(members) >= len(addresses):
        settings.note(f"coord: the URL leaves out {', '.join(gone)}, where the cluster has no node")
        addresses = [each for each in addresses if each not in gone]
    elif gone:
        # The cluster has fewer nodes than the URL.  The others may have yet to join, as after a restore.
        settings.note(f"coord: the URL has {', '.join(gone)}, where the cluster has no node")

    if is_complete:
        return addresses
    return addresses + members


def ask_addresses(settings: Settings, url: ClientUrl) -> ClusterReport:
    """Return what each address of the URL answers within a moment.  Raises `CoordError` if a file of the URL cannot be used."""
    import asyncio

    from coord_core.client.operators.status import ask_node
    from coord_core.client.runtime.tls import tls_of
    from coord_core.health.report import ClusterReport

    tokens, tls = read_tokens(url.token_file) if url.token_file else (Token(url.token),), tls_of(url)

    async def ask() -> ClusterReport:
        asked = (ask_node(address, tokens, tls, min(settings.timeout, ASK_S)) for address in url.addresses)
        return ClusterReport(tuple(await asyncio.gather(*asked)))

    return asyncio.run(ask())


def format_url(url: ClientUrl) -> str:
    """Return the text that `parse_url` parses to `url`."""
    token = f"{encode(url.token, safe='')}@" if url.token else ""
    usual = ClientUrl(())
    times = {"ttl": (url.ttl_ms, usual.ttl_ms), "timeout": (url.timeout_ms, usual.timeout_ms)}
    options = {"trust": url.trust} if url.trust else {}
    options |= {name: f"{ms}ms" for name, (ms, usual_ms) in times.items() if ms != usual_ms}
    options |= {name: encode(value) for name in _FILE_OPTIONS if (value := getattr(url, name))}
    if url.embedded:
        options |= {"namespace": encode(url.namespace)} if url.namespace else {}
    query = "?" + "&".join(f"{name}={value}" for name, value in options.items()) if options else ""
    if url.embedded:
        return f"coord+embedded://{encode(url.addresses[0])}{query}"
    hosts = ",".join(url.addresses)
    if url.trust:
        # Write the token as a password and omit default ports, because other URL parsers, such as Airflow's, expect a password and
        # at most one port.
        token, hosts = token and f":{token}", ",".join(each.removesuffix(f":{DEFAULT_PORT}") for each in url.addresses)
        hosts = quote(hosts, safe=",%") if len(url.addresses) > 1 else hosts
    return f"coord{'s' if url.tls else ''}://{token}{hosts}{encode(url.namespace)}{query}"
