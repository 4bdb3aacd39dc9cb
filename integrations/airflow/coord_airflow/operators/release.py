"""`ReleaseOperator`: base class of the operators that release the lock or permits of a section."""

import contextlib
import time
from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from airflow.sdk import Context

from coord_airflow.holding import handle_of, holder_of, name_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.lapse import forget_work
from coord_airflow.runs.lease import is_end_remembered, remember_end
from coord_airflow.runs.run_lock import RunLocks, retry_during_outage
from coord_airflow.runs.shape import is_looped
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import ENDED, States
from coord_airflow.section_end import SectionEnd
from coord_airflow.session import QUARANTINE_S, Seconds, output
from coord_airflow.templates import template
from coord_core.errors import CoordError, LockLost

if TYPE_CHECKING:
    from coord_core import Client

#: Seconds between two requests to Airflow for the states of the section's tasks.
_POLL_INTERVAL_S = 3.0


class ReleaseOperator(SectionEnd):
    """Releases a lock or permits.  `held`: the output of the task that took them, which has `_kind` as a key."""

    template_fields: Sequence[str] = ("held",)
    _kind: ClassVar[str]

    def __init__(self, *, held: Any, quarantine: Seconds = QUARANTINE_S, **kwargs: Any) -> None:
        super().__init__(quarantine=quarantine, **kwargs)
        self.held = template("held", held, self)

    @abstractmethod
    def _release(self, client: Client, handle: Any, quarantine: float) -> None:
        """Release the lock or permits, so that they are free in `quarantine` seconds."""

    def execute(self, context: Context) -> None:
        own = [section for section in self._own_sections() if not section.begin.is_mapped]
        locks = RunLocks(context).of(own[0]) if len(own) == 1 and "dag" in context else []
        if len(locks) == 1 and (lock := locks[0]).wanted:  # After a deploy, `held` may be the lock of another section.
            with CoordHook(lock.sensor.coord_conn_id).open() as client:
                self.held = retry_during_outage(partial(lock.find, client), Slot(context)) or self.held
            if lock.owner is not lock or name_of(output(self.held, "held", has=self._kind)) != name_of(lock.wanted):
                self.log.info("nothing to release: an outer section has the lock, or the run has not taken it under this name")
                return
        output(self.held, "held", has=self._kind)
        states = self._wait_for_tasks_under_lock(context)
        try:
            self._end_with_retries(self.held, states)
        except LockLost:
            worked = [name for (name, _), state in states.items() if state not in ("skipped", "upstream_failed", "removed")]
            if not states or not all(self.dag.task_dict[name].inherits_from_empty_operator for name in worked):
                raise
            self.log.info("no task has worked under %s, and it is free already", name_of(self.held))
        finally:
            self._forget_work(states)

    def _forget_work(self, states: States) -> None:
        """Delete the section's records in the cluster, unless a task may still need them.  Then the end of the run does that."""
        later = self.get_flat_relative_ids() if states else set()
        if not states or any(section.members & later for section in self._own_sections()):
            return
        if all(state in ENDED for state in states.values()):
            with contextlib.suppress(CoordError), CoordHook(self.held["coord_conn_id"]).open() as client:
                forget_work(client, self.held)

    def _wait_for_tasks_under_lock(self, context: Context) -> States:
        """Wait until the tasks of the section have ended, or the lock is lost.  Return their states.

        Airflow waits only for the tasks directly before this one.  In `[left, right] >> check >> unlock`, `check` ends as soon as
        `left` fails.  And it puts no teardown of a task group before the task after that group.
        """
        slot = Slot(context)
        while True:
            states = self._section_states(context)
            if is_looped(self) and all(state is None for state in states.values()):
                # These are the states of the next iteration, which has not reached the section.  A loop waits for no teardown.
                return states
            unfinished = next((name for (name, _), state in states.items() if state not in ENDED), None)
            if unfinished is None or not retry_during_outage(self._is_resource_held, slot):
                return states
            self.log.info("%s needs %s, too: waiting for its end", unfinished, name_of(self.held))
            if slot.is_due():
                slot.leave()
            time.sleep(_POLL_INTERVAL_S)

    def _is_resource_held(self) -> bool:
        with CoordHook(self.held["coord_conn_id"]).open() as client:
            return handle_of(client, self.held).is_held(self.held["token"])

    def _end(self, client: Client, quarantine: float) -> None:
        token = self.held["token"]
        handle = handle_of(client, self.held)
        # Do not take a lock that the run has lost: the section of another run would count that as an interruption.
        holder = holder_of(client, self.held)
        grant = handle.acquire(timeout=0) if holder is not None and holder.token == token else None
        if grant is not None and grant.token == token:
            remember_end(client, self.held)
            self._release(client, handle, quarantine)
            self.log.info("released %s%s", name_of(self.held), f": nobody gets it for {quarantine:.0f} s" if quarantine else "")
        elif not is_end_remembered(client, self.held):
            raise LockLost(
                f"the {self._kind} {self.held[self._kind]} (token {token}) was lost before this task could release it;"
                " another task may have run at the same time",
                token=token,
            )
