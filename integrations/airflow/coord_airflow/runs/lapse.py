"""`LapseCheck`: lets a section go on after its lock has lapsed only if nobody else has held the lock in the meantime.

    lock >> stage >> (the lock lapses, and another run stages its rows) >> publish

Before a task works, it writes two values into the folder of its section's sessions (`coord_airflow.runs.run_lock`):

    witness     the cluster deletes it when it grants the lock to any session outside that folder
    work        the fencing token under which the task works, and what tells later tasks whether a user has cleared them since

The end of the section or of the run deletes both.

Rule: a task that builds on the work of others needs the same token, or the witness.  If the cluster cannot know, the task fails.
A task that fails for that reason writes no witness, so all later tasks fail, too.
"""

import contextlib
import json
import logging
import os
import time
from collections.abc import Mapping
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowFailException

from coord_airflow.holding import name_of
from coord_airflow.internals import creation_time
from coord_airflow.runs.run_lock import RunLock, turn_path
from coord_airflow.runs.shape import is_looped
from coord_airflow.session import TaskSession, is_foreign
from coord_core.errors import LimitExceeded, LockLost, StaleToken, UnsupportedVersion
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds for which the cluster keeps both values after the start of the section's last task.
_TTL_S = 90 * 86_400
_WITNESS, _WORK = "witness", "work"


class SectionInterrupted(AirflowFailException):
    """Another holder may have changed what the earlier tasks of a section have left.  A retry would not help."""


@dataclass(frozen=True, slots=True)
class _Work:
    """The start of the last task that has worked in a section.  The defaults stand for work of which the cluster has no record."""

    token: int = 0
    #: Its Unix time, and how often users had cleared tasks of the run by then.
    time_s: float = 0.0
    clear_number: int = 0


def can_be_interrupted(lock: RunLock) -> bool:
    """Return False if the section shares its permits anyway, or if this is `airflow tasks test`, which works alone."""
    return lock.sensor._wanted().get("limit", 1) == 1 and os.environ.get("AIRFLOW_TEST_MODE") != "True"


class LapseCheck:
    """Checks one lock for the running task.  The methods raise the errors of the client's calls."""

    def __init__(self, lock: RunLock, context: Any, client: Client) -> None:
        """`lock`: is its own `owner`."""
        self.lock, self._client = lock, client
        self._ti, self._clear_number = context["ti"], context["dag_run"].clear_number or 0
        self._folder = turn_path(lock.session())
        self._witness, self._work = (client.value(f"{self._folder}/{name}") for name in (_WITNESS, _WORK))

    def check(self) -> None:
        """Raise `SectionInterrupted` unless the task may work."""
        if self._witness.get() is None and self.builds_on_earlier_work():
            self.require_no_other_holder()

    def builds_on_earlier_work(self) -> bool:
        """Return whether the task may go on only if nobody else has held the lock."""
        work = self._read_work()
        if self._is_cleared_since(work or _Work()) or not self._has_earlier_work(is_recorded=work is not None):
            return False
        if work is None and self.lock.find(self._client) is None:
            # Record the lapse.  Otherwise it would not show any more once a teardown has taken the lock again.
            with contextlib.suppress(LimitExceeded):
                self._work.compare_and_set(0, _encode(_Work()), _TTL_S)
        return not self._ti.task.is_teardown

    def require_no_other_holder(self) -> None:
        """Raise `SectionInterrupted` if another client may have held the lock since the last task."""
        if self._witness.get() is not None:
            return
        held, work = self.lock.find(self._client), self._read_work()
        if held is not None and (work is None or work.token == held["token"]):
            return  # The lock has not lapsed.
        raise SectionInterrupted(
            f"{self._ti.task_id} does not start: its run lost {name_of(self.lock.sensor._wanted())} after earlier tasks had worked"
            " under it, and another client has held it since, or the cluster cannot rule that out.  So the results of those tasks"
            f" may have changed.  To start again, clear {self.lock.section.begin.task_id} and all tasks of its section.  If you"
            " know that the results are intact, clear only the failed tasks.  A longer `hold` keeps the lock between two tasks"
        )

    def record_work(self, held: Mapping[str, Any]) -> None:
        """Call this after `check`, with the lock that the run had before the check.  Raises `LockLost`."""
        from coord_core.client import for_plugins
        from coord_core.protocol.base import Fence
        from coord_core.protocol.values import ValueSet

        if self._ti.task.is_teardown:
            return
        write = ValueSet(f"{self._folder}/{_WITNESS}", b"", _TTL_S * 1000, until_taken=Fence(name_of(held), held["token"]))
        try:
            try:
                for_plugins.run(self._client, lambda client: for_plugins.write_value(client, write))
            except UnsupportedVersion as error:
                _warn(held, error)
            self._work.set(_encode(_Work(held["token"], time.time(), self._clear_number)), ttl=_TTL_S)
        except StaleToken:
            raise LockLost(f"the run has lost {name_of(held)}", token=held["token"]) from None
        except LimitExceeded as error:
            _warn(held, error)

    def _read_work(self) -> _Work | None:
        found = self._work.get()
        return None if found is None else _Work(*json.loads(found.value))

    def _has_earlier_work(self, *, is_recorded: bool) -> bool:
        """Return whether another task has worked under the lock.  This task's own earlier tries don't count: it starts anew."""
        lock, loop = self.lock, self._ti.loop
        if not is_recorded and not (lock.output and name_of(lock.output) == name_of(lock.sensor._wanted())):
            return False  # The run has never had this lock: a deploy has added the section, or changed its path.
        if loop is not None and loop.index > 1 and not is_looped(lock.section.begin):
            return True  # Airflow has the states of this iteration only.
        # Without a record, a task may have failed before it had the lock.
        return lock.has_worked(also_failed=is_recorded)

    def _is_cleared_since(self, work: _Work) -> bool:
        """Return whether a user has cleared this task since that work.  Airflow counts only the clears of the whole run."""
        ti, created_s = self._ti, creation_time(self._ti)
        is_new_try = created_s is None or created_s > work.time_s
        is_only_retried = ti.try_number > 1 and ti.max_tries == ti.task.retries  # A clear adds the past tries to `max_tries`.
        return self._clear_number != work.clear_number and is_new_try and not is_only_retried


def forget_work(client: Client, held: Mapping[str, Any]) -> None:
    """Delete the values of a section whose tasks have ended.  `held`: the output of its taker."""
    session = TaskSession(**held["session"])
    for name in () if is_foreign(session.label) else (_WORK, _WITNESS):
        client.value(f"{turn_path(session)}/{name}").delete()


def _encode(work: _Work) -> bytes:
    return json.dumps(astuple(work)).encode()


def _warn(held: Mapping[str, Any], error: Exception) -> None:
    logger.warning("the next task fails if %s lapses before it, even if nobody else takes it: %s", name_of(held), error)
