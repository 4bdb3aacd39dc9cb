"""The checks of `coord doctor`.

Each check only reads the facts, and yields `Passed` or a `Finding`.  It yields nothing if there is nothing to check, for example on
a machine without a node.  To add a check, write a function, and name it in `CHECKS`:

    def _check_clients(facts: Facts) -> Iterator[CheckResult]:
        for status in facts.cluster.answered:
            if status.connections > MANY:
                yield Finding("it has many clients", "Close some", node=status.node)

A fact that is missing is gathered in `facts`.
"""

import os
import platform
import pwd
import shlex
import sqlite3
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Final

from coord_core.access import covering
from coord_core.cli.commands.config import warnings_of
from coord_core.cli.commands.doctor.data_dir import DataDir
from coord_core.cli.commands.doctor.facts import Facts, OwnNode
from coord_core.cli.commands.doctor.survey import OPEN, REFUSED, SILENT, ExaminedAddress
from coord_core.cli.durations import show_duration
from coord_core.client.url import ClientUrl, shown_address
from coord_core.config.certificates import shown_by
from coord_core.config.pem import load_authorities, load_pair
from coord_core.config.validation import host_of
from coord_core.config.values import is_loopback
from coord_core.errors import AuthenticationFailed, RetryableError
from coord_core.health.report import ClusterReport, is_tunnelled
from coord_core.health.verdict import (
    CERTIFICATE_DAYS,
    CLUSTER_KINDS,
    ERROR,
    NOTICE,
    OTHER_TOKEN,
    WARNING,
    Finding,
    FindingKind,
    Level,
    database_finding,
    first_start_notice,
)
from coord_core.protocol.messages import FIRST_START
from coord_core.storage.disk_space import DiskSpaceLimits
from coord_core.text import plural, user_name

#: Clock differences below this many seconds are harmless, and are not reported.
DIFFERENCE_S_MAX = 5.0
#: A disk write that takes longer than this is reported, because each commit waits for a disk write on a majority of the nodes.
WRITE_MS_MAX = 50.0
#: A database read that takes longer than this is reported.  Each command waits for a database write, which is even slower than a
#: read.
ANSWER_MS_MAX = 50.0
_MIB = 1024 * 1024
_MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")
_NETWORK_FILE_SYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "glusterfs", "fuse.glusterfs", "fuse.sshfs", "fuse.s3fs")
_NO_RESPONSE_ADVICE = (
    "If it is a node, it hangs or starts: see its log.  A load balancer may know no leader.  "
    "Otherwise another program listens there"
)


@dataclass(frozen=True, slots=True)
class Passed:
    """The result of a check that passed, in a few words."""

    text: str


type CheckResult = Passed | Finding


def _check_settings(facts: Facts) -> Iterator[CheckResult]:
    """Which cluster was examined, and are there errors in the configuration of this machine's node?"""
    shown = ", ".join(facts.url.addresses if facts.url.embedded else map(shown_address, facts.url.addresses))
    if facts.is_default_url and not facts.cluster.answered:
        to_do = "Name the cluster with --url or COORD_URL.  `coord dev` starts a cluster for tests"
        yield Finding(f"no URL was given, so the default coord://{shown} was examined", to_do)
    else:
        what = "embedded node" if facts.url.embedded else "cluster"
        yield Passed(f"the {what} is at {shown}{' with TLS' if facts.url.tls else ''}")
    if facts.node is None or facts.url.embedded:
        return
    where = facts.node.file or "the environment"
    for fault in facts.node.faults:
        yield Finding(f"{where}: {fault}", "A node does not start with this: correct it")
    if not facts.node.faults:
        yield Passed(f"{where} has no faults")
        for warning in warnings_of(facts.node.config, facts.node.file):
            yield Finding(warning, level=WARNING)


def _check_host_names(facts: Facts) -> Iterator[CheckResult]:
    """Does each host name have an address, and one to which others can connect?"""
    for endpoint in {endpoint.host: endpoint for endpoint in facts.endpoints}.values():
        host, addresses = endpoint.shown_host, list(endpoint.connections)
        if facts.is_behind_tunnel(endpoint):
            continue
        if endpoint.name_error:
            to_do = "Correct the name, or add it to DNS or /etc/hosts; /etc/resolv.conf has the name servers"
            yield Finding(f"{host} has no address on this machine: {endpoint.name_error}", to_do)
        elif _wrongly_resolves_to_loopback(facts, endpoint):
            to_do = f"Give {host} its address in the network, probably in /etc/hosts"
            yield Finding(f"{host} is {', '.join(addresses)} here, to which no other machine can connect", to_do)
        elif addresses and addresses != [host]:
            yield Passed(f"{host} is {', '.join(addresses)}")


