"""Gathers the facts that the checks read: from the cluster, and from this machine if a node runs on it.

Everything is gathered at the same time, and within `ALL_S`.  What has not answered until then is left as it is.
"""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from coord_core.cli.commands.doctor.data_dir import DataDir, examine
from coord_core.cli.commands.doctor.survey import ExaminedAddress, Survey
from coord_core.cli.own_node import CONFIG_FILE, addresses_of, with_secret
from coord_core.cli.settings import Settings
from coord_core.cli.target import format_url, target_of
from coord_core.client.runtime.tls import NodeTls, tls_of
from coord_core.client.token import Token, read_tokens
from coord_core.client.url import ClientUrl
from coord_core.config import ServerConfig, file_errors, read_settings
from coord_core.errors import AuthenticationFailed, CoordError, InvalidConfig, Unavailable
from coord_core.health.report import ClusterReport, is_tunnelled
from coord_core.health.verdict import FindingKind, Verdict, judge
from coord_core.protocol.messages import DatabaseProblem
from coord_core.storage.engine import name_of, open_engine
from coord_core.storage.shared import ChecksSettings

#: The timeout for the whole examination, and for each step at one address.
ALL_S: Final = 9.0
STEP_S: Final = 3.0
#: If some addresses have not responded after this time, the results of the others are printed.
INTERIM_S: Final = 1.0
#: The timeout for examining the data directory.  On a busy machine, the process that does so needs seconds to start.
DISK_S: Final = 8.0
#: A node whose settings are in the environment has at least one of these variables.
_NODE_VARIABLES: Final = frozenset({"COORD_DATA_DIR", "COORD_NODES", "COORD_ENGINE", "COORD_ENGINE_FILE"})


@dataclass(slots=True)
class Engine:
    """The result of examining the database that has the data of this machine's node."""

    name: str
    #: Why the database cannot be used; empty if it can.
    error: str = ""
    #: Whether the database is unreachable, which may be temporary.
    is_unreachable: bool = False
    #: How long it takes to read one row.
    answer_ms: float = 0.0
    #: Whether the database has no coord cluster yet.
    is_empty: bool = False
    #: The wrong settings of the database.
    problems: tuple[DatabaseProblem, ...] = ()


@dataclass(slots=True)
class OwnNode:
    """The node of this machine."""

    config: ServerConfig
    #: The configuration file; None if the settings come from the environment.
    file: Path | None
    #: The configuration errors for which `coord server` would refuse to start.
    faults: list[str]
    data_dir: DataDir | None = None
    #: The database, if the node has no disk.  None: it has not answered in time.
    engine: Engine | None = None


@dataclass(slots=True)
class Facts:
    url: ClientUrl
    #: Whether the default URL is used, because neither --url, COORD_URL nor a node's configuration names a cluster.
    is_default_url: bool = False
    #: Why the client's access token or its TLS files cannot be used.
    token_error: str = ""
    tls_errors: Sequence[str] = ()
    endpoints: list[ExaminedAddress] = field(default_factory=list)
    cluster: ClusterReport = field(default_factory=lambda: ClusterReport(()))
    #: The node that is configured on this machine; None if there is none.
    node: OwnNode | None = None

    @property
    def verdict(self) -> Verdict | None:
        """The result of the health checks; None if no node responds."""
        return judge(self.cluster) if self.cluster.answered else None

    @property
    def running(self) -> set[str]:
        """The names of the members that have answered, here or to another node."""
        afar = () if self.verdict is None else self.verdict.of_kind(FindingKind.UNREACHABLE_HERE)
        return {status.node for status in self.cluster.answered} | {finding.node for finding in afar}

    def member_at(self, endpoint: ExaminedAddress) -> str:
        """Return the name of the member with this address; empty if there is none."""
        return next(
            (each.name for each in self.cluster.members if endpoint.address in (each.client_address, each.peer_address)), ""
        )

    def name_of(self, endpoint: ExaminedAddress) -> str:
        """Return an address with the name of its member, if that is known: `h1:7400 (n1)`."""
        return f"{endpoint.shown} ({name})" if (name := self.member_at(endpoint)) else endpoint.shown

    def is_behind_tunnel(self, endpoint: ExaminedAddress) -> bool:
        """Whether a running member has this address, and this machine reaches the cluster only in another way."""
        is_unused = not endpoint.is_open and endpoint.address not in self.url.addresses
        return is_unused and is_tunnelled(self.cluster) and self.member_at(endpoint) in self.running


