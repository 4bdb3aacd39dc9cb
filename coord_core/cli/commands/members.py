"""`coord members`: lists, approves and removes nodes, and transfers leadership."""

import asyncio
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from coord_core.access.approvals import APPROVAL_PATHS, APPROVALS_MAX, Approval, decode, encode
from coord_core.cli.commands.status import raise_if_unreachable
from coord_core.cli.durations import DURATION
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.output import console, table, write_json, write_plain
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.errors import CoordError, LimitExceeded, Unavailable
from coord_core.health.report import entries_behind, successors
from coord_core.health.verdict import FindingKind, judge

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.health.report import ClusterReport
    from coord_core.protocol.administration import Administration
    from coord_core.protocol.members import Member


@click.group(
    epilog="""\b
Examples:
  coord members ls
  coord members add n4
  coord members remove n3
  coord members transfer-leader n2

To add a node, start it: coord server --name n4 --data-dir DIR --join HOST:PORT
If the nodes have an access_file, run this before: coord members add n4""",
)
def members() -> None:
    """List, approve and remove nodes of the cluster, and transfer leadership."""


@members.command(epilog="Example:  coord members ls -o json")
@output_option
@pass_settings
def ls(settings: Settings) -> None:
    """List the nodes of the cluster.

    PART is `voter`, or `learner` for a new node that does not have the log yet.  LAG is the number of log entries that the node
    does not have yet; the table leaves it empty if the node is unreachable.

    Lines below the table name nodes that were approved (`coord members add`) and have not joined yet.

    Exit code 6: a node that answers belongs to another cluster.
    """
    report, approved = asyncio.run(_fetch_members_and_approvals(settings))
    rows = _member_rows(report)
    if settings.output == "json":
        write_json({"members": rows, "approved": [{"name": each.name, "ends": _format_expiry(each)} for each in approved]})
    elif settings.output == "jsonl":
        for row in rows:
            write_json(row)
    elif settings.output == "plain":
        write_plain([row[column] for column in _COLUMNS] for row in rows)
    else:
        _print_members(settings, rows)
        for each in approved:
            if any(row["name"] == each.name for row in rows):
                withdraw = f"coord members remove {each.name} --approval"
                settings.note(
                    f"{each.name} may be replaced by a new node until {_format_expiry(each)}; to withdraw this approval: {withdraw}"
                )
            else:
                settings.note(f"{each.name} is approved until {_format_expiry(each)}, and has not joined yet")
    if strangers := judge(report).of_kind(FindingKind.FOREIGN):
        raise CommandFailed(Exit.CONFLICT, ".  ".join(finding.text for finding in strangers))


@members.command(epilog="Example:  coord members add n4 --for 2h")
@click.argument("name")
@click.option("--for", "duration", type=DURATION, default="1h", show_default=True, help="How long the node may take to join.")
@pass_settings
def add(settings: Settings, name: str, duration: float) -> None:
    """Allow the new node NAME to join, once.

    A cluster needs this if its nodes have an `access_file`.  Start the node before or after this command, with --join.  If it takes
    the place of a lost node with the same name, also use --replace.  The founders of a new cluster, and members that restart, need
    no approval.
    """
    approval, is_member = asyncio.run(_approve_node(settings, name, duration))
    settings.note(
        f"{name} is a member already: until {_format_expiry(approval)}, a new node may take its place, "
        "if you start it with --replace"
        if is_member
        else f"{name} may join until {_format_expiry(approval)}"
    )


@members.command(epilog="Example:  coord members remove n3")
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove the node even if the remaining ones are not a working majority.")
@click.option("--approval", "only_approval", is_flag=True, help="Only withdraw an approval by `coord members add`.")
@pass_settings
def remove(settings: Settings, name: str, force: bool, only_approval: bool) -> None:
    """Remove the node NAME from the cluster for good.

    The node stops by itself.  If it is the leader, another node takes over first.  Its data directory cannot be used again.

    If the node is approved and has not joined yet, this withdraws its approval.  If a member is approved to be replaced, use
    --approval to keep the member.

    \b
    Exit codes:
      5  there is no such node, or with --approval, no such approval
      7  refused: the leader has not heard from a majority of the remaining
         voters recently
    """
    left = asyncio.run(_withdraw_approval(settings, name) if only_approval else _remove_member(settings, name, force=force))
    settings.note(f"{name} was removed; remaining nodes: {', '.join(left)}" if left else f"the approval of {name} was withdrawn")


