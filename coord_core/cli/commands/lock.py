"""`coord lock NAME -- CMD`: runs a command while holding a lock, and ends it before another process can get the lock.

This process forks two others before it loads anything: the command, which waits until the lock is held (`child`), and the guard,
which ends the command before the lease ends (`guard`).  Then it renews the lease, extends the guard's deadline, passes on signals,
and releases the lock when the command has ended.
"""

import asyncio
import contextlib
import logging
import math
import os
import signal
import sys
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import click

from coord_core.cli.client import client_and_target
from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.durations import DURATION, show_duration
from coord_core.cli.exits import CommandFailed, Exit, exit_of
from coord_core.cli.names import LOCK
from coord_core.cli.settings import Settings, pass_settings
from coord_core.cli.supervisor.child import Child
from coord_core.cli.supervisor.guard import CommandGuard
from coord_core.cli.supervisor.lease_times import OutageNotes, check_kill_after, kill_after_option
from coord_core.cli.supervisor.leased_command import CommandLease, Signals, command_and_guard, run_under_lease
from coord_core.errors import CoordError, LockLost, Skipped, Unavailable
from coord_core.health.explain import owner_in_sentence
from coord_core.text import command_line

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.lock import AsyncDistributedLock
    from coord_core.client.resources.lock_handle import AsyncGrant
    from coord_core.client.resources.semaphore import AsyncDistributedSemaphore
    from coord_core.protocol.locks import LockParty
    from coord_core.protocol.semaphores import SemaphoreParty

    type Handle = AsyncDistributedLock | AsyncDistributedSemaphore

#: After this time, `coord lock` prints what it waits for.
SILENT_WAIT_SECONDS = 1.0
#: Timeouts for finding the cluster's leader.  With --no-wait, the timeout is long enough to skip an unreachable node (two seconds)
#: or to wait for an election (shorter).  With --wait, the timeout is the value of --wait, but at least FIND_SECONDS_MIN.  With
#: neither option, the search has no timeout unless --once-per is given.
FIND_SECONDS_NO_WAIT = 5.0
FIND_SECONDS_MIN = 2.5
#: After this time without a leader, all nodes are asked for the reason; they have SURVEY_SECONDS_MAX to answer.
SURVEY_AFTER_SECONDS = 0.3
SURVEY_SECONDS_MAX = 0.6
#: Maximum time to release the lock; after that, it is released with the end of the session.
RELEASE_SECONDS_MAX = 3.0


