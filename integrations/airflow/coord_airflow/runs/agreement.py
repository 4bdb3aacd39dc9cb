"""`Agreement`: lets the tasks of one DAG run agree which of them takes the run's lock, or its permits.

Usually only the task `lock` takes it.  But a later task takes it, too, if it finds that the run does not have it
(`coord_airflow.runs.run_lock`).  If both waited in the lock's queue, the second would wait for its own run.

Rule: while several tasks of a run may want the lock, only the one that holds the helper lock `turn` waits for it.  It records what
it got before it releases `turn`.  The release of the run's lock is recorded, too.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from coord_airflow.holding import token_of
from coord_airflow.runs.lease import is_usable
from coord_airflow.runs.states import states_beside
from coord_airflow.session import TaskSession
from coord_core.errors import CoordError, LimitExceeded

if TYPE_CHECKING:
    from coord_airflow.runs.shape import Section
    from coord_core import Client, DistributedValue

#: Seconds for which the cluster keeps the record that a DAG run has taken or released a lock.
_RECORD_TTL_S = 24 * 3600.0
#: Tasks with these trigger rules can start before the tasks before them have ended.
_EARLY_TRIGGER_RULES = ("always", "one_success", "one_failed", "one_done")


class Agreement:
    """Decides which task of a run takes the lock.  `name`: the session name of the task that usually takes it."""

    def __init__(self, client: "Client", name: str) -> None:
        # A helper lock that decides which task acquires the real lock for the DAG run.  A retry takes the helper lock over from a
        # killed try at once, so that it keeps that try's position in the queue.
        self.turn = client.lock(f"{name}/again", takeover="fence")
        self._client = client
        self._record = client.value(f"{name}/taken")

    @contextlib.contextmanager
    def sharing(self, held: Mapping[str, Any], ttl: float) -> Iterator[None]:
        """Record for the other tasks that the run has the lock.  The body of the `with` statement hands the session off.

        `held`: as the output of the task that usually takes the lock.  If the body raises, the run keeps it for `ttl` seconds.
        """
        try:
            # The cluster has too many values.  The other tasks can usually read this task's XCom output instead of the record.
            with contextlib.suppress(LimitExceeded):
                self._record.set(json.dumps(held).encode(), ttl=_RECORD_TTL_S)
            yield
        except BaseException:
            try:
                # Hand the session off, or the cluster would block the lock until this process's lease expires, even after a
                # release.
                with contextlib.suppress(CoordError):
                    if self.turn.is_held_locally():
                        self.turn.release()
                    self._client.hand_off(ttl)
            finally:
                self._client.abandon()  # `close` would release the lock, and another task may already work under it
            raise

    def recorded(self) -> dict[str, Any] | None:
        """Return the last recorded acquisition, in the form of a task's output.  The run may have lost that lock since."""
        record = self._record.get()
        return None if record is None else dict(json.loads(record.value))

    def held_by_another(self, session: TaskSession) -> dict[str, Any] | None:
        """Return the acquisition that another task has recorded, if the run still holds that lock.

        What an earlier try in the same `session` holds must be acquired again: this try has taken the session over.
        """
        held = self.recorded()
        return held if held is not None and held["session"]["name"] != session.name and is_usable(self._client, held) else None


def can_be_overtaken(section: "Section", ti: Any) -> bool:
    """Return whether a task of the section may run at the same time as `ti`, which takes the section's lock.

    That happens if the lock was added to the DAG during the run, or a user has cleared only its task.
    """
    later = section.begin.get_flat_relatives()
    if section.members - {task.task_id for task in later} or any(task.trigger_rule in _EARLY_TRIGGER_RULES for task in later):
        return True
    return any(state is not None for state in states_beside(ti, section.members, section.begin, ti.map_index).values())


def remember_end(client: "Client", began: Mapping[str, Any]) -> None:
    """Record in the cluster that the section still held its lock or leadership at its end."""
    # The release must not fail because the cluster has reached its limit on stored values.
    with contextlib.suppress(LimitExceeded):
        _release_record(client, began).set(b"", ttl=_RECORD_TTL_S)


def is_end_remembered(client: "Client", began: Mapping[str, Any]) -> bool:
    return _release_record(client, began).get() is not None


def _release_record(client: "Client", began: Mapping[str, Any]) -> "DistributedValue":
    return client.value(end_record_path(began["session"]["name"], token_of(began)))


def end_record_path(session_name: str, token: int) -> str:
    return f"{session_name}/ended/{token}"
