"""Operator actions.  An *action* first shows its consequences and asks for a reason, then runs with the visitor's access token.

To add an action, write a function that returns a `Proposal`, and name it in `ACTIONS`.  Plugins use `operator_route`.

The reason is written to an audit topic before the cluster is changed.  If that fails, nothing is done, until the visitor chooses to
act without the record: a cluster with full disks accepts no record, but an operator must be able to remove a node.  If the action
fails, a second record has the error.  The nodes also write to their audit log which access token was used.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from http import HTTPStatus
from typing import Any

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from coord_core.access import Role, admin_advice
from coord_core.client.for_plugins import AsyncDistributedLock, core_of
from coord_core.console.audit import Recorder, topic_for
from coord_core.console.login import form_of
from coord_core.console.pages.sessions import find_session, number
from coord_core.console.parked import parked_for
from coord_core.console.receipts import set_receipt
from coord_core.console.visit import Page, Rights, Visit, page
from coord_core.errors import CoordError, InvalidRequest, NotFound, NotHolder, OutcomeUnknown, PermissionDenied, failure_reason
from coord_core.health.explain import owner_in_sentence
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import REASON_BYTES_MAX
from coord_core.text import command_line, plural, show_duration
from coord_core.types import NodeId

#: Some actions wait until programs have stopped.  After this time, the page responds and the action continues in the background.
ACTION_TIMEOUT_S = 5.0
#: Maximum time to wait for an audit record.
AUDIT_TIMEOUT_S = 5.0
#: Maximum length of the visitor's address, because a proxy can report any text as the address.
_ADDRESS_LENGTH_MAX = 60
#: The reason in a command for copying.
COMMAND_REASON = "by an operator"


@dataclass(frozen=True, slots=True)
class Choice:
    """A field of the form, besides the reason."""

    name: str
    label: str
    #: The text to show for each value.
    options: Mapping[str, str]
    #: If set, the audit record omits the choice when its value is empty.
    is_optional: bool = False


@dataclass(frozen=True, slots=True)
class Proposal:
    """The description of an action, which the visitor confirms before it runs."""

    #: A question, such as "Break the lock /jobs/nightly?".
    question: str
    #: The consequences of the action, in sentences.
    consequences: Sequence[str]
    #: The text of the button.
    button: str
    #: The equivalent command, which works as it is; empty if there is none.
    command: str
    #: The page to which the visitor returns.
    back: str
    #: Runs the action with the values of the choices and the reason.  Returns what it has done, in sentences for the next page.
    act: Callable[[Mapping[str, str], str], Awaitable[str]]
    #: For the audit record: the request's name as the nodes log it, and its target.  Paths include their namespace, as in node
    #: records.
    request: str
    about: str
    choices: Sequence[Choice] = field(default=())
    #: What else is needed to run `command`.
    command_note: str = ""
    #: If set, the action is not possible at the moment, and this says why.
    refusal: str = ""


# --- locks, sessions and elections -----------------------------------------------------------------------------------------------


async def break_lock(visit: Visit) -> Proposal:
    name, token = visit.given("name"), number(visit.given("token"), "token")
    state = await core_of(visit.client).lock_state(name, 1)
    back = visit.link("/locks/show", name=name)
    last = state.holder or state.closed
    if last is None or last.token != token:
        raise NotHolder(f"{name} is not held under the token {token} any more: look at the lock again")
    who = owner_in_sentence(last.owner)
    first_waiter = owner_in_sentence(state.waiters[0].owner) if state.waiters else ""
    parked, _ = await parked_for(visit.client, visit.plugins, name, 0)
    if first_waiter:
        following = f"{first_waiter} gets the lock then."
    elif parked:
        following = f"The next of {plural(sum(each.waiting for each in parked), 'parked task')} starts then."
    else:
        following = "The lock is free then: nobody waits for it."
    if state.holder is None:
        question, first = f"Open the lock {name}?", f"The lock is closed after {who}, which may still do its last work."
    else:
        question = f"Break the lock {name}?"
        first = (
            f"{who} loses the lock, and learns of it with its next keep-alive. The lock is free when it has stopped, or when its "
            "lease has ended."
        )

    async def act(choices: Mapping[str, str], reason: str) -> str:
        lock = AsyncDistributedLock(core_of(visit.client), name, await visitor_as_owner(visit))
        force = choices.get("when") == "force"
        await lock.break_(token, reason, force=force)
        if state.holder is None:
            return f"The lock {name} was opened."
        if force:
            return f"The lock {name} was taken from {who}, which may work until it learns of that."
        return f"The lock {name} was taken from {who}."

    command = visit.command("coord locks break", name, options={"--token": token, "--reason": COMMAND_REASON})
    button = "Break the lock" if state.holder else "Open the lock"
    times = {"": "When its holder has stopped, or its lease has ended", "force": "At once: its holder does not run any more"}
    when = Choice("when", "When", times, is_optional=True)
    return Proposal(
        question, (first, following), button, command, back, act, "LockBreak", _target_path(visit), (when,) if state.holder else ()
    )


async def visitor_as_owner(visit: Visit) -> Owner:
    """Return the visitor as an `Owner`, which the cluster shows to the former holder and to other operators."""
    name = (await visit.health()).rights.name if visit.is_logged_in else ""
    return Owner(
        visit.address[:_ADDRESS_LENGTH_MAX] or "an unknown address", 0, f"token {name} in the console" if name else "the console"
    )


def _target_path(visit: Visit) -> str:
    """Return the path of the action's target, including the console's namespace."""
    return visit.client.namespace + visit.given("name")


async def end_session(visit: Visit) -> Proposal:
    wanted = number(visit.given("session"), "session")
    row, _ = await find_session(visit.client, wanted)
    if row is None:
        raise PermissionDenied(f"Session {wanted} belongs to another token, so only a token for all namespaces can end it")
    who = "No process" if row.owner is None else owner_in_sentence(row.owner)
    others = f" and {row.attachments - 1} more" if row.attachments > 1 else ""
    ttl = show_duration(max(row.ttl_ms, row.lease_left_ms or 0) / 1000)
    held = f"The {row.holdings} locks and other things that it holds become free." if row.holdings else "It holds nothing."

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        await visit.client.end_session(wanted, force=choices["when"] == "force")
        return f"Session {wanted} has ended."

    return Proposal(
        f"End session {wanted}?",
        (
            f"{who}{others} uses this session. {held}",
            f"Its programs are told to stop first. What it holds is free when they have stopped, or after {ttl}.",
        ),
        "End the session",
        f"coord sessions kill {wanted}",
        visit.link("/sessions"),
        act,
        "CloseSession",
        f"session {wanted}",
        (
            Choice(
                "when",
                "When",
                {"": "When its programs have stopped", "force": "At once: its programs do not run any more"},
            ),
        ),
    )


async def transfer_election(visit: Visit) -> Proposal:
    name, epoch = visit.given("name"), number(visit.given("epoch"), "epoch")
    election = visit.client.election(name)
    leader, waiting = await election.leader(), await election.candidates()
    if leader is None or leader.epoch != epoch:
        raise NotHolder(f"Another candidate leads {name} by now: look at the election again")
    if not waiting:
        raise NotFound(f"Nobody stands by in the election {name}")

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        await election.transfer(int(choices["to"]), epoch=epoch)
        return f"The leadership of {name} was handed on."

    return Proposal(
        f"Hand on the leadership of {name}?",
        (
            f"{owner_in_sentence(leader.owner)} is asked to stop its work, and becomes the last candidate.",
            "The next one leads when that is done, or when the lease of the present leader has ended.",
        ),
        "Hand on the leadership",
        visit.command("coord elections transfer", name),
        visit.link("/elections/show", name=name),
        act,
        "ElectionTransfer",
        _target_path(visit),
        (Choice("to", "Next leader", {str(each.candidate): owner_in_sentence(each.owner) for each in waiting}),),
    )


# --- topics and parked work ------------------------------------------------------------------------------------------------------

_SEEK_AGES = {"10m": timedelta(minutes=10), "1h": timedelta(hours=1), "1d": timedelta(days=1)}


async def seek(visit: Visit) -> Proposal:
    name, group = visit.given("name"), visit.given("group")
    topic = visit.client.topic(name)
    state = await topic.info()
    found = None if state is None else next((each for each in state.groups if each.name == group), None)
    if state is None or found is None:
        raise NotFound(f"The topic {name} has no group {group}")
    consumer = (
        "Nobody reads as this group at the moment, so the position can be set."
        if found.owner is None
        else f"{owner_in_sentence(found.owner)} reads as this group: stop it first. While it runs, this is refused."
    )
    stuck = state.end - found.lag
    skip_one = {str(stuck + 1): f"Message {stuck + 1} (skips only message {stuck})"} if found.lag else {}

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        to = choices["to"]
        await topic.seek(group, int(to) if to in skip_one else _SEEK_AGES.get(to, to))
        return f"The position of {group} in {name} was set."

    return Proposal(
        f"Set the position of {group}?",
        (
            f"The group {group} continues elsewhere in {name}. If it goes back, its consumer processes messages again. If it goes "
            "forward, it never sees those in between.",
            consumer,
        ),
        "Set the position",
        visit.command("coord topic seek", name, group, str(next(iter(skip_one), "latest"))),
        visit.link("/topics/show", name=name),
        act,
        "TopicCommit",
        f"{_target_path(visit)}, group {group}",
        (
            Choice(
                "to",
                "Continue with",
                {
                    **skip_one,
                    "latest": f"The next new message (skips {found.lag})",
                    "10m": "Messages from 10 minutes ago",
                    "1h": "Messages from an hour ago",
                    "1d": "Messages from a day ago",
                    "earliest": "The oldest message",
                },
            ),
        ),
    )


async def call_next(visit: Visit) -> Proposal:
    name, key = visit.given("name"), visit.given("key")
    work = visit.plugins.work_at(key)
    lot = visit.client.parking(name)

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        if not (await lot.call_next(key)).missing:
            raise NotFound("There is nothing to skip: no piece of this key was called and has not taken its lock")
        return f"The called piece of {key} was skipped. The next one, if there is one, gets its turn."

    return Proposal(
        f"Run the next {work}?" if work else f"Run the next piece of {key}?",
        (
            "The piece that was called, and has not taken its lock, loses its place. The next one is called instead.",
            "Do this if you know that the called piece will never run, for example because its queue was purged. If it does run "
            "after all, it has its old place.",
        ),
        "Run the next one",
        visit.command("coord parking call-next", name, key),
        visit.link("/work/parked", name=name),
        act,
        "CallNext",
        f"{_target_path(visit)}, key {key}",
    )


async def drop_piece(visit: Visit) -> Proposal:
    name, key, piece = visit.given("name"), visit.given("key"), visit.given("id")
    work = visit.plugins.work_at(key)
    awaited = f"its turn ({work})" if work else key

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        if not await visit.client.parking(name).unpark(key, piece):
            raise NotFound("This piece does not wait any more")
        return f"{piece} was dropped."

    return Proposal(
        f"Drop {piece}?",
        (f"This piece of work waits for {awaited}. It is deleted, and never runs.", "Programs that wait for its result get none."),
        "Drop it",
        visit.command("coord parking drop", name, key, piece),
        visit.link("/work/parked", name=name, key=key),
        act,
        "Unpark",
        f"{_target_path(visit)}, key {key}, piece {piece}",
    )


# --- nodes -----------------------------------------------------------------------------------------------------------------------


async def transfer_leader(visit: Visit) -> Proposal:
    health = await visit.health()
    leader = health.report.leader
    others = {str(each.node_id): each.name for each in health.report.members if leader is None or each.name != leader.node}
    if not others or leader is None or leader.engine:
        raise NotFound("No other node can take over the leadership by request")

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        await visit.client.administer(TransferLeadership(NodeId(int(choices["to"]))))
        return f"The leadership was handed on to {others[choices['to']]}."

    return Proposal(
        f"Let another node lead than {leader.node}?",
        ("Programs keep their locks. Requests wait for a moment, until the new leader answers.",),
        "Hand on the leadership",
        "coord members transfer-leader",
        visit.link("/"),
        act,
        "TransferLeadership",
        leader.node,
        (Choice("to", "Next leader", others),),
    )


async def remove_node(visit: Visit) -> Proposal:
    name = visit.given("name")
    health = await visit.health()
    member = next((each for each in health.report.members if each.name == name), None)
    if member is None or any(status.engine for status in health.report.answered):
        raise NotFound(f"The cluster has no member {name} that can be removed")
    left = [each.name for each in health.report.members if each.name != name]
    spare = (len(left) - 1) // 2
    tolerates = f"can lose {spare} of them" if spare else "works only while a majority of them runs, and tolerates no failure"

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        await visit.client.administer(RemoveMember(member.node_id))
        return f"The node {name} was removed."

    return Proposal(
        f"Remove the node {name}?",
        (
            f"{name} leaves the cluster for good, and stops. Its data directory cannot be used again.",
            f"The cluster then has {len(left)} nodes ({', '.join(left)}), and {tolerates}." if left else "It is the last node.",
        ),
        "Remove the node",
        command_line("coord members remove", name),
        visit.link("/"),
        act,
        "RemoveMember",
        name,
    )


# --- the form --------------------------------------------------------------------------------------------------------------------

#: For each route: the required role, and the function that builds the proposal.
ACTIONS: Mapping[str, tuple[Role, Callable[[Visit], Awaitable[Proposal]]]] = {
    "/locks/break": (Role.OPERATE, break_lock),
    "/sessions/end": (Role.OPERATE, end_session),
    "/elections/transfer": (Role.USE, transfer_election),
    "/topics/seek": (Role.USE, seek),
    "/work/next": (Role.OPERATE, call_next),
    "/work/drop": (Role.USE, drop_piece),
    "/nodes/lead": (Role.ADMIN, transfer_leader),
    "/nodes/remove": (Role.ADMIN, remove_node),
}


class _AuditRecordError(Exception):
    """The audit topic has not confirmed the record, so nothing was done."""


def _action_endpoint(role: Role, propose: Callable[[Visit], Awaitable[Proposal]]) -> Callable[[Request], Awaitable[Response]]:
    @page
    async def confirm_or_act(visit: Visit) -> Page | Response:
        rights = (await visit.health()).rights
        _check_rights(visit, rights, role)
        proposal = await propose(visit)
        topic = topic_for(rights, visit.request.app.state.audit_topic, _target_path(visit))
        facts = {"proposal": proposal, "audit_topic": topic, "trouble": "", "asks_to_skip": False, "chosen": {}, "reason": ""}
        if visit.request.method != "POST":
            return Page("action", facts, 0)
        if proposal.refusal:
            return Page("action", facts, refresh_s=0, status=HTTPStatus.CONFLICT)
        form = await form_of(visit.request)
        reason = form.get("reason", "").strip()
        choices = {each.name: form.get(each.name, "") for each in proposal.choices}
        try:
            _validate_form(proposal, choices, reason)
            recorder = Recorder(visit, topic, rights.name, proposal.request, _describe_target(proposal, choices))
            await _write_audit_record(recorder, reason, is_required=form.get("unrecorded") != "yes")
            receipt = await _run_action(recorder, proposal, choices, reason)
        except (CoordError, _AuditRecordError) as error:
            is_unrecorded = isinstance(error, _AuditRecordError)
            trouble = error.message if isinstance(error, CoordError) else str(error)
            facts |= {"trouble": trouble, "asks_to_skip": is_unrecorded, "chosen": choices, "reason": reason}
            return Page("action", facts, 0, HTTPStatus.CONFLICT)
        finally:
            visit.request.app.state.answers.expire()
            visit.request.app.state.recent.clear()
        response = RedirectResponse(proposal.back, HTTPStatus.SEE_OTHER)
        set_receipt(visit.request, response, receipt)
        return response

    return confirm_or_act


def operator_route(path: str, propose: Callable[[Visit], Awaitable[Proposal]]) -> Route:
    """Return the route of an action that needs the role `operate` for the path in the field `name` of its address."""
    return Route(path, _action_endpoint(Role.OPERATE, propose), methods=["GET", "POST"])


def _check_rights(visit: Visit, rights: Rights, role: Role) -> None:
    """Refuse an action that the cluster would refuse, before it is offered or recorded."""
    if role is Role.ADMIN:  # Admin actions affect nodes, and so all namespaces.
        is_allowed, where = rights.may_everywhere(role), " for all namespaces"
    elif visit.given("name").startswith("/"):
        is_allowed, where = rights.may(role, _target_path(visit)), f" for {_target_path(visit)}"
    else:
        is_allowed, where = rights.may(role), ""
    if not is_allowed:
        has = f"{rights.role.name.lower()} for {', '.join(rights.namespaces) or 'all namespaces'}"
        lacks = f"The token {rights.name} has the role {has}, and this needs the role {role.name.lower()}{where}"
        raise PermissionDenied(lacks + admin_advice(rights.name))


def _validate_form(proposal: Proposal, choices: Mapping[str, str], reason: str) -> None:
    if not reason:
        raise InvalidRequest("Give a reason: others will want to know", field="reason")
    if len(reason.encode()) > REASON_BYTES_MAX:
        raise InvalidRequest(f"The reason is too long: write at most {REASON_BYTES_MAX} characters", field="reason")
    for choice in proposal.choices:
        if choices[choice.name] not in choice.options:
            raise InvalidRequest("This choice is not available any more, so nothing was done. Choose again", field=choice.name)


def _describe_target(proposal: Proposal, choices: Mapping[str, str]) -> str:
    chosen = [each for each in proposal.choices if choices[each.name] or not each.is_optional]
    return ", ".join([proposal.about, *(f"{each.label}: {each.options[choices[each.name]]}" for each in chosen)])


async def _write_audit_record(recorder: Recorder, reason: str, *, is_required: bool) -> None:
    """Record that the visitor is about to act.  Raises `_AuditRecordError` if that fails, and the record is required."""

    async def retract_record() -> None:
        """Record that nothing was done: the console's log has the first record, and the topic may still get it."""
        await asyncio.wait([writing])
        await recorder.write("action refused", "nothing was done, because the audit topic did not confirm the record")

    writing = _start_background_task(recorder.visit, recorder.write("operator acts", reason))
    try:
        await asyncio.wait_for(asyncio.shield(writing), AUDIT_TIMEOUT_S)
    except (CoordError, TimeoutError) as error:
        if is_required:
            _start_background_task(recorder.visit, retract_record())
            why = failure_reason(error) if isinstance(error, CoordError) else f"no answer within {show_duration(AUDIT_TIMEOUT_S)}"
            raise _AuditRecordError(
                f"Nothing was done, because the audit record could not be written to {recorder.topic}: {why.rstrip('.')}. "
                "Try again, or choose below to act without it. Then only the console's log has your reason."
            ) from error


