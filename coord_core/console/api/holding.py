"""Endpoints for the resources that a program holds: locks, semaphores, read-write locks and leaderships.

All of them have the same four methods.  POST acquires one, or waits for it.  PUT renews its lease, DELETE ends it.  GET returns its
holders and waiters.
"""

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from coord_core.client.for_plugins import core_of
from coord_core.console.api.endpoints import Call, Endpoint, Options, Resource
from coord_core.console.api.leases import ELECTION, ENDED, LOCK, READ_WRITE_LOCK, SEMAPHORE, Claim, Lease, Leases
from coord_core.console.api.problems import Holder, Locked
from coord_core.errors import LimitExceeded
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import Candidate, ElectionEnter, ElectionInfo, ElectionState
from coord_core.protocol.locks import LockAcquire, LockInfo, LockParty, LockState
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteInfo, ReadWriteParty, ReadWriteState
from coord_core.protocol.results import NotGranted
from coord_core.protocol.semaphores import PERMITS_MAX, SemaphoreAcquire, SemaphoreInfo, SemaphoreParty, SemaphoreState
from coord_core.protocol.unions import Operation, Query

TTL_S_MIN, TTL_S_MAX = 1.0, 24 * 3600.0
WAIT_S_MAX = 300.0
#: Maximum number of holders, and of waiters, that GET lists.
_LISTED_MAX = 100

Wait = Annotated[float, Meta(ge=0, le=WAIT_S_MAX, description="Wait for up to so many seconds, in order of arrival.")]
Label = Annotated[str, Meta(max_length=200, description="Shown to people who ask who holds it.  Default: the User-Agent.")]


class AcquireOptions(Options, frozen=True):
    ttl: Annotated[
        float,
        Meta(
            ge=TTL_S_MIN,
            le=TTL_S_MAX,
            description="Seconds for which it is held without a renewal.  Renew in a third of this time.",
        ),
    ] = 30.0
    wait: Wait = 0.0
    label: Label = ""


class SemaphoreOptions(AcquireOptions, frozen=True, kw_only=True):
    limit: Annotated[int, Meta(ge=1, le=PERMITS_MAX, description="How many permits there are, if nobody has set another limit.")]
    permits: Annotated[int, Meta(ge=1, le=PERMITS_MAX, description="How many to take.")] = 1


class ReadWriteOptions(AcquireOptions, frozen=True, kw_only=True):
    mode: Annotated[Literal["read", "write"], Meta(description="Many can hold it to read, or one to write.")]


class LeaseOptions(Options, frozen=True):
    lease: Annotated[str, Meta(min_length=1, max_length=200, description="The `lease` of the answer to POST.")]


class Held(msgspec.Struct, frozen=True):
    """Something that the program holds now."""

    path: Annotated[str, Meta(description="What it is about.")]
    token: Annotated[int, Meta(ge=1, description="The fencing token.  Send it along with every write.")]
    lease: Annotated[str, Meta(description="The id of the lease, for PUT and DELETE.")]
    ttl: Annotated[float, Meta(description="Seconds for which it is held without a renewal.  Can be less than was asked for.")]
    valid_for: Annotated[
        float,
        Meta(
            ge=0, description="The program may believe that it holds it for so many seconds, counted from the START of its request."
        ),
    ]


class LockStatus(msgspec.Struct, frozen=True):
    """Who has a lock, or leads."""

    holder: Annotated[Holder | None, Meta(description="null: nobody.")]
    waiters: Annotated[list[Holder], Meta(description=f"The next one first, up to {_LISTED_MAX}.")]
    waiting: Annotated[int, Meta(ge=0, description="The number of all waiters.")]
    closed_for: Annotated[float | None, Meta(description="Nobody gets it for so many seconds.  null: it is open.")] = None


class SharedStatus(msgspec.Struct, frozen=True):
    """Who has permits, or a read-write lock."""

    limit: Annotated[int, Meta(ge=0, description="How many permits there are.  0: nobody has used it.")]
    taken: Annotated[int, Meta(ge=0, description="How many are taken.")]
    holders: Annotated[list[Holder], Meta(description=f"In the order in which they got it, up to {_LISTED_MAX}.")]
    waiters: Annotated[list[Holder], Meta(description=f"The next one first, up to {_LISTED_MAX}.")]
    waiting: Annotated[int, Meta(ge=0, description="The number of all waiters.")]
    holding: Annotated[int, Meta(ge=0, description="The number of all holders.")]


