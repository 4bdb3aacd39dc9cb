"""What an operator can fix in the console: pause and resume a limit, free a key, and run a periodic task now.

The console has neither the app nor its broker, so each of these only changes the cluster.  `coord_core.console.actions` checks the
role, asks for a confirmation and a reason, and writes the audit record.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter

from starlette.routing import Route

from coord_celery.beat.due_times import DUPLICATE
from coord_celery.beat.run_now import REQUEST_TTL_S
from coord_celery.cluster import paths
from coord_celery.watching.console.dismissal import propose_dismissal
from coord_celery.watching.console.pages import TaskPages, command_for
from coord_celery.watching.monitoring.arguments import entry_named, shown_entry, shown_key
from coord_celery.watching.monitoring.checks.waits import gate_text, resume_command
from coord_celery.watching.monitoring.limits import LimitGate, LimitState
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.periodic import EntryState
from coord_celery.watching.monitoring.problem import Repair
from coord_celery.watching.monitoring.schedules import find_entry, run_now
from coord_celery.watching.monitoring.snapshot import clear_reservation, reserved_keys
from coord_core import errors
from coord_core.client.for_plugins import AsyncClient, AsyncDistributedLock, core_of, fetch_pause_left_s, set_pause
from coord_core.console.actions import COMMAND_REASON, Choice, Proposal, operator_route, until_confirmed, visitor_as_owner
from coord_core.console.plugins import Button
from coord_core.console.visit import Visit
from coord_core.text import command_line, parse_duration, plural, show_duration

#: A notice follows a request to run an entry for as long as a beat can still take it.
RUN_TIMEOUT_S = REQUEST_TTL_S + 5

_DURATIONS = {"10m": "10 minutes", "1h": "An hour", "4h": "4 hours", "1d": "A day", "7d": "A week"}
_BUTTONS = {"resume": "Resume…", "free": "Free the key…", "run": "Run now…", "dismiss": "Dismiss…"}
#: The field of the address that has a repair's `subject`.
_SUBJECTS = {"resume": "subject", "free": "task", "run": "entry", "dismiss": "worker"}


def button_for(visit: Visit, repair: Repair) -> Button:
    link = visit.link(f"/work/{repair.action}", name=repair.path, **{_SUBJECTS[repair.action]: repair.subject})
    return Button(_BUTTONS[repair.action], link, repair.path)


class Repairs:
    def __init__(self, pages: TaskPages) -> None:
        self._pages = pages
        proposals = {"pause": self._pause, "resume": self._resume, "free": _free_key, "run": self._run_now}
        proposals["dismiss"] = partial(propose_dismissal, pages)
        self.routes: list[Route] = [
            operator_route(f"/work/{name}", partial(self._with_app, propose)) for name, propose in proposals.items()
        ]

    async def _with_app(self, propose: Callable[[Visit], Awaitable[Proposal]], visit: Visit) -> Proposal:
        """Return a proposal whose command names the app to which its path belongs."""
        proposal = await propose(visit)
        if not proposal.command.startswith("celery "):
            return proposal
        namespaces = (await self._pages.overview(visit)).namespaces
        above = sorted((each for each in namespaces if visit.given("name").startswith(f"{each.path}/")), key=attrgetter("path"))
        command, note = command_for(proposal.command, above[-1:])
        return replace(proposal, command=command, command_note=note)

    async def _pause(self, visit: Visit) -> Proposal:
        path = visit.given("name")
        limit = await self._find_shared_limit(visit, path)

        async def act(choices: Mapping[str, str], _reason: str) -> str:
            seconds = parse_duration(choices["duration"])
            left_s = await set_pause(visit.client, path, seconds, limit.info.fill_s)
            if left_s > seconds:
                return f"Nothing was changed: the limit {limit.info.name} stays paused for {show_duration(left_s)}, as before."
            return f"The limit {limit.info.name} was paused for {show_duration(seconds)}."

        present = []
        if paused_s := await fetch_pause_left_s(visit.client, path):
            present.append(
                f"It is paused for {show_duration(paused_s)} already. The later end counts: to shorten it, resume first."
            )

        return Proposal(
            question=f"Pause the limit {limit.info.name}?",
            consequences=(
                *present,
                f"No task with this limit starts: {', '.join(limit.info.tasks)}. Running tasks go on.",
                "New calls wait in the cluster, unless their options say otherwise. They start when the pause ends, or you resume.",
            ),
            button="Pause the limit",
            command=command_line("celery -A APP coord pause", limit.info.name, next(iter(_DURATIONS))),
            back=visit.link("/"),
            act=act,
            request="Pause",
            about=visit.client.namespace + path,
            choices=(Choice("duration", "For", _DURATIONS),),
        )

    async def _find_shared_limit(self, visit: Visit, path: str) -> LimitState:
        for namespace in (await self._pages.overview(visit)).namespaces:
            if limit := namespace.shared_limit_at(path):
                return limit
        raise errors.NotFound(f"No worker has reported a `Limit` at {path}")

    async def _resume(self, visit: Visit) -> Proposal:
        path = visit.given("name")
        namespace, limit, (gate, key, waiting) = await self._find_paused(visit, path)
        shown = gate_text(path, namespace.path, namespace.keyed_limits)

        async def act(_choices: Mapping[str, str], _reason: str) -> str:
            was_paused = await set_pause(visit.client, path, None) > 0
            was_stopped = gate.is_stopped and await _remove_limit_of_0(visit.client, path)
            if not was_paused and not was_stopped:
                return f"Nothing was changed: the limit {shown} was not paused any more."
            resumed = f"The limit {shown} was resumed."
            if path == limit.info.path and limit.info.has_keys:
                return f"{resumed} If one of its keys has a pause of its own, that stays."
            return resumed

        if gate.is_stopped:
            effect = "The limit of 0 is removed, so the limit in the tasks' code applies again."
            request = "SemaphoreSetLimit"
        else:
            effect = "The pause ends."
            request = "Pause"

        return Proposal(
            question=f"Resume {shown}?",
            consequences=(
                effect,
                f"{plural(waiting, 'task waits', 'tasks wait')} for it. Tasks start as fast as their limits allow.",
            ),
            button="Resume",
            command=resume_command(limit, key),
            back=visit.link("/"),
            act=act,
            request=request,
            about=f"{visit.client.namespace}{path}, resumed",
        )

    async def _find_paused(self, visit: Visit, path: str) -> tuple[Namespace, LimitState, LimitGate]:
        for namespace in (await self._pages.overview(visit)).namespaces:
            for limit in namespace.limits:
                for row in limit.gates:
                    if row.gate.path == path and row.gate in limit.paused:
                        return namespace, limit, row
        raise errors.NotFound(f"{path} is not paused")

    async def _run_now(self, visit: Visit) -> Proposal:
        path = visit.given("name")
        name = await self._entry_name(visit, path)
        await find_entry(visit.client, path, name)
        shown = shown_entry(name)
        state = await self._find_state(visit, path, name)
        refusal = ""
        if state.is_under_way:
            refusal = f"A run of {shown} is under way, so the console starts no other one. The command below does so anyway."

        async def act(_choices: Mapping[str, str], _reason: str) -> str:
            entry = await run_now(visit.client, path, name, known_request=state.entry.request, timeout_s=RUN_TIMEOUT_S)
            if entry.unsent == DUPLICATE:
                return f"Nothing was sent for {shown}: a task with its key is queued or running already."
            if entry.unsent:
                raise errors.Unavailable(f"The beat could not send the task ({entry.unsent}): see its log")
            return f"The beat has published {shown}."

        return Proposal(
            question=f"Run {shown} now?",
            consequences=(
                "The leading beat publishes its task once more. Its next due time stays the same.",
                "If a singleton task with the same key is queued or running, nothing is sent.",
            ),
            button="Run it now",
            command=command_line("celery -A APP coord beat run", shown),
            back=visit.link("/work/beat", name=path),
            act=act,
            request="RunNow",
            about=f"{visit.client.namespace}{path}, entry {shown}",
            refusal=refusal,
            waits_for=f"the beat to publish {shown}",
        )

    async def _entry_name(self, visit: Visit, path: str) -> str:
        namespaces = (await self._pages.overview(visit)).namespaces
        names = [state.entry.name for namespace in namespaces for state in namespace.entries.get(path, ())]
        return entry_named(visit.given("entry"), names)

    async def _find_state(self, visit: Visit, path: str, name: str) -> EntryState:
        for namespace in (await self._pages.overview(visit)).namespaces:
            for state in namespace.entries.get(path, ()):
                if state.entry.name == name:
                    return state
        raise errors.NotFound(f"The console has not read the entry {shown_entry(name)} yet")


async def _remove_limit_of_0(client: AsyncClient, path: str) -> bool:
    """Return False if the semaphore has another limit by now."""
    semaphore = client.semaphore(path, 1)
    if (await semaphore.state(0, 0)).limit != 0:
        return False
    await semaphore.set_limit(None)
    return True


async def _free_key(visit: Visit) -> Proposal:
    """Free the key of one task, so that a page that is out of date cannot hit the next one."""
    client = visit.client
    path = visit.given("name")
    task_id = visit.given("task")
    resource = paths.resource_at(path)
    if resource is None or resource.part != "lock":
        raise errors.InvalidRequest(f"{path} is not the lock of a singleton task", field="name")

    holder = await client.lock(path).holder()
    if holder is not None and holder.owner.label != task_id:
        holder = None
    keys = reserved_keys(client, path.removesuffix("lock"))
    reservations = [each async for each in keys if each.queued.task_id == task_id and each.resource.part != "windows"]
    if holder is None and not reservations:
        raise errors.NotFound(f"The task {task_id} does not have this key any more")

    async def act(_choices: Mapping[str, str], reason: str) -> str:
        is_changed = False
        if holder is not None:
            with suppress(errors.NotHolder):  # it has just ended
                lock = AsyncDistributedLock(core_of(client), path, await visitor_as_owner(visit))
                await until_confirmed(lambda: lock.break_(holder.token, reason))
                is_changed = True
        for reserved in reservations:
            is_changed |= await clear_reservation(client, reserved)
        if not is_changed:
            raise errors.NotFound(f"The task {task_id} does not have this key any more, so nothing was changed")
        return f"The task {task_id} no longer has the key of {gate_text(path, resource.namespace)}."

    if holder is None:
        consequences = (
            f"The task {task_id} is queued, so further calls with its key are not sent. Afterwards they are.",
            "Do this if its message is lost. If it is not, the task still runs, but never beside another one with its key.",
        )
        if reservations[0].call is not None:
            consequences = (
                f"The cluster deletes the pending call of the task {task_id}, and the call that it has replaced.",
                "A call that the cluster keeps does not run, and a worker marks it as revoked. One that its caller has sent to "
                "the broker still runs, unless its message is lost.",
            )
        command = command_line("celery -A APP coord queue clear", resource.task, shown_key(resource.key) or "*")
        button = "Free the key"
        request = "ValueSet"
    else:
        consequences = (
            f"The task {task_id} is stopped, as its option on_lost says, and fails. The next task with this key starts when it has "
            "stopped, or its lease has ended.",
            'A task with on_lost="ignore" is not stopped. Outside the prefork pool, a blocking call delays the stop. The task '
            "may then run beside the next one.",
        )
        command = visit.command("coord locks break", path, options={"--token": holder.token, "--reason": COMMAND_REASON})
        button = "Stop the task and free the key"
        request = "LockBreak"

    return Proposal(
        question=f"Free the key of {gate_text(path, resource.namespace)}?",
        consequences=consequences,
        button=button,
        command=command,
        back=visit.link("/locks/show", name=path),
        act=act,
        request=request,
        about=f"{client.namespace}{path}, task {task_id}",
        waits_for=f"the task {task_id} to stop, or for its lease to end. It has the key until then" if holder else "",
    )
