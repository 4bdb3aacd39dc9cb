"""Clients that watch resources, take part in elections, and are members of groups.

Each process has some of these workers.  A worker does one of these things at a time, with a `Feed` of its changes.
"""

import random
from collections.abc import Callable

from coord_core.client.session.session import CallId, Outcome, SessionState
from coord_core.client.session.subscriptions import StateDelivered
from coord_core.errors import CoordError
from coord_core.machine.base.streams import StreamName
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import (
    LEAVING,
    Candidate,
    ElectionEnter,
    ElectionResign,
    ElectionState,
    ElectionTransfer,
    Entered,
    LeaderElected,
)
from coord_core.protocol.groups import GroupJoin, GroupLeave, GroupRemove, GroupUpdate
from coord_core.protocol.results import Done
from coord_core.protocol.streams import Joined, Subscribe, Subscribed, Unsubscribe, Updated
from coord_core.protocol.unions import Operation
from coord_core.types import CandidateId, Epoch, SessionId, SubscriptionId
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.client import ClientProcess
from tests.simulator.feed import Feed, Item
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.locks import ELECTIONS, GROUPS, VALUES, Habits, SharedRecords

#: Kinds and paths to watch.  One that is listed twice is watched twice as often.
WATCHED = (("group", GROUPS), ("group", GROUPS), ("election", ELECTIONS), ("value", VALUES), ("value", VALUES))


