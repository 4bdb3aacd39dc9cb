"""Renews a worker's lease on its messages.

Each message that the lease covers joins it before its task can start: the consumer adds it, unless the script that took it has.  A
thread does all the rest, because the event loop stands still in a warm shutdown and while the solo pool runs a task.  It is a
thread of the operating system, so that it also runs while a greenlet computes.

After a lost connection, the worker takes a new lease, and moves to it the messages that Celery still has.  The old lease expires
with the others, as if its worker had died.
"""

import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty
from typing import Any

from coord_celery.adapter.pools import Pool
from coord_celery.adapter.request import has_started, is_running, was_given_to_pool
from coord_celery.brokers.connections import TIMEOUT_S
from coord_celery.brokers.redis.adapter.faults import is_abandoned
from coord_celery.brokers.redis.adapter.full import is_full, warn_full
from coord_celery.brokers.redis.adapter.leases import BATCH_MESSAGES_MAX, Coverage, Lease, LeaseStore, is_broadcast
from coord_celery.brokers.redis.adapter.scripts import leased_at
from coord_celery.brokers.redis.redelivery.restoring import Restorer
from coord_celery.messages.headers import RECEIVED, REDELIVERIES_HEADER
from coord_celery.pool.shared_state import Renewals
from coord_celery.throttled_log import ThrottledLog
from coord_core.system.greenlets import SimpleQueue, Thread, start_thread

#: Seconds between two renewals.  It is the same for each period, because a renewal also finds the expired leases of other workers.
INTERVAL_S = 2.0
#: The visibility timeout of a message is restarted when this fraction of it has passed.
_REFRESH_PART = 1 / 3
#: While the thread cannot reach Redis, it remembers at most this many tags to remove.  Older ones stay until the lease ends.
_ACKNOWLEDGED_MAX = 100_000


@dataclass(slots=True, eq=False)
class _Delivery:
    """A message in a lease."""

    #: Celery's `Request`.
    request: Any
    tag: str
    lease: Lease
    #: When its visibility timeout has last started, on the monotonic clock.
    refreshed_s: float
    has_lost_connection: bool = False


