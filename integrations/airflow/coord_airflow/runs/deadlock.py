"""`OtherLocks`: keeps DAG runs that need several locks from waiting for each other.

Rules, for a task that waits for one lock while its run has others that the same tasks need:

- A lock under which a task has worked is renewed: another run would see half of that work.  The task records in the cluster that
  this lock waits for the awaited one.  If these records form a cycle, the task fails.
- An unused lock has a short lease.  It is renewed only if its path sorts before that of the awaited lock, and no used lock waits
  for it in a cycle.  Otherwise it ends soon, and is taken again later.  So all runs take unused locks in the same order.
"""

import contextlib
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from coord_airflow.compat import AirflowFailException
from coord_airflow.holding import holder_of, name_of
from coord_airflow.runs.agreement import Agreement
from coord_airflow.runs.lease import Lease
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
    """The other locks of a waiting task's run.  `limits`: the `HoldLimit` of each task that takes one, by session name.

    `has_worked`: returns for such a name whether a task under that lock has ended.  A task that still works is recognized by its
    long lease.
    """

    def __init__(self, limits: Mapping[str, Any], has_worked: Callable[[str], bool] = lambda _: False) -> None:
        self._limits, self._has_worked = limits, has_worked

    def __bool__(self) -> bool:
        return bool(self._limits)

    def check(self, client: "Client", wanted: Mapping[str, Any]) -> None:
        """Renew the other locks and detect deadlocks.  Call this periodically while waiting for `wanted`.  Raises `Deadlock`."""
        used: dict[int, Lease] = {}
        unused: dict[int, Lease] = {}
        for name, session, lease in self._read_leases(client):
            short_s = max(lease.ttl, UNUSED_S)
            if _kept_s(client, session) > short_s or self._has_worked(name):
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

    def forget(self, client: "Client") -> None:
        """Delete the wait records.  Call this when the task no longer waits."""
        with contextlib.suppress(CoordError):  # If the deletion fails, the records expire by themselves.
            for _, session, _ in self._read_leases(client):
                _wait_record(client, session).delete()

    def _read_leases(self, client: "Client") -> Iterator[tuple[str, int, Lease]]:
        """Yield each lock that the run has, with the name of its task's session and the number of the session that holds it."""
        for name, limit in self._limits.items():
            held = Agreement(client, name).recorded()
            if held is not None and (holder := holder_of(client, held)) is not None and holder.token == held["token"]:
                yield name, holder.session, Lease(held, limit.hold, limit.ttl, limit._times_out)


def _kept_s(client: "Client", session: int) -> float:
    """Return for how long the cluster keeps a session that is handed off, or 0."""
    rows = client.list_sessions(limit=1, after=session - 1).rows
    return next(((row.detached.held_ms or 0) / 1000 for row in rows if row.session == session and row.detached), 0.0)


def _find_wait_cycle(client: "Client", wanted: Mapping[str, Any], own: Collection[int], seen: frozenset[int]) -> list[str]:
    """Return the locks of the wait cycle back to one of the `own` sessions, if `wanted` cannot become free before these end."""
    cycle: list[str] = []
    stuck = 0
    limit = wanted.get("limit")
    holders = client.semaphore(wanted["semaphore"], limit).holders(min(limit, 1_000)) if limit else [holder_of(client, wanted)]
    for party in filter(None, holders):
        way = [f"{name_of(wanted)}, held by {'this run' if party.session in own else party.owner.label}"]
        if party.session not in own:
            record = None if party.session in seen else _wait_record(client, party.session).get()
            rest = [] if record is None else _find_wait_cycle(client, json.loads(record.value), own, seen | {party.session})
            if not rest:
                continue
            way += rest
        cycle, stuck = way, stuck + getattr(party, "permits", 1)
    return cycle if stuck + wanted.get("permits", 1) > (limit or 1) else []


def _wait_record(client: "Client", session: int) -> "DistributedValue":
    return client.value(f"/airflow/waits/{session}")
