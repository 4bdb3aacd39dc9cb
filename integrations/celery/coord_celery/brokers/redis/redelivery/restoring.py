"""Puts the messages of expired leases back into their queues.  All times are those of Redis's clock.

Rule: a worker restores a lease only after it has itself reached Redis for the whole period of that lease.  Otherwise the owner may
have had no chance to renew.  That also holds for a worker that has just started, because it knows nothing of the time before.

The oldest batch goes to the front of its queues.  Later ones go to the back, because at the front they would overtake it.
"""

import logging
import math
from collections import deque
from dataclasses import dataclass

from coord_celery.brokers.redis.adapter.leases import Lease, LeaseStore, StoredMessage
from coord_celery.config.settings import REDELIVER_AFTER_S_MIN
from coord_celery.messages.headers import REDELIVERIES_HEADER
from coord_celery.throttled_log import ThrottledLog

logger = logging.getLogger("coord.celery")

#: A message is restored at most this often in a visibility timeout, because its task may be what kills the workers.
REDELIVERIES_MAX = 3
#: If more seconds lie between two renewals, Redis counts as unreachable in between.  It may have hung, or its clock has jumped.
_GAP_S_MAX = REDELIVER_AFTER_S_MIN / 2

_TOO_OFTEN = f"it has come back {REDELIVERIES_MAX} times in one visibility timeout, so its task may be what kills the workers"
_NO_QUEUE = "no queue is bound to its exchange and routing key"


@dataclass(slots=True)
class _Restoration:
    """An expired lease, and what this worker has done with its messages so far."""

    lease: Lease
    #: When this worker has seen that the lease had expired.
    expired_at: float
    restored: int = 0
    #: How many messages wait for the visibility timeout instead, and the first of them with its reason.
    left: int = 0
    first_left: str = ""

    def log(self) -> None:
        worker, period_s = self.lease.worker, self.lease.period_s
        if self.restored:
            text = "%d message(s) of the worker %s came back: it was silent for %g s, or has lost its connection to Redis"
            logger.warning(text, self.restored, worker, period_s)
        if self.left:
            text = "%d message(s) of the worker %s must wait for the visibility timeout.  The first is %s"
            logger.warning(text, self.left, worker, self.first_left)


class Restorer:
    """Restores one batch at a time, so that its thread can renew the worker's own lease in between."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._pending: deque[_Restoration] = deque()
        self._log = ThrottledLog()
        #: The first and the last renewal of the time in which this worker has reached Redis without a gap.
        self._reached_since = math.inf
        self._reached_at = -math.inf

    @property
    def has_work(self) -> bool:
        return bool(self._pending)

    def on_renewed(self, now: float, expired: list[Lease]) -> None:
        if not 0 <= now - self._reached_at <= _GAP_S_MAX:
            self._reached_since = now
        self._reached_at = now
        if self._pending:
            return
        for lease in expired:
            if now - self._reached_since >= lease.period_s:
                self._pending.append(_Restoration(lease, now))

    def on_unreachable(self) -> None:
        self._reached_at = -math.inf
        self.stop()

    def stop(self) -> None:
        """Leave the remaining messages to the next worker that finds their lease."""
        while self._pending:
            self._pending.popleft().log()

    def restore_batch(self, store: LeaseStore) -> None:
        """Restore the next batch, if there is one.  Raises the errors of the connection."""
        if not self._pending:
            return
        restoration = self._pending[0]
        try:
            batch = store.read(restoration.lease, expired_at=restoration.expired_at, restorer=self._name)
            if batch is not None:
                _restore(store, restoration, batch)
                return
        except store.ResponseError as error:  # for example, this worker may not write to the queue
            self._log.warning("Redis refuses to restore the messages of the worker %s: %s", restoration.lease.worker, error)
            store.give_way(restoration.lease)
        self._pending.popleft().log()


def _restore(store: LeaseStore, restoration: _Restoration, batch: list[StoredMessage]) -> None:
    now = restoration.expired_at
    too_often = set()
    for message in batch:
        earlier = _redeliveries(message, since=now - store.visibility_timeout_s)
        message.headers[REDELIVERIES_HEADER] = [*earlier, math.ceil(now)]
        if len(earlier) >= REDELIVERIES_MAX:
            too_often.add(message.tag)
            message.queues = []

    for message in store.restore(restoration.lease, batch, expired_at=now, to_front=restoration.restored == 0):
        if message.queues:
            restoration.restored += 1
            continue
        restoration.left += 1
        if restoration.left == 1:
            reason = _TOO_OFTEN if message.tag in too_often else _NO_QUEUE
            restoration.first_left = f"{message.headers.get('task')}[{message.headers.get('id')}]: {reason}"


def _redeliveries(message: StoredMessage, *, since: float) -> list[int]:
    """Return the times at which the message was restored."""
    times = message.headers.get(REDELIVERIES_HEADER)
    if not isinstance(times, list):
        return []
    return [at for at in times if isinstance(at, int) and at > since]