@members.command("transfer-leader", epilog="Example:  coord members transfer-leader n2")
@click.argument("name", required=False)
@pass_settings
def transfer_leader(settings: Settings, name: str | None) -> None:
    """Make another node the leader of the cluster.

    Use this before you take the leader's machine down.  Without NAME, the running node with the most complete log takes over.
    """
    leader = asyncio.run(_transfer_leadership(settings, name))
    settings.note(f"{leader} leads")


#: Timeout for reading which nodes are approved to join.  After this timeout, the members are listed without the approvals.
_APPROVALS_TIMEOUT_S = 2.0

# --- requests to the cluster ------------------------------------------------------------------------------------------------------


def _root_namespace_client(settings: Settings) -> AsyncClient:
    from coord_core.cli.client import client_of

    # Cluster membership is global, so ignore the namespace.
    return client_of(replace(settings, namespace="/"))


async def _fetch_members_and_approvals(settings: Settings) -> tuple[ClusterReport, list[Approval]]:
    async with _root_namespace_client(settings) as client:
        report = await _fetch_report(client, settings)
        return report, await _fetch_open_approvals(client, report)


async def _fetch_open_approvals(client: AsyncClient, report: ClusterReport) -> list[Approval]:
    """Return the approved nodes that have not joined yet; none if the cluster does not answer, or this client may not know."""
    if report.leader is not None:
        with suppress(CoordError, TimeoutError):
            async with asyncio.timeout(_APPROVALS_TIMEOUT_S):
                return await Approvals(client, report.members).open()
    return []


async def _approve_node(settings: Settings, name: str, duration_s: float) -> tuple[Approval, bool]:
    """Also return whether the cluster has a member with this name."""
    from coord_core.config import NAME

    if not NAME.fullmatch(name):
        raise CommandFailed(Exit.USAGE, f"{name!r} is no name of a node: use 1 to 64 letters, digits, dots, dashes or underscores")
    async with _root_namespace_client(settings) as client:
        members = (await _fetch_raft_cluster_report(client, settings)).members
        return await Approvals(client, members).add(name, duration_s), any(member.name == name for member in members)


async def _fetch_report(client: AsyncClient, settings: Settings) -> ClusterReport:
    report = await client.status(settings.timeout)
    raise_if_unreachable(settings, report.nodes)
    return report


async def _fetch_raft_cluster_report(client: AsyncClient, settings: Settings) -> ClusterReport:
    """Return the report of a cluster whose members can be changed.  Nodes that stand by for a database are not members."""
    report = await _fetch_report(client, settings)
    if engine := next((status.engine for status in report.answered if status.engine), ""):
        raise CommandFailed(
            Exit.USAGE,
            f"the nodes keep their data in {engine}, so there are no members to change: to add a node, start it with the same "
            "engine; to remove one, stop it.  If the owner stops, another node takes over at once",
        )
    return report


async def _withdraw_approval(settings: Settings, name: str) -> list[str]:
    async with _root_namespace_client(settings) as client:
        if not await Approvals(client, (await _fetch_report(client, settings)).members).withdraw(name):
            raise CommandFailed(Exit.NOT_FOUND, f"{name} is not approved: `coord members ls` shows the approved nodes")
    return []


async def _remove_member(settings: Settings, name: str, *, force: bool) -> list[str]:
    """Return the remaining nodes; none if the node was no member, but was approved."""
    from coord_core.protocol.administration import RemoveMember

    async with _root_namespace_client(settings) as client:
        report = await _fetch_raft_cluster_report(client, settings)
        approvals = Approvals(client, report.members)
        if all(member.name != name for member in report.members) and report.leader and await approvals.withdraw(name):
            return []
        await _send_admin_request(client, settings, RemoveMember(_find_node_id(report, name), force))
        try:
            await approvals.withdraw(name)
        except CoordError as error:
            settings.note(f"coord: warning: if {name} was approved, it may join again, until its approval ends: {error.message}")
        with suppress(Unavailable):  # the node is already removed, so a failure to list the others is no error
            report = await _fetch_report(client, settings)
        return [member.name for member in report.members if member.name != name]


async def _transfer_leadership(settings: Settings, name: str | None) -> str:
    from coord_core.protocol.administration import TransferLeadership
    from coord_core.types import NodeId

    async with _root_namespace_client(settings) as client:
        report = await _fetch_raft_cluster_report(client, settings)
        to = name or _best_follower(report)
        await _send_admin_request(client, settings, TransferLeadership(NodeId(0) if to is None else _find_node_id(report, to)))
    return to or "another node"


async def _send_admin_request(client: AsyncClient, settings: Settings, request: Administration) -> None:
    await client.administer(request, settings.timeout)


