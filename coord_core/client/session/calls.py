"""The calls of a client that wait to be sent or answered: order, numbers, window, timeouts, cancellation.

- Calls are sent in the order in which they were made, and again in that order on every new connection until they are answered.
  Calls that free something (releases, cancellations) go before the others. Calls with the same `order` wait for each other's
  answer.
- At most `WINDOW_REQUESTS_MAX` numbered calls are unanswered, and some more that free something. The others wait here, up to
  `QUEUED_REQUESTS_MAX`. Calls that wait for other clients leave slots free for the others: see `window_quota`.
- Every call gets exactly one outcome. If a call is given up after it was sent (timeout, cancellation), a `Cancel` is sent until
  it is answered. So a call cannot take effect long after its caller has left, and no grant stays behind.
- A read waits for the earlier writes whose outcome is unknown: see `doubts`.
- A call whose answer comes only once can stay open without a caller: it is *unattended*. If many calls are open, such calls are
  *recalled*. That sends a `Cancel`, too, but the call still gets the cluster's answer, so a result that came first is not lost.

`session` decides which node to send to, and whether there is a session to send under. Pure.
"""

import heapq
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import count, islice, takewhile
from typing import Any, cast, get_args

from msgspec.structs import replace

from coord_core.client.session.doubts import Doubts
from coord_core.client.session.leader_link import READY, LastConnectError, LeaderLink
from coord_core.client.session.requests import CALL, CallId, Due, Kind, Queue, Ranges, Request
from coord_core.client.session.settings import (
    OPEN_CALLS_BEFORE_RECALL,
    QUEUED_REQUESTS_MAX,
    QUEUED_SPARE,
    WINDOW_URGENT_MAX,
    SessionConfig,
)
from coord_core.client.session.window_quota import BEHIND_MAX, WAITING_MAX, RequestWindowQuota, waits
from coord_core.errors import (
    SESSION_LOST_TEXT,
    UNANSWERED_TEXT,
    Busy,
    CoordError,
    LostError,
    OutcomeUnknown,
    Unavailable,
    Unconfirmed,
)
from coord_core.protocol.barriers import BarrierWait
from coord_core.protocol.commands import WINDOW_REQUESTS_MAX
from coord_core.protocol.elections import ElectionEnter
from coord_core.protocol.jobs import AcquireAll, Retake
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.messages import KeptAlive
from coord_core.protocol.operations import AcquireFor, Cancel
from coord_core.protocol.pending import CallsTaken
from coord_core.protocol.ranges import RequestRanges
from coord_core.protocol.read_write import ReadWriteAcquire
from coord_core.protocol.remote_calls import WorkCancel, WorkScheduled, WorkSubmit
from coord_core.protocol.results import NotGranted
from coord_core.protocol.streams import Announced, Joined, Subscribe
from coord_core.protocol.unions import FREEING, Acquiring, Announcing, Answer, Call, Operation, Patient, Result, Waiting
from coord_core.protocol.values import ValueConflict
from coord_core.types import AttachmentId, RequestNumber, SessionId

Outcome = Result | Answer | KeptAlive | CoordError

# These are sets for speed: an `isinstance` check that fails takes six times as long on a Struct as a set lookup, and much longer on
# a union.
_WAITING_TYPES, _ANNOUNCING_TYPES, _NO_TIMEOUT_TYPES = (frozenset(get_args(union)) for union in (Waiting, Announcing, Patient))
#: The operations with another timeout than `request_timeout_ms`.
_CUSTOM_TIMEOUT_TYPES = _WAITING_TYPES | _ANNOUNCING_TYPES | _NO_TIMEOUT_TYPES | {WorkSubmit}
#: The acquire operations for locks that one process cannot hold twice.
_LOCK_ACQUIRE_TYPES = frozenset({LockAcquire, ReadWriteAcquire})
#: Large responses, which contain values or lists of subscribers. The cluster stores only a limited number of bytes of them.
_LARGE_RESULT_TYPES = frozenset({ValueConflict, Joined, Announced, CallsTaken})

#: The deadlines of completed calls are purged when there are more deadlines than this number plus twice the number of open calls.
_PURGE_THRESHOLD = 1024

#: A request can acknowledge ranges of answered requests, so that the cluster can discard their responses. To save bytes, it omits
#: the ranges if its number is at most this far above the low-water mark (the number up to which all requests are answered).
_SPAN_WITHOUT_RANGES = WINDOW_REQUESTS_MAX // 2
#: The numbers of answered requests are merged into ranges when there are more than this, or when the ranges are needed.
_UNMERGED_ANSWERED_MAX = 1_024

