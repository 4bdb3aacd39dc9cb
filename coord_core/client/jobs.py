"""Jobs (`protocol.jobs`) for the Celery plugin: takes all needs of a job in one request, and releases them in one round trip.

Paths in and out are without the client's namespace.  The calls block, and raise what those of a parking lot raise.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from coord_core.client import arguments
from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.blocking.lock_handle import Grant
from coord_core.client.resources.limiter import parse_rate
from coord_core.client.resources.lock_handle import RELEASE_ERRORS, AsyncGrant, broken_error, translate_release_error
from coord_core.client.session.session import BY_LEASE, SessionState
from coord_core.client.view import SessionView
from coord_core.client.wait_limit import with_timeout
from coord_core.errors import LockLost
from coord_core.protocol.base import Moment, Owner
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.jobs import (
    LABELS_MAX,
    LOCK,
    RATE,
    AcquireAll,
    AllGranted,
    Blocked,
    Expire,
    Need,
    Pause,
    PauseInfo,
    Recheck,
    Retake,
)
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.parking import Delivery, ParkedPage, ParkedScan, ParkingFetch, ParkingFetched, PieceName, Purge, ScanCursor
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.upgrades.versions import TABLE
from coord_core.types import FencingToken, SessionId

logger = logging.getLogger("coord.client")

#: For `AcquireAll.owner`, which `Jobs.acquire` fills in.
NO_OWNER = Owner("", 0, "")

_RETAKE_VERSION = TABLE.latest([Retake])


def is_lost_by_lease(session: SessionView) -> bool:
    """Return whether the lease of the last lost session has run out.  Otherwise an operator or the cluster has ended it."""
    return session.loss is not None and session.loss.details.get("by") == BY_LEASE


def rate_need(path: str, per_s: float, burst: int, amount: int = 1, pauses: tuple[str, ...] = ()) -> Need:
    """Return the need of a rate, with the same numbers as `Client.rate_limiter` sends."""
    permits, per_ms, burst = parse_rate(per_s, burst)
    return Need(RATE, path, amount, burst, permits, per_ms, pauses)


@dataclass(frozen=True, slots=True, eq=False)
class Part:
    """A lock or the permits of a semaphore, as one of a job's needs."""

    grant: Grant
    is_lock: bool


@dataclass(frozen=True, slots=True)
class Taken:
    """What a job was granted."""

    parts: Sequence[Part]
    #: Its rates allow the start after this many seconds.
    delay_s: float