def _wrongly_resolves_to_loopback(facts: Facts, endpoint: ExaminedAddress) -> bool:
    """Whether a host name resolves to loopback here, and that does harm.

    Debian writes `127.0.1.1 NAME` into /etc/hosts.  That is harmless if the node of this machine listens on all addresses.
    """
    if is_loopback(endpoint.host) or not endpoint.connections or not all(map(is_loopback, endpoint.connections)):
        return False
    if all(other.host == endpoint.host or is_loopback(other.host) for other in facts.endpoints):
        return False
    if facts.node is not None:
        config = facts.node.config
        if endpoint.host in map(host_of, (config.listen, config.peer_listen)):
            return True
        if endpoint.host in map(host_of, (config.advertise, config.peer_advertise)):
            return False
    return not endpoint.is_open or any(facts.member_at(endpoint) in status.unreached for status in facts.cluster.answered)


def _check_ports(facts: Facts) -> Iterator[CheckResult]:
    """Does a node of coord answer at each address, and if not, what is in the way?"""
    answering = []
    afar = [endpoint for endpoint in facts.endpoints if facts.is_behind_tunnel(endpoint)]
    for endpoint in facts.endpoints:
        if not endpoint.connections or endpoint in afar:
            continue  # the check of host names reports an address that does not resolve
        if not endpoint.is_open:
            if not _is_reported_elsewhere(facts, endpoint):
                yield _closed_port_finding(facts, endpoint)
        elif fault := _response_finding(facts, endpoint):
            yield fault
        else:
            answering.append(facts.name_of(endpoint))
            yield from _check_unresponsive_ips(endpoint)
    if answering:
        yield Passed(f"{', '.join(answering)} {'answer' if len(answering) > 1 else 'answers'}")
    if afar:
        yield Passed(f"{', '.join(map(facts.name_of, afar))}: up, but out of reach, as is normal with a tunnel or a load balancer")


def _is_reported_elsewhere(facts: Facts, closed: ExaminedAddress) -> bool:
    """A node that is down gets one finding: the one about the outage that it causes, or else the one about its port for clients."""
    name = facts.member_at(closed)
    implied = () if facts.verdict is None else facts.verdict.implied
    if name in {each.node for each in implied if each.kind is FindingKind.DOWN}:
        return True
    if not closed.for_nodes or not name or name in facts.running:
        return False
    for_clients = (each for each in facts.endpoints if not each.for_nodes and facts.member_at(each) == name)
    return any(not each.is_open for each in for_clients)


def _closed_port_finding(facts: Facts, endpoint: ExaminedAddress) -> Finding:
    """Return why no connection is possible.  A refusal comes from the machine itself, silence from a firewall or a dead host."""
    where, port = facts.name_of(endpoint), endpoint.address.rpartition(":")[2]
    level = _node_down_level(facts)
    results = set(endpoint.connections.values())
    if facts.member_at(endpoint) in facts.running:
        to_do = f"Let the firewall accept TCP connections to port {port} from here, or correct the node's `listen` or `advertise`"
        return Finding(f"{where} cannot be reached from here ({', '.join(sorted(results))}), although the node runs", to_do, level)
    leader = facts.cluster.leader
    if leader is not None and is_tunnelled(facts.cluster) and (why := leader.unreached.get(facts.member_at(endpoint))):
        to_do = "Start the node there; `journalctl -u coord` says why it has stopped"
        return Finding(f"{where} is down, and the leader cannot reach it either: {why}", to_do, level)
    if REFUSED in results:
        to_do = "Start the node there; `journalctl -u coord` says why it has stopped.  If it runs, compare its `listen`"
        return Finding(f"{where} refuses connections: the machine is up, but nothing listens on port {port}", to_do, level)
    if SILENT in results:
        to_do = f"Start the machine, or let its firewall accept TCP connections to port {port} from here"
        return Finding(f"{where} does not answer at all: the machine is down, or a firewall drops the packets", to_do, level)
    to_do = f"Check the network between the machines, and whether a firewall rejects port {port}"
    return Finding(f"{where} cannot be reached: {', '.join(results)}", to_do, level)