#: When a call times out. Sorted by time, then by call.
type _Deadline = tuple[int, CallId]


class Calls:
    """The calls of one client that have no outcome yet."""

    def __init__(self, config: SessionConfig, link: LeaderLink) -> None:
        """`link`: knows why no leader is reached; errors include it."""
        self._config = config
        self._link = link
        #: Returns the id of the next call.
        self.new_id = cast(Callable[[], CallId], count(1).__next__)
        #: Outcomes for the driver to deliver, in order of completion.
        self.resolved: list[tuple[CallId, Outcome]] = []
        # The calls that have neither a result nor an error yet.
        self._open: dict[CallId, Request] = {}
        # The open calls for which no caller waits at present.
        self._unattended: dict[CallId, Request] = {}
        #: When the calls time out.
        self.deadlines = Deadlines(config.request_timeout_ms, self._open)
        # Calls with the same `order` key are sent one at a time. This maps a key to the calls that wait for the response to an
        # earlier call. A key is present while one of its calls is in flight, and its value is None or empty if no other call waits.
        self._chains: dict[Hashable, Queue | None] = {}
        #: Tracks this client's request numbers, and which responses the cluster need not keep.
        self.ledger = Ledger()
        # The calls that get a request number, in three queues: unsent urgent ones, other unsent ones, and those to resend (by
        # number).
        self._urgent = Queue()
        self._queue = Queue()
        self._to_resend: deque[Request] = deque()
        # Reads and commands without a number: to be sent, and in flight.
        self._unnumbered = Queue()
        self._unnumbered_sent: dict[CallId, Request] = {}
        self._doubts = Doubts(self.new_id)
        # The reads that wait for writes in doubt.
        self._held_reads = Queue()

    # --- submitting ---------------------------------------------------------------------------------------------------------------

    def add(self, request: Request, timeout_ms: int | None) -> None:
        """Queue a call.  Raises `Busy` if too many wait, but never for a release."""
        if len(self._open) >= QUEUED_REQUESTS_MAX and not request.urgent:
            limit = QUEUED_REQUESTS_MAX + (0 if waits(request) else QUEUED_SPARE)
            if len(self._open) >= limit:
                what = f"{len(self._open)} calls of this client are unanswered"
                raise Busy(f"{what}, the most allowed: wait for some of them", limit=limit)
        self._open[request.call] = request
        if timeout_ms is None:
            timeout_ms = self._timeout_ms(request.body)
        if timeout_ms is not None:
            self.deadlines.new[request.call] = timeout_ms
        order = request.order
        if order is not None:
            if order in self._chains:
                chain = self._chains[order] = self._chains[order] or Queue()
                chain[request.call] = request
                return
            self._chains[order] = None  # Create no queue yet: usually no other call with this key comes meanwhile.
        self._enqueue(request)

    def withdraw(self, request: Request, outcome: CoordError) -> None:
        """End a call with `outcome`, and cancel it on the cluster, so that no effect of it stays."""
        if not request.done and not request.withdrawn:
            self._withdraw_request(request, outcome)

    def cancel(self, call: CallId) -> None:
        """Withdraw a call; a lock that it may have been granted is released. Does nothing if the call has its outcome already."""
        request = self._open.get(call)
        if request is not None:
            self._give_up_request(request, "cancelled")

    def doubt(self, call: CallId) -> None:
        """Let later reads wait for a write that goes on without its caller.  They don't wait for other clients."""
        request = self._open.get(call)
        if request is None:
            return
        operation = request.body.operation if type(request.body) is Call else request.body
        if not _waits_for_others(operation):
            self._doubts.writes[call] = request

    def set_attended(self, call: CallId, *, is_attended: bool) -> None:
        """Record whether a caller waits for a call."""
        if is_attended:
            self._unattended.pop(call, None)
        elif call in self._open:
            self._unattended[call] = self._open[call]

    def recall(self, call: CallId) -> None:
        """End the wait of a call. Its outcome is `NotGranted`, or the answer that the cluster has given before."""
        request = self._open.get(call)
        if request is None:
            return
        self._unattended.pop(call, None)
        if request.sends:
            request.is_recalled = True
            self._send_without_caller(Cancel(request.number))
        else:
            self._remove_from_queue(request)
            self._complete_request(request, NotGranted("cancelled"))
            self._start_next_in_order(request)

    def locks_waited_for(self) -> Iterator[tuple[str, Hashable | None]]:
        """Yield the path and the caller of each call that waits for a lock."""
        for request in self._open.values():
            if type(request.body) in _LOCK_ACQUIRE_TYPES:
                yield request.body.path, request.caller  # type: ignore[union-attr]

    def paths_requested(self) -> Iterator[str]:
        """Yield the path of each call that asks for a lock or enters an election."""
        for request in self._open.values():
            if isinstance(request.body, LockAcquire | AcquireFor | ElectionEnter):
                yield request.body.path
            elif isinstance(request.body, AcquireAll | Retake):
                yield from request.body.held_paths

    # --- sending ------------------------------------------------------------------------------------------------------------------

    def wants_session(self) -> bool:
        return bool(self._queue or self._urgent or self._to_resend)

    def wants_link(self) -> bool:
        return bool(self._open or self.ledger.unanswered or self._urgent)

    def next_due(self, session: SessionId | None, attachment: AttachmentId | None, *, paused: bool) -> list[Due]:
        """Return the calls to send now: the caller sends them at once and in this order.

        Numbered calls need a session. `paused`: only those that free something are sent.
        """
        if self._unattended and len(self._open) > OPEN_CALLS_BEFORE_RECALL:
            for call in list(self._unattended):
                self.recall(call)
        due: list[Due] = []
        if session is not None and attachment is not None:
            numbered: list[Request] = []
            if self._to_resend and not paused:
                numbered = [request for request in self._to_resend if not request.withdrawn]
                for request in numbered:
                    # A response to this resent request may belong to an earlier copy, so it does not prove that the cluster has
                    # received the acknowledgements in this copy.
                    request.reported = ()
                self._to_resend.clear()
            if self._urgent:
                self.ledger.enter(self._urgent, numbered, WINDOW_URGENT_MAX)
            if (self._queue or self.ledger.quota is not None) and not paused:
                queue = self._queue
                if self.ledger.quota is not None or len(queue) + len(self.ledger.unanswered) > BEHIND_MAX:
                    queue = self._sendable_calls()
                self.ledger.enter(queue, numbered, WINDOW_REQUESTS_MAX)
            if numbered:
                due = self.ledger.commands(numbered, session, attachment)
        if self._unnumbered or self._held_reads:
            self._hold_reads()
        while self._unnumbered and not paused and len(self._unnumbered_sent) < WINDOW_REQUESTS_MAX:
            call, request = self._unnumbered.popitem(last=False)
            self._unnumbered_sent[call] = request
            due.append((request, request.body))
        return due

    # --- outcomes ----------------------------------------------------------------------------------------------------------------

    def answered(self, request: Request, outcome: Outcome) -> None:
        """Handle the cluster's final response to a request."""
        if request.kind is not CALL:
            self._unnumbered_sent.pop(request.call, None)
            if request.kind is Kind.FENCE:
                self._doubts.fence_answered(request)
                return
        elif request.withdrawn:
            return  # Keep the request open until its Cancel is answered: the cluster must not forget the request before that.
        else:
            ledger = self.ledger
            ledger.settle(request)
            if type(outcome) in _LARGE_RESULT_TYPES:
                ledger.withholds_values = True
            if request.reported and not isinstance(outcome, CoordError):
                ledger.arrived(request)
            if request.target is not None:
                self._on_withdrawal_confirmed(request.target)
                return
        if not request.done:
            self._complete_request(request, outcome)
        elif type(outcome) is WorkScheduled:
            self._cancel_scheduled(request, outcome)
        if self._doubts.writes:
            self._doubts.writes.pop(request.call, None)
        if request.order is not None:
            self._start_next_in_order(request)

    def refused(self, request: Request) -> None:
        """Requeue a request for which the cluster was too busy, after the requests before it."""
        if request.kind is not Kind.CALL:
            if self._unnumbered_sent.pop(request.call, None) is not None and not request.done:
                self._unnumbered[request.call] = request
                self._unnumbered.move_to_end(request.call, last=False)
        elif not request.withdrawn:
            self._to_resend.append(request)
            if len(self._to_resend) > 1 and self._to_resend[-2].number > request.number:
                self._to_resend = deque(sorted(self._to_resend, key=_request_number))

    def requeue_after_window_full(self, request: Request) -> None:
        """Requeue a request that the cluster's full window rejected: later releases came first, and are not acknowledged yet.

        It was not applied, but its number is used up. So send it again under another one, after those before it.
        """
        if request.withdrawn:
            return
        self.ledger.settle(request)
        if request.is_recalled and not request.done:  # its Cancel would miss the new number
            self._complete_request(request, NotGranted("cancelled"))
            self._start_next_in_order(request)
            return
        request.number, request.sends = RequestNumber(0), 0
        queue = self._urgent if request.urgent else self._queue
        if self.ledger.quota is not None:
            queue = self.ledger.quota.queue_of(request) or queue
        before = list(takewhile(lambda call: call < request.call, queue))
        queue[request.call] = request
        for call in (request.call, *reversed(before)):
            queue.move_to_end(call, last=False)

    def number_from(self, number_last: int) -> None:
        """Start with a higher request number: another process has used the attachment before. No call was sent yet."""
        assert not self.ledger.unanswered, "calls are sent once the attachment is known"
        self.ledger = Ledger(number_last)

    def connection_lost(self) -> None:
        """Requeue all requests in flight, because they will not be answered any more."""
        self._to_resend = deque(request for request in self.ledger.unanswered.values() if not request.withdrawn)
        self._unnumbered = Queue([*self._unnumbered_sent.items(), *self._unnumbered.items()])
        self._unnumbered_sent.clear()

    def expire(self, now_ms: int) -> None:
        """End the calls whose timeout has passed."""
        while (request := self.deadlines.pop_due(now_ms)) is not None:
            self._give_up_request(request, "timeout")

    def fail_unsent(self, error: CoordError) -> None:
        """All nodes refuse this client: fail the calls that were never sent, with the reason."""
        for call in list(self._open):
            self.fail_if_unsent(call, type(error)(error.message, **error.details))

    def fail_if_unsent(self, call: CallId, error: CoordError) -> None:
        request = self._open.get(call)
        if request is not None and not request.sends:
            self._remove_from_queue(request)
            self._complete_request(request, error)
            self._start_next_in_order(request)

    def end_waiting(self, error: LostError, *, withdraw: bool) -> None:
        """Fail the calls that wait for other clients, because the session will be closed.  `withdraw`: leave the queues now."""
        for request in list(self._open.values()):
            if not _waits_for_others(request.body):
                continue
            if withdraw and request.sends and request.kind is CALL:
                self._withdraw_request(request, _error_after_session_loss(request, error))
            else:
                if self.ledger.quota is not None:
                    self.ledger.quota.remove(request)
                self._complete_request(request, _error_after_session_loss(request, error))
        self._queue = Queue((call, request) for call, request in self._queue.items() if not request.done)

    def session_lost(
        self, session: SessionId | None, attachment: AttachmentId | None, error: LostError, *, reads_too: bool, resumes: bool
    ) -> None:
        """The session is lost. Calls that were sent have an unknown outcome, others fail with `error`; reads continue.

        `resumes`: calls that wait for a lock or for permits are sent again in the next session. What they may have been granted
        has ended with the lost one.
        """
        for request in list(self._open.values()):
            if resumes and can_resume(request):
                request.number, request.sends, request.reported, request.is_resumed = RequestNumber(0), 0, (), True
            elif request.kind is not Kind.ASK or reads_too:
                self._complete_in_doubt(request, _error_after_session_loss(request, error))
        self._doubts.session_lost(session, attachment, self.ledger.number_last)
        self.ledger = Ledger()
        self._chains.clear()
        self._to_resend.clear()
        for queue in (self._urgent, self._queue, self._held_reads):
            queue.clear()
        self._unnumbered = Queue((call, request) for call, request in self._unnumbered.items() if request.kind is Kind.FENCE)
        self._unnumbered_sent = {call: request for call, request in self._unnumbered_sent.items() if not request.done}
        for request in self._open.values():
            request.order = None
            if request.call not in self._unnumbered_sent:
                self._enqueue(request)

    def shorten_resumed_waits(self, now_ms: int) -> None:
        """A session was opened: let the calls of the last one wait only for the rest of their time."""
        for deadline_ms, request in self.deadlines.of_open_calls():
            if request.is_resumed:
                body: Any = request.body
                left_ms = deadline_ms - self._config.acquire_grace_ms - now_ms
                request.body = replace(body, wait_ms=max(1, min(body.wait_ms, left_ms)))

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _enqueue(self, request: Request) -> None:
        if request.kind is not CALL:
            self._unnumbered[request.call] = request
        elif type(request.body) in FREEING:
            self._urgent[request.call] = request
        else:
            self._queue[request.call] = request

    def _hold_reads(self) -> None:
        """Keep back the reads that must wait for a write in doubt, and queue those that need not wait any more."""
        earliest = self._doubts.earliest()
        if earliest is None and not self._held_reads:
            return
        requests = [*self._held_reads.values(), *self._unnumbered.values()]
        self._held_reads, self._unnumbered = Queue(), Queue()
        for request in requests:
            queue = self._held_reads if _waits_for_write(request, earliest) else self._unnumbered
            queue[request.call] = request
        for fence in self._doubts.due_fences(is_read_waiting=bool(self._held_reads)):
            self._enqueue(fence)

    def _sendable_calls(self) -> Queue:
        """Return the calls that may be sent now, although many are unanswered."""
        ledger = self.ledger
        quota = ledger.quota = ledger.quota or RequestWindowQuota(ledger.unanswered, self.deadlines)
        chosen = quota.choose(self._queue)
        if not quota.held and len(ledger.unanswered) + len(chosen) < BEHIND_MAX // 2:
            ledger.quota = None
        return chosen

    def _timeout_ms(self, body: Any) -> int | None:
        """Return the timeout of a call whose caller has given none; None: it waits without limit."""
        kind = type(body)
        if kind not in _CUSTOM_TIMEOUT_TYPES:
            return self._config.request_timeout_ms
        if kind in _WAITING_TYPES:
            if body.wait_ms is None:
                return None
            # An acquire can time out soon after its wait ends, because the client simply releases a grant that arrives late.
            # Passing a barrier cannot be undone, so a barrier wait gets more time, in which a new leader can answer.
            grace_ms = self._config.request_timeout_ms if kind is BarrierWait else self._config.acquire_grace_ms
            return int(body.wait_ms + grace_ms)
        if kind in _NO_TIMEOUT_TYPES or (kind is WorkSubmit and body.delay_ms is None):
            return None
        return self._config.request_timeout_ms + (body.announce_ms if kind in _ANNOUNCING_TYPES else 0)

    def _complete_request(self, request: Request, outcome: Outcome) -> None:
        request.done = True
        del self._open[request.call]
        if self._unattended:
            self._unattended.pop(request.call, None)
        if self._doubts.writes:
            self._doubts.writes.pop(request.call, None)
        self.resolved.append((request.call, outcome))

    def _complete_in_doubt(self, request: Request, outcome: Outcome) -> None:
        """End a call that the cluster has not answered.  If it may still have an effect that stays, later reads wait for it."""
        self._complete_request(request, outcome)
        if not isinstance(outcome, OutcomeUnknown) and type(request.body) is not RateAcquire:
            return
        if request.kind is CALL:
            self._doubts.writes[request.call] = request
        else:
            self._doubts.command_given_up(request)

    def _give_up_request(self, request: Request, reason: str) -> None:
        """End a call that was cancelled or has timed out."""
        if request.urgent:
            # A release is never withdrawn: the client keeps sending it until it reaches the cluster.
            what = "the release was not confirmed in time; the client keeps sending it"
            self._complete_in_doubt(request, OutcomeUnknown(_last_refusal(request, self._link).explain(what)))
        elif not request.sends:
            self._remove_from_queue(request)
            self._complete_request(request, self._outcome_if_never_sent(request, reason))
            self._start_next_in_order(request)
        elif type(request.body) is WorkSubmit and request.body.delay_ms is not None:
            # A `Cancel` does not end a remote call that is scheduled already: see `_cancel_scheduled`.
            self._complete_in_doubt(request, _outcome_if_unanswered(request, reason, self._link))
        elif request.kind is Kind.CALL:
            self._withdraw_request(request, _outcome_if_unanswered(request, reason, self._link))
        else:
            self._unnumbered_sent.pop(request.call, None)
            self._complete_in_doubt(request, _outcome_if_unanswered(request, reason, self._link))
            self._start_next_in_order(request)
            request.order = None  # A late response must not start another call with the same `order` key.

    def _outcome_if_never_sent(self, request: Request, reason: str) -> Outcome:
        last_error, quota = self._link.last_error, self.ledger.quota
        is_window_limited = quota is not None and request.kind is CALL and self._link.phase is READY
        # Report the lock as held only if another call of this client is already waiting for it. Otherwise the lock may be free.
        is_behind = is_window_limited and quota is not None and quota.is_behind(request)
        if isinstance(request.body, Waiting) and (is_behind or request.is_resumed or reason == "cancelled"):
            return NotGranted(reason)
        if self._link.phase is READY and _waits_for_write(request, self._doubts.earliest()):
            return Unavailable("it is not known yet whether an earlier write of this client was applied; read again", reason=reason)
        if is_window_limited:
            limit, what = WINDOW_REQUESTS_MAX, "are unanswered"
            if is_behind or (waits(request) and len(self.ledger.unanswered) < WINDOW_REQUESTS_MAX):
                limit, what = BEHIND_MAX if is_behind else WAITING_MAX, "wait for other clients"
            message = f"{limit} calls of this client {what}, the most that are sent at a time; nothing was applied"
            return Unavailable(message, reason=reason, limit=limit)
        return Unavailable(
            last_error.explain("no leader was reached in time; nothing was applied"), reason=reason, **last_error.details
        )

    def _withdraw_request(self, request: Request, outcome: Outcome) -> None:
        request.withdrawn = True
        self._send_without_caller(Cancel(request.number), target=request)
        self._complete_in_doubt(request, outcome)

    def _cancel_scheduled(self, request: Request, scheduled: WorkScheduled) -> None:
        """Cancel a remote call. Its caller was cancelled before it got the call's number."""
        self._send_without_caller(WorkCancel(request.body.path, scheduled.work))  # type: ignore[union-attr]

    def _send_without_caller(self, operation: Cancel | WorkCancel, target: Request | None = None) -> None:
        """Send a cancellation before other calls, until it is answered. `target`: see `Request`."""
        request = Request(self.new_id(), Kind.CALL, operation, done=True, target=target)
        self._urgent[request.call] = request

    def _on_withdrawal_confirmed(self, target: Request) -> None:
        self.ledger.settle(target)
        self._doubts.writes.pop(target.call, None)
        self._start_next_in_order(target)

    def _start_next_in_order(self, request: Request) -> None:
        chain = self._chains.pop(request.order, None)
        if chain:
            self._chains[request.order] = chain
            self._enqueue(chain.popitem(last=False)[1])

    def _remove_from_queue(self, request: Request) -> None:
        """Remove a call that was never sent from its queue."""
        chain = self._chains.get(request.order) if request.order is not None else None
        if chain is not None and chain.pop(request.call, None) is not None:
            request.order = None  # This call was not in flight, so the next call with its `order` key must not start now.
        elif self.ledger.quota is None or not self.ledger.quota.remove(request):
            for queue in (self._queue, self._unnumbered, self._urgent, self._held_reads):
                queue.pop(request.call, None)


