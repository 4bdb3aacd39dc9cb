"""Tells the cluster that a worker is back after a lost session, so that its runs do not count as lost."""

import logging
import math
import threading
import time
from contextlib import suppress

from coord_celery.cluster.paths import lost_path
from coord_celery.config.settings import Settings
from coord_core import Client, errors
from coord_core.client.for_plugins import WaitLimit
from coord_core.client.lost_runs import LostRuns
from coord_core.types import SessionId

logger = logging.getLogger("coord.celery")

#: The pause after a failed attempt, in seconds.
_RETRY_S = 0.5


class Returning:
    """Knows the sessions of one worker."""

    def __init__(self, app_name: str | None, settings: Settings) -> None:
        self._place = lost_path(app_name)
        self._settings = settings
        self._started_s = time.monotonic()
        self._client: Client | None = None
        #: The sessions that may have wills, each with the id of its cluster.
        self._sessions: set[tuple[str, SessionId]] = set()
        #: Until this time (`time.monotonic`), other workers may be on their way back from the same outage.
        self.others_back_s = -math.inf

    def on_open(self, client: Client) -> None:
        """The worker has a new session.  Does not block."""
        now_s = time.monotonic()
        ttl_s = self._settings.cluster.ttl_ms / 1000
        if self._client is not None or now_s > self._started_s + ttl_s:
            self.others_back_s = now_s + ttl_s
        self._client = client

        cluster_id, session_id = client.session.cluster_id, client.session.session_id
        self._sessions = {each for each in self._sessions.copy() if each[0] == cluster_id}  # another cluster has the same ids
        former = self._sessions.copy()
        if session_id is not None:
            self._sessions.add((cluster_id, session_id))
        if former:
            threading.Thread(target=self._withdraw, args=(client, former), name="coord-returning", daemon=True).start()

    def before_close(self) -> None:
        """The worker shuts down, and all its tasks have ended.  The last releases of its pool processes may not have arrived."""
        if self._client is None:
            return
        with suppress(errors.CoordError), WaitLimit(self._settings.cluster, self._settings.wait_s):
            LostRuns(self._client, self._place).withdraw([session_id for _, session_id in self._sessions.copy()])

    def _withdraw(self, client: Client, former: set[tuple[str, SessionId]]) -> None:
        """If this session is lost, too, the thread of the next one goes on."""
        while self._client is client:
            try:
                with suppress(errors.UnsupportedVersion):  # such a cluster has kept no wills
                    LostRuns(client, self._place).withdraw([session_id for _, session_id in former])
            except errors.RetryableError, errors.OutcomeUnknown:
                time.sleep(_RETRY_S)
            except errors.CoordError as error:
                logger.warning("the tasks of this worker's lost session may fail as lost: %s", error)
                return
            else:
                self._sessions.difference_update(former)
                return