def own_node(config_file: Path | None) -> OwnNode | None:
    """Return the node of this machine, from the file, from `CONFIG_FILE`, or from the environment, as in a container.

    The default file is skipped if this user may not read what the node reads: its errors would then apply only to this user.
    """
    if config_file is None and _may_examine(CONFIG_FILE):
        config_file = CONFIG_FILE
    if config_file is None and not _NODE_VARIABLES & os.environ.keys():
        return None
    config, _, faults = read_settings(config_file, environ=os.environ)
    return OwnNode(config, config_file, faults + file_errors(config))


def _may_examine(file: Path) -> bool:
    if not os.access(file, os.R_OK):
        return False
    config = read_settings(file, environ=os.environ)[0]
    secrets = [each for each in (config.token_file, config.secret_file, config.tls.key) if each is not None and each.exists()]
    return all(os.access(each, os.R_OK) for each in secrets)


async def gather(settings: Settings, node: OwnNode | None) -> Facts:
    """Raises `InvalidUrl` or `click.UsageError` if it cannot know which cluster is meant."""
    facts = Facts(ClientUrl(()), is_default_url=settings.url is None and node is None, node=node)
    if settings.url is None and node is not None:
        settings = replace(settings, url=format_url(_cluster_url_from_config(node.config)))
    facts.url, tokens = _client_url_and_tokens(settings, facts)
    if facts.url.embedded:
        # Examine only the data directory of an embedded node.  Connecting to the node could start it inside this process.
        facts.node = node = OwnNode(ServerConfig(name="embedded", data_dir=Path(facts.url.addresses[0], "node")), None, [])
    survey = Survey(tokens, _load_client_tls(facts), min(settings.timeout, STEP_S), with_node_ports=node is not None)
    interim = asyncio.get_running_loop().call_later(INTERIM_S, lambda: _print_interim_result(settings, survey.interim()))
    with suppress(TimeoutError):
        async with asyncio.timeout(ALL_S), asyncio.TaskGroup() as tasks:
            if not facts.url.embedded:
                tasks.create_task(survey.run(facts.url.addresses))
            if node is not None and node.config.data_dir is not None:
                tasks.create_task(_examine_data_dir(node, node.config.data_dir))
            if node is not None and node.config.has_engine and not node.faults:
                tasks.create_task(_examine_shared_database(node, node.config.engine_url()))
    interim.cancel()
    facts.endpoints, facts.cluster = list(survey.endpoints.values()), survey.cluster
    return facts


def _print_interim_result(settings: Settings, known: str) -> None:
    if known:
        settings.note(f"coord: {known}")


async def _examine_data_dir(node: OwnNode, path: Path) -> None:
    node.data_dir = await asyncio.to_thread(examine, path, DISK_S)


async def _examine_shared_database(node: OwnNode, url: str) -> None:
    node.engine = await asyncio.to_thread(examine_engine, url)


def examine_engine(url: str) -> Engine:
    """Use the database as a node would.  Like a node, this creates coord's tables if they are missing."""
    found = Engine(name_of(url))
    try:
        with closing(open_engine(url)) as storage:
            storage.observe()  # opens the connection
            began = time.perf_counter()
            found.is_empty = not storage.observe().cluster_id
            found.answer_ms = 1000 * (time.perf_counter() - began)
            found.problems = storage.problems if isinstance(storage, ChecksSettings) else ()
    except CoordError as error:
        found.error, found.is_unreachable = error.message, isinstance(error, Unavailable)
    return found


def _cluster_url_from_config(config: ServerConfig) -> ClientUrl:
    """Return the URL of the cluster as far as a node's configuration names it."""
    with suppress(InvalidConfig):  # the check of the node's configuration reports this error
        if secrets := config.secrets():
            from coord_core.config.derived import Derived

            return with_secret(ClientUrl(addresses_of(config)), Derived(secrets[0]))
    return ClientUrl(
        addresses_of(config),
        token=config.token,
        token_file=str(config.token_file or ""),
        tls=config.has_tls,
        ca=str(config.tls.ca or "") if config.tls.enabled else "",
    )


def _client_url_and_tokens(settings: Settings, facts: Facts) -> tuple[ClientUrl, Sequence[Token]]:
    """Return the URL with the options applied, and the tokens.  If these cannot be read, examine the rest without them."""
    try:
        url = target_of(settings).url
        if not url.token_file:
            return url, (Token(url.token),)
        return url, read_tokens(url.token_file)
    except AuthenticationFailed as error:
        facts.token_error = error.message
        return target_of(replace(settings, token_file=None)).url, ()


def _load_client_tls(facts: Facts) -> NodeTls | None:
    try:
        return tls_of(facts.url)
    except InvalidConfig as error:
        facts.tls_errors = error.details["faults"]
        return tls_of(replace(facts.url, ca="", cert="", key="", trust=""))