class Jobs:
    """The jobs of one client."""

    def __init__(self, client: BaseClient | Bridge) -> None:
        self._client = client if isinstance(client, Bridge) else client._client
        self._core = self._client.core

    @classmethod
    def of(cls, part: Part) -> Jobs:
        """Return the jobs of the client that holds a part."""
        return cls(part.grant._client)

    def acquire(self, job: AcquireAll, label: str, into: list[Part] | None = None) -> Taken | Blocked:
        """Take all needs, or none.  If the caller is interrupted, nothing stays held, or it is in the list `into`.

        The job's owner is this client with the `label`.  If the job names a host, that replaces the client's.
        """
        full = self._core.full_path
        operation = replace(
            job,
            path=full(job.path),
            owner=self._owner_of(job, label),
            needs=tuple(replace(need, path=full(need.path), pauses=tuple(map(full, need.pauses))) for need in job.needs),
            done=job.done and full(job.done),
            queued=job.queued and (full(job.queued[0]), job.queued[1]),
            own_lock=job.own_lock and full(job.own_lock),
            wait=job.wait and replace(job.wait, done=job.wait.done and full(job.wait.done)),
            will=job.will and replace(job.will, place=full(job.will.place)),
        )
        held = [(need.path, need.kind == LOCK) for need in job.needs if need.kind != RATE]
        held += [(job.own_lock, True)] if job.own_lock else []
        parts = [] if into is None else into
        return self._client.run(partial(self._acquire, operation, held, parts), self._undo)

    @property
    def session(self) -> SessionView:
        return self._core.session

    @property
    def can_retake(self) -> bool:
        """Whether the cluster's machine version has `Retake`.  Call it when the client has a session."""
        return self._core.driver().session.machine_version >= _RETAKE_VERSION

    def keep_session_when_lost(self) -> None:
        """If the session's lease runs out, leave its grants to `retake` and `close_lost_session`, or to its expiry."""
        self._core.driver().session.closes_when_lost = False

    def close_lost_session(self, session: SessionId) -> None:
        """Close a session that another client of this process has lost."""

        async def close() -> None:
            await self._core.driver().command(CloseSession(session))

        self._client.run(close)

    def retake(self, job: Retake, label: str) -> list[Part] | Blocked:
        """Hold the permits of a running job again.  Waits until the cluster answers, or the session ends."""
        full = self._core.full_path
        operation = replace(
            job,
            owner=self._owner_of(job, label),
            permits=tuple(replace(held, path=full(held.path)) for held in job.permits),
            own_lock=job.own_lock and full(job.own_lock),
            will=job.will and replace(job.will, place=full(job.will.place)),
        )
        held = [(path, path == job.own_lock) for path in job.held_paths]
        parts: list[Part] = []
        answer = self._client.run(partial(self._acquire, operation, held, parts), self._undo)
        return answer if isinstance(answer, Blocked) else parts

    def _owner_of(self, job: AcquireAll | Retake, label: str) -> Owner:
        owner = self._core._owner_with_label(label)
        return replace(owner, host=job.owner.host) if job.owner.host else owner

    async def _acquire(self, operation: AcquireAll | Retake, held: list[tuple[str, bool]], into: list[Part]) -> Taken | Blocked:
        driver = self._core.driver()
        if driver.work.is_stopping:
            self._core.check_caller_works()
        call, future = driver.submit(operation)
        try:
            answer: AllGranted | Blocked = await future
        except asyncio.CancelledError:
            if isinstance(late := driver.withdraw(call, future, ""), AllGranted):
                self._give_back(held, late.token)
            raise
        if isinstance(answer, AllGranted):
            self._check_not_broken(held, answer.token)
        if isinstance(answer, Blocked):
            return replace(answer, path=answer.path.removeprefix(self._core.url.namespace))
        parts = [self._part(path, answer.token, is_lock=is_lock) for path, is_lock in held]
        into += parts
        return Taken(parts, answer.delay_ms / 1000)

    def _part(self, path: str, token: FencingToken, *, is_lock: bool) -> Part:
        client, core, session = self._client._inner, self._core, self._core.driver().session
        if session.session_id is None or session.attachment_id is None:
            raise LockLost(f"{path} was granted, but the session ended at the same moment")

        async def query_holder(token: FencingToken) -> Any:
            return await (client.lock(path) if is_lock else client.semaphore(path, 1))._query_holder(token)

        grant = AsyncGrant(path, token, session.session_id, session.attachment_id, core, query_holder)
        return Part(Grant(grant, self._client), is_lock)

    def _check_not_broken(self, held: list[tuple[str, bool]], token: FencingToken) -> None:
        """The notice of a break can arrive before the grant.  Then release everything, and raise `LockLost`."""
        for path, _ in held:
            revocation = self._core.driver().session.revocation(self._core.full_path(path), token)
            if revocation is not None and revocation.broken is not None:
                self._give_back(held, token)
                raise broken_error(path, token, revocation.broken.by, revocation.broken.reason)

    def _give_back(self, held: list[tuple[str, bool]], token: FencingToken) -> None:
        """Release a grant that no caller has got."""
        for path, is_lock in held:
            if self._needs_release(full := self._core.full_path(path), token):
                self._core.driver().submit_and_forget((LockRelease if is_lock else SemaphoreRelease)(full, token))

    def _needs_release(self, full_path: str, token: FencingToken) -> bool:
        """A broken lock is released, too, because the break may wait for that."""
        session = self._core.driver().session
        return session.holds(full_path, token) or session.revocation(full_path, token) is not None

    async def _undo(self, taken: Taken | Blocked) -> None:
        if isinstance(taken, Taken):
            await self._release(taken.parts, 0, None, None, succeeded=False, wait=False)

    def release(
        self,
        parts: Sequence[Part],
        *,
        quarantine: float = 0,
        done: tuple[str, float] | None = None,
        served: Moment | None = None,
        succeeded: bool = False,
        wait: bool,
        wait_s: float | None = None,
    ) -> None:
        """Release what is still held of these parts, even if the caller is interrupted.  Raises as `DistributedLock.release` does.

        The first part is released with `quarantine` and `served` if it is a lock, and with the path and the TTL of the job's mark.
        `succeeded`: the job has ended with success, which ends the report of lost runs with its subject (`lost_runs`).
        `wait_s`: raise `OutcomeUnknown` after so many seconds.  The release goes on.
        """
        quarantine_ms = arguments.closed_ms("quarantine", quarantine)
        release = partial(self._release, parts, quarantine_ms, done, served, succeeded=succeeded, wait=wait)
        if wait and wait_s is not None:
            release = partial(with_timeout, self._core, release, wait_s)
        self._client.run(release, finish=True, wait=wait)

    async def _release(
        self,
        parts: Sequence[Part],
        quarantine_ms: int,
        done: tuple[str, float] | None,
        served: Moment | None,
        *,
        succeeded: bool,
        wait: bool,
    ) -> None:
        driver, answers, lost = self._core.driver(), [], None
        for part in _in_release_order(parts):
            grant, path = part.grant, self._core.full_path(part.grant.path)
            if driver.session.session_id != grant.session_id:
                driver.let_go(path, grant.token)
                lost = LockLost(f"{grant.path} was lost with its session: {self._core.why_lost(grant.session_id)}")
            elif self._needs_release(path, grant.token):
                is_first = part is parts[0]
                release: Any = (
                    LockRelease(path, grant.token, quarantine_ms * is_first, served if is_first else None, succeeded)
                    if part.is_lock
                    else SemaphoreRelease(path, grant.token, succeeded)
                )
                if done is not None and is_first:
                    release = ReleaseFor(release, self._core.full_path(done[0]), max(1, round(1000 * done[1])))
                answer = driver.submit(release, can_wait=not wait)[1]
                answer.add_done_callback(partial(self._log_failure, grant.path, is_awaited=wait))
                answers.append((grant, answer, driver.turn()))
        if lost is not None:
            raise lost
        for grant, answer, turn in answers if wait else ():
            await asyncio.wait([answer])  # a timeout must not cancel the answer
            try:
                answer.result()
            except RELEASE_ERRORS as error:
                if (meaning := translate_release_error(error, grant.path, grant.token, turn)) is not error:
                    raise meaning from error
                raise

    def _log_failure(self, path: str, answer: asyncio.Future[Any], *, is_awaited: bool) -> None:
        error = None if answer.cancelled() else answer.exception()
        if error is not None and not is_awaited and self._core.driver().session.state is not SessionState.CLOSED:
            logger.error("the release of %s has failed, or was not confirmed: %s", path, error)

    def recheck(self, path: str, after: str = "") -> str:
        """Recheck the next keys of a lot; return the last one, or "" if there are no more."""
        return str(self._run(Recheck(self._core.full_path(path), after)).after)

    def expire(self, path: str, labels: Sequence[str]) -> None:
        """End the wait of all jobs of a lot that have one of these labels."""
        for start in range(0, len(labels), LABELS_MAX):
            while self._run(Expire(self._core.full_path(path), tuple(labels[start : start + LABELS_MAX]))).count:
                pass

    def waiting(self, path: str) -> Iterator[Delivery]:
        """Yield the waiting jobs and other pieces of a lot, with their messages."""
        start: ScanCursor | None = ScanCursor()
        while start is not None:
            page: ParkedPage = self._ask(ParkedScan(self._core.full_path(path), start))
            yield from page.deliveries
            start = page.next

    def uncommitted(self, path: str) -> Iterator[Delivery]:
        """Yield the deliveries of a lot that are not committed, without becoming its consumer."""
        fetched: ParkingFetched = self._ask(ParkingFetch(self._core.full_path(path), 0))
        yield from fetched.deliveries
        end = fetched.end
        while fetched.next < min(end, fetched.end):
            fetched = self._ask(ParkingFetch(self._core.full_path(path), fetched.next))
            yield from fetched.deliveries

    def purge(self, path: str, pieces: Sequence[Delivery]) -> Sequence[bool]:
        """Send one `Purge`, and return `Purged.removed`, which may cover only the first pieces."""
        names = tuple(PieceName(piece.key, piece.id, piece.ticket) for piece in pieces)
        return tuple(self._run(Purge(self._core.full_path(path), names)).removed)

    def pause(self, path: str, seconds: float | None, keep_s: float = 0) -> float:
        """Pause a path, or end its pause with None; return how many seconds are left of it, or were."""
        pause_ms = None if seconds is None else round(1000 * seconds)
        return int(self._run(Pause(self._core.full_path(path), pause_ms, round(1000 * keep_s))).left_ms) / 1000

    def paused_s(self, path: str) -> float:
        """Return for how many seconds a path is still paused."""
        return int(self._ask(PauseInfo(self._core.full_path(path))).left_ms) / 1000

    def _ask(self, query: PauseInfo | ParkedScan | ParkingFetch) -> Any:
        async def ask() -> Any:
            return await self._core.driver().ask(query)

        return self._client.run(ask)

    def _run(self, operation: Recheck | Expire | Pause | Purge) -> Any:
        return self._client.run(lambda: self._core.driver().run(operation, operation.path))


def _in_release_order(parts: Sequence[Part]) -> list[Part]:
    """Return further permits, the first part, and then further locks, each from the last to the first.

    Each release is an entry.  If the next job of a shared lock found its other needs still held, a later job would overtake it.
    """
    further = list(reversed(parts[1:]))
    permits = [part for part in further if not part.is_lock]
    locks = [part for part in further if part.is_lock]
    return [*permits, *parts[:1], *locks]