class Kind[AcquireOptionsT: AcquireOptions]:
    """The endpoints for one kind of resource that programs hold."""

    def __init__(
        self,
        kind: str,
        options: type[AcquireOptionsT],
        operation: Callable[[str, AcquireOptionsT, Owner, int], Operation],
        question: Callable[[str], Query],
        status: Callable[[Any], msgspec.Struct],
    ) -> None:
        """`operation`: builds the acquire operation for a path and a wait in ms.  `question`: builds the query for its state."""
        self._kind = kind
        self._options = options
        self._operation = operation
        self._status_query = question
        self._status = status

    async def take(self, call: Call[AcquireOptionsT]) -> Held:
        options, path = call.options, call.path
        owner = call.owner(options.label)
        claim = Claim(
            self._kind,
            path,
            lambda wait_ms: self._operation(path, options, owner, wait_ms),
            owner,
            round(options.ttl * 1000),
            round(options.wait * 1000),
            call.key,
            _identifying_options(options),
        )
        async with call.hang_up(options.wait) as hang_up:
            taken = await Leases(call.client).take(claim, call.started_s, hang_up)
        if isinstance(taken, NotGranted):
            raise _locked_error(self._kind, call.name, taken, options.wait)
        return _held_response(call.name, taken.lease, taken.valid_s)

    async def renew(self, call: Call[LeaseOptions]) -> Held:
        path = call.path
        lease = Lease.decode(call.options.lease, self._kind, path)
        return _held_response(call.name, lease, await Leases(call.client).renew(lease, self._kind, path, call.started_s))

    async def release(self, call: Call[LeaseOptions]) -> None:
        await Leases(call.client).release(Lease.decode(call.options.lease, self._kind, call.path), call.path)

    async def show_status(self, call: Call[Options]) -> msgspec.Struct:
        return self._status(await core_of(call.client).driver().ask(self._status_query(call.path)))

    def resource(self, what: str, status: type[msgspec.Struct], problems: Iterable[HTTPStatus] = ()) -> Resource:
        name = "".join(word.capitalize() for word in self._kind.replace("-", " ").split())
        return Resource(
            Endpoint(
                f"take{name}",
                "POST",
                f"Take {what}, or wait for it",
                self.take,
                self._options,
                Held,
                problems=(HTTPStatus.LOCKED, HTTPStatus.TOO_MANY_REQUESTS, *problems),
                takes_key=True,
                description=(
                    "Believe the answer until `valid_for` seconds after you *started* this request.  If it comes later, "
                    "you hold nothing.  Renew it with PUT, and stop your work if no renewal has succeeded until then."
                ),
                followed_by=(f"renew{name}", f"release{name}"),
            ),
            Endpoint(
                f"renew{name}",
                "PUT",
                f"Renew the lease of {what}",
                self.renew,
                LeaseOptions,
                Held,
                problems=(HTTPStatus.NOT_FOUND, HTTPStatus.GONE),
                description="410: the lease has ended.  Stop the work that needs it.",
            ),
            Endpoint(
                f"release{name}",
                "DELETE",
                f"Give back {what}",
                self.release,
                LeaseOptions,
                problems=(HTTPStatus.NOT_FOUND,),
                description="Can be repeated.  It also succeeds if the lease has ended before.",
            ),
            Endpoint(f"show{name}", "GET", f"Say who has {what}", self.show_status, answer=status),
        )


def _identifying_options(options: AcquireOptions) -> bytes:
    """Return the options that identify a request: all except `ttl`, `wait` and `label`."""
    fields = msgspec.structs.asdict(options)
    return msgspec.msgpack.encode({name: value for name, value in fields.items() if name not in AcquireOptions.__struct_fields__})


def _held_response(name: str, lease: Lease, valid_s: float) -> Held:
    return Held(name, lease.token, lease.encode(), lease.ttl_ms / 1000, valid_s)