@click.command(
    cls=CommandRunner,
    epilog="""\b
Examples:
  coord lock /jobs/nightly -- ./backup.sh --full
  coord lock /jobs/report --once-per 20h -- ./report
  coord lock /jobs/report -- ./report    # a rerun by hand
  coord lock /jobs/nightly --no-wait -- sh -c 'date; id'
  coord lock /jobs/nightly --wait 30s --ttl 5s -- ./import
  coord lock /jobs/thumbnails -N 3 -- ./thumbnails
  coord lock /jobs/load --order 2026-03-01 -- ./load 2026-03-01""",
)
@click.argument("name", type=LOCK)
@click.option(
    "--ttl",
    type=DURATION,
    help="If this process or its machine fails, release the lock after at most this time.  A longer TTL lets COMMAND survive longer"
    " outages of the cluster.  [default: 15s]",
)
@click.option(
    "--wait", type=DURATION, help="Maximum time to wait for the cluster and the lock; then exit with 3 or 75.  [default: no limit]"
)
@click.option("--no-wait", is_flag=True, help="Do not wait: exit with 75 if the lock is held, with 3 if no node leads.")
@click.option(
    "--once-per",
    type=DURATION,
    help="Skip COMMAND, and exit with 0, if it has succeeded within this time on any machine.  For a nightly job, use 20h."
    "  Leave it out for a rerun by hand.",
)
@click.option(
    "-E",
    "--skip-exit-code",
    type=click.IntRange(0, 255),
    metavar="CODE",
    help="Exit with CODE if COMMAND is skipped: by --once-per, or because the lock is not free after --wait or --no-wait."
    "  [default: 0 with --once-per, otherwise 75]",
)
@click.option(
    "-N", "--permits", type=click.IntRange(1, 10_000), help="Allow this many holders at a time: a semaphore instead of a lock."
)
@kill_after_option
@click.option(
    "--linger",
    type=DURATION,
    help="When COMMAND has ended, wait this long for its background processes; then terminate them, and fail.  [default: no limit]",
)
@click.option(
    "--order",
    metavar="NUMBER|DATE",
    help="If several commands wait with an --order, the smallest gets the lock first.  The others keep their places in the queue.",
)
@click.argument("command", nargs=-1, required=True, type=WORDS)
@pass_settings
def lock(
    settings: Settings,
    name: str,
    ttl: float | None,
    wait: float | None,
    no_wait: bool,
    once_per: float | None,
    skip_exit_code: int | None,
    permits: int | None,
    kill_after: float | None,
    linger: float | None,
    order: str | None,
    command: tuple[str, ...],
) -> int:
    """Run COMMAND while holding the lock NAME.

    The lock is released when COMMAND and its background processes have ended, and the exit code is that of COMMAND.  A daemon
    that has called setsid is not waited for.

    COMMAND runs without a shell, in its own process group.  Signals are passed on to it.  The environment of COMMAND has
    COORD_LOCK_NAME, COORD_FENCING_TOKEN and COORD_URL.

    If the lease cannot be renewed, all processes of COMMAND, also its daemons, get SIGTERM and then SIGKILL, before another
    process can get the lock.  They are also killed if this process itself is killed, or is stopped until the lease ends.

    This cannot stop processes of other users, containers, requests that were already sent, or a machine that is paused as a
    whole.  Let the systems that COMMAND writes to check the fencing token.

    With --once-per, start the same command on several machines.  One runs it.  The others wait, print nothing, and exit with 0;
    if it fails or is killed, the next one runs it.  The period counts from the start of the `coord lock` that has succeeded.
    `coord locks why NAME` shows the last run.

    To rerun a job by hand, leave out --once-per.  With it, the rerun starts a new period, which can make the next scheduled run be
    skipped; `coord locks forget NAME` ends that period.  A skip prints a warning if the last run ended over two hours or half a
    period ago, unless another call was skipped within the last tenth of the period.

    With -N, up to N commands run at a time.  Use the same N everywhere: the first command sets the limit.

    \b
    Exit codes:
      3         no node answers, or none leads
      74        with --once-per: COMMAND has succeeded, but may run again
      75        the lock was not acquired; see --skip-exit-code
      76        the lease was lost or the lock was broken, and COMMAND was ended
      126, 127  COMMAND cannot be started
      128 + N   signal N ended COMMAND, or its background processes
    """
    if no_wait and wait is not None:
        raise click.UsageError("use either --wait or --no-wait, not both")
    if once_per == 0:
        raise click.UsageError("--once-per must be longer than 0; to run COMMAND in any case, leave the option out")
    if once_per is not None and (permits is not None or order is not None):
        raise click.UsageError("--once-per cannot be combined with -N or --order")
    wait = 0.0 if no_wait else wait
    linger = math.inf if linger is None else linger
    options = LockOptions(settings, name, ttl, wait, permits, kill_after, order, linger, once_per, skip_exit_code)
    with command_and_guard(settings, command) as (child, guard):
        return asyncio.run(_run_under_lock(options, child, guard))


@dataclass(frozen=True, slots=True)
class LockOptions:
    """The options of one call."""

    settings: Settings
    path: str
    #: The session's TTL in seconds; None: as in the URL.
    ttl: float | None
    #: Maximum seconds to wait for the lock; None: no limit.
    wait: float | None
    #: The semaphore's number of permits; None: an exclusive lock.
    permits: int | None = None
    #: Seconds from SIGTERM to SIGKILL if the lease cannot be renewed; None: a default fraction of the TTL.
    kill_after: float | None = None
    #: The sort key in the lock's queue: a number, a date or a time.
    order: str | None = None
    #: Seconds for which background processes may outlive the command.
    linger: float = math.inf
    #: The period of --once-per in seconds; None: the command runs each time.
    once_per: float | None = None
    #: The exit code if the command is skipped; None: 0 with --once-per, otherwise 75.
    skip_exit_code: int | None = None


async def _run_under_lock(options: LockOptions, child: Child, guard: CommandGuard) -> int:
    client, target = client_and_target(options.settings, ttl=options.ttl)
    check_kill_after(options.kill_after, target.url.ttl_ms / 1000)
    label = os.path.basename(child.words[0])
    async with client:
        guard.follow(client.session)
        signals = Signals()
        run_command = partial(_run_command, options, client, target.environment(), child, guard, signals)
        if options.once_per is not None:
            return await _run_once_per_period(options, options.once_per, client, label, signals, run_command)
        handle = _make_lock_or_semaphore(options, client, label)
        with signals.ending_this_task():
            grant = await _connect_and_acquire(options, client, handle)
        code = await run_command(grant)
        await _release(options, client, handle)
    return code