def _node_down_level(facts: Facts) -> Level:
    """Return the level of a finding about a node that is down: the cluster may work without it."""
    return WARNING if facts.verdict is not None and facts.verdict.works else ERROR


def _check_unresponsive_ips(endpoint: ExaminedAddress) -> Iterator[Finding]:
    if silent := [ip for ip, result in endpoint.connections.items() if result == SILENT and OPEN in endpoint.connections.values()]:
        to_do = "Remove them from DNS or /etc/hosts, or let the firewall accept connections"
        what = f"{endpoint.shown_host} also has the address {', '.join(silent)}, which does not answer, so connections take longer"
        yield Finding(what, to_do, level=WARNING)


def _response_finding(facts: Facts, endpoint: ExaminedAddress) -> Finding | None:
    report, listener, where = endpoint.report, endpoint.listener, facts.name_of(endpoint)
    if endpoint.for_nodes or (report is not None and report.status is not None):
        return None
    error = None if report is None else report.error
    if isinstance(error, AuthenticationFailed) or (error is not None and error.details.get("certificate")):
        return None  # the checks of the access token and of TLS report this error
    if error is not None and FIRST_START in error.message:
        return None  # the check of the quorum reports this once
    if listener is None or error is None:
        return Finding(f"{where} accepts connections, but has not answered in time", _NO_RESPONSE_ADVICE, _node_down_level(facts))
    if listener.speaks == "http":
        to_do = "Use the port in `listen` of the node's configuration, usually 7400.  The one in `http` is only for monitoring"
        return Finding(f"{where} answers like a web server, not like a node", to_do)
    if listener.speaks == "other":
        return Finding(f"{where} is not a node of coord: another program listens there", "Correct the port, or stop that program")
    if listener.uses_tls and not facts.url.tls:
        to_do = "Write coords:// in the URL, with the cluster's authority: as `coord url` prints it, or with ?ca=FILE or --cacert"
        return Finding(f"{where} uses TLS, but the URL begins with coord://", to_do)
    if listener.speaks == "nothing":
        return Finding(f"{where} accepts connections, but does not answer", _NO_RESPONSE_ADVICE, _node_down_level(facts))
    if facts.url.tls and not listener.uses_tls:
        to_do = "Write coord:// in the URL, or set tls.cert and tls.key on the node"
        return Finding(f"{where} does not use TLS, but the URL begins with coords://", to_do)
    can_pass = isinstance(error, RetryableError)
    to_do = "If this does not end by itself, see the node's log" if can_pass else "Correct the URL, or the node's configuration"
    return Finding(f"{where} does not serve clients: {error.message}", to_do)


def _check_tls(facts: Facts) -> Iterator[CheckResult]:
    """Can the client's files be used, are the nodes' certificates accepted, and does one expire soon?"""
    if not facts.url.tls:
        return
    for fault in facts.tls_errors:
        yield Finding(f"the client's TLS files cannot be used: {fault}", "Correct the URL, or --cacert, --cert and --key")
    for endpoint in facts.endpoints:
        error = None if endpoint.report is None else endpoint.report.error
        if error is not None and error.details.get("certificate"):
            yield Finding(error.message, _describe_certificate(endpoint.certificate))
    if not facts.tls_errors:
        yield from _expiring_certificates(facts.url)
    if accepted := [endpoint.shown for endpoint in facts.endpoints if endpoint.report is not None and endpoint.report.status]:
        yield Passed(f"the certificate of {', '.join(accepted)} is valid")


def _describe_certificate(certificate: Mapping[str, Any] | None) -> str:
    if not certificate:
        return ""
    names = ", ".join(value for kind, value in certificate.get("subjectAltName", ()) if kind != "URI")
    issuer = ", ".join(value for part in certificate.get("issuer", ()) for _, value in part)
    return f"That certificate is for {names or 'no host'}, valid until {certificate['notAfter']}, and signed by {issuer}"