def _locked_error(kind: str, name: str, refused: NotGranted, wait_s: float) -> Locked:
    holder = (
        None
        if refused.holder is None
        else Holder(refused.holder.host, refused.holder.pid, refused.holder.label, refused.holder_token)
    )
    by = "" if holder is None else f" by {holder.label or 'a program'} on {holder.host}"
    if refused.reason == "closed":
        return Locked(f"the {kind} {name} is closed for a while, so nobody gets it.  Try again later, or wait for it with `wait`")
    if refused.reason == ENDED:
        return Locked(f"another request with the same Idempotency-Key has ended the wait for the {kind} {name}.  Try again")
    after = f" after {wait_s:g} s" if wait_s else ""
    return Locked(f"the {kind} {name} is still held{by}{after}.  Try again, or wait for it with `wait`", holder=holder)


# --- the kinds of resource --------------------------------------------------------------------------------------------------------


def _to_holder_response(party: LockParty | SemaphoreParty | ReadWriteParty) -> Holder:
    return Holder(party.owner.host, party.owner.pid, party.owner.label, party.token, party.since_ms / 1000)


def _to_waiter_response(party: LockParty | SemaphoreParty | ReadWriteParty) -> Holder:
    return msgspec.structs.replace(_to_holder_response(party), token=0)


def _candidate_as_holder(candidate: Candidate) -> Holder:
    owner = candidate.owner
    return Holder(owner.host, owner.pid, owner.label, candidate.epoch, candidate.since_ms / 1000)


def _lock_status(state: LockState) -> LockStatus:
    return LockStatus(
        None if state.holder is None else _to_holder_response(state.holder),
        [*map(_to_waiter_response, state.waiters)],
        state.waiters_total,
        None if state.closed is None else max(0, state.closed.left_ms) / 1000,
    )


def _election_status(state: ElectionState) -> LockStatus:
    leader = None if state.leader is None else _candidate_as_holder(state.leader)
    return LockStatus(leader, [*map(_candidate_as_holder, state.candidates)], state.candidates_total)


def _semaphore_status(state: SemaphoreState) -> SharedStatus:
    return SharedStatus(
        state.limit or 0,
        state.taken,
        [*map(_to_holder_response, state.holders)],
        [*map(_to_waiter_response, state.waiters)],
        state.waiters_total,
        state.holders_total,
    )


def _read_write_status(state: ReadWriteState) -> SharedStatus:
    holders = [*map(_to_holder_response, state.holders)]
    limit = 1 if any(party.writes for party in state.holders) else state.holders_total
    waiters = [*map(_to_waiter_response, state.waiters)]
    return SharedStatus(limit, state.holders_total, holders, waiters, state.waiters_total, state.holders_total)


def _acquire_permits(path: str, options: SemaphoreOptions, owner: Owner, wait_ms: int) -> SemaphoreAcquire:
    if options.permits > options.limit:
        raise LimitExceeded(f"the semaphore has {options.limit} permits, so nobody can take {options.permits}: lower `permits`")
    return SemaphoreAcquire(path, wait_ms, owner, options.permits, options.limit)


locks = Kind(
    LOCK,
    AcquireOptions,
    lambda path, options, owner, wait_ms: LockAcquire(path, wait_ms, owner),
    lambda path: LockInfo(path, _LISTED_MAX),
    _lock_status,
)
semaphores = Kind(
    SEMAPHORE, SemaphoreOptions, _acquire_permits, lambda path: SemaphoreInfo(path, _LISTED_MAX, _LISTED_MAX), _semaphore_status
)
read_write_locks = Kind(
    READ_WRITE_LOCK,
    ReadWriteOptions,
    lambda path, options, owner, wait_ms: ReadWriteAcquire(path, wait_ms, owner, options.mode == "write"),
    lambda path: ReadWriteInfo(path, _LISTED_MAX, _LISTED_MAX),
    _read_write_status,
)
elections = Kind(
    ELECTION,
    AcquireOptions,
    lambda path, options, owner, wait_ms: ElectionEnter(path, owner),
    lambda path: ElectionInfo(path, _LISTED_MAX),
    _election_status,
)

RESOURCES = {
    "/locks/{path}": locks.resource("a lock", LockStatus),
    "/semaphores/{path}": semaphores.resource("permits of a semaphore", SharedStatus),
    "/read-write-locks/{path}": read_write_locks.resource("a read-write lock", SharedStatus),
    "/elections/{path}": elections.resource("the leadership of an election", LockStatus),
}
