"""`SectionEnd`: base class of the operators that end a section, which is all tasks that run under one lock or leadership.

A user can mark a running task, or its whole run, as successful, skipped or failed, and can delete it or remove it from the DAG's
file.  Airflow then starts the next tasks at once, although the task's process keeps running for some seconds.  Its state does not
show that.  So the process of each task in a section holds the read side of the lock `presence`, and the end takes its write side.

Rule: without a proof that all processes have ended, the next holder waits for `quarantine` seconds.  There is no proof after a task
has failed: a command that it has started may still be running.  The end does not wait for the tasks' leases,
because a killed task never ends its own.
"""

import time
from abc import abstractmethod
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from airflow.sdk import BaseOperator, Context

from coord_airflow.holding import presence
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.lease import end_leases
from coord_airflow.runs.shape import Section, sections
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import States, states_beside
from coord_airflow.session import QUARANTINE_S, TTL_S, Seconds, TaskSession, duration, is_foreign
from coord_core.errors import LostError, OutcomeUnknown, RetryableError, Superseded

if TYPE_CHECKING:
    from coord_core import Client

#: Seconds between two tries while the cluster does not answer or another process uses the session.
_RETRY_DELAY_S = 1.0
#: Seconds for which the process of a successful task may keep running, for the task's `on_success_callback`.
_EXIT_GRACE_S = 5.0


class SectionEnd(BaseOperator):
    """Ends a section.  `quarantine`: seconds for which the next holder waits if a task before this one may still be running."""

    #: The kind of resource that the operator releases: "lock", "semaphore" or "election".
    _releases: ClassVar[str]
    _slot = Slot({})

    def __init__(self, *, quarantine: Seconds = QUARANTINE_S, **kwargs: Any) -> None:
        # If the DAG's `default_args` turned these on, one failed release would keep all later runs from releasing their locks.
        super().__init__(**{"depends_on_past": False, "wait_for_downstream": False, **kwargs})
        self.quarantine = duration("quarantine", quarantine)

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self._slot = Slot(context, must_stay=self.execution_timeout is not None)  # A reschedule would start that time again.

    @abstractmethod
    def _end(self, client: Client, quarantine: float) -> None:
        """End the section in `quarantine` seconds.  `client` has the session of the task that started it.

        It is called again after a `RetryableError` or `OutcomeUnknown`, and in the next try if this one is killed.  So it calls
        `remember_end` before it releases anything.  If nothing is held, and `is_end_remembered`, an earlier call has released it.
        """

    def _own_sections(self) -> list[Section]:
        found = [] if self.get_dag() is None else sections(self.dag)
        return [section for section in found if self.task_id in {end.task_id for end in section.ends}]

    def _section_states(self, context: Any) -> States:
        """Return the states of the section's tasks, without those that come after this task."""
        names = {name for section in self._own_sections() for name in section.members}
        return states_beside(context["ti"], names - self.get_flat_relative_ids(), self, context["ti"].map_index) if names else {}

    def _end_section(self, context: Context, began: Mapping[str, Any], *, is_patient: bool = True) -> None:
        """Call `_end`, and retry until the cluster answers unless `is_patient` is false.  `began`: the output of the taker."""
        self._end_with_retries(began, self._section_states(context), is_patient=is_patient)

    def _end_with_retries(self, began: Mapping[str, Any], states: States, *, is_patient: bool = True) -> None:
        session, hook = TaskSession(**began["session"]), CoordHook(began["coord_conn_id"])
        if is_foreign(session.label):
            self.log.warning("nothing to release: %s belongs to another deployment", session.label)
            return None
        while True:
            try:
                with hook.open(label=session.label) as observer:
                    quarantine = self._quarantine_s(observer, began, states)
                    end_leases(observer, began, quarantine)
                    with hook.open(ttl=TTL_S, label=session.label, detached=session.detached()) as client:
                        try:
                            return self._end(client, quarantine)
                        except RetryableError, OutcomeUnknown:
                            client.abandon()  # `close` could free the lock without the safety delay after a release
                            raise
            except LostError as error:
                # Another process may release the lock at the same time.
                why = error.__cause__ or error
                if not isinstance(why, Superseded) or why.details.get("by") != "process":
                    raise
            except (RetryableError, OutcomeUnknown) as error:
                if not is_patient:
                    raise
                self.log.warning("%s; trying again", error)
                if self._slot.is_due():
                    self._slot.leave(self._slot.reschedule_count)
            time.sleep(_RETRY_DELAY_S)

    def _quarantine_s(self, observer: Client, began: Mapping[str, Any], states: States) -> float:
        """Return for how long the next holder has to wait.  If that is 0, no task starts to work until `observer` is closed."""
        failed = next((name for (name, _), state in states.items() if state == "failed"), None)
        if failed is None and presence(observer, began["session"]["name"]).write().acquire(min(_EXIT_GRACE_S, self.quarantine)):
            return 0
        self.log.info(
            "the process of %s may still be running, so the next holder waits for %g s", failed or "a task", self.quarantine
        )
        return self.quarantine
