"""Checks within a task that its lock or its leadership is still valid: `Fence` in Python code, `FenceMixin` for operators.

Rule: a check is valid only at the moment at which the cluster answers.  To refuse writes that arrive later, the store must compare
fencing tokens: each later holder has a greater one (`coord_core.fencing`).
"""

from collections.abc import Mapping
from typing import Any

from airflow.sdk import BaseOperator, Context

from coord_airflow.holding import handle_of, name_of, token_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.session import is_foreign, output
from coord_airflow.templates import template
from coord_core.errors import LeadershipLost, LockLost


class Fence:
    """Checks that the lock or leadership of an earlier task is still valid.

        @task
        def load(held):
            fence = Fence(held)
            rows = read()
            fence.check()
            write(rows, token=fence.token)

        load(lock.output)

    `held`: the output of the task that took the lock or the permits, or of a `LeaderSensor`.  `token` is the fencing token, or the
    leader's epoch.  `path` is the lock, the semaphore or the election.
    """

    def __init__(self, held: Mapping[str, Any]) -> None:
        held = output(held, "a fence", has="coord_conn_id")
        if held.get("session") and is_foreign(label := held["session"]["label"]):
            lost = LeadershipLost if "election" in held else LockLost
            raise lost(f"this is the output of another deployment's task ({label}): clear that task here")
        self._held = held
        self.path = name_of(held)
        #: The fencing token or epoch: greater than that of every earlier holder or leader.
        self.token = token_of(held)
        self._hook = CoordHook(held["coord_conn_id"])

    def check(self) -> None:
        """Return if the token is valid at this moment; otherwise raise `LockLost` or `LeadershipLost`: stop, and write nothing.

        It raises as soon as an operator starts to take the lock or the leadership away.

        Raises `Unavailable` if the cluster does not answer: then the token may or may not be valid.  Let the task fail, and
        retry it.
        """
        if "election" not in self._held:
            handle_of(self._hook.get_conn(), self._held).check(self.token)
        elif not self._hook.get_conn().election(self.path).is_leader(self.token):
            raise LeadershipLost(f"the leadership of {self.path} in epoch {self.token} has ended", epoch=self.token)


class FenceMixin(BaseOperator):
    """Makes an operator fail before it starts if its lock or leadership is lost.

        class FencedLoad(FenceMixin, SQLExecuteQueryOperator): ...

        FencedLoad(task_id="load", fence=lock.output, sql="...")

    `fence`: the output of the task that took the lock, or of a `LeaderSensor`.  Name this class before the operator's class.  While
    the operator runs, `self.fence` is a `Fence`, and `self.fence.check()` checks again.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if "fence" not in cls.template_fields:
            cls.template_fields = (*cls.template_fields, "fence")

    def __init__(self, *, fence: Any, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.fence = template("fence", fence, self)

    def pre_execute(self, context: Context) -> None:
        self.fence = Fence(self.fence)
        self.fence.check()
        super().pre_execute(context)
