"""Makes a new cluster in a shared storage whose server has lost acknowledged writes.

The lost writes are unknown: perhaps a lock was granted, and its holder still works.  So first, the owner waits until no client can
consider a lease valid any more.  Then it replaces the cluster by a new one with the same id and data, but without its sessions.  As
after `coord recover`, all new fencing tokens are higher than any before.

The wait covers sessions that were lost, too, because on an asynchronous database the leader limits each lease to the same time
(`OpenSession.lease_ms_max`).  A session without this limit may have taken any lock in the lost writes, so its whole TTL counts.

Work under a detached session often goes on without a process that watches the lease: a shell command under a lock that was taken
over HTTP, or the tasks of an Airflow run.  So the new cluster keeps what such a session holds for the rest of its time
(`Machine.retire`).  This is part of its state, and an operator can end it.

If the owner ends while it waits, the next one starts the wait again.
"""

import asyncio
import logging
import time
from collections.abc import Callable

import msgspec

from coord_core.access.entries import to_review
from coord_core.machine import Machine, SessionView
from coord_core.machine.base.versions import VERSION_LIMITED_LEASES
from coord_core.protocol.commands import ASYNCHRONOUS_LEASE_MS_MAX, HTTP_SESSION_SUFFIX, KEEPS_ANSWER, ExpireSession, Tick
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.server.recovery.new_cluster import Content, bootstrap_after, end_of, first_snapshot_metadata, machine_of
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import RenewableStorage
from coord_core.types import LogIndex

logger = logging.getLogger("coord.server")

#: Minimum time to wait for the leases of sessions that the database has lost.
WAIT_S_MIN = ASYNCHRONOUS_LEASE_MS_MAX / 1000
#: Rows that are encoded in one step.
_ROWS_PER_STEP = 10_000
#: Records that are written in one step.
_RECORDS_PER_STEP = 1_000


async def renew_cluster(
    storage: StorageThread,
    shared: RenewableStorage,
    clock: Callable[[], float] = time.time,
    wait_s_min: float = WAIT_S_MIN,
    older_wait_s_min: float = 0.0,
) -> None:
    """Make the new cluster.  For the owner, after `load` has raised `LostTail`; after this, `load` returns the new cluster.

    `clock`: returns the seconds since 1970.  `older_wait_s_min`: the wait if the machine's version cannot limit leases yet.  Raises
    `Unavailable` if the database is unreachable; then call it again.
    """
    restored = await storage.run(shared.load_remains)
    assert restored is not None, "a storage without a cluster has lost nothing"
    machine, fresh = await storage.run(lambda: machine_of(restored))
    if machine.version < VERSION_LIMITED_LEASES:
        wait_s_min = max(wait_s_min, older_wait_s_min)
    wait_ms = await storage.run(lambda: wait_for_leases_ms(machine, round(wait_s_min * 1000)))
    logger.warning(
        "the database may have lost acknowledged writes.  In %.0f s, when all leases have ended, the cluster continues with what "
        "is there, but without its %d sessions",
        wait_ms / 1000,
        machine.session_count(),
    )
    await asyncio.sleep(wait_ms / 1000)
    metadata = first_snapshot_metadata(end_of(restored), clock())
    # Run this off the event loop.  Otherwise the heartbeat would stop, and another node would take over and have to repeat the
    # whole wait.
    kept = await storage.run(lambda: end_sessions(machine, metadata.index, wait_ms))
    # Give the snapshot the state machine's own index.  Otherwise, a client that names a lost session would seem to be ahead of the
    # log.
    metadata = msgspec.structs.replace(metadata, index=machine.index)
    # Store the topic records of the last log entries, which may exist only in the log so far.
    records = [fresh[first : first + _RECORDS_PER_STEP] for first in range(0, len(fresh), _RECORDS_PER_STEP)]
    # Keep the cluster id, because clients accept no other id.  The clients then find out that their sessions have ended, and
    # continue.
    founding = bootstrap_after(restored, metadata, cluster_id=restored.bootstrap.identity.cluster_id)
    content = Content(founding, metadata, machine, records)
    await storage.run(lambda: shared.renew(founding, content.stage(shared, restored.next_staging)))
    logger.warning("the cluster continues without its former sessions")
    for line in to_review(machine.access.by_name.values(), "these access tokens are valid, even if the lost writes revoked them"):
        logger.warning("%s", line)
    if kept:
        logger.warning(
            "%d of them had a long TTL or were handed off, so nobody else gets what they hold until that time is over.  `coord "
            "sessions ls` shows them with the attempt -1.  If their work has stopped, end them with `coord sessions kill "
            "--force`",
            kept,
        )


def wait_for_leases_ms(machine: Machine, wait_ms_min: int) -> int:
    """Return for how long a client may still consider a grant valid that this state does not have."""
    return max([wait_ms_min, *(session.lease_ms for session in _list_sessions(machine) if _may_have_lost_grants(machine, session))])


def end_sessions(machine: Machine, index: LogIndex, waited_ms: int) -> int:
    """End all sessions after the wait.  Return the number of those that keep what they hold for some more time.

    `index`: greater than all that the old cluster has used.
    """
    machine.apply(index, machine.time_ms, Tick())
    machine.end_witnesses()
    machine.forget_wills()
    # Before ending any session, compute how long each session keeps its locks.  The order matters: ending a session passes its
    # locks to the next waiters, but those clients were never notified, and so must not count as holders.
    holds_ms = {session.session: _remaining_hold_ms(machine, session, waited_ms) for session in _list_sessions(machine)}
    kept = {number: hold_ms for number, hold_ms in holds_ms.items() if hold_ms > 0}
    for number, hold_ms in kept.items():
        machine.retire(number, hold_ms)
    for session in _list_sessions(machine):
        if session.session not in kept:
            machine.apply(LogIndex(machine.index + 1), machine.time_ms, ExpireSession(session.session, session.generation))
    # The tick delivers the parked messages that wait for a lock whose state has just changed.
    machine.apply(LogIndex(machine.index + 1), machine.time_ms, Tick())
    return len(kept)


def _list_sessions(machine: Machine) -> list[SessionView]:
    return [session for number in machine.session_ids() if (session := machine.session(number)) is not None]


def _may_have_lost_grants(machine: Machine, session: SessionView) -> bool:
    """Return whether a session may have got something in the lost writes."""
    detached = session.detached
    if detached is None:
        return True
    if detached.superseded and not detached.is_attended:
        return False
    return not HTTP_SESSION_SUFFIX.search(detached.name) or not (
        detached.attempt == KEEPS_ANSWER or _holds_resources(machine, session)
    )


def _remaining_hold_ms(machine: Machine, session: SessionView, waited_ms: int) -> int:
    """Return for how long the new cluster keeps what a session holds.  0 or less: not at all."""
    if session.detached is None or not _holds_resources(machine, session):
        return 0
    until_ms = session.detached.held_until_ms
    held_ms = session.ttl_ms - waited_ms if until_ms is None else until_ms - machine.time_ms
    return max(held_ms, session.detached.promises.end_ms() - machine.time_ms)


def _holds_resources(machine: Machine, session: SessionView) -> bool:
    state = machine.query(SessionInfo(session.session))
    return isinstance(state, SessionState) and state.holdings > 0
