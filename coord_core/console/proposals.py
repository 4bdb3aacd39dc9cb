"""The core's actions: a function for each that returns its `Proposal`.  To add one, name it in `ACTIONS`."""

from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta

from coord_core.access import Role
from coord_core.client.for_plugins import AsyncDistributedLock, core_of
from coord_core.console.actions import COMMAND_REASON, Choice, Proposal, operator_route, target_path, visitor_as_owner
from coord_core.console.pages.sessions import find_session, number
from coord_core.console.parked import parked_for
from coord_core.console.visit import Visit
from coord_core.errors import NotFound, NotHolder, PermissionDenied
from coord_core.health.explain import owner_in_sentence
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.text import command_line, plural, show_duration
from coord_core.types import NodeId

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
        question, (first, following), button, command, back, act, "LockBreak", target_path(visit), (when,) if state.holder else ()
    )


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
        target_path(visit),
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
        f"{target_path(visit)}, key {key}",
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
        f"{target_path(visit)}, key {key}, piece {piece}",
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