async def _run_once_per_period(
    options: LockOptions,
    period: float,
    client: AsyncClient,
    label: str,
    signals: Signals,
    run_command: Callable[[AsyncGrant], Awaitable[int]],
) -> int:
    """Run the command unless it is done.  If all is well, it prints only to a terminal, because cron mails any output."""
    from coord_core.client.resources.attempt import late_skips

    late_skips.setLevel(logging.ERROR if options.settings.quiet else logging.WARNING)
    clock = asyncio.get_running_loop().time
    began, code = clock(), None
    try:
        async with contextlib.AsyncExitStack() as stack:
            with signals.ending_this_task():
                await _find_leader(options, client)
                wait = None if options.wait is None else max(0.0, options.wait - (clock() - began))
                grant = await stack.enter_async_context(client.lock(options.path, label=label, timeout=wait).once_per(period))
                grant._end_block()  # at a loss, `run_command` stops the command, so it must not be cancelled
            if code := await run_command(grant):
                raise CommandFailed(code)
            if signals.ending is not None:  # a signal may have interrupted the command, so do not record the run as done
                raise CommandFailed(code, f"{label} has ended after {signal.Signals(signals.ending).name}, so it may run again")
    except Skipped as skipped:
        _note_for_person(options, f"skipped: {skipped.message}")
        return options.skip_exit_code or Exit.OK
    except TimeoutError as error:
        raise CommandFailed(Exit.NOT_ACQUIRED, str(error)) from error
    except CoordError as error:
        if code is None:
            raise
        raise CommandFailed(Exit.NOT_RECORDED, f"{label} has succeeded, but may run again: {error.__cause__ or error}") from error
    forget = command_line("coord locks forget", options.path)
    _note_for_person(
        options, f"this run has started a period of {show_duration(period)}; if it was a rerun by hand, run `{forget}`"
    )
    return Exit.OK


def _note_for_person(options: LockOptions, line: str) -> None:
    """Print a line only on a terminal, or with --verbose."""
    if sys.stderr.isatty() or options.settings.verbose:
        options.settings.note(f"coord: {line}")


async def _run_command(
    options: LockOptions,
    client: AsyncClient,
    environment: dict[str, str],
    child: Child,
    guard: CommandGuard,
    signals: Signals,
    grant: AsyncGrant,
) -> int:
    environment = {"COORD_LOCK_NAME": options.path, "COORD_FENCING_TOKEN": str(grant.token), **environment}
    loss = f"the lease of {options.path} could not be renewed in time"

    def why_revoked() -> str:
        broken = grant.broken()
        return "" if broken is None else f'an operator has broken {options.path}, and gave the reason "{broken.reason}"'

    notes = OutageNotes(child.words[0], options.settings.note)
    lease = CommandLease(client, grant.is_held_locally, loss, guard, notes, options.kill_after, why_revoked=why_revoked)
    return await run_under_lease(lease, child, environment, signals, options.linger)


def _make_lock_or_semaphore(options: LockOptions, client: AsyncClient, label: str) -> Handle:
    if options.permits is None:
        return client.lock(options.path, label=label, order=options.order)
    return client.semaphore(options.path, options.permits, label=label, order=options.order)


# --- waiting for the lock --------------------------------------------------------------------------------------------------------


async def _connect_and_acquire(options: LockOptions, client: AsyncClient, handle: Handle) -> AsyncGrant:
    """Raises `CommandFailed`: 75 if another process holds the lock; 3 if no node leads or the connection was lost."""
    from coord_core.client.session.effects import SessionState

    clock = asyncio.get_running_loop().time
    began = clock()
    await _find_leader(options, client)
    wait = None if options.wait is None else max(0.0, options.wait - (clock() - began))
    explaining = asyncio.create_task(_show_holder(options, client))
    try:
        grant = await handle.acquire(timeout=wait)
    finally:
        explaining.cancel()
    if grant is None and client.session.state is not SessionState.CONNECTED:
        why = f"lost the connection to the cluster while waiting for {options.path}"
        raise CommandFailed(Exit.UNAVAILABLE, client.session._with_refusal(why))
    if grant is None:
        why = f"{options.path} is {await _describe_holder(options, client)}"
        if options.skip_exit_code is None:
            raise CommandFailed(Exit.NOT_ACQUIRED, why)
        options.settings.note(f"coord: skipped: {why}")  # the caller expects skips, so this is no error
        raise CommandFailed(options.skip_exit_code)
    return grant


async def _find_leader(options: LockOptions, client: AsyncClient) -> None:
    """Open the session.  Raises `CommandFailed` with 3 if no node leads within the time to wait."""
    seconds = None if options.wait is None else max(options.wait, FIND_SECONDS_MIN) if options.wait else FIND_SECONDS_NO_WAIT
    if seconds is None and options.once_per is not None:  # do not wait forever: cron reports errors only at exit
        seconds = options.settings.timeout
    survey = asyncio.create_task(_diagnose_cluster(options, client))
    explaining = asyncio.create_task(_explain_missing_leader(options, survey, seconds))
    try:
        await client.wait_connected(seconds)
    except Unavailable as error:
        why = survey.result() if survey.done() and survey.result() else error.message
        raise CommandFailed(exit_of(error), f"{options.path} not acquired: {why}") from error
    finally:
        explaining.cancel()
        survey.cancel()


