"""The states of a task, and what is known of it.  `states.py` has the rules."""

import time
from enum import StrEnum

import msgspec

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.watching.monitoring.arguments import shown_entry, shown_error, shown_key


class State(StrEnum):
    RUNNING = "running"
    WAITING = "waiting"
    QUEUED = "queued"
    RETRYING = "retrying"
    LOST = "lost"
    FAILED = "failed"
    SUCCEEDED = "succeeded"
    SKIPPED = "skipped"
    REVOKED = "revoked"
    REPLACED = "replaced"
    IGNORED = "ignored"
    UNKNOWN = "unknown"


#: The states of tasks that have yet to run.
PENDING = (State.WAITING, State.QUEUED, State.RETRYING)
#: The state that pages show for a queued task before its ETA.  No queue's length includes such a task.
SCHEDULED = "scheduled"


class TaskInfo(msgspec.Struct, gc=False):
    """One task, as it is now."""

    namespace: str
    id: str
    #: The task's name; "" if only its id is known.
    name: str = ""
    key: str = ""
    state: State = State.UNKNOWN
    since: float = 0
    #: An explanation of the state, worded as the end of a sentence.
    detail: str = ""
    #: The worker that has the task, or had it last.
    worker: str = ""
    #: Whether `worker` has the task now.
    is_in_worker: bool = False
    #: The lock or limit that the task holds or waits for.
    path: str = ""
    #: The id of the task that blocks this one.  For a workflow: the id of the step that has ended it.
    other: str = ""
    #: When the task is due, if it has not started.
    due: float = 0
    #: Whether the task has reserved its key, so that further calls with this key are duplicates and are not sent.
    has_key: bool = False
    runtime: float | None = None
    #: Seconds from the task's call or ETA to its start.
    waited: float | None = None
    retries: int = 0
    duplicates: int = 0
    last_duplicate: float = 0
    exception: str = ""
    #: The beat entry that has published the task.
    entry: str = ""
    #: For a step of a workflow: the id of the workflow's call.
    workflow: str = ""

    @property
    def is_due_with_duplicates(self) -> bool:
        return bool(self.duplicates) and self.due < time.time()

    @property
    def shown_key(self) -> str:
        """The key as lists show it.  That of a workflow is its name."""
        return self.key if self.name == WORKFLOW_TASK else shown_key(self.key)

    @property
    def shown_error(self) -> str:
        return shown_error(self.exception)

    @property
    def shown_entry(self) -> str:
        return shown_entry(self.entry)

    @property
    def shown_state(self) -> str:
        """The state by which pages count and list the task."""
        if self.state is State.QUEUED and self.due > time.time():
            return SCHEDULED
        return self.state
