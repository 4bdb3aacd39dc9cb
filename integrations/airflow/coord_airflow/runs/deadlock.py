"""`OtherLocks`: keeps DAG runs that need several locks from waiting for each other.

Rules, for a task that waits for one lock while its run has others that the same tasks need:

- A lock under which a task has worked is renewed: another run would see half of that work.  The task records in the cluster that
  this lock waits for the awaited one.  If these records form a cycle, the task fails.
- An unused lock has a short lease.  It is renewed only if its path sorts before that of the awaited lock, and no used lock waits
  for it in a cycle.  Otherwise it ends soon, and is taken again later.  So all runs take unused locks in the same order.
"""

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowFailException

from coord_airflow.holding import holder_of, holders_of, name_of, session_of
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.run_lock import RunLock
from coord_core.errors import CoordError, LimitExceeded, LockLost

if TYPE_CHECKING:
    from coord_core import Client, DistributedValue

#: Seconds for which a DAG run keeps a lock that no task has used yet, if its first task may still have to wait for another lock.
UNUSED_S = 30.0
#: TTL of the record of which lock a task waits for, in seconds, so that the record of a killed task expires.  A waiting task
#: rewrites its record whenever the task runs in a worker.
_RECORD_TTL_S = 180.0


class Deadlock(AirflowFailException):
    """DAG runs wait for each other's locks.  A retry would not help while this run has its locks."""


class OtherLocks:
    """The other locks of a waiting task's run."""

    def __init__(self, locks: Iterable[RunLock] = (), coord_conn_id: str = "") -> None:
        self._locks = [lock for lock in locks if lock.wanted is None or lock.sensor.coord_conn_id == coord_conn_id]

    def __bool__(self) -> bool:
        return bool(self._locks)

    def check(self, client: Client, wanted: Mapping[str, Any]) -> None:
        """Renew the other locks and detect deadlocks.  Call this periodically while waiting for `wanted`.  Raises `Deadlock`."""
        used: dict[int, Lease] = {}
        unused: dict[int, Lease] = {}
        for lock, session, lease in self._read_leases(client):
            short_s, row = max(lease.ttl, UNUSED_S), session_of(client, session)
            # A task that still works is recognized by its long lease.
            if (row is not None and (row.held_ms or 0) > short_s * 1000) or lock.has_worked():
                used[session] = lease
                with contextlib.suppress(LimitExceeded):
                    _wait_record(client, session).set(json.dumps(wanted).encode(), ttl=_RECORD_TTL_S)
            elif name_of(lease.held) <= name_of(wanted):
                unused[session] = Lease(lease.held, short_s, lease.ttl, lease.times_out)
        with_unused = _find_wait_cycle(client, wanted, used.keys() | unused.keys(), frozenset()) if unused else []
        for lease in (*used.values(), *(() if with_unused else unused.values())):
            with contextlib.suppress(LockLost):
                lease.extend(client)
        # A cycle of length 1 means that the run waits for itself.  Giving up an unused lock does not resolve that.
        if cycle := with_unused if len(with_unused) == 1 else used and _find_wait_cycle(client, wanted, used.keys(), frozenset()):
            self.forget(client)
            raise Deadlock(
                f"deadlock: this run waits for {'; which waits for '.join(cycle)}.  Let all DAGs take these locks in the same"
                " order, or together, with `locked_section`.  Then clear this task"
            )

    def forget(self, client: Client) -> None:
        """Delete the wait records.  Call this when the task no longer waits."""
        with contextlib.suppress(CoordError):  # If the deletion fails, the records expire by themselves.
            for _, session, _ in self._read_leases(client):
                _wait_record(client, session).delete()

    def _read_leases(self, client: Client) -> Iterator[tuple[RunLock, int, Lease]]:
        """Yield each lock that the run has, with the number of the session that holds it."""
        for lock in self._locks:
            if (held := lock.find(client)) and (holder := holder_of(client, held)) and holder.token == held["token"]:
                yield lock, holder.session, lock.lease(held, works=False)


def _find_wait_cycle(client: Client, wanted: Mapping[str, Any], own: Collection[int], seen: frozenset[int]) -> list[str]:
    """Return the locks of the wait cycle back to one of the `own` sessions, if `wanted` cannot become free before these end."""
    cycle: list[str] = []
    stuck = 0
    for party in holders_of(client, wanted):
        way = [f"{name_of(wanted)}, held by {'this run' if party.session in own else party.owner.label}"]
        if party.session not in own:
            record = None if party.session in seen else _wait_record(client, party.session).get()
            rest = [] if record is None else _find_wait_cycle(client, json.loads(record.value), own, seen | {party.session})
            if not rest:
                continue
            way += rest
        cycle, stuck = way, stuck + getattr(party, "permits", 1)
    return cycle if stuck + wanted.get("permits", 1) > wanted.get("limit", 1) else []


def _wait_record(client: Client, session: int) -> DistributedValue:
    return client.value(f"/airflow/waits/{session}")
