"""Finds out whether the messages of pending calls are lost, or only late.  No broker can be asked for a certain message.

    dispatcher   sends a copy of a route's oldest call that has not started, as a *probe*
    worker       gets the probe.  A queue keeps its order, so all messages that were sent well before it should have come by now.
                 It lets the cluster resend the calls that are still pending

So a backlog of any length gets one copy for each probe, and a purge is repaired by the first one.
"""

import logging
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import Celery

from coord_celery.brokers import connections
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.messages.headers import PROBE_HEADER
from coord_celery.pending.stored import pending_calls
from coord_celery.watching.reports.queue_lengths import QueueLengths

logger = logging.getLogger("coord.celery")

#: A message may be lost if it has not started this many seconds after it was sent.  This is also the first pause between probes.
LOST_S = 30.0
#: While its queue has messages, the pause between the probes of a route doubles up to this many seconds.
PAUSE_S_MAX = 300.0
#: How long a dispatcher relies on the length of a queue, in seconds.
_MEASURED_S = 4.0


@dataclass(slots=True)
class _LastProbe:
    #: On the clock `time.monotonic`.
    sent_s: float
    pause_s: float
    measured_s: float = 0


class Probes:
    """Decides when a dispatcher probes a route."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._last: dict[str, _LastProbe] = {}

    def keep_only(self, routes: set[str]) -> None:
        """Forget all routes but those that have messages on their way."""
        self._last = {route: last for route, last in self._last.items() if route in routes}

    def take_turn(self, route: str, queue: str) -> bool:
        """Return whether to probe a route with a late message now.  `queue`: "" if it is not known."""
        now_s = time.monotonic()
        last = self._last.get(route)
        if last is None:
            pause_s = 2 * LOST_S
        elif now_s >= last.sent_s + last.pause_s:
            pause_s = min(2 * last.pause_s, PAUSE_S_MAX)
        elif now_s >= last.sent_s + LOST_S and self._is_empty(queue, last):
            pause_s = last.pause_s
        else:
            return False
        self._last[route] = _LastProbe(now_s, pause_s)
        return True

    def _is_empty(self, queue: str, last: _LastProbe) -> bool:
        if not queue or time.monotonic() < last.measured_s + _MEASURED_S:
            return False
        last.measured_s = time.monotonic()
        try:
            with connections.opened(connections.for_reading(self._app)) as connection:
                return QueueLengths(connection).is_empty(queue)
        except Exception as error:  # noqa: BLE001 - each broker has its own
            logger.debug("the length of the queue %s is not known: %s", queue, type(error).__name__)
            return False


def header_of_probe(route: str, before_ms: int) -> dict[str, str]:
    return {PROBE_HEADER: f"{before_ms} {route}"}


def on_arrival(link: AppLink, headers: dict[str, Any]) -> None:
    """A worker starts or ends a message, or parks it at its own lock.

    If that is a probe, resend the calls before it, in the background.
    """
    before_ms, _, route = str(headers.get(PROBE_HEADER, "")).partition(" ")
    if before_ms.isdecimal():
        cleanup.put("the calls whose messages are lost", partial(_resend_all, link, route, int(before_ms)))


def _resend_all(link: AppLink, route: str, before_ms: int) -> None:
    calls = pending_calls(link.client())
    while calls.resend(route, before_ms).has_more:
        pass
