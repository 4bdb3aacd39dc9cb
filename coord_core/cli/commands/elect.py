"""`coord elect NAME -- CMD`: runs a command while this process leads an election, and ends it before another process can lead.

It works like `coord lock`: the command and its guard are forked before anything is loaded.  Without a command, it runs
`--on-elected` and `--on-lost` when this process becomes and stops being the leader.  `--watch` only prints who leads.
"""

import asyncio
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from coord_core.cli.client import client_and_target
from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.durations import DURATION
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.names import ELECTION
from coord_core.cli.output import write_json, write_line
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.cli.supervisor.background import LINGER_SECONDS, linger_option
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import CommandGuard
from coord_core.cli.supervisor.hooks import HOOK, Hooks
from coord_core.cli.supervisor.lease_times import OutageNotes, check_kill_after, kill_after_option
from coord_core.cli.supervisor.leased_command import CommandLease, Signals, command_and_guard, run_under_lease
from coord_core.errors import CoordError, TimedOut
from coord_core.health.explain import owner_in_sentence, owner_text

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.candidacy import AsyncCandidacy
    from coord_core.protocol.elections import Candidate

#: Maximum time to resign; after that, the candidacy ends with the session.
RESIGN_SECONDS_MAX = 3.0


@click.command(
    cls=CommandRunner,
    epilog="""\b
Examples:
  coord elect /scheduler -- ./scheduler --foreground
  coord elect /scheduler --on-elected 'systemctl start beat' --on-lost 'systemctl stop beat'
  coord elect /scheduler --watch -o jsonl""",
)
@click.argument("name", type=ELECTION)
@click.option("--id", "label", help="Label of this candidate, shown to others.  [default: the command's name]")
@click.option(
    "--ttl", type=DURATION, help="If this process or its machine fails, end its leadership after at most this time.  [default: 15s]"
)
@click.option("--wait", type=DURATION, help="Maximum time to wait to be elected; then exit with 75.  [default: no limit]")
@kill_after_option
@linger_option
@click.option("--on-elected", type=HOOK, help="Command to run, without a shell, each time this process starts to lead.")
@click.option("--on-lost", type=HOOK, help="Command to run, without a shell, each time this process no longer leads.")
@click.option("--watch", is_flag=True, help="Do not take part.  Print the present leader, and then each new one.")
@output_option
@click.argument("command", nargs=-1, type=WORDS)
@pass_settings
def elect(
    settings: Settings,
    name: str,
    label: str | None,
    ttl: float | None,
    wait: float | None,
    kill_after: float | None,
    linger: float,
    on_elected: str | None,
    on_lost: str | None,
    watch: bool,
    command: tuple[str, ...],
) -> int:
    """Take part in the election NAME, and run COMMAND while this process is the leader.

    COMMAND runs without a shell, in its own process group.  Signals are passed on to it.  The environment of COMMAND has
    COORD_ELECTION_NAME, COORD_EPOCH and COORD_URL.  The exit code is that of COMMAND.

    If the lease cannot be renewed, or the leadership is transferred, all processes of COMMAND get SIGTERM and then SIGKILL, before
    another process can be elected.  Let the systems that COMMAND writes to check the epoch, too: each later leader has a larger
    one.

    A process that does not lead yet goes on waiting through an outage of the cluster, however long that is.

    Without COMMAND, this process runs --on-elected and --on-lost.  When it is stopped by a signal, it waits until --on-lost has
    ended before it resigns.  If it loses the lease, another process may be elected while --on-lost runs.

    \b
    Exit codes:
      3         no node answers, or none leads
      75        this process was not elected in time
      76        the leadership was lost, and COMMAND was ended
      126, 127  COMMAND cannot be started
      128 + N   signal N ended COMMAND, or its background processes
    """
    if watch or not command:
        if command or (watch and (on_elected or on_lost)):
            raise click.UsageError("--watch does not take part in the election: remove COMMAND, --on-elected and --on-lost")
        if not watch and not (on_elected or on_lost):
            raise click.UsageError("give a COMMAND, --on-elected, --on-lost or --watch")
        if wait is not None or kill_after is not None:
            raise click.UsageError(f"{'--kill-after' if wait is None else '--wait'} needs a COMMAND")
        options = ElectOptions(settings, name, label or "coord elect", ttl, wait)
        return asyncio.run(_watch_leader(options) if watch else _run_hooks(options, on_elected, on_lost))
    if on_elected or on_lost:
        raise click.UsageError("use either a COMMAND, or --on-elected and --on-lost")
    options = ElectOptions(settings, name, label or os.path.basename(command[0]), ttl, wait, kill_after, linger)
    with command_and_guard(settings, command) as (child, guard):
        return asyncio.run(_run_command_as_leader(options, child, guard))