def can_resume(request: Request) -> bool:
    """Return whether a call waits, and can be repeated.  A barrier may have counted the first call, and let the others pass."""
    body: Any = request.body
    return type(body) in _WAITING_TYPES and type(body) is not BarrierWait and body.wait_ms != 0


def _waits_for_others(body: Any) -> bool:
    kind = type(body)
    return kind in _WAITING_TYPES or kind in _NO_TIMEOUT_TYPES or (kind is WorkSubmit and body.delay_ms is None)


def _waits_for_write(request: Request, earliest: CallId | None) -> bool:
    """Return whether a request is a read that must wait.  `earliest`: the first write in doubt."""
    if earliest is None or request.kind is not Kind.ASK or request.overtakes:
        return False
    return earliest < request.call and not request.sends


def _request_number(request: Request) -> int:
    return request.number


def _last_refusal(request: Request, link: LeaderLink) -> LastConnectError:
    """Return why a request that was sent has no answer.  An error from before the present connection does not explain that."""
    refusal = "" if link.phase is READY else link.refusal
    return LastConnectError(refusal or request.last_error)


def _outcome_if_unanswered(request: Request, reason: str, link: LeaderLink) -> Outcome:
    body = request.body
    # The caller of a try would take `NotGranted` for a busy lock, and skip work that nobody does.
    is_try = isinstance(body, Acquiring) and body.wait_ms == 0 and reason == "timeout"
    # A barrier wait cannot be reported as not granted: it may have passed the barrier, which cannot be undone.
    if isinstance(body, Waiting) and not isinstance(body, BarrierWait) and not is_try:
        return NotGranted(reason)
    known = link.last_error if link.last_error.by_cluster else _last_refusal(request, link)
    if is_try:  # it may hold the lock until its withdrawal arrives
        return Unconfirmed(known.explain("the cluster did not answer in time, so the request is withdrawn"), reason=reason)
    if request.kind is Kind.ASK:
        return Unavailable(known.explain("the cluster did not answer in time"), reason=reason)
    return OutcomeUnknown(known.explain(UNANSWERED_TEXT), reason=reason)