class Renewer:
    """The lease of one worker.  The consumer's thread calls the public methods."""

    #: The connections of the consumer and of the thread.  `on_connected` sets them.
    _consumer_store: LeaseStore
    _thread_store: LeaseStore

    def __init__(self, lease: Lease, renewals: Renewals, pool: Pool, coverage: Coverage | None = None) -> None:
        #: None if the lease also covers plain tasks.
        self.coverage = coverage
        self._lease = lease
        self._renewals = renewals
        self._pool = pool
        self._arrivals: deque[_Delivery] = deque()
        self._log = ThrottledLog()
        #: Tasks that start together must not use up the consumer's pool of connections.
        self._removing = threading.Lock()
        self._stop_requests: SimpleQueue[bool] = SimpleQueue()
        self._thread: Thread | None = None

        # Only the thread uses these.
        self._deliveries: set[_Delivery] = set()
        self._acknowledged: deque[str] = deque(maxlen=_ACKNOWLEDGED_MAX)
        self._restorer = Restorer(self._lease.id)
        self._renewed_s = 0.0

    @property
    def lease(self) -> Lease:
        """The lease for the messages of the present connection."""
        return self._lease

    def on_connected(self, consumer_store: LeaseStore, thread_store: LeaseStore) -> None:
        """Use these connections from now on."""
        self._consumer_store = consumer_store
        self._thread_store = thread_store
        if self._thread is None:
            self._renewals.record(late_at=self._late_at())
            self._thread = start_thread(self._run, "coord-renewer")

    def on_connection_lost(self) -> None:
        self._lease = self._lease.successor()

    def on_shutdown(self) -> None:
        """Keep the lease, because kombu restores all messages at the end, even if other workers have them by then.

        Some pools acknowledge nothing until that end.  So a kill would also bring back the tasks that finish from now on.
        """
        self._renewals.record_lapse()

    def on_received(self, request: Any, *, are_copies_dropped: bool) -> None:
        """Add the message of a request to the lease, if that covers it."""
        request.request_dict.pop(REDELIVERIES_HEADER, None)  # or the task's retry would inherit it
        added_at = leased_at(request.message)
        is_covered = added_at is not None or are_copies_dropped or self.coverage is None
        if not is_covered or is_broadcast(request.message):
            return
        delivery = _Delivery(request, str(request.message.delivery_tag), self._lease, time.monotonic())
        if added_at is None:
            self._add(delivery)
        elif self._renewals.has_lapsed_since(added_at):
            # `messages/copies.py` sees only lapses since the time of receipt.  That time must not move back: the script may have
            # waited since before the message was published, and `running/unchecked.py` would take an earlier run for a later one.
            self._renewals.record_lapse()
        self._arrivals.append(delivery)

    def _add(self, delivery: _Delivery) -> None:
        try:
            self._consumer_store.add(delivery.lease, delivery.tag)
        except Exception as error:  # noqa: BLE001 - redis-py is optional, so its errors cannot be named here
            self._log.warning(
                "task %s was not added to the lease, so its visibility timeout applies: %s", delivery.request.id, error
            )

    def on_acknowledgement_delayed(self, request: Any) -> None:
        """A task without `acks_late` is starting in this process, and may keep the worker's loop from acknowledging it.

        By default, take its message out of the lease.  If the worker froze, nothing would keep the copy from running, too.
        The task's thread calls this.
        """
        if self.coverage is None or RECEIVED not in request.request_dict:  # a plain task that is no step is in no lease
            return
        try:
            self._remove(str(request.message.delivery_tag))
        except Exception as error:  # noqa: BLE001 - as above
            self._log.warning("task %s stays in the lease, so it can run twice if this worker freezes: %s", request.id, error)

    def _remove(self, tag: str) -> None:
        if not self._removing.acquire(timeout=TIMEOUT_S):
            raise TimeoutError("Redis has not responded to another task")
        try:
            self._consumer_store.remove(self._lease, tag)
        finally:
            self._removing.release()

    def stop(self) -> None:
        """Stop renewing.  Messages that kombu could not give back stay in the lease until it expires."""
        self._stop_requests.put(True)
        if self._thread is not None:
            self._thread.join(TIMEOUT_S)
        self._renewals.record(late_at=0)

    # --- The thread ---------------------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        store = self._thread_store
        due_s = 0.0
        while not self._wait_for_stop(due_s):
            try:
                if store is not self._thread_store:
                    old, store = store, self._thread_store
                    self._restorer.on_unreachable()
                    old.disconnect()
                if time.monotonic() >= due_s:
                    due_s = time.monotonic() + min(INTERVAL_S, _REFRESH_PART * store.visibility_timeout_s / 2)
                    self._maintain(store)
                self._restorer.restore_batch(store)
            except Exception as error:  # noqa: BLE001 - the thread must outlive each error
                self._renewals.record_lapse()  # acknowledgements may fail, too, long before Celery notices
                self._restorer.on_unreachable()
                store.disconnect()  # after a failover, only a new connection reaches the primary
                if is_full(error):
                    warn_full()
                else:
                    self._log.warning("this worker cannot renew the lease on its messages in Redis, and keeps trying: %s", error)

        self._restorer.stop()
        with suppress(Exception):  # then the lease expires, and another worker deletes it
            self._update_deliveries()
            self._prune(store, self._lease, list(self._deliveries))
        store.disconnect()

    def _wait_for_stop(self, due_s: float) -> bool:
        """Wait until there is work, and return whether to stop instead."""
        timeout_s = 0.0 if self._restorer.has_work else max(0.0, due_s - time.monotonic())
        try:
            return self._stop_requests.get(timeout=timeout_s)
        except Empty:
            return False

    def _maintain(self, store: LeaseStore) -> None:
        """Renew the lease, and bring it up to date with the messages that Celery has."""
        self._update_deliveries()
        lease = self._lease  # read after the arrivals, so that none of them has a newer one
        self._leave_old_leases(store, lease)
        self._renew(store)

        stale_s = time.monotonic() - _REFRESH_PART * store.visibility_timeout_s
        stale = [delivery for delivery in self._deliveries if delivery.refreshed_s <= stale_s]
        self._refresh(store, lease, [delivery for delivery in stale if self._is_held(delivery)])
        self._prune(store, lease, [delivery for delivery in stale if not self._is_held(delivery)])

    def _update_deliveries(self) -> None:
        """Add the new deliveries, and keep only the tags of those that are acknowledged."""
        while self._arrivals:
            self._deliveries.add(self._arrivals.popleft())
        for delivery in [each for each in self._deliveries if each.request.message.acknowledged]:
            self._deliveries.remove(delivery)
            self._acknowledged.append(delivery.tag)

    def _renew(self, store: LeaseStore) -> None:
        self._renewed_s = time.monotonic()
        late_at = self._late_at()
        now, expired = store.renew(self._lease)
        self._renewals.record(late_at=late_at)
        self._restorer.on_renewed(now, expired)

    def _late_at(self) -> float:
        """Return when the next renewal is half a period late, if one is sent now."""
        return time.time() + INTERVAL_S + self._lease.period_s / 2

    def _leave_old_leases(self, store: LeaseStore, lease: Lease) -> None:
        kept: dict[Lease, list[_Delivery]] = {}
        for delivery in [each for each in self._deliveries if each.lease is not lease]:
            if self._outlives_connection(delivery.request):
                kept.setdefault(delivery.lease, []).append(delivery)
            else:
                self._deliveries.remove(delivery)

        for old, deliveries in kept.items():
            for batch in self._batches(store, deliveries):
                store.move(old, lease, [delivery.tag for delivery in batch])
                for delivery in batch:
                    delivery.lease = lease
                    delivery.has_lost_connection = True

    def _outlives_connection(self, request: Any) -> bool:
        """Return whether the task runs, has run or will run in this worker, although its connection is lost."""
        if is_running(request) or request.acknowledged:
            return True
        return self._pool is Pool.THREADS and was_given_to_pool(request)  # its prefetched tasks wait inside the pool

    def _is_held(self, delivery: _Delivery) -> bool:
        """Return whether Celery is still going to acknowledge or reject the message."""
        request = delivery.request
        if is_abandoned(request.message):
            return False
        if delivery.has_lost_connection and self._pool is Pool.PROCESSES:
            return is_running(request)
        if is_running(request):
            return True
        if request.acknowledged:  # the event loop has yet to send the acknowledgement, or it was lost with the connection
            return not delivery.has_lost_connection
        return not has_started(request)

    def _refresh(self, store: LeaseStore, lease: Lease, deliveries: Sequence[_Delivery]) -> None:
        for batch in self._batches(store, deliveries):
            sent_s = time.monotonic()
            store.refresh(lease, [delivery.tag for delivery in batch])
            for delivery in batch:
                delivery.refreshed_s = sent_s

    def _prune(self, store: LeaseStore, lease: Lease, deliveries: Sequence[_Delivery]) -> None:
        """Remove the acknowledged messages from the lease, and those of the deliveries that kombu has restored."""
        for tags in self._batches(store, list(self._acknowledged)):
            store.prune(lease, tags)
        self._acknowledged.clear()
        for batch in self._batches(store, deliveries):
            kept = store.prune(lease, [delivery.tag for delivery in batch])
            self._deliveries.difference_update(delivery for delivery in batch if delivery.tag not in kept)

    def _batches[T](self, store: LeaseStore, items: Sequence[T]) -> Iterator[Sequence[T]]:
        """Yield the items in batches.  Renew the lease between them whenever that is due."""
        for start in range(0, len(items), BATCH_MESSAGES_MAX):
            yield items[start : start + BATCH_MESSAGES_MAX]
            if time.monotonic() >= self._renewed_s + INTERVAL_S:
                self._renew(store)
