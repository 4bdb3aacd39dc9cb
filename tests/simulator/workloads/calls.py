"""Members of a group that call each other.

Checks that a call starts at most once, and never if it was reported to the caller as not started.  Each caller also receives calls.
Every call has a unique name, by which its outcome is recorded.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from coord_core.client.session.session import CallId, Outcome, SessionState
from coord_core.client.session.subscriptions import Delivery, StateDelivered, SubscriptionEnded
from coord_core.errors import CoordError, NotFound
from coord_core.protocol.base import Owner
from coord_core.protocol.groups import GroupJoin, GroupLeave
from coord_core.protocol.remote_calls import (
    WorkAwait,
    WorkBegin,
    WorkCancel,
    WorkDone,
    WorkDue,
    WorkFinish,
    WorkScheduled,
    WorkState,
    WorkSubmit,
)
from coord_core.protocol.results import Done
from coord_core.protocol.streams import Joined, Subscribe, Subscribed
from coord_core.types import MemberId, WorkId
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.locks import Habits, SharedRecords

CALL_GROUP = "/calls/a"
#: Maximum number of open calls of one caller.
_PENDING_MAX = 3


@dataclass
class CallOutcomes:
    """The outcomes of all calls."""

    #: The members that have joined the group and receive calls.
    members: list[MemberId] = field(default_factory=list)
    #: The members that have started each call, by its name.
    begun: dict[str, list[MemberId]] = field(default_factory=dict)
    #: The names of the remote calls that were submitted with retries, and may therefore run twice.
    retried: set[str] = field(default_factory=set)
    #: Calls that were reported to their callers as definitely not run.
    denied: set[str] = field(default_factory=set)
    #: Numbers of calls that were "done", "scheduled", "denied" and "unknown".
    seen: dict[str, int] = field(default_factory=dict)

    def count(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    def begins(self, name: str, member: MemberId) -> None:
        if name in self.denied:
            raise Violation(f"{name} is begun by {member}, and somebody was told that it never would be")
        if name in self.begun and name not in self.retried:
            raise Violation(f"{name} is begun by {member}, and was by {self.begun[name]}")
        self.begun.setdefault(name, []).append(member)

    def deny(self, name: str) -> None:
        if name in self.begun and name not in self.retried:
            raise Violation(f"{name} was begun by {self.begun[name]}, and its caller is told that it was not")
        if name not in self.retried:
            self.denied.add(name)
        self.count("denied")


type Works = tuple[WorkDue, ...]


class CallWorker:
    """One thread of a process."""

    def __init__(
        self, process: ClientProcess, shared_records: SharedRecords, calls: CallOutcomes, habits: Habits, rng: random.Random
    ) -> None:
        self._process = process
        self._shared_records = shared_records
        self._calls = calls
        self._habits = habits
        self._rng = rng
        self._member: MemberId | None = None
        self._seen_work: set[WorkId] = set()
        self._pending: dict[str, CallId] = {}

    @property
    def doing(self) -> str:
        """A description of what this thread waits for; empty if it does not wait."""
        return f"calls {', '.join(self._pending)}" if self._pending else ""

    def start(self) -> None:
        self._run_after_pause(self._join)
        self._run_after_pause(self._start_action)

    def finish_work(self) -> None:
        """Cancel all calls, and receive no more."""
        for call in list(self._pending.values()):
            self._process.later(MILLISECOND, self._cancel, call)
        if self._member is not None:
            self._process.later(MILLISECOND, self._leave)

    def _run_after_pause(self, action: Callable[[], None]) -> None:
        self._process.later(self._rng.randint(MILLISECOND, self._habits.think_us_max), action)

    def _has_ended(self) -> bool:
        return self._shared_records.is_finishing or self._process.session.state is SessionState.CLOSED

    # --- the member --------------------------------------------------------------------------------------------------------------

    def _join(self) -> None:
        if self._has_ended():
            return
        try:
            self._process.call(GroupJoin(CALL_GROUP, b"", Owner("simulated", 1), 0, False, True), self._on_joined)
        except CoordError:
            return

    def _on_joined(self, outcome: Outcome) -> None:
        if not isinstance(outcome, Joined):
            self._run_after_pause(self._join)
            return
        self._member = member = outcome.member
        self._seen_work = set()
        if self._shared_records.is_finishing:
            self._process.later(MILLISECOND, self._leave)
            return
        self._calls.members.append(member)
        self._process.later(MILLISECOND, self._subscribe, member)

    def _subscribe(self, member: MemberId) -> None:
        if member == self._member:
            try:
                self._process.call(
                    Subscribe("work", f"{CALL_GROUP}@{member}"), lambda outcome: self._on_subscribed(member, outcome)
                )
            except CoordError:
                self._rejoin(member)

    def _on_subscribed(self, member: MemberId, outcome: Outcome) -> None:
        if isinstance(outcome, Subscribed) and member == self._member:
            self._process.follow(outcome.subscription, 0, lambda delivery: self._on_delivery(member, outcome, delivery))  # type: ignore[arg-type]
        elif member == self._member:
            self._process.later(50 * MILLISECOND, self._subscribe, member)

    def _on_delivery(self, member: MemberId, subscribed: Subscribed, delivery: Delivery) -> None:
        if isinstance(delivery, SubscriptionEnded):
            self._rejoin(member)
            return
        if member != self._member:
            return
        if isinstance(delivery, StateDelivered):
            assert isinstance(delivery.state, WorkState)
            due: Works = delivery.state.due
        else:
            due = tuple(change for change in delivery.changes if isinstance(change, WorkDue))
        for work in due:
            if work.work not in self._seen_work:
                self._seen_work.add(work.work)
                self._process.later(self._rng.randint(1, 300) * MILLISECOND, self._start_call, member, work)
        self._process.session.acknowledge(subscribed.subscription, delivery.revision)

    def _rejoin(self, member: MemberId) -> None:
        if self._member == member:
            self._member = None
            self._run_after_pause(self._join)

    def _leave(self) -> None:
        member, self._member = self._member, None
        if member is not None and self._process.session.state is not SessionState.CLOSED:
            try:
                self._process.call(GroupLeave(CALL_GROUP, member), _ignore_outcome)
            except CoordError:
                return

    def _start_call(self, member: MemberId, due: WorkDue) -> None:
        if member != self._member:
            return

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, Done):
                self._calls.begins(due.name, member)
                self._process.later(self._rng.randint(1, 600) * MILLISECOND, self._finish_call, member, due)

        try:
            self._process.call(WorkBegin(CALL_GROUP, member, due.work), then)
        except CoordError:
            return

    def _finish_call(self, member: MemberId, due: WorkDue) -> None:
        try:
            self._process.call(WorkFinish(CALL_GROUP, member, due.work, msgspec.msgpack.encode(due.name)), _ignore_outcome)
        except CoordError:
            return

    # --- the caller --------------------------------------------------------------------------------------------------------------

    def _start_action(self) -> None:
        if self._has_ended():
            return
        if self._calls.members and len(self._pending) < _PENDING_MAX:
            self._submit_call(self._rng.choice(self._calls.members[-6:]))
        self._run_after_pause(self._start_action)

    def _submit_call(self, member: MemberId) -> None:
        name, retry = self._shared_records.name(self._process), self._rng.random() < 0.3
        if retry:
            self._calls.retried.add(name)
        delay_ms = self._rng.choice((None, None, 0, 700))
        try:
            call = self._process.call(
                WorkSubmit(CALL_GROUP, member, name, b"", delay_ms, retry), lambda told: self._on_call_outcome(name, told)
            )
        except CoordError:
            return
        self._pending[name] = call
        if self._rng.random() < self._habits.cancels:
            self._process.later(self._rng.randint(1, 800) * MILLISECOND, self._cancel, call)

    def _cancel(self, call: CallId) -> None:
        self._process.session.cancel(call, self._process.now_ms())

    def _on_call_outcome(self, name: str, outcome: Outcome) -> None:
        self._pending.pop(name, None)
        match outcome:
            case WorkDone(result=result):
                if msgspec.msgpack.decode(result) != name or name not in self._calls.begun:
                    raise Violation(f"{name} is said to be done: {outcome}; it was begun by {self._calls.begun.get(name)}")
                self._calls.count("done")
            case WorkScheduled(work=work):
                self._calls.count("scheduled")
                self._process.later(self._rng.randint(1, 900) * MILLISECOND, self._await_or_cancel, name, work)
            case NotFound():
                self._calls.deny(name)
            case CoordError():
                self._calls.count("unknown")
            case _:
                raise Violation(f"{self._process.name}: {name} came back as {outcome}")

    def _await_or_cancel(self, name: str, work: WorkId) -> None:
        try:
            if self._rng.random() < 0.3:
                self._process.call(WorkCancel(CALL_GROUP, work), lambda told: self._on_cancelled(name, told))
            elif not self._shared_records.is_finishing:
                self._pending[name] = self._process.call(
                    WorkAwait(CALL_GROUP, work), lambda told: self._on_wait_outcome(name, told)
                )
        except CoordError:
            self._pending.pop(name, None)

    def _on_cancelled(self, name: str, outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            self._calls.retried.discard(name)
            if name not in self._calls.begun:
                self._calls.deny(name)

    def _on_wait_outcome(self, name: str, outcome: Outcome) -> None:
        """`NotFound` does not show whether the call ran: the result may have been removed with a session or with the group."""
        self._pending.pop(name, None)
        if isinstance(outcome, WorkDone):
            self._on_call_outcome(name, outcome)


def _ignore_outcome(outcome: Outcome) -> None:
    """Ignore the outcome."""
