"""`BeatElection`: lets this process take part in the election of the leading beat.

Threads make the calls that may block.  The scheduler only reads local state, which costs no message.

    coord-beat            stays in the election, and enters it again after a lost session
    coord-beat-changes    watches for changed entries
    coord-beat-leaders    watches who leads
    coord-beat-publishing lets another beat lead if a publish hangs
"""

import asyncio
import contextlib
import logging
import math
import threading
from collections.abc import Callable, Iterator

from coord_celery.beat.settings import BeatSettings
from coord_celery.config.project import Project
from coord_celery.config.setting_names import with_real_names
from coord_celery.throttled_log import ThrottledLog
from coord_core import AsyncClient, Candidacy, Client, errors
from coord_core.client.for_plugins import gather
from coord_core.protocol.elections import Candidate
from coord_core.system.clocks import clock

logger = logging.getLogger("coord.celery")

#: The session label of a beat.
_LABEL = "celery beat"
#: Pause after a lost session or a failed call.
_RETRY_S = 1.0
#: For this many seconds after the leader has shut down, the console says that it may be restarting.
RESTART_S = 60.0
#: How long a beat that shuts down tries to record that.
_RECORD_TIMEOUT_S = 1.0


class BeatElection:
    """Takes part in the election from `start` to `close`.

    `is_broker_blocked`: whether the broker has said that it lets all publishers wait.  Another beat would only add a copy of the
    task.
    """

    def __init__(self, settings: BeatSettings, *, is_broker_blocked: Callable[[], bool] = lambda: False) -> None:
        self._is_broker_blocked = is_broker_blocked
        self._path, self._project = settings.path, settings.project
        self._candidacy: Candidacy | None = None
        self._closing = threading.Event()
        #: The epoch of the last leader from another project for which an error was logged.
        self._warned_epoch = 0
        #: When the scheduler started the publish that is in progress; None if there is none.
        self._publishing_since_s: float | None = None
        self._hangs_after_s = settings.cluster.ttl_ms / 1000
        #: Held while the scheduler publishes due tasks.  After a transfer of the leadership, the next beat leads once this lock is
        #: free.
        self.publishes = threading.Lock()
        #: The client has its own session, even in a beat inside a worker, so the session ends with this process.
        self.client = Client(settings.cluster, label=_LABEL)
        #: Set when entries were added, removed or changed.
        self.entries_changed = threading.Event()

    def start(self) -> None:
        acts = {
            "coord-beat": self._campaign,
            "coord-beat-changes": self._watch_entries,
            "coord-beat-leaders": self._watch_leaders,
            "coord-beat-publishing": self._watch_publishing,
        }
        for name, act in acts.items():
            threading.Thread(target=self._repeat_until_closed, args=(act,), name=name, daemon=True).start()

    def lease_left_ms(self) -> float:
        """Return for how many milliseconds this process leads at least; 0 if it does not lead."""
        # Read the lease deadline first, and the candidacy second.  If the deadline belongs to a newer session, the check below then
        # sees that the old session's candidacy is over.
        deadline_s, candidacy = self.client.session.lease_deadline, self._candidacy
        if deadline_s is None or candidacy is None or not candidacy.is_leader_locally():
            return 0
        return max(0.0, (deadline_s - clock()) * 1000)

    @contextlib.contextmanager
    def publishing(self) -> Iterator[None]:
        """Publish in this context.  If that hangs for longer than the session's TTL, another beat leads."""
        self._publishing_since_s = clock()
        try:
            yield
        finally:
            self._publishing_since_s = None

    def has_standby(self) -> bool:
        return bool(self.client.election(self._path).candidates())

    def transfer_leadership(self) -> None:
        """Let the next candidate lead, if there is one, and become the last standby."""
        epoch = self._candidacy and self._candidacy.epoch
        with contextlib.suppress(errors.RequestError):  # the transfer fails if there is no other candidate
            self.client.election(self._path).transfer(epoch=epoch or 0)

    def close(self) -> None:
        """Resign: the next candidate leads at once."""
        self._closing.set()
        with contextlib.suppress(errors.CoordError):
            self._record_stop()
        try:
            self.client.close()
        except errors.CoordError as error:
            logger.warning("beat: could not resign; another beat takes over when this session has expired: %s", error)

    def _record_stop(self) -> None:
        """A beat that is killed needs no record: it counts as the leader until its session expires."""

        async def record(client: AsyncClient) -> None:
            async with asyncio.timeout(_RECORD_TIMEOUT_S):
                await client.value(stopped_path(self._path)).set(b"", ttl=RESTART_S)

        if self.lease_left_ms():
            gather(self.client, lambda client: [record(client)])

    def _repeat_until_closed(self, act: Callable[[], None]) -> None:
        log = ThrottledLog()
        while not self._closing.is_set():
            try:
                act()
            except errors.LostError as error:
                logger.debug("beat: entering the election again: %s", error)
            except errors.CoordError as error:
                log.error("beat: cannot take part in the election, trying again: %s", error)
            except Exception:
                log.exception("beat: cannot take part in the election, trying again")
            self._closing.wait(_RETRY_S)

    def _campaign(self) -> None:
        """Enter the election and stay until the candidacy is over."""
        if self._candidacy is not None:  # after an error it may still lead, and the scheduler would not know that
            with self.publishes, contextlib.suppress(errors.CoordError):
                self._candidacy.resign()
        candidacy = self._candidacy = self.client.election(self._path).enter(reports_end=True)
        logger.info("beat: this beat is a candidate in the election %s", self._path)
        self._check_leader(self.client.election(self._path).leader())
        while True:
            epoch = candidacy.wait_elected()
            logger.info("beat: this beat leads and publishes, epoch %d", epoch)
            reason = candidacy.wait_deposed()
            # Wait until the scheduler stops publishing.  That is soon, because it checks before each task whether this beat still
            # leads.
            with self.publishes:
                candidacy.stopped()
            if not self._closing.is_set():
                logger.warning("beat: this beat stopped leading: %s", reason)

    def _watch_publishing(self) -> None:
        logged_s: float | None = None
        blocked_at_s = -math.inf
        while not self._closing.wait(_RETRY_S):
            if self._is_broker_blocked():
                blocked_at_s = clock()
            since_s = self._publishing_since_s
            if since_s is None or not self.lease_left_ms():
                continue
            if clock() - max(since_s, blocked_at_s) < self._hangs_after_s:
                continue
            if since_s != logged_s:
                logged_s = since_s
                logger.error("beat: a publish hangs for more than %g s: another beat leads, if there is one", self._hangs_after_s)
            self.transfer_leadership()

    def _watch_leaders(self) -> None:
        with self.client.election(self._path).observe() as leaders:
            for leader in leaders:
                self._check_leader(leader)

    def _check_leader(self, leader: Candidate | None) -> None:
        """Log an error if a beat of another project leads.  It publishes only the entries of that project."""
        if leader is None or self._candidacy is None:
            return
        other = Project.of_owner(leader.owner)
        if self._project.differs_from(other) and leader.epoch != self._warned_epoch:
            self._warned_epoch = leader.epoch
            logger.error(
                "beat: this beat publishes nothing while a beat of the project %s leads (this one belongs to %s): set"
                " %s to another name in one of the projects",
                other,
                self._project,
                with_real_names("coord_namespace or coord_beat_election"),
            )

    def _watch_entries(self) -> None:
        with self.client.value(changes_path(self._path)).watch() as changes:
            for _ in changes:
                self.entries_changed.set()


def changes_path(path: str) -> str:
    """Return the path of the value that is written after each change of the entries."""
    return f"{path}/news"


def stopped_path(path: str) -> str:
    """Return the path of the value that exists for `RESTART_S` after a leader has shut down."""
    return f"{path}/stopped"
