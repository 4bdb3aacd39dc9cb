"""Notices deploys, after which waiting tasks may have other limits than those that they were parked with (ADR 95).

Each worker's membership has a digest of its tasks' options.  When the set of these digests changes, the first task of each queue is
sent to a worker, which parks it with its present limits or runs it.  In a rolling deploy that happens when the first new
worker has started, when the last old one takes no more messages, and when it has stopped.
"""

import hashlib

from coord_celery.cluster.paths import app_path, lot_path
from coord_celery.worker.membership import WorkerInfo
from coord_celery.worker.watch import Watch
from coord_core import Client
from coord_core.client.jobs import Jobs

#: How often the workers are read, in seconds.
CHECK_S = 2.0
#: For this long, a worker that shuts down may still get a message from Redis, which it then keeps until its tasks have ended.
LAST_POLL_S = 2.0

#: No further queues are rechecked while the dispatcher has this many tasks to send.
UNSENT_MAX = 200
_UNSENT_POLL_S = 0.1


class DeployWatch(Watch):
    def __init__(self, app_name: str | None, client: Client) -> None:
        super().__init__(thread_name="coord-deploys", job="check the limits of waiting tasks", interval_s=CHECK_S)
        self._jobs, self._lot = Jobs(client), client.parking(lot_path(app_name))
        self._workers = client.group(app_path(app_name, "workers"))
        #: The digest of the last set that was handled completely.  The next dispatcher continues from it.
        self._stored = client.value(app_path(app_name, "definitions"))
        self._handled = b""

    def check(self) -> None:
        """Recheck the waiting tasks if the workers' definitions have changed.  Raises the errors of the cluster."""
        workers = list(filter(None, (WorkerInfo.decode(member.metadata) for member in self._workers.members())))
        consuming = {worker.definitions for worker in workers if not worker.is_stopping}
        definitions = sorted({(worker.definitions, worker.definitions in consuming) for worker in workers})
        digest = hashlib.sha256(repr(definitions).encode()).hexdigest().encode()
        if not consuming or digest == self._handled:
            return
        if (stored := self._stored.get()) is None or stored.value != digest:
            if any(worker.is_stopping for worker in workers) and self._stopping.wait(LAST_POLL_S):
                return
            after = ""
            while after := self._jobs.recheck(self._lot.path, after):
                while (status := self._lot.info(0)) is not None and status.uncommitted - status.stalled >= UNSENT_MAX:
                    if self._stopping.wait(_UNSENT_POLL_S):
                        return
            self._stored.set(digest)
        self._handled = digest
