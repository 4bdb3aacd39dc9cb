"""`coord group`: join a group, list, watch and remove its members."""

import asyncio
import os
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import client_and_target, client_of, run
from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.durations import DURATION, duration_for_scripts
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import print_resources, write_rows
from coord_core.cli.names import GROUP
from coord_core.cli.output import write_json, write_line
from coord_core.cli.settings import Settings, name_options, output_option, pass_settings
from coord_core.cli.supervisor.background import LINGER_SECONDS, linger_option
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import CommandGuard
from coord_core.cli.supervisor.lease_times import OutageNotes, check_kill_after, kill_after_option
from coord_core.cli.supervisor.leased_command import CommandLease, RejoiningLease, Signals, command_and_guard, run_under_lease
from coord_core.health.explain import owner_in_sentence, owner_text, shown_metadata
from coord_core.text import escaped_bytes

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.group import AsyncJoinedMember
    from coord_core.protocol.groups import GroupMember

_COLUMNS = ("member", "host", "pid", "label", "metadata", "session")
#: How often `join --rejoin` checks whether it has something to report.
_REPORT_INTERVAL_S = 0.5


@click.group(
    epilog="""\b
Examples:
  coord group join /workers --metadata 'queue=mail' -- ./worker --queue mail
  coord group ls /workers
  coord group watch /workers -o jsonl"""
)
def group() -> None:
    """Join a group; list, watch and remove its members."""


@group.command(
    cls=CommandRunner,
    epilog="""\b
Examples:
  coord group join /workers --metadata 'queue=mail' -- ./worker --queue mail
  coord group join /workers --id h1 --rejoin""",
)
@click.argument("name", type=GROUP)
@click.option("--metadata", default="", help="Text that the other members see.")
@click.option("--id", "label", help="Label of this member, shown to others.  [default: the command's name]")
@click.option(
    "--ttl", type=DURATION, help="If this process or its machine fails, end its membership after at most this time.  [default: 15s]"
)
@click.option("--rejoin", is_flag=True, help="Join again after an outage, and let COMMAND run meanwhile.")
@kill_after_option
@linger_option
@click.option(
    "--announce",
    type=DURATION,
    default="30s",
    show_default=True,
    help="Maximum time to wait until the other members know of this one.",
)
@click.argument("command", nargs=-1, type=WORDS)
@pass_settings
def join(
    settings: Settings,
    name: str,
    metadata: str,
    label: str | None,
    ttl: float | None,
    kill_after: float | None,
    linger: float,
    announce: float,
    command: tuple[str, ...],
    *,
    rejoin: bool,
) -> int:
    """Be a member of the group NAME while COMMAND runs.

    Without COMMAND, this process is a member until it gets a signal.

    COMMAND starts when all present members know of the new one, or after --announce.  It runs without a shell, in its own process
    group.  Signals are passed on to it.  The environment of COMMAND has COORD_GROUP_NAME, COORD_MEMBER and COORD_URL.
    The exit code is that of COMMAND.

    If the lease cannot be renewed, COMMAND gets SIGTERM and then SIGKILL, before the other members see this one leave.  The exit
    code is then 76, also without COMMAND.

    With --rejoin, COMMAND keeps running instead, although the others may see this member leave.  It joins again with a new number,
    so COORD_MEMBER is then outdated.  Only `coord group remove` ends COMMAND with the exit code 76.
    """
    joining = JoinOptions(
        settings,
        name,
        metadata.encode(errors="surrogateescape"),
        label or "coord group join",
        ttl,
        announce,
        kill_after,
        linger,
        rejoin,
    )
    if not command:
        if kill_after is not None:
            raise click.UsageError("--kill-after needs a COMMAND")
        return asyncio.run(_run_as_member(joining))
    joining = replace(joining, label=label or os.path.basename(command[0]))
    with command_and_guard(settings, command) as (child, guard):
        return asyncio.run(_run_as_member(joining, child, guard))


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """The options of one call."""

    settings: Settings
    path: str
    metadata: bytes
    label: str
    #: The session's TTL in seconds; None: as in the URL.
    ttl: float | None
    #: Seconds to wait until the other group members have been notified of the join.
    announce: float
    #: Seconds from SIGTERM to SIGKILL if the lease cannot be renewed; None: a default fraction of the TTL.
    kill_after: float | None = None
    #: Seconds for which background processes may outlive the command.
    linger: float = LINGER_SECONDS
    rejoin: bool = False


@group.command(epilog="Example:  coord group ls /workers -o json")
@click.argument("name", type=GROUP, required=False)
@output_option
@name_options
@pass_settings
def ls(settings: Settings, name: str | None) -> None:
    """List the members of the group NAME, or all groups.

    Members are listed in the order in which they joined.  Without NAME, groups without members are left out.
    """
    if name is None:
        _list_groups(settings)
        return
    rows = [_member_row(member) for member in asyncio.run(_fetch_members(settings, name))]
    columns: dict[str, Callable[[Any], object]] = {column: itemgetter(column) for column in _COLUMNS}
    if settings.output == "table":
        columns["metadata"] = _metadata_for_people
    write_rows(settings, "members", rows, {**columns, "since": lambda row: timedelta(milliseconds=row["since_ms"])}, group=name)


@group.command(epilog="Example:  coord group watch /workers -o jsonl")
@click.argument("name", type=GROUP)
@output_option
@pass_settings
def watch(settings: Settings, name: str) -> int:
    """Print each change in the group NAME: members that join, leave, or change their metadata.

    Runs until Ctrl-C.
    """
    return asyncio.run(_watch_members(settings, name))