def _expiring_certificates(url: ClientUrl) -> Iterator[Finding]:
    """Yield the client's own certificates that expire soon.  `nodes` reports those of the nodes."""
    ends: dict[str, str] = {}
    if url.ca:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        load_authorities(context, url.ca)
        # The CA file may contain an old certificate and its successor, so use the latest expiry date.
        ends[url.ca] = max((str(each["notAfter"]) for each in context.get_ca_certs()), key=ssl.cert_time_to_seconds, default="")
    if url.cert:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_pair(context, url.cert, url.key)
        ends[url.cert] = str(shown_by(context, Path(url.cert))["notAfter"])
    for file, end in ends.items():
        if end and (left_s := ssl.cert_time_to_seconds(end) - time.time()) < CERTIFICATE_DAYS * 86_400:
            what = f"{file} {'has expired' if left_s < 0 else 'expires'} on {end}"
            yield Finding(
                what, "Make a new one in time, with `coord tls` or your own authority", level=WARNING if left_s > 0 else ERROR
            )


def _check_access_token(facts: Facts) -> Iterator[CheckResult]:
    """Do the nodes accept the client's access token, and which rights does it give?"""
    if facts.token_error:
        yield Finding(facts.token_error, "Correct the file, or name another one with --token-file or COORD_TOKEN_FILE")
        return
    refusing = facts.cluster.refusing
    yield from (Finding(f"{shown_address(report.address)} {OTHER_TOKEN}") for report in refusing)
    errors = [report.error for report in facts.cluster.nodes if report not in refusing]
    yield from (Finding(error.message) for error in errors if isinstance(error, AuthenticationFailed))
    if not facts.cluster.answered:
        return
    known = facts.cluster.answered[0]
    namespaces, own = known.token_namespaces, facts.url.namespace
    if namespaces and not covering(namespaces)(own):
        what = f"the token {known.token_name!r} is for {', '.join(namespaces)}, but the URL's namespace is {own or '/'}"
        yield Finding(f"{what}, so the nodes refuse every request", f"Use --namespace {namespaces[0]}, or another token")
    else:
        yield Passed(f"accepted; it has the role {known.token_role} for {', '.join(namespaces) or 'all namespaces'}")


def _check_clocks(facts: Facts) -> Iterator[CheckResult]:
    """Do the clocks of the nodes agree with this machine's?"""
    known = {facts.name_of(each): each.clock_ahead_s for each in facts.endpoints if each.clock_ahead_s is not None}
    for name, ahead_s in known.items():
        if abs(ahead_s) > DIFFERENCE_S_MAX:
            what = f"the clock of {name} is {show_duration(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} this machine's"
            why = "Locks do not depend on it, but certificates, tokens that expire and the times in logs do"
            yield Finding(f"{what}.  {why}", "Let all machines set their clocks by NTP, for example with chrony", level=WARNING)
    if known and all(abs(ahead_s) <= DIFFERENCE_S_MAX for ahead_s in known.values()):
        yield Passed(f"within {show_duration(DIFFERENCE_S_MAX)} of this machine's")


def _check_quorum(facts: Facts) -> Iterator[CheckResult]:
    """Are enough nodes up for a quorum, and how many more may fail?"""
    if facts.verdict is None:
        if notice := first_start_notice(facts.cluster.nodes):
            yield Finding(notice, "That is normal: wait until this time is over", NOTICE)
        return
    findings = [each for each in facts.verdict.findings if each.kind in CLUSTER_KINDS]
    yield from findings
    if not findings:
        voters = () if any(status.engine for status in facts.cluster.answered) else facts.cluster.voters
        up = sum(not voters or name in voters for name in facts.running)
        more = f"{facts.verdict.tolerates or 'no'} more may fail" if len(facts.cluster.members) > 1 else "it is the only one"
        yield Passed(f"{up} of {plural(len(voters) or up, 'node')} {'is' if up == 1 else 'are'} up; {more}")


def _check_nodes(facts: Facts) -> Iterator[CheckResult]:
    """What do the nodes report about themselves and each other: disks, certificates, access files, repairs, unfinished upgrades?"""
    if facts.verdict is None:
        return
    # The checks `quorum`, `ports` and `clocks` report these.
    elsewhere = (*CLUSTER_KINDS, FindingKind.DOWN, FindingKind.UNREACHABLE_HERE, FindingKind.CLOCKS)
    findings = [each for each in facts.verdict.findings if each.kind not in elsewhere]
    yield from findings
    if not findings:
        yield Passed("those that answer report no trouble")


