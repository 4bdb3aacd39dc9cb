"""`Agreement`: lets the tasks of one DAG run agree which of them takes the run's lock, or its permits.

Usually only the task `lock` takes it.  But a later task takes it, too, if it finds that the run does not have it
(`coord_airflow.run_lock`).  If both waited in the lock's queue, the second would wait for its own run.

Rule: while several tasks of a run may want the lock, only the one that has the `turn` waits for it.  It records what it got before
it gives up the turn.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from coord_airflow.holding import handle_of
from coord_airflow.session import TaskSession
from coord_core.errors import LimitExceeded

if TYPE_CHECKING:
    from coord_core import Client

#: Seconds for which the record is kept.
_RECORDED_S = 24 * 3600.0
#: Tasks with these trigger rules can start before the tasks before them have ended.
_EARLY_RULES = ("always", "one_success", "one_failed", "one_done")


class Agreement:
    """`name`: of the session of the task that usually takes the lock."""

    def __init__(self, client: "Client", name: str) -> None:
        self.turn = client.lock(f"{name}/again")
        self._client = client
        self._record = client.value(f"{name}/taken")

    @contextlib.contextmanager
    def sharing(self, held: Mapping[str, Any]) -> Iterator[None]:
        """Tell the other tasks that the run has the lock.  The body of the `with` statement hands the session off.

        `held`: as the output of the task that usually takes the lock.
        """
        try:
            with contextlib.suppress(LimitExceeded):  # there are too many values; usually that output is enough
                self._record.set(json.dumps(held).encode(), ttl=_RECORDED_S)
            yield
        except BaseException:
            self._client.abandon()  # `close` would release the lock, and another task may already work under it
            raise

    def held_by_another(self, session: TaskSession) -> dict[str, Any] | None:
        """Return what another task has recorded, if the run still has it.

        What an earlier try in the same `session` holds must be acquired again: this try has taken the session over.
        """
        record = self._record.get()
        if record is None:
            return None
        held: dict[str, Any] = json.loads(record.value)
        is_own = held["session"]["name"] == session.name
        return held if not is_own and handle_of(self._client, held).is_held(held["token"]) else None


def can_be_overtaken(taker: Any, ti: Any) -> bool:
    """Return whether a later task may run at the same time as the instance `ti` of `taker`.

    That happens if `taker` was added to the DAG during the run, or a user has cleared only `taker`.
    """
    later = taker.get_flat_relatives()
    if not later:
        return False
    if any(task.trigger_rule in _EARLY_RULES for task in later):
        return True
    # Airflow would put the ids of the tasks into a URL, which is too long for large DAGs.  It appends the map index to each name.
    states = ti.get_task_states(dag_id=ti.dag_id, run_ids=[ti.run_id], map_index=None if ti.map_index < 0 else ti.map_index)
    started = {name for name, state in states.get(ti.run_id, {}).items() if state is not None}
    started |= {name.rpartition("_")[0] for name in started}
    return any(task.task_id in started for task in later)