def _error_after_session_loss(request: Request, error: LostError) -> CoordError:
    # The outcome of a `Subscribe` is never unknown, because a subscription ends with its session.
    if request.kind is Kind.ASK or not (request.sends or request.is_resumed) or type(request.body) is Subscribe:
        return type(error)(error.message, **error.details)
    return OutcomeUnknown(
        f"{SESSION_LOST_TEXT} ({error.message})",
        lost=error.code,
        **{key: value for key, value in error.details.items() if key == "by"},
    )


class Ledger:
    """The request numbers, the window and the acknowledgements of one attachment.

    Exactly-once execution (dissertation, section 6.3) needs this: a request gets its number when it is first sent and keeps it, and
    it counts as answered only when nothing of it can happen any more.

    The cluster stores every answer until the client confirms that it has it. Each command confirms all answered requests up to the
    low-water mark, and above it only the *unreported* ones: those that no answered command has reported yet. Without this, a client
    with a thousand waiting calls would repeat a thousand ranges in every command. A report has arrived when the machine has applied
    the command that contained it. The client knows that only if it sent the command once and got a result:

    - A refusal may come from a node that never proposed the command, or from the machine before it read the ranges.
    - The answer to a command that was sent several times may belong to a copy that reported less.
    - A cancelled command may never have arrived.
    """

    __slots__ = ("_answered", "_ranges", "_unreported", "number_last", "quota", "unanswered", "withholds_values")

    def __init__(self, number_last: int = 0) -> None:
        #: The last request number. It starts above the numbers that an earlier process used under the same attachment id.
        self.number_last = number_last
        # The numbers of answered requests that the cluster may still remember, because it has not confirmed that it got the
        # client's acknowledgement of them.
        self._unreported = RequestRanges(number_last)
        # The latest answered requests. `_merge_answered_into_ranges` adds them to `_unreported` in batches, which is cheaper.
        self._answered: list[int] = []
        # The unreported ranges as they are sent; None: they have changed. Commands that are sent together share them.
        self._ranges: Ranges | None = None
        #: Whether the cluster may still store a response that contains a value. It has little space for such responses, so the
        #: client acknowledges them at once.
        self.withholds_values = False
        #: By number, rising: requests that were sent and are not answered.
        self.unanswered: dict[int, Request] = {}
        #: Decides which calls are sent when many are unanswered. None: the request window has space for all.
        self.quota: RequestWindowQuota | None = None

    def enter(self, queue: Queue, entered: list[Request], window: int) -> None:
        """Move requests from `queue` to `entered` while fewer than `window` are unanswered, and give them their numbers."""
        unanswered = self.unanswered
        first = list(islice(queue.values(), max(0, window - len(unanswered))))
        for number, request in enumerate(first, self.number_last + 1):
            del queue[request.call]
            request.number = number  # type: ignore[assignment]
            unanswered[number] = request
        self.number_last += len(first)
        entered += first

    def settle(self, request: Request) -> None:
        """Count the request as answered."""
        if self.unanswered.pop(request.number, None) is not None:
            self._answered.append(request.number)
            if self.quota is not None:
                self.quota.settled(request)

    def arrived(self, request: Request) -> None:
        """Record that the request has a result, so the cluster knows the ranges that it reported."""
        for start, end in request.reported:
            self._unreported.remove_range(start, end)
        self._ranges = None

    def commands(self, requests: Iterable[Request], session: SessionId, attachment: AttachmentId) -> list[Due]:
        """Return the commands to send now for some unanswered requests.  Each also reports which responses have arrived."""
        # Up to this number, all requests are answered.
        low_water: RequestNumber = next(iter(self.unanswered)) - 1  # type: ignore[assignment]
        if len(self._answered) > _UNMERGED_ANSWERED_MAX:
            self._merge_answered_into_ranges(low_water)
        reports = self.withholds_values or self.number_last - low_water > _SPAN_WITHOUT_RANGES
        due: list[Due] = []
        for request in requests:
            ranges = self._answered_ranges_above(low_water, request) if reports else ()
            operation: Operation = request.body  # type: ignore[assignment]
            due.append((request, Call(session, attachment, request.number, low_water, ranges, operation)))
        return due

    def _answered_ranges_above(self, low_water: int, request: Request) -> Ranges:
        """Return the answered requests above the low-water mark, to send along with a request.

        Without them the cluster remembers at most `_SPAN_WITHOUT_RANGES` small answers for longer than it must.
        """
        if request.number - low_water <= _SPAN_WITHOUT_RANGES and not self.withholds_values:
            return ()
        ranges = self._unreported_ranges_above(low_water)
        self.withholds_values = bool(ranges)
        if not request.sends:
            request.reported = ranges
        return ranges

    def _unreported_ranges_above(self, low_water: int) -> Ranges:
        if self._answered:
            self._merge_answered_into_ranges(low_water)
        if self._ranges is None:
            self._unreported.raise_low_water(low_water)
            self._ranges = self._unreported.ranges
        return self._ranges

    def _merge_answered_into_ranges(self, low_water: int) -> None:
        """Move `_answered` to `_unreported`. Mostly, the low-water mark has passed all of them."""
        unreported = self._unreported
        unreported.raise_low_water(low_water)  # This drops the ranges below the low-water mark.
        for number in self._answered:
            if number > low_water:
                unreported.add(number)
        self._answered.clear()
        self._ranges = None


