"""Finds out whether a worker of release 0.9 is connected, so that runs also take the lock of their old key (ADR 143).

Such a worker is a member of its app's group for as long as its session lives (`membership.py`), and names no release there.  The
workers of all apps in the namespace count, because tasks with the same name share their locks.

A thread of the worker's main process polls the groups, and all processes of the worker read its answer from one word of memory.
Until there is an answer, and outside workers, a run asks the cluster itself.
"""

import logging
import time
from collections.abc import Callable, Iterable
from enum import IntEnum

from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import APPS
from coord_celery.worker.membership import WorkerInfo
from coord_celery.worker.watch import Watch
from coord_core import Client

logger = logging.getLogger("coord.celery")

#: How often a worker reads the sizes of the groups, in seconds.
CHECK_S = 1.0
#: Each worker in the namespace adds this many seconds, so that all of them together send at most 100 such queries a second.
_CHECK_S_PER_WORKER = 0.01
#: While the sizes stay the same and no old worker is known, only one of this many checks reads the members.
CHECKS_PER_READ = 30
#: Old workers still count for this many seconds after this worker has lost its session: after an outage, they may come back later.
REJOIN_S = 30.0


class _Answer(IntEnum):
    UNKNOWN = 0
    NONE = 1
    CONNECTED = 2


def may_be_connected(link: AppLink) -> bool:
    """Return False if it is known that no old worker is connected.  Sends nothing."""
    return link.old_workers()[0] != _Answer.NONE


def is_any_connected(link: AppLink) -> bool:
    """Return whether an old worker is connected.  Raises `CoordError` if that is not known, and the cluster does not answer."""
    answer = link.old_workers()[0]
    if answer != _Answer.UNKNOWN:
        return answer == _Answer.CONNECTED
    client = link.client()
    return _find_old_worker(client, _group_sizes(client, link.settings.namespace)) is not None


def _group_sizes(client: Client, namespace: str) -> dict[str, int]:
    """Return the number of members of each group of workers, by its path."""
    sizes = {}
    after = None
    while True:
        listing = client.list_locks(f"{APPS}/", after=after, kinds=("group",))
        for row in listing.rows:
            if row.path.endswith("/workers"):
                sizes[row.path.removeprefix(namespace)] = row.taken
        after = listing.next
        if after is None:
            return sizes


def _find_old_worker(client: Client, groups: Iterable[str]) -> WorkerInfo | None:
    for path in groups:
        for member in client.group(path).members():
            worker = WorkerInfo.decode(member.metadata)
            if worker is not None and not worker.release:
                return worker
    return None


class OldWorkerWatch(Watch):
    """Keeps the answer of one worker up to date.  `client_of_session`: returns another client for each session."""

    def __init__(self, link: AppLink, client_of_session: Callable[[], Client]) -> None:
        super().__init__(thread_name="coord-old-workers", job="look for workers of release 0.9", interval_s=CHECK_S)
        self._answer = link.old_workers()
        self._namespace = link.settings.namespace
        self._client_of_session = client_of_session
        self._client: Client | None = None
        #: The sizes of the groups when their members were last read, and the number of checks since then.
        self._sizes: dict[str, int] | None = None
        self._checks = 0
        #: Until this time, old workers count although none is found.
        self._rejoin_until_s = 0.0

    @property
    def _is_connected(self) -> bool:
        return self._answer[0] == _Answer.CONNECTED

    def check(self) -> None:
        """Update the answer.  Raises the errors of the cluster."""
        client = self._client_of_session()
        if client is not self._client:
            self._client = client
            self._sizes = None
            if self._is_connected:
                self._rejoin_until_s = time.monotonic() + REJOIN_S

        sizes = _group_sizes(client, self._namespace)
        self._interval_s = CHECK_S + _CHECK_S_PER_WORKER * sum(sizes.values())
        self._checks += 1
        is_unchanged = sizes == self._sizes and self._checks < CHECKS_PER_READ
        if is_unchanged and not self._is_connected:
            return

        worker = _find_old_worker(client, sizes)
        self._sizes = sizes
        self._checks = 0
        if worker is not None:
            self._record_connected(worker)
        elif time.monotonic() >= self._rejoin_until_s:
            self._record_none()

    def _record_connected(self, worker: WorkerInfo) -> None:
        was_connected = self._is_connected
        self._answer[0] = _Answer.CONNECTED
        if not was_connected:
            logger.info("the worker %s has coord 0.9, so tasks also take the locks of their keys in that release", worker.name)

    def _record_none(self) -> None:
        was_connected = self._is_connected
        self._answer[0] = _Answer.NONE
        if was_connected:
            logger.info("no worker has coord 0.9 any more, so tasks take only their own locks")
