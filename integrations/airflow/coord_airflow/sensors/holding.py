"""`HoldingSensor`: base class of the sensors that take a lock or permits, and keep them for the next tasks."""

import logging
import time
from abc import abstractmethod
from typing import TYPE_CHECKING, Any, Literal

from coord_airflow.agreement import Agreement, can_be_overtaken
from coord_airflow.compat import AirflowSkipException
from coord_airflow.hold_limit import HOLD_S, HoldLimit
from coord_airflow.holding import name_of, render_order
from coord_airflow.sensors.base import SessionSensor
from coord_airflow.session import Seconds, TaskSession, duration, one_of
from coord_airflow.templates import template
from coord_core.text import escape_log, escaped

if TYPE_CHECKING:
    from airflow.sdk import Context

    from coord_airflow.triggers.base import SessionTrigger
    from coord_core import Client, DistributedLock, DistributedSemaphore

_log = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds for which a task with `on_busy="skip"` waits for another task of its run that is just taking the lock.
_TURN_S = 5.0


class HoldingSensor(HoldLimit, SessionSensor):
    """Takes what `handle` returns.  The task's output names it (`coord_airflow.holding`).

    `on_busy`: "wait", or "skip" this task and the next ones if other tasks have it.
    `hold`: seconds for which the next tasks keep it at most.
    `order`: sorts the waiting tasks: a number, a date or a time; a template.
    """

    #: The rendered `order`.
    rank: str | None = None
    _instance: Any = None
    #: The path of the turn (see `Agreement`) while another task of the run has it.
    _awaited_turn: str | None = None

    def __init__(
        self, *, on_busy: Literal["wait", "skip"] = "wait", hold: Seconds = HOLD_S, order: Any = None, **kwargs: Any
    ) -> None:
        super().__init__(**kwargs)
        self.order = template("order", order, self)
        self.on_busy = one_of("on_busy", on_busy, "wait", "skip")
        # The trigger would wait in the queue.
        self.deferrable = self.deferrable and on_busy == "wait"
        self.hold = duration("hold", hold)

    def pre_execute(self, context: "Context") -> None:
        super().pre_execute(context)
        self.rank = render_order(self, self.order, context)
        self._instance = context["ti"]

    @abstractmethod
    def wanted(self) -> dict[str, Any]:
        """Return what the sensor takes, as the task's output names it."""

    @abstractmethod
    def handle(self, client: "Client") -> "DistributedLock | DistributedSemaphore":
        """Return the handle with which the sensor takes it."""

    @abstractmethod
    def busy(self, handle: Any, label: str) -> str | None:
        """Return a text for the log that names the holder; None if the sensor can expect to get it, as for `held_by_another`."""

    def take(self, client: "Client", session: TaskSession, timeout: float) -> dict[str, Any] | None:
        agreement, deadline_s = Agreement(client, session.name), time.monotonic() + timeout
        # The turn may be this task's own, from before it was deferred.
        needs_turn = agreement.turn.locked() or (self._instance is not None and can_be_overtaken(self, self._instance))
        if needs_turn and agreement.turn.acquire(timeout if self.on_busy == "wait" else _TURN_S) is None:
            self._report_holder(self.handle(client), session)
            self._awaited_turn = agreement.turn.path
            return None
        self._awaited_turn = None
        if (held := self._taken_by_another(agreement, session)) is not None:
            _log.info("%s has taken %s for this run, with token %d", held["session"]["label"], name_of(held), held["token"])
            return held
        held = self._acquire(client, session, max(0.0, deadline_s - time.monotonic()))
        if held is not None:
            with agreement.sharing(held):
                if needs_turn:
                    agreement.turn.release()
                client.hand_off(self.hold_s())
            _log.info("%s is held by this task and the next ones, with token %d", name_of(held), held["token"])
        elif needs_turn and self.will_defer:
            client.hand_off(self.handoff_ttl)
        return held

    def next_trigger(self, **common: Any) -> "SessionTrigger":
        from coord_airflow.triggers.lock import LockTrigger

        return self.trigger(**common) if self._awaited_turn is None else LockTrigger(lock=self._awaited_turn, **common)

    def _taken_by_another(self, agreement: Agreement, session: TaskSession) -> dict[str, Any] | None:
        """Return the task's output if a later task has taken for the run what this one wants."""
        if agreement.held_by_another(session) is None:
            return None
        self.outlast_cleared_tasks()  # The process of a cleared task may release it at its end.
        held = agreement.held_by_another(session)
        return held if held is not None and self.wanted().items() <= held.items() else None

    def _report_holder(self, handle: Any, session: TaskSession) -> None:
        """If other tasks have it, log that, or raise `AirflowSkipException`."""
        busy = self.busy(handle, session.label)
        if busy is not None:
            if self.on_busy == "skip":
                raise AirflowSkipException(escaped(busy))
            _log.info("%s; waiting" if self.timeout else "%s", busy)

    def _acquire(self, client: "Client", session: TaskSession, timeout: float) -> dict[str, Any] | None:
        """Return the task's output, or None if the time is over."""
        handle = self.handle(client)
        self._report_holder(handle, session)
        grant = handle.acquire(timeout if self.on_busy == "wait" else 0)
        if grant is None:
            return None
        self.require_unpaused_dag()
        self.outlast_cleared_tasks()
        return {**self.wanted(), "token": grant.token, "session": session.plain(), "coord_conn_id": self.coord_conn_id}
