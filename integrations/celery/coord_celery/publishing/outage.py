"""Limits how long a call waits for the cluster, and remembers an outage, so that further calls do not wait at all.

    with limited_wait(link):
        ...  # all requests together wait for at most `Settings.wait_s`.  Time in the broker or the result backend does not count

A request that fails for lack of an answer starts an *outage* of this process's connection.  Then all such requests raise
`Unavailable` at once, and a background thread asks the cluster until it answers again.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

from coord_celery.cluster.link import AppLink, ProcessConnection
from coord_celery.cluster.paths import OUTAGE_PATH
from coord_core import errors
from coord_core.client.for_plugins import WaitLimit
from coord_core.system.clocks import clock
from coord_core.system.greenlets import start_thread

logger = logging.getLogger("coord.celery")

#: The background thread starts a request at most this often, in seconds.
_PROBE_INTERVAL_S = 0.5
#: An outage is forgotten if the thread's request is overdue by this many seconds, for example because the process was suspended.
_OVERDUE_S = 10.0


@dataclass(slots=True)
class _Outage:
    """What a process knows of an outage."""

    #: The error of the last request.
    failure: errors.CoordError
    #: When that request has failed, by `clock`.
    failed_s: float


#: A forked child has other connections, so it starts without an outage.
_outages: WeakKeyDictionary[ProcessConnection, _Outage] = WeakKeyDictionary()


@contextmanager
def limited_wait(link: AppLink) -> Iterator[None]:
    """Limit the time for which the block waits for the cluster.  A nested block shares the limit of the outer one."""
    connection = link.connection()
    url = connection.settings.cluster
    if WaitLimit.current(url) is not None:
        yield
        return

    known_failure = _known_failure(connection)
    limit = WaitLimit(url, connection.settings.wait_s, known_failure)
    try:
        with limit:
            yield
    finally:
        if known_failure is None and limit.failure is not None:
            _start_outage(link, connection, limit.failure)


def _known_failure(connection: ProcessConnection) -> errors.CoordError | None:
    outage = _outages.get(connection)
    if outage is None or clock() > outage.failed_s + connection.settings.wait_s + _OVERDUE_S:
        return None
    return outage.failure


def _start_outage(link: AppLink, connection: ProcessConnection, failure: errors.CoordError) -> None:
    outage = _Outage(failure, clock())
    if _outages.setdefault(connection, outage) is not outage:
        return  # another thread was first

    reason = errors.failure_reason(failure)
    logger.warning("coord does not answer, so this process does not check its calls for duplicates until it is back: %s", reason)
    try:
        start_thread(partial(_probe_until_answer, link, connection, outage), "coord-outage")
    except RuntimeError:  # the process is exiting, so the outage is only forgotten when it is overdue
        return


def _probe_until_answer(link: AppLink, connection: ProcessConnection, outage: _Outage) -> None:
    """End the outage when the cluster answers, or the connection is closed."""
    try:
        while link.open_connection is connection:
            started_s = clock()
            failure = _probe(connection)
            if failure is None:
                logger.info("the outage of coord is over: calls are checked for duplicates again")
                return
            outage.failure = failure
            outage.failed_s = clock()
            time.sleep(max(0.0, started_s + _PROBE_INTERVAL_S - clock()))
    finally:
        del _outages[connection]


def _probe(connection: ProcessConnection) -> errors.CoordError | None:
    """Return the error if the cluster still does not answer.  A refusal, such as that of a token, is for the next caller."""
    try:
        with WaitLimit(connection.settings.cluster, connection.settings.wait_s):
            # A cluster with full disks still answers reads.  So try a write.  It changes nothing, because the value never exists.
            connection.client().value(OUTAGE_PATH).compare_and_set(1, b"")
    except errors.RequestError, OSError, RuntimeError:  # the last: a program that exits cannot start threads
        return None
    except errors.CoordError as error:  # also if the session has expired in the outage
        return error.with_traceback(None)
    return None
