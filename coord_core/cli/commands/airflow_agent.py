"""`coord airflow-agent`: represents an Airflow deployment in an election.  It runs beside the deployment's scheduler.

This process is the candidate, under the deployment's name.  The sensors in the deployment's DAGs only read who leads
(`coord_airflow.sensors.leader`).  The agent does not need Airflow.

Rule: only a signal, or a cluster that refuses the agent, ends this process.  While the cluster does not answer, the agent tries
again.  After a lost session, it joins the group and the election again.  Unless the scheduler is healthy, it is no
candidate (`airflow_health`), and leaves the name to the agent of another scheduler.  It stays in the group, and says there why.

The deployment's name is a lock below the election.  The agent is a candidate in the session that holds this lock, so it loses both
at the same moment.  It releases the lock only when the cluster has confirmed that it is no candidate.  So two agents with the same
name are never candidates at the same time; otherwise the sensors of both deployments would pass.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import click

from coord_core.cli.airflow_health import FAILURES_MAX, SchedulerHealth, is_http_url, url_from
from coord_core.cli.client import client_and_target
from coord_core.cli.durations import DURATION, show_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.logs import log_as_supervisor
from coord_core.cli.names import ELECTION, GROUP
from coord_core.cli.settings import Settings, pass_settings
from coord_core.cli.supervisor.hooks import HOOK, Hooks
from coord_core.cli.supervisor.leased_command import Signals
from coord_core.client.operators.airflow_agents import DEFAULT_GROUP, agent_metadata
from coord_core.client.operators.airflow_claims import ClaimsStart, record_start
from coord_core.errors import CoordError, LostError, NotHolder, OutcomeUnknown, RequestError, RetryableError
from coord_core.protocol.base import LABEL_BYTES_MAX
from coord_core.server.systemd import notify_systemd

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.election import AsyncDistributedLeaderElection
    from coord_core.client.resources.group import AsyncJoinedMember
    from coord_core.client.resources.lock import AsyncDistributedLock


#: Seconds between two tries while the cluster refuses or does not answer.
_RETRY_DELAY_S = 1.0
#: The most candidates that the cluster lists.
_CANDIDATES_MAX = 1000
#: How often the agent checks whether an operator has broken the lock of its name.
_NAME_CHECK_INTERVAL_S = 0.5


@click.command(
    "airflow-agent",
    epilog="""\b
