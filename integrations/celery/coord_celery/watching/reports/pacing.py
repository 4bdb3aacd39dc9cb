"""`Pacer`: decides when a worker writes its batch of outcomes (ADR 99).

Each write is a log entry with a whole shard, and one more success of a healthy task tells an operator little.  So a worker has
three reasons to write a shard:

1. It is *urgent*: the batch has a failure, or an outcome of a periodic task.
2. It is *due*: a worker writes each shard once in a round.  The more workers there are, the longer a round takes.
3. The batch has *news*, such as the first success after a failure on any worker.  To find out, the worker polls the shard, which
   costs no log entry.
"""

import time
from collections.abc import Sequence
from random import SystemRandom

from coord_celery.cluster.paths import APPS
from coord_celery.watching.reports.outcomes import SHARD_PATHS, SHARDS, Attempt, Batch, Run, Runs, time_of
from coord_core import Client

#: A round takes this many seconds, or longer if the rounds of a namespace's workers would need more writes than this.
ROUND_S, ROUND_WRITES_PER_S = 50.0, 10.0
#: A run is news if the stored one is this many seconds old.  That bounds its delay in a long round.
STALE_S = 240.0

#: The longest pause between urgent writes, and between polls.
PAUSE_S_MAX = 20.0
#: The pause for each urgent write and each of its bytes, so that many failures or a large schedule do not flood the cluster.
_WRITE_S, _WRITTEN_BYTE_S = 0.5, 1 / 50_000
#: The same for polls.  A read also adds a pause for each worker of the namespace.
_READ_S, _READ_BYTE_S, _READ_S_PER_WORKER = 0.3, 1 / 200_000, 0.01
_BACKOFF_S = 2.0
#: How often the workers are counted, in seconds.
_COUNT_S = 30.0


def round_s(workers: int) -> float:
    return max(ROUND_S, workers * SHARDS / ROUND_WRITES_PER_S)


def success_delay_s(workers: int) -> float:
    """Return how late a kind's last success may be stored, with a margin for conflicts."""
    return 1.2 * min(round_s(workers), STALE_S)


def is_news(stored: Runs, own: Runs) -> bool:
    if _replaces_stale(own.success, stored.success) or _replaces_stale(own.other, stored.other):
        return True
    if own.success is None or stored.failure is None:
        return False
    if stored.fails_often:
        return True  # without these successes, its share of failures would seem too high
    seems_to_fail = time_of(stored.success) < stored.failure.at
    failing_since = stored.failing_since or stored.failure.at
    return seems_to_fail and own.success.at >= failing_since


def _replaces_stale(own: Run | None, stored: Run | None) -> bool:
    return time_of(stored) < min(time_of(own), time.time() - STALE_S)


class Pacer:
    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._workers = 1
        #: Counts the shards that have become due.  It starts anywhere, so that workers do not compete for the same shard.
        self._position = SystemRandom().uniform(0, SHARDS)
        self._advanced_s = time.monotonic()
        #: The shards that are due, and those to poll at the next call.  A shard stays here after a conflict or an error.
        self._due = set[str]()
        self._to_poll = set[str]()
        self._next_urgent_s = self._next_poll_s = self._next_count_s = 0.0
        #: An additional pause between urgent writes, which grows while many workers write the same shards.
        self._backoff_s = 0.0

    def store(self, client: Client) -> None:
        """Write what should not wait.  Call it every few seconds while the batch has outcomes.  Raises the client's errors."""
        self._store_urgent(client)
        self._count_workers(client)
        self._store_due(client)
        self._store_news(client)

    def _store_urgent(self, client: Client) -> None:
        now_s = time.monotonic()
        if now_s < self._next_urgent_s:
            return
        attempts = self._batch.store(client, self._batch.urgent_paths())
        if _conflicts(attempts):
            self._backoff_s = min(2 * self._backoff_s + _BACKOFF_S, PAUSE_S_MAX)
        else:
            self._backoff_s *= 0.9
        if attempts:
            pause_s = self._backoff_s + sum(_WRITE_S + each.size * _WRITTEN_BYTE_S for each in attempts)
            self._next_urgent_s = now_s + min(pause_s, PAUSE_S_MAX)

    def _count_workers(self, client: Client) -> None:
        """All apps of a namespace share the shards."""
        if time.monotonic() < self._next_count_s:
            return
        self._next_count_s = time.monotonic() + _COUNT_S
        groups = client.list_locks(f"{APPS}/", kinds=("group",)).rows
        self._workers = sum(group.taken for group in groups)

    def _store_due(self, client: Client) -> None:
        now_s = time.monotonic()
        former = self._position
        rounds = (now_s - self._advanced_s) / round_s(self._workers)
        self._advanced_s = now_s
        self._position += SHARDS * min(1.0, rounds)
        self._due |= {SHARD_PATHS[number % SHARDS] for number in range(int(former), int(self._position))}
        self._due = _conflicts(self._batch.store(client, self._due))

    def _store_news(self, client: Client) -> None:
        now_s = time.monotonic()
        if now_s < self._next_poll_s:
            self._to_poll = _conflicts(self._batch.store(client, self._to_poll, only_if=is_news))
            return
        attempts = self._batch.store(client, only_if=is_news)
        self._to_poll = _conflicts(attempts)
        read_s = _READ_S + self._workers * _READ_S_PER_WORKER
        pause_s = sum(read_s + each.size * _READ_BYTE_S for each in attempts)
        self._next_poll_s = now_s + min(pause_s, PAUSE_S_MAX)


def _conflicts(attempts: Sequence[Attempt]) -> set[str]:
    return {each.path for each in attempts if each.is_conflict}
