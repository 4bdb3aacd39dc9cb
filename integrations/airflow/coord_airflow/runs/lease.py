"""`Lease`: keeps the lock, the permits or the leadership of a DAG run, while no process has its detached session.

    the lock is taken                  for `ttl`: the run cannot start its first task yet, or never will (`HoldingSensor`)
    a task works, or is deferred       it extends the session for `hold`, and may rely on the lock for as long
    a keeper or a waiting task         extends the session, and relies on nothing
    the section or the run has ended   `end_leases`, and the lock is released (`coord_airflow.section_end`)

Rule: a lease looks up its session's number.  The outputs that are stored in XComs and triggers have no field for it.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from coord_airflow.hold_limit import remaining_hold_s
from coord_airflow.holding import holder_of, name_of, token_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.session import is_foreign
from coord_core.errors import CoordError, LimitExceeded, LockLost
from coord_core.system.clocks import clock_ms
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Maximum seconds between two extensions, which also tell a process that it has to stop.  And the delay after one has failed.
_INTERVAL_S, _RETRY_DELAY_S = 3.0, 1.0
#: Minimum lease in seconds, even if `hold` is less, so that a working task has time to extend it.
HOLD_S_MIN = 10.0
#: Work goes on for this fraction of a lease.  The rest is its time to stop.
_WORK_FRACTION = 0.8
#: Seconds for which the cluster keeps the record that a DAG run has released a lock.
_RECORD_TTL_S = 24 * 3600.0


@dataclass
class Lease:
    """`held`: the output of the task that took the lock.  `hold`, `ttl`, `times_out`: as in `HoldLimit`.

    `name`: of the try that works under the lease, in a worker and in the triggerer.  None: this process does no work.
    """

    held: Mapping[str, Any]
    hold: float
    ttl: float
    times_out: float | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        self.hook = CoordHook(self.held["coord_conn_id"])
        self._record(self.hold_s())  # A trigger assumes that its task has just extended the lease.

    def plain(self) -> dict[str, Any]:
        return {"held": {**self.held, "lease": self.name}, "hold": self.hold, "ttl": self.ttl, "times_out": self.times_out}

    def hold_s(self) -> float:
        return max(HOLD_S_MIN, remaining_hold_s(self.hold, self.ttl, self.times_out))

    def extend(self, client: Client | None = None) -> None:
        """Raises `LockLost` if the work has to stop, and the errors of every write."""
        with self.hook.open() if client is None else contextlib.nullcontext(client) as client:
            lease = _open(client, self.held, holder_of(client, self.held), self.name)
            lease.extend(self.hold_s(), lease=0 if self.name is None else None)
        self._record(lease.remaining())

    def end(self, within_s: float = 0) -> None:
        """Report that the work of this try has stopped.  If that fails, the release of the lock ends the lease."""
        with contextlib.suppress(CoordError), self.hook.open() as client:
            _open(client, self.held, holder_of(client, self.held), self.name).end(within=within_s)

    async def keep(self) -> None:
        """Extend the lease until cancelled.  Raises `LockLost` as soon as the work has to stop, also if a request hangs."""
        client, lease = await self.hook.aopen(), None
        try:
            while True:
                try:
                    # After a stall of this process, ask once more: the run may still have the lock.
                    async with asyncio.timeout(max(self._stop_s - clock_ms() / 1000, _RETRY_DELAY_S)):
                        lease = lease or _open(client, self.held, await holder_of(client, self.held), self.name)
                        await lease.extend(self.hold_s(), lease=0 if self.name is None else None)
                    self._record(lease.remaining())
                    await asyncio.sleep(min(_INTERVAL_S, (lease.remaining() or self.hold_s()) / 10))
                except LockLost:
                    raise
                except (CoordError, TimeoutError) as error:
                    why = f"{name_of(self.held)} could not be renewed: {str(error) or 'no answer, or this process is busy'}"
                    if self._stop_s - clock_ms() / 1000 < _RETRY_DELAY_S:
                        raise LockLost(why, token=token_of(self.held)) from None
                    logger.warning("%s; trying again", why)
                    await asyncio.sleep(_RETRY_DELAY_S)
        finally:
            await client.abandon()  # it has no session

    def _record(self, lease_s: float) -> None:
        """Set the time at which the work has to stop.  The cluster can grant less than `hold`."""
        self._stop_s = clock_ms() / 1000 + (math.inf if self.name is None else lease_s * _WORK_FRACTION)


async def keep_all(leases: list[Lease]) -> None:
    """Keep the leases until cancelled, or until one is lost."""
    keeping = [asyncio.create_task(lease.keep()) for lease in leases]
    try:
        await asyncio.gather(*keeping)
    finally:
        for each in keeping:
            each.cancel()


def is_usable(client: Client, held: Mapping[str, Any]) -> bool:
    """Return whether the run has the lock, and nobody is releasing it or taking it away."""
    try:
        _open(client, held, holder_of(client, held)).extend(0.001, lease=0)
    except LockLost:
        return False
    return True


def end_leases(client: Client, held: Mapping[str, Any], within_s: float) -> None:
    """End the leases of all tasks for good, also those of killed ones.  A task that still runs has `within_s` to stop."""
    with contextlib.suppress(LockLost):  # A lost lock has no leases.
        _open(client, held, holder_of(client, held)).end(everyone=True, within=within_s, final=True)


def remember_end(client: Client, began: Mapping[str, Any]) -> None:
    """Record in the cluster that the section still held its lock or leadership at its end."""
    with contextlib.suppress(LimitExceeded):  # The release must not fail because the cluster has too many values.
        client.value(end_record_path(began["session"]["name"], token_of(began))).set(b"", ttl=_RECORD_TTL_S)


def is_end_remembered(client: Client, began: Mapping[str, Any]) -> bool:
    return client.value(end_record_path(began["session"]["name"], token_of(began))).get() is not None


def end_record_path(session_name: str, token: int) -> str:
    return f"{session_name}/ended/{token}"


def _open(client: Any, held: Mapping[str, Any], holder: Any, name: str | None = None) -> Any:
    """Return a `DetachedLease`, or its async form.  `holder`: from `holder_of`."""
    path, token = name_of(held), token_of(held)
    if holder is None or (holder.epoch if "election" in held else holder.token) != token or is_foreign(holder.owner.label):
        raise LockLost(f"the run has lost {path}: another one may have it now", token=token)
    return client.detached_lease(path, token, holder.session, name=name or "")
