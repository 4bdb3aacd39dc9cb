"""Operator actions.  An *action* first shows its consequences and asks for a reason, then runs with the visitor's access token.

An action is a function that returns a `Proposal`, and `operator_route` gives it its form.  `proposals` has those of the core.
A form that is submitted twice acts once, and both requests get its receipt (`submissions`).

The reason is written to an audit topic before the cluster is changed.  If that fails, nothing is done, until the visitor chooses to
act without the record: a cluster with full disks accepts no record, but an operator must be able to remove a node.  If the action
fails, a second record has the error.  The nodes also write to their audit log which access token was used.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from coord_core.access import Role, admin_advice
from coord_core.console.audit import Recorder, logger, topic_for
from coord_core.console.login import form_of, login_of, safe_redirect_path
from coord_core.console.receipts import set_receipt
from coord_core.console.submissions import Attempt, Receipt, Submission, Submissions, handle_of
from coord_core.console.visit import Page, Rights, Visit, error_page, page
from coord_core.errors import (
    AuthenticationFailed,
    CoordError,
    LostError,
    NotHolder,
    OutcomeUnknown,
    PermissionDenied,
    RetryableError,
    SessionExpired,
    failure_reason,
)
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import REASON_BYTES_MAX
from coord_core.text import show_duration

#: Some actions wait until programs have stopped.  After this time, the page responds and the action continues in the background.
ACTION_TIMEOUT_S = 5.0
#: Maximum time to wait for the claim of a form, and for an audit record.
CLAIM_TIMEOUT_S = AUDIT_TIMEOUT_S = 5.0
_RETRY_INTERVAL_S = 1.0
#: Maximum length of the visitor's address, because a proxy can report any text as the address.
_ADDRESS_LENGTH_MAX = 60
#: The reason in a command for copying.
COMMAND_REASON = "by an operator"


@dataclass(frozen=True, slots=True)
class Choice:
    """A field of the form, besides the reason."""

    name: str
    label: str
    #: The text to show for each value.  The first one is preselected, so it must be the safe one.
    options: Mapping[str, str]
    #: If set, the audit record omits the choice when its value is empty.
    is_optional: bool = False
    #: If set, no value is safe, and this says why.  The visitor has to choose one.
    warning: str = ""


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
    #: Runs the action with the values of the choices and the reason.  Returns what it has changed, in sentences, at its end.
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
    #: What the action waits for if it takes long, as the rest of the sentence "Waiting for ...".
    waits_for: str = ""


type Propose = Callable[[Visit], Awaitable[Proposal]]


async def visitor_as_owner(visit: Visit) -> Owner:
    """Return the visitor as an `Owner`, which the cluster shows to the former holder and to other operators."""
    name = (await visit.health()).rights.name if visit.is_logged_in else ""
    host = visit.address[:_ADDRESS_LENGTH_MAX] or "an unknown address"
    label = f"token {name} in the console" if name else "the console"
    return Owner(host, 0, label)


def target_path(visit: Visit) -> str:
    """Return the path of the action's target, including the console's namespace."""
    return visit.client.namespace + visit.given("name")


async def until_confirmed[T](request: Callable[[], Awaitable[T]]) -> T | None:
    """Send a request that can be repeated, and follow it through an outage.  Return its result; None if it had to be repeated."""
    with suppress(OutcomeUnknown, SessionExpired):  # a long outage ends the session of the console, too
        return await request()
    with suppress(NotHolder):  # the former holder has lost it meanwhile
        while True:
            await asyncio.sleep(_RETRY_INTERVAL_S)
            with suppress(RetryableError, OutcomeUnknown, SessionExpired):
                await request()
                break
    return None


# --- the form --------------------------------------------------------------------------------------------------------------------


def operator_route(path: str, propose: Propose, role: Role = Role.OPERATE) -> Route:
    """Return the route of an action that needs a role for the path in the field `name` of its address."""

    async def confirm_or_act(visit: Visit) -> Page | Response:
        if visit.request.method == "POST":
            return await _answer_form(visit, role, propose)
        rights = (await visit.health()).rights
        _check_rights(visit, rights, role)
        return _form_page(visit, rights, await propose(visit), {})

    # Each form that is shown has an id of its own.
    return Route(path, page(confirm_or_act, is_cached=False), methods=["GET", "POST"])


def _audit_topic(visit: Visit, rights: Rights) -> str:
    return topic_for(rights, visit.request.app.state.audit_topic, target_path(visit))


def _form_page(
    visit: Visit, rights: Rights, proposal: Proposal, form: Mapping[str, str], trouble: str = "", *, asks_to_skip: bool = False
) -> Page:
    facts = {
        "proposal": proposal,
        "audit_topic": _audit_topic(visit, rights),
        "form": form,
        "form_id": secrets.token_hex(16),
        "reason_bytes_max": REASON_BYTES_MAX,
        "trouble": trouble,
        "asks_to_skip": asks_to_skip,
    }
    return Page("action", facts, refresh_s=0, status=HTTPStatus.CONFLICT if trouble else HTTPStatus.OK)


async def _answer_form(visit: Visit, role: Role, propose: Propose) -> Page | Response:
    form = await form_of(visit.request)
    try:
        rights = (await visit.health()).rights
        _check_rights(visit, rights, role)
        return await _act_once(visit, rights, propose, form)
    except AuthenticationFailed:
        raise
    except CoordError as error:
        facts = {"message": error.message, "reason": form.get("reason", "")}
        return Page("not_done", facts, refresh_s=0, status=error_page(error).status)


async def _act_once(visit: Visit, rights: Rights, propose: Propose, form: Mapping[str, str]) -> Page | Response:
    """Start the action, unless the form repeats an earlier one.  Raises `CoordError` if the action is not possible any more."""
    address = f"{visit.client.namespace} {_without_root(visit, visit.request.url.path)}?{visit.request.url.query}"
    handle = handle_of(_audit_topic(visit, rights), address, form)
    submission = Submission(handle, rights.name, visit.client_without_namespace, has_id=bool(form.get("form_id")))
    # The first submission may be the reason why the action is not possible now.
    try:
        proposal = await propose(visit)
    except CoordError:
        if earlier := await _earlier_receipt(visit, submission):
            return _redirect(visit, submission, earlier)
        raise
    if trouble := proposal.refusal or _fault_of_form(proposal, form):
        if earlier := await _earlier_receipt(visit, submission):
            return _redirect(visit, submission, earlier)
        return _form_page(visit, rights, proposal, form, trouble)

    # The page's own check may have come during an election, and the action would wait for the next leader.
    if (login := login_of(visit.request)) is not None:
        await visit.request.app.state.logouts.check(visit, login, must_ask=True)
    receipt = await _start_and_wait(visit, rights, proposal, submission, form)
    if receipt.has_changed_nothing:
        return _form_page(visit, rights, proposal, form, receipt.text, asks_to_skip=receipt.state == "unrecorded")
    return _redirect(visit, submission, receipt)


async def _earlier_receipt(visit: Visit, submission: Submission) -> Receipt | None:
    submissions: Submissions = visit.request.app.state.submissions
    with suppress(CoordError, TimeoutError):
        receipt = await submissions.wait(submission, ACTION_TIMEOUT_S)
        if receipt is not None and submission.repeats(receipt):
            return receipt
    return None


def _redirect(visit: Visit, submission: Submission, receipt: Receipt) -> Response:
    _expire_caches(visit)  # another console may have acted
    root_path = visit.link("/").removesuffix("/")
    response = RedirectResponse(root_path + safe_redirect_path(receipt.back), HTTPStatus.SEE_OTHER)
    set_receipt(visit.request, response, submission, receipt)
    return response


def _without_root(visit: Visit, address: str) -> str:
    return address.removeprefix(visit.link("/").removesuffix("/"))


def _expire_caches(visit: Visit) -> None:
    visit.request.app.state.answers.expire()
    visit.request.app.state.recent.clear()


def _check_rights(visit: Visit, rights: Rights, role: Role) -> None:
    """Refuse an action that the cluster would refuse, before it is offered or recorded."""
    if role is Role.ADMIN:  # Admin actions affect nodes, and so all namespaces.
        is_allowed, where = rights.may_everywhere(role), " for all namespaces"
    elif visit.given("name").startswith("/"):
        is_allowed, where = rights.may(role, target_path(visit)), f" for {target_path(visit)}"
    else:
        is_allowed, where = rights.may(role), ""
    if not is_allowed:
        has = f"{rights.role.name.lower()} for {', '.join(rights.namespaces) or 'all namespaces'}"
        lacks = f"The token {rights.name} has the role {has}, and this needs the role {role.name.lower()}{where}"
        raise PermissionDenied(lacks + admin_advice(rights.name))


def _fault_of_form(proposal: Proposal, form: Mapping[str, str]) -> str:
    """Return what the visitor has to correct; empty if the form is valid."""
    size = len(form.get("reason", "").strip().encode())
    if not size:
        return "Give a reason: others will want to know"
    if size > REASON_BYTES_MAX:
        return f"The reason is too long: it has {size:,} bytes, and the limit is {REASON_BYTES_MAX} bytes. Nothing was done"
    for choice in proposal.choices:
        value = form.get(choice.name, "")
        if value in choice.options:
            continue
        if not value:
            return f"Nothing was done. Make a choice for “{choice.label}”"
        return "This choice is not available any more, so nothing was done. Choose again"
    return ""


# --- running an action -----------------------------------------------------------------------------------------------------------


class _AuditRecordError(Exception):
    """The cluster has not confirmed the record, so nothing was done."""

    def __init__(self, topic: str, cause: CoordError | TimeoutError) -> None:
        why = failure_reason(cause) if isinstance(cause, CoordError) else f"no answer within {show_duration(AUDIT_TIMEOUT_S)}"
        super().__init__(
            f"Nothing was done, because the audit record could not be written to {topic}: {why.rstrip('.')}. "
            "Try again, or choose below to act without it. Then only the console's log has your reason."
        )


async def _start_and_wait(
    visit: Visit, rights: Rights, proposal: Proposal, submission: Submission, form: Mapping[str, str]
) -> Receipt:
    """Run the action, and return its receipt.  If it takes long, it continues while the visitor sees the next page."""
    reason = form["reason"].strip()
    choices = {each.name: form.get(each.name, "") for each in proposal.choices}
    recorder = Recorder(visit, _audit_topic(visit, rights), rights.name, proposal.request, _describe_target(proposal, choices))
    needs_record = form.get("unrecorded") != "yes"
    awaited = proposal.waits_for or f"“{proposal.button}” to finish"
    waiting = Receipt("waiting", f"Waiting for {awaited}.", _without_root(visit, proposal.back), proposal.button)

    async def run(attempt: Attempt) -> Receipt | None:
        try:
            if not await _claim(attempt, recorder, is_required=needs_record):
                return None
            await _write_audit_record(recorder, reason, is_required=needs_record)
        except _AuditRecordError as error:
            return waiting.ended_as("unrecorded", str(error))
        attempt.prepared.set()
        try:
            return waiting.ended_as("done", await proposal.act(choices, reason))
        except CoordError as error:
            return await _record_failure(recorder, waiting, error)
        finally:
            _expire_caches(visit)

    submissions: Submissions = visit.request.app.state.submissions
    if (work := submissions.start(submission, waiting, run)) is not None:
        _start_background_task(visit, work)
    try:
        return await submissions.wait(submission, ACTION_TIMEOUT_S) or waiting
    except CoordError, TimeoutError:  # another console has the form, and the next pages ask for its receipt again
        return waiting


async def _claim(attempt: Attempt, recorder: Recorder, *, is_required: bool) -> bool:
    """Return False if another console has the form.  Raises as `_write_audit_record` does."""
    try:
        return await asyncio.wait_for(attempt.claim(), CLAIM_TIMEOUT_S)
    except (CoordError, TimeoutError) as error:
        if is_required:
            raise _AuditRecordError(recorder.topic, error) from error
        return True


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
            raise _AuditRecordError(recorder.topic, error) from error


async def _record_failure(recorder: Recorder, waiting: Receipt, error: CoordError) -> Receipt:
    is_unknown = isinstance(error, OutcomeUnknown | LostError)
    event = "action unconfirmed" if is_unknown else "action refused"
    await asyncio.wait([_start_background_task(recorder.visit, recorder.write(event, error.message))], timeout=AUDIT_TIMEOUT_S)
    if is_unknown:
        return waiting.given_up(error.message)
    return waiting.ended_as("refused", error.message)


def _start_background_task[T](visit: Visit, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start an asyncio task that may outlive the request."""
    task = asyncio.create_task(work)
    background_tasks: set[asyncio.Task[Any]] = visit.request.app.state.background_tasks
    background_tasks.add(task)
    task.add_done_callback(background_tasks.discard)
    task.add_done_callback(_log_unexpected_error)
    return task


def _log_unexpected_error(acting: asyncio.Task[Any]) -> None:
    """Log an unexpected exception.  The others have reached the visitor or the log already."""
    error = None if acting.cancelled() else acting.exception()
    if error is not None and not isinstance(error, CoordError):
        logger.error("an action has failed", exc_info=error)