async def _diagnose_cluster(options: LockOptions, client: AsyncClient) -> str:
    """Return why nobody can get a lock, or why the leader opens no session."""
    from coord_core.cli.commands.status import unreachable_nodes
    from coord_core.cli.target import default_hint
    from coord_core.health.verdict import first_start_notice, judge

    while True:
        await asyncio.sleep(SURVEY_AFTER_SECONDS)
        try:
            report = await client.status(SURVEY_SECONDS_MAX)
        except CoordError:
            return ""
        silent = unreachable_nodes(report.nodes)
        if not report.answered:
            return first_start_notice(report.nodes) or f"no node answers: {silent}{default_hint(options.settings)}"
        if stopped_by := judge(report).stopped_by:
            return f"{stopped_by}.  No answer from {silent}" if silent else stopped_by
        leader = report.leader
        # The count includes the connection of this status request, so the leader is full only if the count exceeds the limit.
        if leader is not None and leader.connections_max < leader.connections:
            return f"{leader.node} has no room for more clients: close some, or raise limits.client_connections_max"


async def _explain_missing_leader(options: LockOptions, survey: asyncio.Task[str], seconds: float | None) -> None:
    if options.once_per is not None or (seconds is not None and seconds <= FIND_SECONDS_NO_WAIT):
        return  # the wait has a timeout, and its error message gives the reason
    await asyncio.sleep(SILENT_WAIT_SECONDS)
    if why := await asyncio.shield(survey):
        limit = "" if options.wait is not None else "; the command starts when it can get the lock, and --wait limits the waiting"
        options.settings.note(f"coord: waiting for {options.path}: {why}{limit}")


async def _show_holder(options: LockOptions, client: AsyncClient) -> None:
    await asyncio.sleep(SILENT_WAIT_SECONDS)
    with contextlib.suppress(CoordError):
        options.settings.note(f"coord: waiting for {options.path}, {await _describe_holder(options, client)}")


async def _describe_holder(options: LockOptions, client: AsyncClient) -> str:
    """Return, for example, `held by nightly report (pid 4711 on h1), token 16, taken 12 s ago; 3 ahead in the queue`."""
    try:
        if options.permits is not None:
            return await _describe_permit_holders(options, client, options.permits)
        state = await client._core.lock_state(options.path, 100)
    except CoordError:
        return client.session._with_refusal("held by another process")
    if state.closed is not None:
        return f"closed ({state.closed.reason}) for another {show_duration(state.closed.left_ms / 1000)}"
    if state.holder is None:
        return "free again; try again"
    holder = state.holder
    held = f"held by {owner_in_sentence(holder.owner)}, token {holder.token}, taken {show_duration(holder.since_ms / 1000)} ago"
    return f"{held}; {_describe_queue(client, state.waiters, state.waiters_total)}"


async def _describe_permit_holders(options: LockOptions, client: AsyncClient, permits: int) -> str:
    state = await client.semaphore(options.path, permits).state(1, 100)
    limit = state.limit if state.set else min(permits, state.limit or permits)
    taken = f"fully used: {state.taken} of {limit} permits are taken"
    return (
        taken
        + (f", the oldest by {owner_in_sentence(state.holders[0].owner)}" if state.holders else "")
        + f"; {_describe_queue(client, state.waiters, state.waiters_total)}"
    )


def _describe_queue(client: AsyncClient, waiters: Sequence[LockParty | SemaphoreParty], total: int) -> str:
    """Describe how many waiters are ahead of this command.  It is not in the queue itself if it does not wait."""
    own = (place for place, waiter in enumerate(waiters) if waiter.session == client.session.session_id)
    place = next(own, None)
    if place is None:
        return f"{total or 'no one'} waiting"
    return f"{place} ahead in the queue" if place else "this command is next"


# --- while the command runs, and after it ----------------------------------------------------------------------------------------


async def _release(options: LockOptions, client: AsyncClient, handle: Handle) -> None:
    """Release the lock now; if that fails, it is released with the end of the session."""
    try:
        async with asyncio.timeout(RELEASE_SECONDS_MAX):
            await handle.release()
    except LockLost as error:
        options.settings.note(f"coord: {error.message}")
    except (CoordError, TimeoutError) as error:
        why = str(error) or client.session._why_refused() or "no answer"
        options.settings.note(f"coord: {options.path} could not be released ({why}); it is released when the session ends")