async def _run_action(recorder: Recorder, proposal: Proposal, choices: Mapping[str, str], reason: str) -> str:
    """Run the action, and return its receipt.  If it takes long, it continues while the visitor sees the next page."""

    failure_records = []

    async def act() -> str:
        try:
            return await proposal.act(choices, reason)
        except CoordError as error:
            event = "action unconfirmed" if isinstance(error, OutcomeUnknown) else "action refused"
            failure_records.append(_start_background_task(recorder.visit, recorder.write(event, error.message)))
            raise

    acting = _start_background_task(recorder.visit, act())
    await asyncio.wait([acting], timeout=ACTION_TIMEOUT_S)
    if failure_records:
        await asyncio.wait(failure_records, timeout=AUDIT_TIMEOUT_S)
    if acting.done():
        return acting.result()
    return f"“{proposal.button}” was started, and has not finished yet. If it fails, the page Events says why."


def _start_background_task[T](visit: Visit, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start an asyncio task that may outlive the request."""
    task = asyncio.create_task(work)
    background_tasks: set[asyncio.Task[Any]] = visit.request.app.state.background_tasks
    background_tasks.add(task)
    task.add_done_callback(background_tasks.discard)
    task.add_done_callback(_retrieve_exception)
    return task


def _retrieve_exception(acting: asyncio.Task[Any]) -> None:
    """Retrieve the task's exception, so that asyncio does not log it as never retrieved."""
    if not acting.cancelled():
        acting.exception()


routes = [Route(path, _action_endpoint(role, propose), methods=["GET", "POST"]) for path, (role, propose) in ACTIONS.items()]
