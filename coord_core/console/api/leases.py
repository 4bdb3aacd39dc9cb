"""Leases, with which programs hold resources over HTTP: the argument why their locks are safe, and the commands for it.

A lease is a session of the cluster that holds one resource, such as a lock.  No console keeps any state for it: its id, which the
program has, contains all that another console needs.  So any console can serve the next request, and a console that dies loses no
lock.

**Why two programs never consider the same lock theirs at the same time.**

1. *The cluster grants a lock to one session at a time, and takes it back only when that session has ended.*  A session ends when it
   is released, or when the leader has not renewed it for its TTL.  This is the same for Python programs.
2. *A program relies on its lease for less time than the leader waits.*  It counts from the start of its own request.  The console
   sends the keep-alive after that, and the leader restarts the TTL after that.  So the program's time ends first, by 1% of the TTL
   and 20 ms, because clocks don't run at exactly the same speed.
3. *Nobody else's clock matters.*  Each answer belongs to a keep-alive that was sent for this request.  If the console, a proxy or
   the network delays the answer, the program has less time left, or none: then it must not start.
4. *A request that waits can take longer than the TTL.*  Meanwhile, the console renews the session.  The program may add the time
   from the start of the request to the last keep-alive that was answered (`valid_s`).  The console measures it with a clock that is
   never ahead of the time that has passed.
5. *A renewal that comes late is refused.*  The leader does not answer a keep-alive of a session that it is about to end, and an
   ended session never comes back.  The program must stop when its time is over, whether or not an answer has come.
6. *A paused program can write too late*, like any holder of a lease.  Only the fencing token protects what it writes then.
7. *A database can forget a lease.*  If it replicates asynchronously, the cluster grants a shorter TTL than the program has
   requested, and waits for that time after a loss (`server.standby.renewal`).  So only the TTL in the cluster's response counts
   here.

**Why an id acts on no other session.**  Session numbers repeat in other clusters, and anybody can make up an id.  So the console
first reads the session with that number, and continues only if the id matches it (`Leases._lease_matches_session`).  It needs no
transaction: a client stays with one cluster, and a cluster uses a number once.

**Why a repeated request takes nothing twice.**  The session has a name, and the process that opens it an id (`OpenDetached`).  Both
are made from the program's `Idempotency-Key`.  If the request comes again, on any console, the cluster returns the same session.
The operation is always the session's first request.  The cluster applies each request of a session once, and returns its first
answer if it comes again.  Without a key, both are random.

**Why a repeated request keeps its place, and a refused one gets nothing later.**  All requests with one key share one place in the
queue, and the last one sets its timeout (`LimitWait`).  The cluster ends the wait, so no console takes back a grant that another
console may have returned.  A request is refused only when its session no longer waits.  If the console cannot tell, the outcome is
unknown.  An earlier request that is still open shares the result of the last one, and never enters the queue again.

**Why a candidate that is withdrawn does not lead.**  A candidate has no timeout if `LimitWait` came while it led, or while the
cluster still had the machine version of old stored data.  The console then withdraws it when its wait is over.  At that moment, it
may be elected, and another console may report that.  The session's second request decides: it either resigns (`withdraw`) or does
nothing (`stay`), and the cluster applies only the one that arrives first.  A console returns the lease only if the candidate leads
after that.
"""

import asyncio
import hashlib
import os
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

import msgspec

from coord_core.client.for_plugins import AsyncClient, CallId, Driver, core_of
from coord_core.console.api.problems import HungUp, LeaseLost, NoSuchLease
from coord_core.errors import (
    LockLost,
    LostError,
    NotFound,
    NotHolder,
    OutcomeUnknown,
    PermissionDenied,
    RetryableError,
    SessionClosed,
    SessionExpired,
    StaleRequest,
    Superseded,
    Unavailable,
    UnsupportedVersion,
)
from coord_core.protocol.base import PATH_BYTES_MAX, Owner
from coord_core.protocol.commands import (
    ACTOR_BYTES_MAX,
    HTTP_SESSION_SUFFIX,
    KEEPS_ANSWER,
    Attempt,
    CloseSession,
    OpenDetached,
)
from coord_core.protocol.elections import LEAVING, ElectionInfo, ElectionResign, ElectionState, ElectionTransfer, Entered
from coord_core.protocol.locks import SessionList, SessionRows
from coord_core.protocol.operations import LimitWait
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.results import DetachedOpened, NotGranted
from coord_core.protocol.unions import Call, Operation, Query, Result
from coord_core.types import AttachmentId, CandidateId, Epoch, FencingToken, RequestNumber, SessionId