def _check_versions(facts: Facts) -> Iterator[CheckResult]:
    """Do all nodes run the same release, and does the client know more than they do?"""
    by_release: defaultdict[str, list[str]] = defaultdict(list)
    for status in facts.cluster.answered:
        by_release[status.version].append(status.node)
    told = "; ".join(f"{' and '.join(names)}: {release}" for release, names in by_release.items())
    if len(by_release) > 1:
        to_do = "Finish the upgrade: until then, new features can raise UnsupportedVersion"
        yield Finding(f"the nodes run different releases ({told})", to_do, level=WARNING)
    here = f"coord {_installed_release()}, Python {platform.python_version()}, SQLite {sqlite3.sqlite_version}"
    yield Passed(f"this machine has {here}" + (f"; all nodes have {next(iter(by_release))}" if len(by_release) == 1 else ""))


def _installed_release() -> str:
    try:
        return version("coord-core")
    except PackageNotFoundError:
        return "from a source tree"


def _check_disk(facts: Facts) -> Iterator[CheckResult]:
    """Can this machine's node use its data directory, is the data safe there, and is the disk fast enough?"""
    node, found = facts.node, None if facts.node is None else facts.node.data_dir
    if node is None or found is None:
        return
    if found.hangs:
        to_do = "Check its volume, and whether the machine is overloaded.  A node continues when its disk answers"
        yield Finding(f"{found.path}: the disk has not answered in time", to_do)
    elif found.is_private:
        yield Passed(f"{found.path} was not examined: run `coord doctor` as root, or as the node's user")
    elif found.error:
        yield Finding(f"{found.path} cannot be used: {found.error}", "Check the disk.  The log of the machine may say more")
    elif not found.exists:
        yield Passed(f"{found.path} does not exist: the node makes it when it first starts")
    else:
        faults = [
            *_check_ownership(found),
            *_check_files_readable(node, found),
            *_check_file_system(found),
            *_check_free_space(node, found, facts.cluster),
        ]
        yield from faults
        if not faults:
            space = f"{found.free_bytes // _MIB} MiB are free on {found.file_system or 'its file system'}"
            yield Passed(f"{found.path}: {space}; a small write takes {found.write_ms:.1f} ms")


def _check_ownership(found: DataDir) -> Iterator[Finding]:
    user = user_name(found.owner)
    if found.suspect:
        yield Finding(found.suspect, "Move the directory away, and replace the node: start it with --join ADDRESS --replace")
    if found.mode & 0o700 != 0o700:
        yield Finding(f"{user}, the owner of {found.path}, may not use it", f"Run chmod u+rwx {shlex.quote(found.path)}")
    if found.of_others and found.owner != 0:
        what = f"{', '.join(found.of_others)} in {found.path} does not belong to {user}, as the directory does"
        why = "Perhaps somebody has started the node as root.  As another user, it cannot use these files"
        yield Finding(f"{what}.  {why}", f"Stop the node, and run chown -R {user} {shlex.quote(found.path)}")
    if found.readable and found.mode & 0o001:
        what = f"other users can read {', '.join(found.readable)} in {found.path}, and so all values and messages"
        yield Finding(what, f"Run chmod 700 {shlex.quote(found.path)}", level=WARNING)


def _check_files_readable(node: OwnNode, found: DataDir) -> Iterator[Finding]:
    """Yield the files that the owner of the data directory cannot read: the node runs as that user."""
    config, tls = node.config, node.config.tls
    for file in (node.file, config.secret_file, config.token_file, config.access_file, tls.cert, tls.key, tls.ca):
        if file is not None and file.exists() and not may_read(found.owner, file):
            user = user_name(found.owner)
            yield Finding(
                f"{user}, the owner of {found.path}, cannot read {file}",
                f"Run chown {user} {shlex.quote(str(file))}, or change its group",
            )


def _check_file_system(found: DataDir) -> Iterator[Finding]:
    where = f"{found.path} is on {found.file_system}"
    if found.file_system in _MEMORY_FILE_SYSTEMS:
        what = f"{where}, in memory: after a restart of the machine, the node has lost its data and cannot vote any more"
        yield Finding(what, "Use a directory on a disk")
    elif found.file_system == "overlay":
        what = f"{where}, a layer of the container: when the container is replaced, the node has lost its data"
        yield Finding(what, "Mount a volume there")
    elif found.file_system in _NETWORK_FILE_SYSTEMS:
        what = f"{where}, a network file system: the node stops whenever that does not answer"
        yield Finding(what, "Use a local disk.  At least, do not let the nodes share one server", level=WARNING)
    if found.write_ms > WRITE_MS_MAX:
        what = f"{found.path}: a small write takes {found.write_ms:.0f} ms until it is durable, and each lock waits for one"
        yield Finding(what, "Use a faster disk, or move other programs away from it", level=WARNING)


