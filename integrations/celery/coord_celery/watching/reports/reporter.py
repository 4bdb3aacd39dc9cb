"""`Reporter`: the thread of a worker's main process that stores its activity, its outcomes and its configuration."""

import logging
import threading
import time
from collections.abc import Callable

from coord_celery.throttled_log import ThrottledLog
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.configuration import ConfigurationReport
from coord_celery.watching.reports.outcomes import Batch
from coord_celery.watching.reports.pacing import Pacer
from coord_celery.worker.membership import Membership
from coord_celery.worker.session import WorkerSession
from coord_core import Client

logger = logging.getLogger("coord.celery")

TICK_S = 2.0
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
        self._log = ThrottledLog()
        self._pacer = Pacer(batch)
        self._thread = threading.Thread(target=self._run, name="coord-reports", daemon=True)

    def start(self) -> None:
        self._thread.start()
        threading.Thread(target=self._detect_freezes, name="coord-freezes", daemon=True).start()

    def stop(self) -> None:
        """Store the last outcomes.  Call it before the session is closed."""
        self._stopping.set()
        if self._thread.ident is not None and not self._session.contact.is_lost:
            self._thread.join(STOP_S)

    def _detect_freezes(self) -> None:
        """Measure how late each tick is.  The reporting thread cannot, because it also waits for the cluster."""
        last_tick_s = time.monotonic()
        while not self._stopping.wait(TICK_S):
            now_s = time.monotonic()
            self._activity.woke(now_s - last_tick_s - TICK_S)
            last_tick_s = now_s

    def _run(self) -> None:
        while not self._stopping.wait(TICK_S):
            try:
                self._report()
            except Exception:  # noqa: BLE001 - if this thread ended, operators would see an old state for ever
                self._log.exception("the worker's activity is not stored for operators, trying again")
        deadline_s = time.monotonic() + STOP_S
        while self._batch and time.monotonic() < deadline_s:  # other workers may be writing the same shards
            self._try(self._batch.store)
            if self._is_failing:
                return

    def _report(self) -> None:
        self._membership.update(**self._activity.sample())
        if self._batch:
            self._try(self._pacer.store)
        self._configuration.store_if_due(self._session.client)

    def _try(self, store: Callable[[Client], object]) -> None:
        try:
            store(self._session.client())
        except Exception as error:  # noqa: BLE001 - the other reports go on
            if not self._is_failing:
                logger.warning("storing the outcomes of tasks was not confirmed, trying again: %s", error)
            self._is_failing = True
        else:
            self._is_failing = False