Examples:
  coord airflow-agent --election /airflow/leader --member prod-eu --health-url http://localhost:8080/api/v2/monitor/health
  export AIRFLOW__API__BASE_URL=http://localhost:8080
  coord airflow-agent --election /airflow/leader --member prod-eu --on-lost 'logger prod-eu is standby'""",
)
@click.option(
    "--election",
    type=ELECTION,
    envvar="AIRFLOW__COORD__ELECTION",
    required=True,
    help="The election of the deployments, as in [coord] election or in LeaderSensor  [env: AIRFLOW__COORD__ELECTION]",
)
@click.option(
    "--member",
    envvar="AIRFLOW__COORD__DEPLOYMENT",
    required=True,
    help="Name of the deployment, as in its setting [coord] deployment  [env: AIRFLOW__COORD__DEPLOYMENT]",
)
@click.option("--group", type=GROUP, default=DEFAULT_GROUP, show_default=True, help="Group that lists the running agents.")
@click.option(
    "--ttl", type=DURATION, default="60s", show_default=True, help="Time until another deployment leads if this agent is killed."
)
@click.option(
    "--min-remaining",
    type=DURATION,
    help="The greatest min_remaining that you give a LeaderSensor.  The agent refuses a --ttl that is too short for it.",
)
@click.option(
    "--health-url",
    help="Airflow's /api/v2/monitor/health, or the scheduler's /health; 'none' turns the check off."
    "  [default: from AIRFLOW__API__BASE_URL or AIRFLOW__CORE__EXECUTION_API_SERVER_URL]",
)
@click.option(
    "--health-interval",
    type=DURATION,
    default="10s",
    show_default=True,
    help=f"Time between two health checks.  The agent resigns after {FAILURES_MAX} failed checks in a row.",
)
@click.option("--on-elected", type=HOOK, help="Command to run, without a shell, each time the deployment starts to lead.")
@click.option("--on-lost", type=HOOK, help="Command to run, without a shell, each time the deployment no longer leads.")
@pass_settings
def airflow_agent(
    settings: Settings,
    election: str,
    member: str,
    group: str,
    ttl: float,
    min_remaining: float | None,
    health_url: str | None,
    health_interval: float,
    on_elected: str | None,
    on_lost: str | None,
) -> int:
    """Let one of several Airflow deployments run the DAGs.

    Run one agent beside each scheduler of each deployment.  The agents elect a deployment, and a LeaderSensor in each DAG checks
    which one leads.

    On SIGTERM, the agent runs --on-lost to its end and resigns, and another deployment leads at once.  If the agent is killed,
    another one leads after --ttl, and --on-lost does not run.  While the cluster does not answer, the agent tries again.

    The agent is a candidate only while its health URL reports a healthy scheduler; otherwise it resigns in the same way.  It does
    not start without a health URL.  Until the URL has answered once, the agent logs an error each minute.

    Each deployment needs its own name, which all its agents use.  If another agent has the name, this one reports that on stderr.
    It waits until that agent stops, or resigns because its scheduler is unhealthy.

    With systemd, use Type=notify.  The agent reports that it is ready also while it waits for the cluster or for its name.
    """
    if len(member.encode()) > LABEL_BYTES_MAX:  # the cluster would truncate it, so two names could become equal
        raise click.BadParameter(f"the name is longer than {LABEL_BYTES_MAX} bytes", param_hint="--member")
    log_as_supervisor()
    _check_ttl(ttl, min_remaining)
    health = _make_health_check(health_url, health_interval)
    return asyncio.run(_run_agent(Participation(settings, election, group, member, ttl, health), on_elected, on_lost))


def _make_health_check(url: str | None, interval: float) -> SchedulerHealth:
    if not interval:
        raise click.BadParameter("it must be greater than 0", param_hint="--health-interval")
    if url is None and (url := url_from(os.environ)) is None:
        raise click.UsageError(
            "the agent has no health URL, so its deployment would keep leading with a scheduler that has stopped. Pass"
            " --health-url http://HOST:PORT/api/v2/monitor/health, or set AIRFLOW__API__BASE_URL to an http:// or https:// URL"
            " without a password. To lead without a health check, pass '--health-url none'"
        )
    if url != "none" and not is_http_url(url):
        raise click.BadParameter("use an http:// or https:// URL without a password, or 'none'", param_hint="--health-url")
    return SchedulerHealth(None if url == "none" else url, interval)


def _check_ttl(ttl: float, min_remaining: float | None) -> None:
    """Refuse a TTL with which sensors never pass.  Their default `min_remaining` follows the TTL."""
    # A healthy lease always has two thirds of the TTL left, because it is renewed after each third.
    if min_remaining is not None and min_remaining >= ttl * 2 / 3:
        raise click.BadParameter(
            f"{show_duration(min_remaining)} is not less than two thirds of --ttl ({show_duration(ttl)}), so LeaderSensors would"
            " wait forever; use a greater --ttl, or a smaller min_remaining in the sensors and here",
            param_hint="--min-remaining",
        )


@dataclass(frozen=True, slots=True)
class Participation:
    """The election, and the deployment to represent."""

    settings: Settings
    election: str
    group: str
    member: str
    #: The session's TTL, in seconds.
    ttl: float
    health: SchedulerHealth


async def _run_agent(participation: Participation, on_elected: str | None, on_lost: str | None) -> int:
    client, target = client_and_target(participation.settings, ttl=participation.ttl, label=participation.member)
    hooks = Hooks(participation.settings, participation.election, on_elected, on_lost, target.environment())
    async with client:
        try:
            with contextlib.suppress(CommandFailed), Signals().ending_this_task():  # a signal is the normal end, with exit code 0
                await _participate_in_election(participation, client, hooks)
        finally:
            notify_systemd("STOPPING=1")
            await hooks.lost()  # run the --on-lost hook before the session is closed and another deployment becomes the leader
    return Exit.OK


async def _participate_in_election(participation: Participation, client: AsyncClient, hooks: Hooks) -> None:
    """Join the group, and be a candidate while the scheduler is healthy.  Start again after each lost session."""

    async def elected(epoch: int) -> None:
        notify_systemd(f"STATUS={participation.member} leads {participation.election}, epoch {epoch}")
        await hooks.elected(epoch)
        await _record_first_leader(participation, client)

    async def lost(_: int = 0) -> None:
        notify_systemd(f"STATUS={participation.member} does not lead {participation.election}")
        await hooks.lost()

    async def campaign_while_healthy(election: AsyncDistributedLeaderElection) -> None:
        notify_systemd(f"STATUS={participation.member} is a candidate in {participation.election}")
        await _retry_until_answered(participation, partial(election.on_election, elected, lost))
        participation.settings.note(f"coord: {participation.member} is a candidate in {participation.election}")
        notify_systemd("READY=1")
        why = await _run_until_first_completes(participation.health.wait_unhealthy(), _wait_name_lost(name))
        report(f"{why}; resigning")
        await lost()  # run the --on-lost hook before another agent becomes the leader

    async def withdraw(election: AsyncDistributedLeaderElection) -> None:
        await _retry_until_answered(participation, election.resign)
        await lost()  # the agent may have lost its session, or been elected just before it resigned
        await _wait_resigned(participation, client, election)
        await _release_name_lock(name)

    async def take_turns(election: AsyncDistributedLeaderElection, member: AsyncJoinedMember) -> None:
        while True:
            await participation.health.wait_healthy(partial(_report_health, participation, member))
            await _retry_until_answered(participation, partial(_acquire_name_lock, participation, name))
            if await participation.health.is_still_healthy():  # the wait for the name can take days
                await campaign_while_healthy(election)
            await withdraw(election)

    report = partial(_report_waiting, participation)
    name = client.lock(f"{participation.election}/{quote(participation.member, safe='')}")
    while True:
        election = client.election(participation.election)
        try:
            member = await _retry_until_answered(
                participation,
                lambda: client.group(participation.group).join(participation.member.encode(), timeout=0, rejoin=False),
            )
            await _run_until_first_completes(member.wait_gone(), take_turns(election, member))
        except LostError as error:
            report(f"{error.message}; trying again")
        # Resign, because the client would otherwise campaign again, even without the lock on the deployment's name.
        await withdraw(election)


async def _report_health(participation: Participation, member: AsyncJoinedMember, fault: str) -> None:
    """Say in the log and in the group why this agent is no candidate.  `fault` is empty when the scheduler has recovered."""
    if fault:
        _report_waiting(participation, f"{fault}; this agent is no candidate until its scheduler is healthy")
    metadata = agent_metadata(participation.member, participation.election, fault)
    try:
        await _retry_until_answered(participation, partial(member.update, metadata))
    except RequestError as error:  # such as a removed member, or a full group: neither must keep a healthy deployment from leading
        participation.settings.note(f"coord: could not update this agent's entry in {participation.group}: {error.message}")


async def _record_first_leader(participation: Participation, client: AsyncClient) -> None:
    """Record this deployment if it is the first to lead.  Its sensors may not run before another one takes over."""
    try:
        await record_start(client, participation.election, lambda start: start or ClaimsStart(participation.member))
    except CoordError as error:
        participation.settings.note(f"coord: could not record which deployment has led first: {error.message}")


async def _run_until_first_completes(*calls: Coroutine[Any, Any, Any]) -> Any:
    """Return or raise as the first of the calls does, and cancel the others."""
    tasks = [asyncio.create_task(call) for call in calls]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _acquire_name_lock(participation: Participation, name: AsyncDistributedLock) -> None:
    """Return when this session has the name.

    The holder may be the agent of another scheduler.  Or it is an earlier agent that is stopping, or that was killed and whose
    lease has not ended yet.
    """
    if await name.try_acquire() is not None:
        return
    holder = await name.holder()
    if holder is not None:
        where = f"on {holder.owner.host}, process {holder.owner.pid}"
        _report_waiting(participation, f"another agent has the name {participation.member}, {where}; this one waits for the name")
    await name.acquire()


async def _wait_name_lost(name: AsyncDistributedLock) -> str:
    """Wait until this agent no longer has the name, as after `coord locks break`.  Return the reason for resigning."""
    while name.is_held_locally():  # noqa: ASYNC110 - no event covers every way to lose a lock
        await asyncio.sleep(_NAME_CHECK_INTERVAL_S)
    return f"this agent has lost the lock {name.path}"


async def _release_name_lock(name: AsyncDistributedLock) -> None:
    """Release the name if this agent has it.  After an unknown outcome, the client keeps sending the release."""
    with contextlib.suppress(NotHolder, LostError, OutcomeUnknown):
        await name.release()


async def _wait_resigned(participation: Participation, client: AsyncClient, election: AsyncDistributedLeaderElection) -> None:
    """Return when the cluster has no candidate in this session.

    That `resign` has returned is no proof: after an unknown outcome or a cancellation, the next call returns at once.
    """

    async def is_candidate() -> bool:
        waiting = await election.candidates(_CANDIDATES_MAX)
        leader = await election.leader()  # read it last, because a candidate may be elected between the two reads
        return any(each.session == client.session.session_id for each in (*waiting, leader) if each is not None)

    while await _retry_until_answered(participation, is_candidate):
        _report_waiting(participation, "the cluster has not confirmed the resignation; this agent keeps its name until then")
        await asyncio.sleep(_RETRY_DELAY_S)


async def _retry_until_answered[T](participation: Participation, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Call until the cluster answers.  Raises `LostError`."""
    while True:
        try:
            return await call()
        except (RetryableError, OutcomeUnknown) as error:
            _report_waiting(participation, f"{error.message}; trying again")
            await asyncio.sleep(_RETRY_DELAY_S)


def _report_waiting(participation: Participation, why: str) -> None:
    """Report what this agent waits for.  It also reports "ready" to systemd, which would otherwise stop a start that takes long."""
    participation.settings.note(f"coord: {why}")
    notify_systemd("READY=1", f"STATUS={why}")