class Deadlines:
    """When the calls time out.

    A timeout runs from the end of the turn in which the call was made. Almost all calls have the same timeout, so those of one turn
    share a deadline, and these deadlines rise. The calls with other timeouts are in a heap. Most calls are answered long before.
    Their ids are dropped when they come first, or when there are many of them. Only ids are kept, so an answer frees its request.
    """

    __slots__ = ("_count", "_now_ms", "_open", "_others", "_usual", "_usual_ms", "new")

    def __init__(self, usual_ms: int, open_calls: dict[CallId, Request]) -> None:
        """`usual_ms`: the timeout of most calls. `open_calls`: those that are not done."""
        self._open = open_calls
        self._usual_ms = usual_ms
        #: The calls made in the current loop iteration, with their timeouts in milliseconds.
        self.new: dict[CallId, int] = {}
        # The calls of earlier loop iterations that have the usual timeout. There is one entry per iteration, with the shared
        # deadline and the calls in reverse order.
        self._usual: deque[tuple[int, list[CallId]]] = deque()
        self._others: list[_Deadline] = []
        # Number of entries, including completed calls that were not purged yet.
        self._count = 0
        # When the last loop iteration with a new call ended.
        self._now_ms = 0

    def start(self, now_ms: int) -> None:
        """End the turn: the timeouts of its calls run from now."""
        self._now_ms = now_ms
        usual = []
        for call, timeout_ms in self.new.items():
            if timeout_ms == self._usual_ms:
                usual.append(call)
            else:
                heapq.heappush(self._others, (now_ms + timeout_ms, call))
        if usual:
            usual.reverse()
            self._usual.append((now_ms + self._usual_ms, usual))
        self._count += len(self.new)
        self.new.clear()
        if self._count > _PURGE_THRESHOLD + 2 * len(self._open):
            self._purge_completed_calls()

    def shorten(self, request: Request, timeout_ms: int) -> None:
        """Let a call of this turn time out after `timeout_ms`, which is less than it had."""
        heapq.heappush(self._others, (self._now_ms + timeout_ms, request.call))

    def of_open_calls(self) -> list[tuple[int, Request]]:
        """Return the calls of earlier turns that have a timeout, each with its deadline."""
        usual = [(deadline_ms, call) for deadline_ms, calls in self._usual for call in calls]
        return [(deadline_ms, self._open[call]) for deadline_ms, call in usual + self._others if call in self._open]

    def pop_due(self, now_ms: int) -> Request | None:
        """Remove and return the first call whose time has come. None: there is none."""
        first = self.first()
        if first is None or first[0] > now_ms:
            return None
        if self._others and self._others[0] is first:
            heapq.heappop(self._others)
        else:
            self._usual[0][1].pop()
        return self._open[first[1]]

    def first(self) -> _Deadline | None:
        """Return the next call to time out."""
        usual, others, open_calls = self._usual, self._others, self._open
        while usual and open_calls.keys().isdisjoint(reversed(usual[0][1])):
            usual.popleft()
        while others and others[0][1] not in open_calls:
            heapq.heappop(others)
        if not usual:
            return others[0] if others else None
        deadline_ms, calls = usual[0]
        while calls[-1] not in open_calls:
            calls.pop()
        first = deadline_ms, calls[-1]
        return min(first, others[0]) if others else first

    def _purge_completed_calls(self) -> None:
        turns = ((deadline_ms, list(filter(self._open.__contains__, calls))) for deadline_ms, calls in self._usual)
        self._usual = deque(turn for turn in turns if turn[1])
        self._others = [entry for entry in self._others if entry[1] in self._open]
        heapq.heapify(self._others)
        self._count = len(self._others) + sum(len(calls) for _, calls in self._usual)