def _check_free_space(node: OwnNode, found: DataDir, cluster: ClusterReport) -> Iterator[Finding]:
    ample = {each.status.node for each in cluster.nodes if each.status is not None and each.status.disk == "ample"}
    if found.pid and node.config.name in ample:
        return  # the running node knows its free pages better than its file does
    storage = node.config.storage
    free_bytes = found.free_bytes
    if free_bytes + 2 * storage.reserve_bytes >= DiskSpaceLimits(storage.reserve_bytes, storage.low_bytes).wal_room_bytes_min:
        free_bytes += found.unused_bytes
    # A node that has run before has already allocated its reserve (a file of spare disk space).
    needed = storage.low_bytes + (0 if found.has_data else 2 * storage.reserve_bytes)
    if free_bytes < needed:
        what = f"{found.path}: {free_bytes // _MIB} MiB are free, but the node needs {needed // _MIB} MiB to accept commands"
        yield Finding(what, "Free some space")


def may_read(user: int, file: Path) -> bool:
    """Whether the permissions of a file let a user read it.  Ignores those of its directories, and access control lists."""
    there = file.stat()
    if user in (0, there.st_uid):
        return user == 0 or bool(there.st_mode & 0o400)
    if there.st_gid in _group_ids(user):
        return bool(there.st_mode & 0o040)
    return bool(there.st_mode & 0o004)


def _group_ids(user: int) -> list[int]:
    try:
        found = pwd.getpwuid(user)
    except KeyError:  # the user has no passwd entry, as in a container
        return []
    return os.getgrouplist(found.pw_name, found.pw_gid)


def _check_database(facts: Facts) -> Iterator[CheckResult]:
    """Can this machine's node use the database that has its data?"""
    node = facts.node
    if node is None or not node.config.has_engine or node.faults:
        return
    if (found := node.engine) is None:
        yield Finding("the database has not answered in time", "Check that this machine can reach it")
    elif found.error:
        to_do = "Check that it runs, and that this machine can reach it" if found.is_unreachable else ""
        yield Finding(f"{found.name}: {found.error}", to_do)
    elif found.answer_ms > ANSWER_MS_MAX:
        what = f"{found.name} takes {found.answer_ms:.0f} ms to read one row, and each lock waits for a write"
        yield Finding(what, "Run the nodes near the database", level=WARNING)
    else:
        empty = "; it has no cluster yet: the first node makes one" if found.is_empty else ""
        yield Passed(f"{found.name} answers in {found.answer_ms:.1f} ms{empty}")
    # Other checks show the problems that running nodes report.
    reported = {problem for status in facts.cluster.answered for problem in status.database_problems}
    for problem in () if found is None else found.problems:
        if problem not in reported:
            yield database_finding(problem, is_in_force=problem.stops_grants)


def _check_open_files(facts: Facts) -> Iterator[CheckResult]:
    """May this machine's node open enough files for all its clients?"""
    node, found = facts.node, None if facts.node is None else facts.node.data_dir
    if node is None or found is None or found.open_files_max < 0:
        return
    from coord_core.server.process import reserve_files_for_nodes

    wanted = node.config.limits.client_connections_max
    possible = reserve_files_for_nodes(node.config, found.open_files_max).limits.client_connections_max
    if possible < wanted:
        what = f"the node may open only {found.open_files_max} files, so it accepts {possible} clients instead of {wanted}"
        yield Finding(what, "Raise LimitNOFILE in its systemd unit, or `ulimit -n`, and restart it", level=WARNING)
    else:
        yield Passed(f"the node may open {found.open_files_max} files, enough for {wanted} clients")


#: All checks by their printed name, in the order in which they are printed.
CHECKS: Final[dict[str, Callable[[Facts], Iterator[CheckResult]]]] = {
    "settings": _check_settings,
    "names": _check_host_names,
    "ports": _check_ports,
    "tls": _check_tls,
    "token": _check_access_token,
    "clocks": _check_clocks,
    "quorum": _check_quorum,
    "nodes": _check_nodes,
    "versions": _check_versions,
    "disk": _check_disk,
    "database": _check_database,
    "files": _check_open_files,
}