class StreamWorker:
    """One thread of a process.  It does one activity (*part*) after the other: a watch, a candidacy, or a membership."""

    def __init__(self, process: ClientProcess, shared_records: SharedRecords, habits: Habits, rng: random.Random) -> None:
        self._process = process
        self._shared_records = shared_records
        self._habits = habits
        self._rng = rng
        #: A description of what this thread waits for, or of its current role; empty if the thread is idle or only watches.
        self.doing = ""
        self._feed: Feed | None = None
        # Ends the current activity; None: there is none, or it is ending.
        self._end_now: Callable[[], None] | None = None
        # A counter of activities, so that timers of earlier ones are ignored.
        self._part = 0
        self._epoch = 0
        # The session of the current activity.
        self._session: SessionId | None = None

    def start(self) -> None:
        self._schedule_next_action()

    def finish_work(self) -> None:
        """Leave elections and groups, but continue to watch."""
        if self._end_now is not None and self.doing:
            self._end_now()

    def _schedule_next_action(self) -> None:
        self._part += 1
        self._feed = self._end_now = None
        self.doing = ""
        self._process.later(self._rng.randint(MILLISECOND, self._habits.pause_us_max), self._start_action)

    def _start_action(self) -> None:
        if self._shared_records.is_finishing or self.doing or self._process.session.state is SessionState.CLOSED:
            return
        paths, choice = self._habits.paths, self._rng.random()
        try:
            if self._habits.revocations:
                self._campaign(self._rng.choice(ELECTIONS[:paths]))
            elif choice < 0.4:
                self._join(self._rng.choice(GROUPS[:paths]))
            elif choice < 0.7:
                self._campaign(self._rng.choice(ELECTIONS[:paths]))
            else:
                self._watch(self._pick_stream(paths))
        except CoordError as error:
            # An attached process accepts no more calls after the end of its session.
            self.doing = ""
            self._process.log_event(f"can do no more: {error}")

    def _pick_stream(self, paths: int) -> StreamName:
        kind, names = self._rng.choice(WATCHED)
        return kind, self._rng.choice(names[:paths])

    def _schedule_end(self, end: Callable[[], None]) -> None:
        """An activity has started: schedule its end."""
        self._end_now = end
        self._schedule_in_activity(self._rng.randint(MILLISECOND, self._habits.part_us_max), end)
        if self._shared_records.is_finishing and self.doing:
            # Later, because the session must not be called from its own callback.
            self._schedule_in_activity(MILLISECOND, end)

    def _schedule_in_activity(self, delay_us: int, action: Callable[[], None]) -> None:
        part = self._part

        def if_still() -> None:
            if part == self._part and self._end_now is not None:
                action()

        self._process.later(delay_us, if_still)

    def _follow_subscription(
        self, subscription: int, after: int, on_item: Callable[[Item], None], *, only_own: bool = False
    ) -> None:
        self._session = self._process.session.session_id
        feed = Feed(
            self._process, self._shared_records, self._rng, subscription, after, on_item, self._on_session_ended, only_own=only_own
        )
        self._feed = feed

    def _on_session_ended(self) -> None:
        """The session has ended, and with it the current activity: start another one."""
        if self._end_now is not None:
            self._schedule_next_action()

    def _send_start_request(self, operation: Operation, then: Callable[[Outcome], None]) -> None:
        """Send the request that starts an activity, and sometimes cancel it."""
        part = self._part
        call = self._process.call(operation, then)
        if self._rng.random() < self._habits.cancels:
            self._process.later(self._rng.randint(1, 1_000) * MILLISECOND, self._cancel_if_waiting, part, call)

    def _cancel_if_waiting(self, part: int, call: CallId) -> None:
        if part == self._part and self._end_now is None:
            self._process.session.cancel(call, self._process.now_ms())

    def _end_activity(self, what: str, operation: Operation) -> None:
        """End an activity: stop its feed, and send `operation` to the cluster."""
        assert self._feed is not None
        self._feed.close()
        self._feed = self._end_now = None
        self.doing = what
        try:
            self._process.call(operation, lambda outcome: self._on_left(operation, outcome))
        except CoordError as error:
            self.doing = ""
            self._process.log_event(f"can do no more: {error}")

    def _on_left(self, operation: Operation, outcome: Outcome) -> None:
        is_removed = type(operation) is GroupLeave and operation.member in self._shared_records.removed
        # NotHolder is valid if the request was sent in a new session before the cluster had ended the previous session.
        is_another = getattr(outcome, "code", "") == "NotHolder" and self._process.session.session_id == self._session
        if not isinstance(outcome, Done | CoordError) or (is_another and not is_removed):
            raise Violation(f"{self._process.name}: {self.doing} came back as {outcome}")
        self._schedule_next_action()

    def _on_refused(self, outcome: Outcome) -> None:
        if not isinstance(outcome, CoordError):
            raise Violation(f"{self._process.name}: {self.doing} came back as {outcome}")
        self._schedule_next_action()

    # --- watching -----------------------------------------------------------------------------------------------------------------

    def _watch(self, name: StreamName) -> None:
        self.doing = f"subscribe to {name}"
        self._send_start_request(Subscribe(*name), self._on_subscribed)

    def _on_subscribed(self, outcome: Outcome) -> None:
        if not isinstance(outcome, Subscribed):
            self._on_refused(outcome)
            return
        subscription = outcome.subscription
        self.doing = ""
        self._follow_subscription(subscription, 0, _ignore_item)
        self._schedule_end(lambda: self._stop_watching(subscription))

    def _stop_watching(self, subscription: SubscriptionId) -> None:
        if not self._shared_records.is_finishing:
            self._end_activity(f"unsubscribe {subscription}", Unsubscribe(subscription))

    # --- groups -------------------------------------------------------------------------------------------------------------------

    def _join(self, path: str) -> None:
        label = self._shared_records.name(self._process)
        wait_ms = self._rng.choice((0, self._habits.announce_ms_max // 4, self._habits.announce_ms_max))
        self.doing = f"join {path} as {label}, announced for {wait_ms} ms"
        operation = GroupJoin(path, label.encode(), Owner("simulated", 1, label), wait_ms, self._rng.random() < 0.2)
        self._send_start_request(operation, lambda outcome: self._on_joined(path, label, outcome))

    def _on_joined(self, path: str, label: str, outcome: Outcome) -> None:
        if not isinstance(outcome, Joined):
            self._on_refused(outcome)
            return
        member = outcome.member
        self._process.log_event(f"is member {member} of {path}, told to all but {outcome.unacknowledged}")
        self.doing = f"is member {member} of {path}"
        # Some members subscribe to all changes.
        self._follow_subscription(member, member, _ignore_item, only_own=member % 3 > 0)
        self._schedule_end(lambda: self._end_activity(f"leave {path}", GroupLeave(path, member)))
        before = self._shared_records.members.get(path)
        self._shared_records.members[path] = member
        # Decide by the member's id: drawing a random number would change the runs of existing seeds.
        if before is not None and member % 2 == 0:
            self._shared_records.removed.add(before)
            self._send_and_forget(GroupRemove(path, before))
        if self._rng.random() < 0.3:
            # Whether the update is announced depends on no random number, so that the rest of the seed does not change.
            update = GroupUpdate(path, member, f"{label} again".encode(), self._habits.announce_ms_max if member % 2 else 0)
            self._schedule_in_activity(self._rng.randint(1, 1_000) * MILLISECOND, lambda: self._send_and_forget(update))

    def _send_and_forget(self, operation: Operation) -> None:
        try:
            self._process.call(operation, _ignore_outcome)
        except CoordError as error:
            self._process.log_event(f"cannot say {operation}: {error}")

    # --- elections ----------------------------------------------------------------------------------------------------------------

    def _campaign(self, path: str) -> None:
        label = self._shared_records.name(self._process)
        self.doing = f"stand for {path} as {label}"
        operation = ElectionEnter(path, Owner("simulated", 1, label))
        self._send_start_request(operation, lambda outcome: self._on_campaign_started(path, label, outcome))

    def _on_campaign_started(self, path: str, label: str, outcome: Outcome) -> None:
        if not isinstance(outcome, Entered):
            self._on_refused(outcome)
            return
        candidate = outcome.candidate
        self.doing = f"stands for {path} as {label}, candidate {candidate}"
        self._epoch = 0
        self._set_epoch(path, label, outcome.epoch)
        self._follow_subscription(
            candidate, candidate, lambda item: self._on_election_item(path, label, candidate, item), only_own=candidate % 3 > 0
        )
        self._schedule_end(lambda: self._resign(path, candidate))

    def _on_election_item(self, path: str, label: str, candidate: CandidateId, item: Item) -> None:
        if isinstance(item, StateDelivered):
            assert isinstance(item.state, ElectionState)
            self._on_leader_changed(path, label, candidate, item.state.leader)
            return
        for change in item.changes:
            self._on_leader_changed(path, label, candidate, change.leader if isinstance(change, LeaderElected) else None)

    def _on_leader_changed(self, path: str, label: str, candidate: CandidateId, leader: Candidate | None) -> None:
        if leader is not None and leader.candidate == LEAVING and leader.epoch == self._epoch:
            self._step_down(path, self._epoch)
        elif leader is not None and leader.candidate != candidate and self._rng.random() < 0.1:
            self._send_and_forget(ElectionTransfer(path, leader.epoch, candidate, waits_for_caller=self._habits.revocations))
        self._set_epoch(path, label, leader.epoch if leader is not None and leader.candidate == candidate else 0)

    def _step_down(self, path: str, epoch: int) -> None:
        """Another candidate will lead.  Some leaders take longer to stop their work than the cluster waits."""
        stopped = ElectionTransfer(path, Epoch(epoch), CandidateId(0), force=True)
        self._process.later(self._rng.randint(1, 2_000) * MILLISECOND, lambda: self._send_and_forget(stopped))

    def _set_epoch(self, path: str, label: str, epoch: int) -> None:
        """The worker has learned that it leads with this epoch; 0: that it does not lead."""
        if epoch == self._epoch:
            return
        if self._epoch:
            self._shared_records.beliefs.ends(path, self._epoch)
        self._epoch = epoch
        if not epoch:
            return
        process, session, boot_id, streams = (
            self._process,
            self._process.session,
            self._process.boot_id,
            self._shared_records.streams,
        )
        process.log_event(f"leads {path} as {label}, epoch {epoch}")
        session_id = session.session_id

        def believes() -> bool:
            alive = process.up and process.boot_id == boot_id and session_id is not None and session.session_id == session_id
            deadline_ms = session.lease_deadline_ms
            is_leased = alive and deadline_ms is not None and process.now_ms() < deadline_ms
            return is_leased and session.revocation(path, epoch) is None and streams.leads(path, epoch)

        self._shared_records.beliefs.begins(path, Belief(label, epoch, believes))
        if self._rng.random() < 0.3:
            hand_on = ElectionTransfer(path, Epoch(epoch), CandidateId(0), waits_for_caller=self._habits.revocations)
            self._schedule_transfer(epoch, hand_on)

    def _schedule_transfer(self, epoch: int, hand_on: ElectionTransfer) -> None:
        def if_leading() -> None:
            if self._epoch == epoch and self._end_now is not None and not self._shared_records.is_finishing:
                self._send_and_forget(hand_on)

        self._process.later(self._rng.randint(1, 2_000) * MILLISECOND, if_leading)

    def _resign(self, path: str, candidate: CandidateId) -> None:
        if self._epoch:
            self._shared_records.beliefs.ends(path, self._epoch)
            self._epoch = 0
        self._end_activity(f"resign from {path}", ElectionResign(path, candidate))


def _ignore_item(item: Item) -> None:
    """Ignore an item: a watch only records it."""


def _ignore_outcome(outcome: Outcome) -> None:
    """Ignore the outcome, because the request may have been too late."""
    if not isinstance(outcome, Done | Updated | CoordError):
        raise Violation(f"came back as {outcome}")