@dataclass(frozen=True, slots=True)
class ElectOptions:
    """The options of one call."""

    settings: Settings
    path: str
    label: str
    #: The session's TTL in seconds; None: as in the URL.
    ttl: float | None
    #: Maximum seconds to wait for the election; None: no limit.
    wait: float | None
    #: Seconds from SIGTERM to SIGKILL if the lease cannot be renewed; None: a default fraction of the TTL.
    kill_after: float | None = None
    #: Seconds for which background processes may outlive the command.
    linger: float = LINGER_SECONDS


# --- with a command --------------------------------------------------------------------------------------------------------------


async def _run_command_as_leader(options: ElectOptions, child: Child, guard: CommandGuard) -> int:
    client, target = client_and_target(options.settings, ttl=options.ttl)
    check_kill_after(options.kill_after, target.url.ttl_ms / 1000)
    async with client:
        guard.follow(client.session)
        signals = Signals()
        with signals.ending_this_task():
            await client.wait_connected(options.settings.timeout)
            candidacy, epoch = await _wait_until_elected(options, client)
        environment = {"COORD_ELECTION_NAME": options.path, "COORD_EPOCH": str(epoch), **target.environment()}

        def leads() -> bool:
            return candidacy.epoch == epoch and candidacy.is_leader_locally()

        notes = OutageNotes(child.words[0], options.settings.note)
        lost = f"this process no longer leads {options.path}"
        lease = CommandLease(
            client, leads, lost, guard, notes, options.kill_after, why_revoked=lambda: lost if candidacy.is_leaving else ""
        )
        code = await run_under_lease(lease, child, environment, signals, options.linger)
        await _resign(options, client, candidacy)
    return code


async def _wait_until_elected(options: ElectOptions, client: AsyncClient) -> tuple[AsyncCandidacy, int]:
    """Raises `CommandFailed` with 75 if this process was not elected in time."""
    from coord_core.client.resources.leadership import wait_until_elected

    election = client.election(options.path, label=options.label)

    async def show_leader() -> None:
        options.settings.note(f"coord: {options.path} is led by {_leader_name(await election.leader())}; waiting")

    try:
        return await wait_until_elected(election, options.wait, show_leader)
    except TimedOut:
        raise CommandFailed(Exit.NOT_ACQUIRED, f"{options.path} is led by {_leader_name(await election.leader())}") from None


async def _resign(options: ElectOptions, client: AsyncClient, candidacy: AsyncCandidacy) -> None:
    try:
        async with asyncio.timeout(RESIGN_SECONDS_MAX):
            await candidacy.resign()
    except (CoordError, TimeoutError) as error:
        why = str(error) or client.session._why_refused() or "no answer"
        options.settings.note(f"coord: could not resign from {options.path} ({why}); the candidacy ends with the session")


# --- with hooks, or with --watch -------------------------------------------------------------------------------------------------


async def _run_hooks(options: ElectOptions, on_elected: str | None, on_lost: str | None) -> int:
    """Take part until a signal comes, and run the hooks each time."""
    client, target = client_and_target(options.settings, ttl=options.ttl)
    hooks = Hooks(options.settings, options.path, on_elected, on_lost, target.environment())
    async with client:
        try:
            with Signals().ending_this_task():
                await client.wait_connected(options.settings.timeout)
                await client.election(options.path, label=options.label).on_election(hooks.elected, hooks.lost)
                await asyncio.Event().wait()
        finally:
            await hooks.lost()  # run the hook before the session is closed and another process can lead
    return Exit.OK


async def _watch_leader(options: ElectOptions) -> int:
    client, _ = client_and_target(options.settings, ttl=options.ttl)
    async with client:
        with Signals().ending_this_task():
            await client.wait_connected(options.settings.timeout)
            async for leader in client.election(options.path).observe():
                _print_leader(options, leader)
    return Exit.OK


def _print_leader(options: ElectOptions, leader: Candidate | None) -> None:
    if options.settings.output in ("json", "jsonl"):
        write_json({"election": options.path, "leader": None if leader is None else leader_document(leader)})
    else:
        write_line("nobody" if leader is None else f"{owner_text(leader.owner)}, epoch {leader.epoch}")


def leader_document(leader: Candidate) -> dict[str, object]:
    """Return a candidate for JSON output."""
    owner = leader.owner
    return {
        "candidate": leader.candidate,
        "epoch": leader.epoch or None,
        "session": leader.session,
        "host": owner.host,
        "pid": owner.pid,
        "label": owner.label,
        "since_ms": leader.since_ms,
    }


def _leader_name(leader: Candidate | None) -> str:
    return "nobody" if leader is None else owner_in_sentence(leader.owner)