LOCK, SEMAPHORE, READ_WRITE_LOCK, ELECTION = "lock", "semaphore", "read-write lock", "election"
#: The reason that a refusal reports if another request with the same idempotency key has ended the wait.
ENDED = "ended"

#: The safety margin that all clients subtract from a lease: a fraction for clock drift, and a constant.
_DRIFT, _MARGIN_S = 0.01, 0.02

#: Timeout of a request to the cluster that does not wait for another client.
REQUEST_TIMEOUT_S = 10.0
#: The cluster ends a wait at its timeout.  The response may arrive this much later.
_GRACE_S = 3.0
#: An unanswered keep-alive is sent again after this time, because the cluster does not answer keep-alives while it is ending the
#: session.  A shorter time would add load to an overloaded cluster or console.
_KEEP_ALIVE_TIMEOUT_S = 4.0
#: While a request waits: the maximum interval between renewals of its session, and the interval of checks whether a candidate
#: leads.
_RENEW_INTERVAL_S_MAX, _POLL_INTERVAL_S = 5.0, 0.5
#: Maximum number of attempts if the session ends during a request.
_ATTEMPTS = 5

#: Request numbers within a lease's session.  The first request acquires the resource.  Only election candidates send more requests,
#: and each one from the third on is a `LimitWait`.
_FIRST_REQUEST, _SECOND_REQUEST, _THIRD_REQUEST = RequestNumber(1), RequestNumber(2), RequestNumber(3)
_NO_CANDIDATE = CandidateId(0)
_NO_TOKEN = FencingToken(0)
#: Upper bound of log indexes, and so of session numbers and fencing tokens.
_INDEX_MAX = 2**53

#: The clock for leases, in seconds.  It stops while the machine sleeps, and cannot be set.
clock = time.monotonic

#: A future that is done when the HTTP client has disconnected or the console stops.
type HangUp = asyncio.Future[Any]


