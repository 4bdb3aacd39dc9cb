"""The core's actions: a function for each that returns its `Proposal`.  To add one, name it in `ACTIONS`."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta

from coord_core.access import Role
from coord_core.client.for_plugins import AsyncDistributedLock, core_of, shows_life
from coord_core.console.actions import (
    COMMAND_REASON,
    Choice,
    Proposal,
    operator_route,
    target_path,
    until_confirmed,
    visitor_as_owner,
)
from coord_core.console.pages.sessions import find_session, number
from coord_core.console.parked import parked_for
from coord_core.console.visit import STATUS_TIMEOUT_S, Visit
from coord_core.errors import CoordError, NotFound, NotHolder, OutcomeUnknown, PermissionDenied, Unavailable
from coord_core.health.explain import owner_in_sentence
from coord_core.health.report import successors
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.elections import Candidate
from coord_core.text import command_line, plural, show_duration
from coord_core.types import NodeId

#: Maximum number of candidates that the form of an election offers.
CANDIDATES_MAX = 100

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
        await until_confirmed(lambda: lock.break_(token, reason, force=force))
        if state.holder is None:
            return f"The lock {name} was opened."
        if force:
            return f"The lock {name} was taken from {who}, which may work until it learns of that.{await _closure(lock, token)}"
        return f"The lock {name} was taken from {who}.{await _closure(lock, token)}"

    command = visit.command("coord locks break", name, options={"--token": token, "--reason": COMMAND_REASON})
    button = "Break the lock" if state.holder else "Open the lock"
    times = {"": "When its holder has stopped, or its lease has ended", "force": "At once: its holder does not run any more"}
    when = Choice("when", "When", times, is_optional=True)
    consequences = [first, following]
    if state.breaking is not None:
        consequences.insert(0, f"A break of this lock is waiting for its holder already: “{state.breaking.reason}”.")
    return Proposal(
        question,
        consequences,
        button,
        command,
        back,
        act,
        "LockBreak",
        target_path(visit),
        (when,) if state.holder else (),
        waits_for=f"{who} to stop, or for its lease to end. It holds {name} until then",
    )


async def _closure(lock: AsyncDistributedLock, token: int) -> str:
    """Return a further sentence if a broken lock is not free yet."""
    with suppress(CoordError):  # the break is complete in any case
        closure = await lock.closure()
        if closure is not None and closure.token == token:
            return f" It stays closed for another {show_duration(closure.left_ms / 1000)}."
    return ""


async def end_session(visit: Visit) -> Proposal:
    wanted = number(visit.given("session"), "session")
    row, _ = await find_session(visit.client, wanted)
    if row is None:
        raise PermissionDenied(f"Session {wanted} belongs to another token, so only a token for all namespaces can end it")
    who = "No process" if row.owner is None else owner_in_sentence(row.owner)
    others = f" and {row.attachments - 1} more" if row.attachments > 1 else ""
    ttl = show_duration(max(row.ttl_ms, row.lease_left_ms or 0) / 1000)
    things = plural(row.holdings, "lock or other thing", "locks and other things")
    held = f"It loses the {things} that it holds." if row.holdings else "It holds nothing."

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        force = choices["when"] == "force"
        if await until_confirmed(lambda: visit.client.end_session(wanted, force=force)) is False:
            return f"Session {wanted} had ended already, so nothing was changed."
        if force:
            return f"Session {wanted} has ended. Its programs may work until they learn of that."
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
        waits_for=f"the programs of session {wanted} to stop, or for its lease to end. It keeps what it holds until then",
    )


async def transfer_election(visit: Visit) -> Proposal:
    name, epoch = visit.given("name"), number(visit.given("epoch"), "epoch")
    election = visit.client.election(name)
    leader, waiting = await election.leader(), await election.candidates(CANDIDATES_MAX)
    if leader is None or leader.epoch != epoch:
        raise NotHolder(f"Another candidate leads {name} by now: look at the election again")
    if not waiting:
        raise NotFound(f"Nobody stands by in the election {name}")

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        await until_confirmed(lambda: election.transfer(int(choices["to"]), epoch=epoch))
        with suppress(CoordError):  # the transfer is complete in any case
            return _describe_transfer(name, leader, int(choices["to"]), await election.leader())
        return f"{owner_in_sentence(leader.owner)} has given up the leadership of {name}."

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
        target_path(visit),
        (await _choice_of_candidate(visit, waiting),),
        waits_for=f"{owner_in_sentence(leader.owner)} to stop, or for its lease to end. It leads {name} until then",
    )


async def _choice_of_candidate(visit: Visit, waiting: Sequence[Candidate]) -> Choice:
    driver = core_of(visit.client).driver()
    signs = await asyncio.gather(*(shows_life(driver, each.session) for each in waiting))
    live, silent = {}, {}
    for each, has_sign in zip(waiting, signs, strict=True):
        if has_sign:
            live[str(each.candidate)] = owner_in_sentence(each.owner)
        else:
            silent[str(each.candidate)] = f"{owner_in_sentence(each.owner)}: no sign of life"
    warning = "" if live else "No choice is safe: no candidate shows a sign of life. A dead one leads until its lease ends."
    return Choice("to", "Next leader", live | silent, warning=warning)


def _describe_transfer(name: str, former: Candidate, chosen: int, leader: Candidate | None) -> str:
    if leader is None:
        return f"Nobody leads {name} now: all candidates have left."
    who = owner_in_sentence(leader.owner)
    if leader.candidate == chosen:
        return f"The leadership of {name} was handed on to {who}."
    if leader.attachment == former.attachment:
        return f"{who} leads {name} again: the chosen candidate has not kept the leadership."
    return f"{who} leads {name} now, and not the chosen candidate."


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
        offset = await topic.seek(group, int(to) if to in skip_one else _SEEK_AGES.get(to, to))
        continues = f"The group {group} continues with message {offset} of {name}"
        if offset > stuck:
            return f"{continues}, and skips {plural(offset - stuck, 'message')}."
        if offset < stuck:
            return f"{continues}, and gets {plural(stuck - offset, 'message')} again."
        return f"{continues}, as before."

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
        f"{target_path(visit)}, group {group}",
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
                warning="No choice is safe: the group either skips messages, or gets them again.",
            ),
        ),
    )


async def call_next(visit: Visit) -> Proposal:
    name, key = visit.given("name"), visit.given("key")
    work = visit.plugins.work_at(key)
    lot = visit.client.parking(name)

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        result = await lot.call_next(key)
        if not result.missing:
            raise NotFound("There is nothing to skip: no piece of this key was called and has not taken its lock")
        skipped = f"{plural(result.missing, 'called piece')} of {key} {'was' if result.missing == 1 else 'were'} skipped."
        if not result.called:
            return f"{skipped} No other one was called: none waits, or the lock is taken."
        return f"{skipped} {plural(result.called, 'other piece was', 'other pieces were')} called."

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
        f"{target_path(visit)}, key {key}",
    )


async def drop_piece(visit: Visit) -> Proposal:
    name, key, piece = visit.given("name"), visit.given("key"), visit.given("id")
    work = visit.plugins.work_at(key)
    awaited = f"its turn ({work})" if work else key

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        was = await visit.client.parking(name).unpark(key, piece)
        if not was:
            raise NotFound("This piece does not wait any more")
        if was == "called":
            return f"{piece} was dropped, but it had been called already, so it may still run."
        return f"{piece} was dropped."

    return Proposal(
        f"Drop {piece}?",
        (f"This piece of work waits for {awaited}. It is deleted, and never runs.", "Programs that wait for its result get none."),
        "Drop it",
        visit.command("coord parking drop", name, key, piece),
        visit.link("/work/parked", name=name, key=key),
        act,
        "Unpark",
        f"{target_path(visit)}, key {key}, piece {piece}",
    )


# --- nodes -----------------------------------------------------------------------------------------------------------------------


async def transfer_leader(visit: Visit) -> Proposal:
    report = await visit.client.status(STATUS_TIMEOUT_S)  # a cached one may still show a node that has died
    leader = report.leader
    if leader is None:
        raise Unavailable("No node leads at the moment")
    if leader.engine or len(report.members) == 1:
        raise NotFound("No other node can take over the leadership by request")
    others = {str(each.node_id): each.name for each in successors(report)}
    refusal = "" if others else "No other node can lead now: none is running and up to date. The first page says why."

    async def act(choices: Mapping[str, str], _reason: str) -> str:
        chosen = others[choices["to"]]
        try:
            await visit.client.administer(TransferLeadership(NodeId(int(choices["to"]))))
        except OutcomeUnknown as error:
            elected = (await visit.client.status(STATUS_TIMEOUT_S)).elected
            if elected is None:
                raise
            if elected.node != chosen:
                raise Unavailable(f"{chosen} has not taken over, and {elected.node} leads") from error
        return f"The leadership was handed on to {chosen}."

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
        refusal=refusal,
        waits_for="the chosen node to take over the leadership",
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
            f"The cluster then has {plural(len(left), 'node')} ({', '.join(left)}), and {tolerates}."
            if left
            else "It is the last node.",
        ),
        "Remove the node",
        command_line("coord members remove", name),
        visit.link("/"),
        act,
        "RemoveMember",
        name,
        waits_for=f"the cluster to remove {name}",
    )


# --- the routes ------------------------------------------------------------------------------------------------------------------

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


routes = [operator_route(path, propose, role) for path, (role, propose) in ACTIONS.items()]
