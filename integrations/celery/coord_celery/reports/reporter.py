"""`Reporter`: the thread of a worker's main process that stores its activity, its outcomes and its configuration."""

import logging
import threading
import time

from coord_celery.reports.activity import Activity
from coord_celery.reports.configuration import ConfigurationReport
from coord_celery.reports.outcomes import Batch
from coord_celery.worker.membership import Membership
from coord_celery.worker.session import WorkerSession
from coord_core import errors

logger = logging.getLogger("coord.celery")

TICK_S = 2.0
#: After a batch, the worker pauses this long for each write and each byte, but not longer than `PAUSE_S_MAX`.  So many kinds of
#: tasks, or a large schedule, do not flood the cluster.
_WRITE_S, _BYTE_S, PAUSE_S_MAX = 0.5, 1 / 50_000, 20.0
#: How long a worker that shuts down tries to store its last outcomes.
STOP_S = 3.0


class Reporter:
    def __init__(
        self, session: WorkerSession, membership: Membership, activity: Activity, batch: Batch, configuration: ConfigurationReport
    ) -> None:
        self._configuration = configuration
        self._session, self._membership, self._activity, self._batch = session, membership, activity, batch
        self._stopping = threading.Event()
        self._is_failing = False
        #: An additional pause, which grows while many workers write the same shards.
        self._backoff_s = 0.0
        self._thread = threading.Thread(target=self._run, name="coord-reports", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Store the last outcomes.  Call it before the session is closed."""
        self._stopping.set()
        if self._thread.ident is not None:
            self._thread.join(STOP_S)

    def _run(self) -> None:
        resume_s, asleep_s = 0.0, time.monotonic()
        while not self._stopping.wait(TICK_S):
            self._activity.woke(time.monotonic() - asleep_s - TICK_S)
            self._membership.update(**self._activity.sample())
            if self._batch and time.monotonic() >= resume_s:
                resume_s = time.monotonic() + self._store()
            self._configuration.store_if_due(self._session.client)
            asleep_s = time.monotonic()
        deadline_s = time.monotonic() + STOP_S
        while self._batch and time.monotonic() < deadline_s:  # other workers may be writing the same shards
            self._store()
            if self._is_failing:
                return

    def _store(self) -> float:
        """Return how many seconds to pause."""
        try:
            writes = self._batch.store(self._session.client())
        except errors.CoordError as error:
            if not self._is_failing:
                logger.warning("the outcomes of tasks are not stored for operators, trying again: %s", error)
            self._is_failing = True
            return TICK_S
        self._is_failing = False
        has_conflict = any(write.is_conflict for write in writes)
        self._backoff_s = min(2 * self._backoff_s + TICK_S, PAUSE_S_MAX) if has_conflict else 0.9 * self._backoff_s
        return min(self._backoff_s + sum(_WRITE_S + write.size * _BYTE_S for write in writes), PAUSE_S_MAX)
