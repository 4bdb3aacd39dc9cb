"""`ReleaseOperator`: base class of the operators that release what a task has taken for the tasks after it."""

import time
from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from coord_airflow.holding import handle_of, name_of
from coord_airflow.run_lock import is_still_held
from coord_airflow.section import SectionEnd, is_end_remembered, remember_end
from coord_airflow.sensors.holding import HoldingSensor
from coord_airflow.session import QUARANTINE_S, Seconds, output
from coord_airflow.templates import template
from coord_core.errors import LockLost

if TYPE_CHECKING:
    from airflow.sdk import Context

    from coord_core import Client

#: Seconds between two questions to Airflow whether a task still works.
_PAUSE_S = 5.0


class ReleaseOperator(SectionEnd):
    """`held`: the output of the task that took it, which has `kind` as a key."""

    template_fields: Sequence[str] = ("held",)
    kind: ClassVar[str]

    def __init__(self, *, held: Any, quarantine: Seconds = QUARANTINE_S, **kwargs: Any) -> None:
        super().__init__(quarantine=quarantine, **kwargs)
        self.held = template("held", held, self)

    @abstractmethod
    def release(self, client: "Client", handle: Any, quarantine: float) -> None:
        """Release it in `quarantine` seconds."""

    def execute(self, context: "Context") -> None:
        output(self.held, "held", has=self.kind)
        self._outlast_working_tasks(context)
        self.end_section(context, self.held)

    def _outlast_working_tasks(self, context: "Context") -> None:
        """Wait while a task of the section works under the lock.

        Airflow may wait only for the tasks directly before this one.  In `[left, right] >> check >> unlock`, `check` ends as soon
        as `left` fails.  A task that has yet to start is not waited for: it may need this task's slot, and takes the lock again.
        """
        before = self.get_flat_relatives(upstream=True)
        takers = [task for task in before if issubclass(task.operator_class, HoldingSensor)]
        after = {name for taker in takers for name in taker.get_flat_relative_ids()}
        section = [task for task in before if task.task_id in after]

        def works(task: Any) -> bool:
            ti: Any = context["ti"]
            index = None if self.get_closest_mapped_task_group() is None else ti.map_index
            return any(state in ("running", "deferred") for state in self._states(ti, task, index, 0).values())

        while (working := next(filter(works, section), None)) is not None and is_still_held(self.held):
            self.log.info("%s still works under %s: waiting for its end", working.task_id, name_of(self.held))
            time.sleep(_PAUSE_S)

    def end(self, client: "Client", quarantine: float) -> None:
        token = self.held["token"]
        handle = handle_of(client, self.held)
        grant = handle.acquire(timeout=0)
        if grant is not None and grant.token == token:
            remember_end(client, self.held)
            self.release(client, handle, quarantine)
            self.log.info("released %s%s", name_of(self.held), f": nobody gets it for {quarantine:.0f} s" if quarantine else "")
        elif not is_end_remembered(client, self.held):
            raise LockLost(
                f"the {self.kind} {self.held[self.kind]} (token {token}) was lost before this task could release it;"
                " another task may have run at the same time",
                token=token,
            )
