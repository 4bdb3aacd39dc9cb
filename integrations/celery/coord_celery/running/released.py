"""`RunState`: a run as `task._own_run` returns it, with the names that earlier releases had.  The plugin uses none of them."""

from typing import Any, NamedTuple

from coord_celery.messages import Condition, message_id_of
from coord_celery.pool.shared_state import LeaseFence
from coord_celery.running import finish
from coord_celery.running.decide import Action, Outcome
from coord_celery.running.run_state import Phase, Run
from coord_core.protocol.jobs import LOCK, PERMITS, RATE


class Gate(NamedTuple):
    limit: int
    is_lock: bool
    path: str


class AlternativeResult(NamedTuple):
    value: Any
    error: Exception | None

    def get(self) -> Any:
        action = Action.RETURN if self.error is None else Action.FAIL
        return Outcome(action, value=self.value, error=self.error).get()


class RunState(Run):
    __slots__ = ()

    caller = property(lambda run: None)
    checked_number = property(lambda run: run.id_to_check)
    cooldown_s = property(lambda run: run.options._cooldown_s)
    guard = property(lambda run: run.lock)
    is_ending = property(lambda run: run.phase is Phase.ENDING)
    is_finished = property(lambda run: not run.outcome.comes_again)
    is_new = property(lambda run: run.phase is Phase.NEW)
    limits = property(lambda run: [(use.limit, use.key) for use in map(run._use_of, run.options.limits)])
    other_task_id = property(lambda run: run.outcome.other)
    reason = property(lambda run: run.outcome.reason)
    release_records_run = property(lambda run: run.lock is not None)
    shared = property(lambda run: {part.grant.path: part for part in run.held if part is not run.lock})
    waits_for = property(lambda run: run.outcome.path)

    @property
    def number(self) -> str | None:
        return self.id_of_copies

    @number.setter
    def number(self, message_id: str | None) -> None:
        self.id_of_copies = message_id

    @property
    def alternative(self) -> AlternativeResult | None:
        if self.outcome.action is Action.RUN:
            return None
        return AlternativeResult(self.outcome.value, self.outcome.error)

    @property
    def limit(self) -> int | None:
        for need in self.demand.needs:
            if need.kind == PERMITS and need.path == self.lock_path:
                return need.limit
        return None

    @property
    def gates(self) -> list[Gate]:
        needs = self.demand.needs[1:] if self.options._locks else self.demand.needs
        return sorted(Gate(need.limit, need.kind == LOCK, need.path) for need in needs if need.kind != RATE)

    def abandon_reservation(self) -> None:
        finish.abandon_reservation(self)

    def release_at_start(self) -> None:
        finish.release_at_start(self)

    def withdraw_reservation(self) -> None:
        finish.withdraw_reservation(self)

    def add_fence(self, connection: Any = None, fence: LeaseFence | None = None) -> None:
        super().add_fence()

    def mark_requeued(self) -> None:
        self.reservation = self.parked_header = self.window = None

    def mark_started(self) -> None:
        self.reservation = None

    def release(self) -> None:
        finish.end(self, state="")

    def release_lock(self, done_for: float | None = None, *, wait: bool = True) -> None:
        message_id = self.id_of_copies if done_for else None
        finish.release_locks(self, message_id, wait=wait)

    release_guard = release_lock

    def replaceable_number(self) -> str | None:
        if Condition.from_headers(self.headers) is None:
            return None
        return message_id_of(self.request)
