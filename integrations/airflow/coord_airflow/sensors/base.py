"""Base classes of the sensors: `Interruptible`, and `SessionSensor` for sensors whose task's session acquires something.

A subclass of `SessionSensor` defines in `take` what to acquire, and in `trigger` which trigger waits for it.  The ways to wait:

    mode="poke"          in the worker, in the queue
    mode="reschedule"    a worker tries every `poke_interval`, with no place in the queue
    deferrable=True      tries once, then waits in the triggerer, in the queue; the place survives a restart of the triggerer

Rule: a task holds only what its own session was granted.  An event of a trigger only tells the worker to check.
"""

import contextlib
import signal
import time
from abc import abstractmethod
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NoReturn

from airflow.sdk import BaseSensorOperator, PokeReturnValue

from coord_airflow.compat import AirflowSensorTimeout, AirflowSkipException, conf
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.links import show_links
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, Seconds, TaskSession, duration
from coord_core.errors import LostError, OutcomeUnknown, RetryableError, Superseded

if TYPE_CHECKING:
    from airflow.sdk import Context
    from airflow.triggers.base import BaseTrigger

    from coord_airflow.triggers.base import SessionTrigger
    from coord_core import Client

#: Triggers end at their sensor's deadline.  Airflow's own timeout comes later, for triggers that no triggerer runs.
_GRACE_S = 60.0
#: Seconds between two tries while the cluster does not answer.
_PAUSE_S = 1.0


class Interruptible(BaseSensorOperator):
    """A sensor that cleans up when its task is killed: see `interruptible`."""

    _executes = False

    def on_kill(self) -> None:
        """Interrupt `execute`, which then releases what it holds.

        It must not call Airflow: in a signal handler, such a call never returns.  It raises `SystemExit` because Airflow retries
        the task after that; tasks are also killed when a machine is taken out of service.
        """
        if self._executes:
            raise SystemExit(128 + signal.SIGTERM)

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let `on_kill` interrupt the body of the `with` statement."""
        self._executes = True
        try:
            yield
        finally:
            self._executes = False


def defer_until(sensor: BaseSensorOperator, deadline: float, trigger: "BaseTrigger") -> NoReturn:
    """Let `trigger` wait in the triggerer; a worker then continues in `execute_complete`.

    `deadline`: in Unix time.  Raises `timed_out` if it has passed.
    """
    left_s = deadline - time.time()
    if left_s <= 0:
        raise timed_out(sensor)
    sensor.defer(trigger=trigger, method_name="execute_complete", timeout=timedelta(seconds=left_s + _GRACE_S))


def timed_out(sensor: BaseSensorOperator) -> AirflowSensorTimeout | AirflowSkipException:
    """Return the exception that fails the task, or skips it with `soft_fail` or `never_fail`.

    Airflow itself turns a timeout into a skip only where it calls `poke`, and after a deferral.
    """
    kind = AirflowSkipException if sensor.soft_fail or sensor.never_fail else AirflowSensorTimeout
    return kind(f"{sensor.task_id} has waited for {sensor.timeout:g} s, which is its timeout")


class SessionSensor(Interruptible):
    """Succeeds when its task's session has acquired what the sensor waits for.  The session stays open for the next tasks.

    `ttl`: seconds for which the cluster keeps the session after its process is gone.  Below 60, the restart of a triggerer may lose
    it.
    `handoff_ttl`: seconds for which it is kept after the trigger's event, until a worker continues the task.
    """

    #: Whether the trigger got what the task waits for, but no worker continued the task in time.
    _had_turn = False
    #: Whether a trigger continues the session if `take` returns None.
    will_defer = False

    def __init__(
        self,
        *,
        coord_conn_id: str = CoordHook.default_conn_name,
        ttl: Seconds = TTL_S,
        handoff_ttl: Seconds = HANDOFF_TTL_S,
        deferrable: bool = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.coord_conn_id = coord_conn_id
        self.ttl = duration("ttl", ttl)
        self.handoff_ttl = duration("handoff_ttl", handoff_ttl)
        self.deferrable = deferrable

    @abstractmethod
    def take(self, client: "Client", session: TaskSession, timeout: float) -> dict[str, Any] | None:
        """Return the task's result and hand the session off, or return None after `timeout` seconds."""

    @abstractmethod
    def trigger(self, **common: Any) -> "SessionTrigger":
        """Return the trigger that waits for the same thing; `common` are the arguments that all these triggers have."""

    def next_trigger(self, **common: Any) -> "SessionTrigger":
        """Return the trigger that waits for what `take` did not get."""
        return self.trigger(**common)

    def execute(self, context: "Context") -> Any:
        with self.interruptible():
            if not self.deferrable:
                show_links(self, context)
                return super().execute(context)
            return self._take_or_defer(context, time.time() + self.timeout)

    def execute_complete(self, context: "Context", event: dict[str, Any]) -> Any:
        """Continue after the trigger's event."""
        self._had_turn = not event.get("lost")
        with self.interruptible():
            return self._take_or_defer(context, event["deadline"])

    def poke(self, context: "Context") -> PokeReturnValue:
        if self.reschedule:
            taken = self._take(context, 0)
        else:
            taken = self._wait(context)
        return PokeReturnValue(taken is not None, taken)

    def _take_or_defer(self, context: "Context", deadline: float) -> dict[str, Any]:
        self.will_defer = time.time() < deadline
        taken = self._take(context, 0)
        if taken is None:
            common: dict[str, Any] = {"coord_conn_id": self.coord_conn_id, "ttl": self.ttl, "handoff_ttl": self.handoff_ttl}
            if self._had_turn:  # the triggerer may still run an earlier release, which does not know the argument
                common["had_turn"] = True
            session = TaskSession.of(context).plain()
            defer_until(self, deadline, self.next_trigger(session=session, deadline=deadline, **common))
        return taken

    def _wait(self, context: "Context") -> dict[str, Any]:
        """Wait in this process, also through an outage of the cluster."""
        deadline_s = time.monotonic() + self.timeout
        while (taken := self._take(context, max(0.0, deadline_s - time.monotonic()))) is None:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                raise timed_out(self)
            time.sleep(min(_PAUSE_S, left_s))
        return taken

    def _take(self, context: "Context", timeout: float) -> dict[str, Any] | None:
        """Try once in this process.  Return None if it was not granted, the cluster did not answer, or the session was lost."""
        session = TaskSession.of(context)
        hook = CoordHook(self.coord_conn_id)
        try:
            # Closing the client releases what was not handed off.
            with hook.open(ttl=self.ttl, label=session.label, detached=session.detached()) as client:
                return self.take(client, session, timeout)
        except Superseded:
            raise  # a later attempt of this task is running
        except (RetryableError, OutcomeUnknown, LostError) as error:
            self.log.warning("%s; trying again", error)
            return None