def _find_node_id(report: ClusterReport, name: str) -> Any:
    for member in report.members:
        if member.name == name:
            return member.node_id
    names = ", ".join(member.name for member in report.members)
    raise CommandFailed(Exit.NOT_FOUND, f"this cluster has no node {name!r}; its nodes are {names}")


def _best_follower(report: ClusterReport) -> str | None:
    """Return the next leader.  It is chosen here, so that a repeated request means the same node."""
    return next((member.name for member in successors(report)), None)


# --- output -----------------------------------------------------------------------------------------------------------------------

_COLUMNS = ("name", "id", "part", "role", "lag", "address", "peer_address")


def _format_expiry(approval: Approval) -> str:
    return f"{datetime.fromtimestamp(approval.ends, UTC):%Y-%m-%d %H:%M} UTC"


def _member_rows(report: ClusterReport) -> list[dict[str, Any]]:
    said = {status.node: status for status in report.answered}
    foreign = {node.address for node in report.foreign}
    newest = max(said.values(), key=lambda status: status.applied_index)
    return [
        {
            "name": member.name,
            "id": member.node_id,
            "part": "voter" if member.node_id in newest.voters else "learner",
            "role": said[member.name].role
            if member.name in said
            else "foreign"
            if member.client_address in foreign
            else "unreachable",
            "lag": None if report.leader is None else entries_behind(report.leader, member),
            "address": member.client_address,
            "peer_address": member.peer_address,
        }
        for member in report.members
    ]


def _print_members(settings: Settings, rows: list[dict[str, Any]]) -> None:
    out = console(color=settings.color)
    shown = [{**row, "lag": None} if row["role"] == "unreachable" else row for row in rows]
    cells = (["" if row[column] is None else str(row[column]) for column in _COLUMNS] for row in shown)
    out.print(table(out, (column.upper().replace("_", " ") for column in _COLUMNS), cells, right=("ID", "LAG")))


@dataclass(frozen=True, slots=True)
class _ApprovalEntry:
    """The value at one of the paths that store approvals."""

    path: str
    #: The version of the stored value that holds the approval; 0 if there is no such value.
    version: int
    approval: Approval | None
    #: Whether the approval is unused: the node has not joined since it was given.
    is_open: bool

    def is_for(self, name: str) -> bool:
        return self.approval is not None and self.approval.name == name


class Approvals:
    """Approvals of new nodes.  `access.approvals` says what they are."""

    def __init__(self, client: AsyncClient, members: Iterable[Member]) -> None:
        """`client`: without a namespace."""
        self._root_namespace_client = client
        self._ids: Mapping[str, int] = {member.name: member.node_id for member in members}

    async def open(self) -> list[Approval]:
        """Return the approvals of nodes that have not joined yet."""
        return [entry.approval for entry in await self._fetch_entries() if entry.approval is not None and entry.is_open]

    async def add(self, name: str, duration_s: float) -> Approval:
        """Approve a node.  Replaces an earlier approval with this name.  Raises `LimitExceeded`."""
        approval = Approval(name, time.time() + duration_s)
        while True:
            entries = await self._fetch_entries()
            known = [entry for entry in entries if entry.is_for(name)]
            free = [entry for entry in entries if not entry.is_open]
            if not known and not free:
                raise LimitExceeded(
                    f"{APPROVALS_MAX} nodes are approved and have not joined yet, which is the limit: start them, or withdraw an "
                    "approval with `coord members remove NAME`",
                    limit=APPROVALS_MAX,
                )
            entry = [*known, *free][0]
            # The write fails if another client has changed the value in the meantime.
            if await self._root_namespace_client.value(entry.path).compare_and_set(entry.version, encode(approval), duration_s):
                return approval

    async def withdraw(self, name: str) -> bool:
        """Delete the approvals of a node, also those that it has used: they would count again when it is removed.

        Returns whether there was one.
        """
        found = [entry for entry in await self._fetch_entries() if entry.is_for(name)]
        for entry in found:
            await self._root_namespace_client.value(entry.path).delete(entry.version)
        return bool(found)

    async def _fetch_entries(self) -> list[_ApprovalEntry]:
        values = await asyncio.gather(*(self._root_namespace_client.value(path).get() for path in APPROVAL_PATHS))
        entries = []
        for path, value in zip(APPROVAL_PATHS, values, strict=True):
            version, content = value or (0, b"")
            approval = decode(content)
            is_open = approval is not None and version > self._ids.get(approval.name, 0)
            entries.append(_ApprovalEntry(path, version, approval, is_open))
        return entries