class Lease(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fields that a lease id encodes.  The id is not a secret: the cluster checks which access token may use the session.

    Add new fields at the end.  During an upgrade, consoles of the previous release ignore them, and return the id without them.
    """

    session: SessionId
    attachment: AttachmentId
    ttl_ms: int
    token: FencingToken
    #: A hash of the resource's kind and path, so that a lease id cannot renew a lock other than the one in the URL.
    subject: bytes
    #: A hash of the other fields, the cluster id and the session name.  An id without it matches no session.
    seal: bytes = b""

    def sealed(self, cluster_id: str, name: str) -> Lease:
        """Return the id for the session with this name in this cluster."""
        content = msgspec.msgpack.encode((cluster_id, name, msgspec.structs.replace(self, seal=b"")))
        return msgspec.structs.replace(self, seal=hashlib.blake2b(content, digest_size=12).digest())

    def encode(self) -> str:
        return urlsafe_b64encode(msgspec.msgpack.encode(self)).rstrip(b"=").decode()

    @classmethod
    def decode(cls, text: str, kind: str, path: str) -> Lease:
        """Raises `NoSuchLease`."""
        try:
            lease = msgspec.msgpack.decode(urlsafe_b64decode(text + "=" * (-len(text) % 4)), type=cls)
        except ValueError, msgspec.MsgspecError:
            lease = None
        # In a valid lease id, `attachment` equals `session`, because only the process that opened a lease's session ever attaches
        # to it.
        if (
            lease is None
            or not (0 < lease.session < _INDEX_MAX and 0 < lease.token < _INDEX_MAX)
            or lease.attachment != int(lease.session)
        ):
            raise NoSuchLease("this is not the id of a lease; pass `lease` as the answer to POST has it")
        if lease.subject != _resource_digest(kind, path):
            raise NoSuchLease(f"this lease belongs to something else than the {kind} {path}; pass the path for which you got it")
        return lease


class Claim(NamedTuple):
    """A program's request for a resource."""

    kind: str
    #: The full path, including the namespace.
    path: str
    #: Builds the operation that acquires the resource, given the maximum wait in milliseconds.
    operation: Callable[[int], Operation]
    owner: Owner
    ttl_ms: int
    wait_ms: int = 0
    #: The request's `Idempotency-Key` header; empty if it has none.
    key: str = ""
    #: The request's other options, encoded.  A request with the same idempotency key but other options counts as a new one.
    content: bytes = b""


class Taken(NamedTuple):
    lease: Lease
    #: Seconds for which the HTTP client may rely on the lease, counted from the start of its request.
    valid_s: float


class Leases:
    """Takes, renews and ends leases through one client of the cluster.  Has no state of its own."""

    def __init__(
        self, client: AsyncClient, clock: Callable[[], float] = clock, random_bytes: Callable[[int], bytes] = os.urandom
    ) -> None:
        self._client = client
        self.clock = clock
        self._random_bytes = random_bytes

    @property
    def _driver(self) -> Driver:
        driver = core_of(self._client).driver()
        if driver.session.session_id is None:
            driver.open()  # Open a session: its keep-alives let the client tell a quiet node from a dead one.
        return driver

    async def take(self, claim: Claim, started_s: float, hang_up: HangUp) -> Taken | NotGranted:
        """Acquire a resource, or wait for it.  `started_s`: when the request arrived.

        Raises `HungUp`, and the errors of the cluster.  If the outcome is unknown, a repeat with the same key gets the outcome.
        """
        until_s = self.clock() + claim.wait_ms / 1000
        for _ in range(_ATTEMPTS):
            sent_s = self.clock()
            try:
                name, opened = await self._open_session(claim, Attempt(1))
            except SessionExpired as error:
                loss = self._driver.session.loss
                if loss is not None and loss.message == error.message:  # The console has lost its own session, and sent nothing.
                    raise
                return NotGranted("moved")  # An operator is ending the session of an earlier request with this idempotency key.
            if hang_up.done():
                # The HTTP client has disconnected, and may already have sent a retry and got a refusal.  So this request must not
                # enter the queue or change the timeout.
                if not claim.key:
                    self.end(opened.session, opened.attachment)
                raise HungUp
            acquisition = _Acquisition(self, claim, opened, sent_s, until_s, hang_up)
            try:
                result = await acquisition.run()
            except LostError:  # Another request with this idempotency key gave up, or the cluster had no leader for long.
                if not claim.key:
                    # end the session, or the next attempt could wait for a resource that this session holds
                    self.end(opened.session, opened.attachment)
                elif acquisition.has_place and not (await self.state(opened)).alive:
                    is_within_ttl = self.clock() - acquisition.renewed_s < opened.ttl_ms / 1000
                    if is_within_ttl:  # So the session was closed, and did not expire.
                        return NotGranted(ENDED)
                    raise Unavailable("the request has lost its place in the queue, because its session has expired") from None
                continue
            except BaseException:
                # With an idempotency key, keep the session: a retry may have got the lease through another console.
                if not claim.key:
                    self.end(opened.session, opened.attachment)
                raise
            finally:
                acquisition.give_up()
            if not isinstance(result, NotGranted):
                lease = Lease(opened.session, opened.attachment, opened.ttl_ms, result, _resource_digest(claim.kind, claim.path))
                lease = lease.sealed(self._driver.session.cluster_id, name)
                return Taken(lease, _lease_validity_s(acquisition.renewed_s - started_s, opened.ttl_ms))
            if acquisition.is_answered:
                self.end(opened.session, opened.attachment)
            elif not claim.key:  # The request may still be in the resource's queue, so close its session to remove it.
                await self._send_command_for_waiter(CloseSession(opened.session, opened.attachment))
            if acquisition.has_place or not acquisition.is_answered:
                return result
            # The refusal was for an earlier request with this idempotency key.  Continue the loop, because this request has its own
            # timeout.
        raise Unavailable("the request's session has ended several times while it was used; nothing was taken")

    async def renew(self, lease: Lease, kind: str, path: str, started_s: float) -> float:
        """Renew a lease; return for how long the program may rely on it, from the start of its request.  Raises `LeaseLost`."""
        if not await self._lease_matches_session(lease, path):
            raise LeaseLost("it has expired or was given back, or it belongs to another cluster or token")
        try:
            sent_s, token = await self.keep_alive(lease.session, lease.attachment, kind, path, REQUEST_TIMEOUT_S)
        except SessionClosed:  # The console's own client was closed; the lease is not lost.
            raise
        # No process takes over a lease's session, so this error can only come from `Machine.retire`, after the database has lost
        # writes.
        except Superseded:
            raise LeaseLost("the database of the cluster has lost writes; send DELETE when the work has stopped") from None
        except LostError as error:
            raise LeaseLost(error.message) from None
        # Compare the fencing token too, because a replaced leader can be elected again under a different one.
        if token is None or token not in (0, lease.token):
            # Do not end a leader's session here. If this response gets lost, the HTTP client keeps leading until its lease expires.
            # While the session exists, the cluster waits for that expiry before it elects another candidate.
            if kind != ELECTION:
                self.end(lease.session, lease.attachment)
            raise LeaseLost(f"an operator has taken the {kind} away")
        return _lease_validity_s(sent_s - started_s, lease.ttl_ms)

    async def release(self, lease: Lease, path: str) -> None:
        """End a lease, and free what it holds.  Does nothing if it has ended.  Raises `PermissionDenied`."""
        is_current = await self._lease_matches_session(lease, path)
        if is_current:
            await self._driver.command(CloseSession(lease.session, lease.attachment))
        elif is_current is None and (await self._driver.ask(SessionInfo(lease.session))).attachments:
            raise PermissionDenied("this lease belongs to another token; send the token that has taken it")

    async def _lease_matches_session(self, lease: Lease, path: str) -> bool | None:
        """Return whether the session with the id's number is that very lease.  None: the access token sees no such session."""
        listed: SessionRows = await self._driver.ask(SessionList(SessionId(lease.session - 1), 1), overtakes=True)
        row = next((row for row in listed.rows if row.session == lease.session), None)
        if row is None:
            return None
        name = "" if row.detached is None else row.detached.name
        suffix = HTTP_SESSION_SUFFIX.search(name)
        if suffix is None or name != digest_path(path, bytes.fromhex(suffix[1])):
            return False
        return lease == lease.sealed(self._driver.session.cluster_id, name)

    async def once(self, claim: Claim) -> Callable[[Operation], Awaitable[Result]]:
        """Return a function that applies an operation that holds nothing and does not wait.

        For the TTL, its first call with the same key gets the last result again.  Call it again only if that has changed nothing.
        """
        _, opened = await self._open_session(claim, KEEPS_ANSWER)
        numbers = count(max(_FIRST_REQUEST, opened.request_last))

        async def apply(operation: Operation) -> Result:
            number = next(numbers)
            call = Call(opened.session, opened.attachment, RequestNumber(number), RequestNumber(number - 1), (), operation)
            try:
                result: Result = await self._driver.start(call, timeout_ms=int(REQUEST_TIMEOUT_S * 1000))[1]
            except StaleRequest:
                raise OutcomeUnknown("another request with the same key is in progress") from None
            return result

        return apply

    # --- commands ----------------------------------------------------------------------------------------------------------------

    async def _open_session(self, claim: Claim, attempt: Attempt) -> tuple[str, DetachedOpened]:
        """Open the session of a claim; return its name, too."""
        name, actor = _session_identity(claim, self._random_bytes)
        opened: DetachedOpened = await self._driver.command(OpenDetached(name, attempt, claim.ttl_ms, claim.owner, actor))
        return name, opened

    def submit(self, opened: DetachedOpened, claim: Claim, wait_ms: int) -> tuple[CallId, asyncio.Future[Any]]:
        """Send the operation of a claim, or send it again."""
        call = Call(opened.session, opened.attachment, _FIRST_REQUEST, RequestNumber(0), (), claim.operation(wait_ms))
        return self._driver.start(call, timeout_ms=wait_ms + int(REQUEST_TIMEOUT_S * 1000))

    async def limit_wait(self, opened: DetachedOpened, wait_ms: int) -> bool:
        """Set the timeout of the session's place in the queue.  Return False if it has none.

        It also returns False while a cluster that has opened old stored data is still below machine version 4.

        If two repeats do this at the same time, they use the same number.  Then only one timeout is set, and both return True.
        """
        # A retry uses a higher request number than the original HTTP request. So the retry's timeout applies, whichever of the two
        # reaches the cluster first.
        number = max(opened.request_last, _THIRD_REQUEST) + 1 if opened.resumed else _THIRD_REQUEST
        # Acknowledge earlier requests, or the session's window of open requests would fill up.
        answered = ((_THIRD_REQUEST, number - 1),) if opened.resumed else ()
        operation = LimitWait(_FIRST_REQUEST, wait_ms)
        try:
            await self._send_command_for_waiter(
                Call(opened.session, opened.attachment, RequestNumber(number), RequestNumber(0), answered, operation)
            )
        except NotFound, UnsupportedVersion:
            return False
        except StaleRequest:  # A later request has set another timeout already.
            pass
        return True

    async def state(self, opened: DetachedOpened) -> SessionState:
        state: SessionState = await self._driver.ask(SessionInfo(opened.session))
        return state

    async def stay(self, opened: DetachedOpened, path: str) -> None:
        """Make sure that no request withdraws the session's candidate from now on."""
        # This transfer always fails. Its only purpose is to use up the request number that `withdraw` needs, so that a later
        # `withdraw` has no effect.
        with suppress(NotHolder):
            await self._submit_second_request(opened, ElectionTransfer(path, Epoch(0), _NO_CANDIDATE))

    async def withdraw(self, opened: DetachedOpened, path: str, candidate: CandidateId) -> bool:
        """Take a candidate out of its election; return False if `stay` came first."""
        try:
            await self._submit_second_request(opened, ElectionResign(path, candidate))
        except NotHolder:
            return False
        return True

    async def _submit_second_request(self, opened: DetachedOpened, operation: Operation) -> None:
        await self._send_command_for_waiter(
            Call(opened.session, opened.attachment, _SECOND_REQUEST, RequestNumber(0), (), operation)
        )

    async def _send_command_for_waiter(self, command: Call | CloseSession) -> None:
        """Apply a command for a request that is in the queue.  If it fails, the request may still be granted."""
        try:
            await self._driver.command(command)
        except RetryableError as error:
            raise OutcomeUnknown(error.message) from None

    def give_up(self, call: CallId) -> None:
        """Stop waiting for the result of an operation."""
        with suppress(SessionClosed):  # the console is shutting down
            self._driver.cancel(call)

    async def keep_alive(
        self, session: SessionId, attachment: AttachmentId, kind: str, path: str, timeout_s: float
    ) -> tuple[float, FencingToken | None]:
        """Renew the lease of a session; return when the confirmed keep-alive was sent, and the fencing token of what it holds.

        None: the session holds nothing.  0: it holds a resource whose fencing token only the response to its request has.  Raises
        `LostError` if the session has ended, and `Unavailable`.
        """
        until_s = self.clock() + timeout_s
        question: Query = ElectionInfo(path, 0) if kind == ELECTION else SessionInfo(session)
        while (left_s := until_s - (sent_s := self.clock())) > 0:
            left_ms = max(1, int(left_s * 1000))
            # Programs share the console's client, and no write of another program may cost this one its lease.
            answers = asyncio.gather(
                self._driver.renew(session, attachment, timeout_ms=left_ms),
                self._driver.ask(question, timeout_ms=left_ms, overtakes=True),
            )
            try:
                async with asyncio.timeout(min(_KEEP_ALIVE_TIMEOUT_S, left_s)):
                    kept, state = await answers
            except TimeoutError:
                continue
            if not kept.ttl_ms and kind != ELECTION:
                # Do not end the session here: the next holder must wait until this holder has stopped.
                reason = "".join(f' ("{each.broken.reason}")' for each in kept.revocations if each.broken)
                raise LockLost(f"an operator has broken the {kind}{reason}, and waits for your DELETE")
            return sent_s, _held_token(session, state) if kept.ttl_ms else None
        raise Unavailable("the cluster has not answered in time")

    def end(self, session: SessionId, attachment: AttachmentId) -> None:
        """End a session without waiting for the response."""
        with suppress(SessionClosed):  # the console is shutting down
            self._driver.command(CloseSession(session, attachment)).add_done_callback(_retrieve_exception)


class _Acquisition:
    """One request for a resource, until it is granted or refused."""

    def __init__(
        self, leases: Leases, claim: Claim, opened: DetachedOpened, opened_s: float, until_s: float, hang_up: HangUp
    ) -> None:
        """`opened_s`: when the command that opened the session was sent.  `until_s`: the deadline of the wait."""
        self._leases = leases
        self._claim = claim
        self._opened = opened
        self._until_s = until_s
        self._hang_up = hang_up
        # The id of the pending operation, and the future of its result.  None: the result has arrived.
        self._call = CallId(0)
        self._pending_result: asyncio.Future[Any] | None = None
        #: When the last confirmed command that renews the session was sent.
        self.renewed_s = opened_s
        #: Whether the refusal came from the cluster.  If not, the session may still wait for the resource or hold it.
        self.is_answered = False
        #: Whether this request has entered the queue, or has taken over the position of an earlier request with the same
        #: idempotency key.  If False, any refusal was meant for the earlier request.
        self.has_place = not opened.resumed
        # Whether this request has set a timeout with `LimitWait`.
        self._is_limited = False
        # The id of this request's election candidate if it had to wait.  Other requests with the same idempotency key may share it.
        self._candidate = _NO_CANDIDATE

    async def run(self) -> FencingToken | NotGranted:
        """Return the fencing token of the grant, or the refusal.  Raises `LostError` if the session has ended."""
        self._submit_acquire()
        if self._claim.key and self._opened.resumed:
            await self._set_wait_timeout()

        token = _NO_TOKEN
        while True:
            result = await self._next_result()
            if isinstance(result, NotGranted):
                self.is_answered = True
                return result
            if result is not None:
                token = await self._accept_result(result)
                if token and self._is_fresh_grant():
                    return token

            try:
                held = await self._confirm_holding(token)
                is_decided = held is not None or await self._was_refused()
            except LockLost:
                return NotGranted("moved")  # The sender of an earlier request with this idempotency key may still use the lock.
            except RetryableError as error:
                if self._has_timed_out():
                    raise OutcomeUnknown(error.message) from None
                continue

            if held:
                return held
            if held is not None and token:
                return token

            if is_decided:
                self._request_result_again()
            elif token:
                return self._refuse_revoked_grant()
            elif self._has_timed_out():
                return await self._refuse_after_timeout()

    async def _accept_result(self, result: Any) -> FencingToken:
        """Return the fencing token in the cluster's result, or `_NO_TOKEN` for an election's candidate that has to wait."""
        if not isinstance(result, Entered):
            return FencingToken(result.token)
        if not self._claim.key:
            return FencingToken(result.epoch)
        if result.epoch and not self._is_limited:
            return FencingToken(result.epoch)

        # The candidate is not the leader now.  If the result has an epoch, it led earlier, and an operator has replaced it since.
        self._candidate = result.candidate
        if not self._opened.resumed:
            await self._set_wait_timeout()
        return _NO_TOKEN

    def _is_fresh_grant(self) -> bool:
        """Return whether this request has just got the grant, so that it needs no check.

        If an earlier request got it, or a tenth of the TTL has passed, an operator may have broken the lock.
        """
        if self._opened.resumed:
            return False
        return self._leases.clock() - self.renewed_s < self._opened.ttl_ms / 10_000

    async def _confirm_holding(self, token: FencingToken) -> FencingToken | None:
        """Like `_keep_alive`, but also make sure that no other request withdraws a candidate that was elected while it waited."""
        held = await self._keep_alive()
        if token or not held:
            return held
        if self._claim.kind == ELECTION and self._claim.key:
            await self._leases.stay(self._opened, self._claim.path)
            return await self._keep_alive()
        return held

    async def _was_refused(self) -> bool:
        """Return whether the cluster has refused the wait without telling this request.

        The cluster sends a refusal only to the latest request with an idempotency key, and never to an election's candidate.
        """
        if not self._claim.key:
            return False
        state = await self._leases.state(self._opened)
        return state.refusals > 0

    def _request_result_again(self) -> None:
        """Ask for a result that another request with the same idempotency key has received.  The cluster repeats it at once."""
        has_arrived = self._pending_result is not None and self._pending_result.done()
        if not has_arrived:
            self._submit_acquire()

    def _refuse_revoked_grant(self) -> NotGranted:
        """End a request whose grant an operator has taken away.  Raises `LockLost` unless the resource is an election."""
        if self._claim.kind == ELECTION:
            return NotGranted("moved")  # The replaced leader may still lead until its lease runs out.
        self._leases.end(self._opened.session, self._opened.attachment)  # The session no longer holds anything.
        raise LockLost(f"an operator has taken the {self._claim.kind} away")

    async def _refuse_after_timeout(self) -> NotGranted:
        """End a request whose wait is over.  Raises `OutcomeUnknown` if its session may still get the resource."""
        if self._candidate and not self._is_limited:
            self.is_answered = await self._leases.withdraw(self._opened, self._claim.path, self._candidate)
        if self._claim.key and not self.is_answered:
            raise OutcomeUnknown("the wait is over, but another request with the same key may still wait")
        return NotGranted("timeout")

    async def _set_wait_timeout(self) -> None:
        self._is_limited = await self._leases.limit_wait(self._opened, self._remaining_wait_ms())
        self.has_place |= self._is_limited

    async def _keep_alive(self) -> FencingToken | None:
        """Renew the session, and return what it holds: see `Leases.keep_alive`."""
        opened, claim = self._opened, self._claim
        place = (opened.session, opened.attachment, claim.kind, claim.path)
        self.renewed_s, held = await self._leases.keep_alive(*place, min(opened.ttl_ms / 1000, REQUEST_TIMEOUT_S))
        return held

    async def _next_result(self) -> Any:
        """Wait for the cluster's result, but only until the next keep-alive is due.  None: there is no result yet."""
        pause_s = min(self._opened.ttl_ms / 3000, _RENEW_INTERVAL_S_MAX if self._pending_result else _POLL_INTERVAL_S)
        answer = self._pending_result
        await asyncio.wait({self._hang_up, answer or self._hang_up}, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)
        if self._hang_up.done():
            # With an idempotency key, the request keeps its place in the queue, so its outcome is unknown.
            raise OutcomeUnknown("the console stops") if self._claim.key else HungUp
        if answer is None or not answer.done():
            return None
        self._pending_result = None
        try:
            return answer.result()
        except OutcomeUnknown:
            if self._has_timed_out():
                raise
            self._submit_acquire()  # Safe to resubmit: the cluster applies the operation only once.
            return None

    def give_up(self) -> None:
        """Stop waiting for the result of the pending operation."""
        if self._pending_result is not None:
            self._pending_result.add_done_callback(_retrieve_exception)
            self._leases.give_up(self._call)

    def _has_timed_out(self) -> bool:
        """Return whether the wait has timed out, and the cluster has had time to report that."""
        return self._leases.clock() > self._until_s + (_GRACE_S if self._pending_result or self._is_limited else 0)

    def _remaining_wait_ms(self) -> int:
        return max(0, int((self._until_s - self._leases.clock()) * 1000)) if self._claim.wait_ms else 0

    def _submit_acquire(self) -> None:
        self.give_up()
        self._call, self._pending_result = self._leases.submit(self._opened, self._claim, self._remaining_wait_ms())


def _held_token(session: SessionId, answer: SessionState | ElectionState) -> FencingToken | None:
    """Return the fencing token of what the session holds: see `Leases.keep_alive`."""
    if isinstance(answer, SessionState):
        return FencingToken(0) if answer.holdings else None
    leader = answer.leader
    # A leader that an operator is replacing (`LEAVING`) does not count as the leader.  Its lease must not be extended, because the
    # successor starts only when that lease has ended.
    leads = leader is not None and leader.session == session and leader.candidate != LEAVING
    return FencingToken(leader.epoch) if leader is not None and leads else None


def _lease_validity_s(renewed_s: float, ttl_ms: int) -> float:
    """Return for how long a program may rely on a lease, from the start of its request.

    `renewed_s`: the time from that start to the last confirmed keep-alive.
    """
    whole_s = renewed_s + ttl_ms / 1000
    return max(0, int((whole_s - whole_s * _DRIFT - _MARGIN_S) * 1000)) / 1000


def _resource_digest(kind: str, path: str) -> bytes:
    return hashlib.blake2b(f"{kind}{path}".encode(), digest_size=6).digest()


def _session_identity(claim: Claim, random_bytes: Callable[[int], bytes]) -> tuple[str, bytes]:
    """Return the name of a claim's session, and the id of the process that opens it."""
    secret = msgspec.msgpack.encode((claim.kind, claim.path, claim.key, claim.content)) if claim.key else random_bytes(32)
    digest = hashlib.blake2b(secret, digest_size=32).digest()
    return digest_path(claim.path, digest[:16]), digest[16 : 16 + ACTOR_BYTES_MAX]


def digest_path(path: str, digest: bytes) -> str:
    """Return a unique path for a digest below `path`, and so in the same namespace: an access token may be valid only there."""
    name = f"/http-{digest.hex()}"
    return path.encode()[: PATH_BYTES_MAX - len(name)].decode(errors="ignore") + name


def _retrieve_exception(answer: asyncio.Future[Any]) -> None:
    """Retrieve the exception of an abandoned future, so that asyncio does not log it."""
    if not answer.cancelled():
        answer.exception()