@group.command(
    epilog="""\b
Examples:
  coord group remove /workers 4711
  coord group remove /workers 'worker 7'"""
)
@click.argument("name", type=GROUP)
@click.argument("member")
@pass_settings
def remove(settings: Settings, name: str, member: str) -> None:
    """Remove MEMBER from the group NAME, for example a process that hangs.

    MEMBER is a number or a label from `coord group ls NAME`.  If it has only digits, it is a number.

    The process is not stopped, and may join again.  A command that `coord group join` runs is ended, also with --rejoin.  To free
    the locks of the process too, use `coord sessions kill`.

    Exit codes: 5 there is no such member; 2 several members have this label, so use a number.
    """
    client = client_of(settings)
    run(client, client.group(name).remove(int(member) if member.isascii() and member.isdecimal() else member))
    settings.note(f"removed member {member} from {name}")


def _list_groups(settings: Settings) -> None:
    columns = {"name": itemgetter("name"), "members": itemgetter("members")}
    print_resources(settings, "groups", ("group",), lambda row, name: {"name": name, "members": row.taken}, columns)


async def _run_as_member(joining: JoinOptions, child: Child | None = None, guard: CommandGuard | None = None) -> int:
    """Return the exit code of the command.  Raises `CommandFailed` with 76 if the membership is lost."""
    client, target = client_and_target(joining.settings, ttl=joining.ttl)
    check_kill_after(joining.kill_after, target.url.ttl_ms / 1000)
    removal = f"an operator has removed this process from {joining.path}"
    async with client:
        if guard is not None:
            guard.follow(client.session)
        signals = Signals()
        with signals.ending_this_task():
            await client.wait_connected(joining.settings.timeout)
            member = await _join_and_announce(joining, client)
            if child is None or guard is None:
                if joining.rejoin:
                    await _report_until_gone(joining, client, member)
                    raise CommandFailed(Exit.LEASE_LOST, removal)
                await member.wait_gone()
                why = client.session._why_refused() or "its session was lost, or an operator removed it"
                raise CommandFailed(Exit.LEASE_LOST, f"this process is no longer a member of {joining.path}: {why}")
        environment = {**target.environment(), "COORD_GROUP_NAME": joining.path, "COORD_MEMBER": str(member.member)}
        loss = f"the membership in {joining.path} could not be renewed in time"
        notes = OutageNotes(child.words[0], joining.settings.note)
        lease: CommandLease
        if joining.rejoin:
            gone = asyncio.create_task(_report_until_gone(joining, client, member))
            lease = RejoiningLease(client, lambda: not gone.done(), removal, guard, notes, joining.kill_after)
        else:
            lease = CommandLease(client, member.is_member_locally, loss, guard, notes, joining.kill_after)
        return await run_under_lease(lease, child, environment, signals, joining.linger)


async def _join_and_announce(joining: JoinOptions, client: AsyncClient) -> AsyncJoinedMember:
    member = await client.group(joining.path, label=joining.label).join(joining.metadata, joining.announce, rejoin=joining.rejoin)
    joining.settings.note(f"coord: joined {joining.path} as member {member.member}")
    for missing in member.unacknowledged:
        name = "a member" if missing.owner is None else owner_in_sentence(missing.owner)
        joining.settings.note(f"coord: {name} has not acknowledged the new member ({missing.reason})")
    return member


async def _report_until_gone(joining: JoinOptions, client: AsyncClient, member: AsyncJoinedMember) -> None:
    """Print a line when a member with `rejoin=True` is out of its group, and when it is back."""
    gone = asyncio.create_task(member.wait_gone())
    reported: int | None = member.member
    while True:
        await asyncio.wait([gone], timeout=_REPORT_INTERVAL_S)
        if gone.done():
            return
        number = member.member if member.is_member_locally() else None
        if number == reported:
            continue
        reported = number
        if number is None:
            loss = client.session._with_refusal(f"the membership in {joining.path} was lost")
            joining.settings.note(f"coord: {loss}; joining again")
        else:
            joining.settings.note(f"coord: joined {joining.path} again as member {number}")


async def _fetch_members(settings: Settings, path: str) -> list[GroupMember]:
    async with client_of(settings) as client:
        return list(await client.group(path).members())


async def _watch_members(settings: Settings, path: str) -> int:
    async with client_of(settings) as client:
        with Signals().ending_this_task():
            await client.wait_connected(settings.timeout)
            async with client.group(path).changes() as changes:
                settings.note(f"coord: watching {path}")
                async for change in changes:
                    row = {"change": change.what, **_member_row(change.member), "reason": change.reason or None}
                    if settings.output in ("json", "jsonl"):
                        write_json(row)
                    else:
                        why = f" ({change.reason})" if change.reason else ""
                        write_line(f"{change.what} {owner_text(change.member.owner)}, member {row['member']}{why}")
    return Exit.OK


def _member_row(member: GroupMember) -> dict[str, Any]:
    owner = member.owner
    return {
        "member": member.member,
        "host": owner.host,
        "pid": owner.pid,
        "label": owner.label,
        **_metadata_fields(shown_metadata(member.metadata)),
        "session": member.session,
        "since": duration_for_scripts(member.since_ms / 1000),
        "since_ms": member.since_ms,
    }


def _metadata_fields(metadata: bytes) -> dict[str, str]:
    try:
        return {"metadata": metadata.decode()}
    except UnicodeDecodeError:
        return {"metadata": metadata.decode(errors="backslashreplace"), "metadata_base64": b64encode(metadata).decode()}


def _metadata_for_people(row: Mapping[str, Any]) -> str:
    return escaped_bytes(b64decode(row["metadata_base64"]) if "metadata_base64" in row else row["metadata"].encode())
