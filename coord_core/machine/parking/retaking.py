"""`Retake`: a job that runs on after the loss of its session holds its permits again, under another session (ADR 137).

Rules:
- The job runs already, so its permits are granted even above the limit, and before all waiters.  Nobody else is granted any until
  enough are released (`semaphores`).  Claims, pauses and rates don't count.
- If a lost session still has a hold of the job, the same entry ends that hold.  So the job never counts twice, and nobody gets in
  between.
- A lock is never shared.  If another holder has the job's own lock, or a lock at the path of its permits, nothing changes.
- The new holds are like those of `admission`.  The new will replaces the former one, which has the same id (`lost_runs`).
"""

from collections.abc import Mapping
from typing import Any

from coord_core.machine.base import failures
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.locks.claims import Claim, owner_of
from coord_core.machine.locks.locks import Lock, Locks
from coord_core.machine.locks.semaphores import Semaphore, Semaphores, check_permits
from coord_core.machine.lost_runs.runs import Runs, check_will
from coord_core.machine.parking.admission import request_of_part
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.protocol.jobs import HOLDERS_MAX, LOST_SESSIONS_MAX, NEEDS_MAX, AllGranted, Blocked, HeldPermits, Retake
from coord_core.protocol.results import Failed
from coord_core.protocol.semaphores import SemaphoreAcquire
from coord_core.protocol.unions import Result
from coord_core.types import FencingToken, RequestNumber

#: Comparing this many holders takes as long as changing one.
_SCANS_PER_CHANGE = 16


class Retaking:
    __slots__ = ("_entry", "_locks", "_names", "_runs", "_semaphores", "_sessions")

    def __init__(self, context: Context, locks: Locks, semaphores: Semaphores, runs: Runs) -> None:
        self._entry, self._names, self._sessions = context.entry, context.names, context.sessions
        self._locks, self._semaphores, self._runs = locks, semaphores, runs

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {Retake: self._retake}

    def _retake(self, attachment: Attachment, request: RequestNumber, operation: Retake) -> Result:
        if attachment.detached is not None:
            return failures.invalid("session", "is detached, and cannot take the needs of a job")
        owner = owner_of(attachment, operation.owner)
        if isinstance(owner, Failed):
            return owner
        failure = (
            _check(operation)
            or check_will(operation.will)
            or self._check_lost(attachment, operation)
            or self._check_paths(operation)
        )
        if failure is not None:
            return failure
        blocked = self._find_operator(operation) or self._find_copy(operation) or self._find_lock(operation)
        if blocked is not None:
            return blocked

        now_ms = self._entry.time_ms
        for part, held in enumerate(operation.permits):
            claim = Claim(held.path, attachment, request_of_part(request, part), owner, now_ms, held.amount)
            self._semaphores.grant_above_limit(claim, held.limit, replaces=self._former_hold(held, operation))
        if operation.own_lock:
            number = request_of_part(request, len(operation.permits))
            self._locks.take_over(Claim(operation.own_lock, attachment, number, owner, now_ms))
        if operation.will is not None:
            self._runs.start(attachment, request, operation)
        return AllGranted(FencingToken(self._entry.index))

    def _former_hold(self, held: HeldPermits, operation: Retake) -> Claim | None:
        """Return the claim under which a lost session still has these permits."""
        semaphore = self._names.look_up(held.path)
        if not isinstance(semaphore, Semaphore):
            return None
        claim = semaphore.holders.get(held.token)
        if claim is not None and _is_former(claim, operation):
            return claim
        return None

    # --- what is in the way ------------------------------------------------------------------------------------------------------

    def _find_operator(self, operation: Retake) -> Blocked | None:
        """Return the answer if an operator waits for the job to stop."""
        if any(map(self._sessions.is_dismissed, operation.lost)):
            return Blocked("revoked")
        lock = self._names.look_up(operation.own_lock) if operation.own_lock else None
        if isinstance(lock, Lock) and lock.breaking is not None:
            return Blocked("revoked", operation.own_lock)
        return None

    def _find_copy(self, operation: Retake) -> Blocked | None:
        lock = self._names.look_up(operation.own_lock) if operation.own_lock else None
        if isinstance(lock, Lock) and (lock.holder is None or not _is_former(lock.holder, operation)):
            return Blocked("copy", operation.own_lock)
        if not operation.checks_label:
            return None

        path = operation.permits[0].path
        semaphore = self._names.look_up(path)
        if not isinstance(semaphore, Semaphore):
            return None
        self._entry.effects.effort += len(semaphore.holders) // _SCANS_PER_CHANGE
        for claim in semaphore.holders.values():
            if claim.owner.label == operation.owner.label and not _is_former(claim, operation):
                return Blocked("copy", path, claim.owner)
        return None

    def _find_lock(self, operation: Retake) -> Blocked | None:
        """Return the answer if a deploy has made a lock of one of the limits.  Its holder relies on being alone."""
        for held in operation.permits:
            if isinstance(self._names.look_up(held.path), Lock):
                return Blocked("full", held.path)
        return None

    # --- checks ------------------------------------------------------------------------------------------------------------------

    def _check_lost(self, attachment: Attachment, operation: Retake) -> Failed | None:
        """A client takes holds only from sessions that it could also close (`replica.rights_check`)."""
        own = self._sessions.get(attachment.session)
        assert own is not None
        for session in filter(None, map(self._sessions.get, operation.lost)):
            if session is own or session.token_name != own.token_name:
                return failures.invalid("lost", "must be other sessions of the same access token")
        return None

    def _check_paths(self, operation: Retake) -> Failed | None:
        for held in operation.permits:
            found = self._names.look_up(held.path)
            if found is not None and type(found) not in (Semaphore, Lock):
                return failures.wrong_type(held.path, found.kind)
            if type(found) is Semaphore and len(found.holders) >= HOLDERS_MAX and self._former_hold(held, operation) is None:
                return failures.over_limit("holders of a semaphore", HOLDERS_MAX, len(found.holders) + 1)
        found = self._names.look_up(operation.own_lock) if operation.own_lock else None
        if found is not None and type(found) is not Lock:
            return failures.wrong_type(operation.own_lock, found.kind)
        new = sum(self._names.look_up(path) is None for path in operation.held_paths)
        return self._names.check_capacity(new, PATH_BYTES_MAX * new)


def _check(operation: Retake) -> Failed | None:
    if not operation.permits:
        return failures.invalid("permits", "must not be empty")
    if len(operation.permits) > NEEDS_MAX:
        return failures.over_limit("needs of a job", NEEDS_MAX, len(operation.permits))
    if len(operation.lost) > LOST_SESSIONS_MAX:
        return failures.over_limit("lost sessions of a job", LOST_SESSIONS_MAX, len(operation.lost))
    paths = operation.held_paths
    if len(set(paths)) < len(paths):
        return failures.invalid("permits", "must have different paths")
    for held in operation.permits:
        failure = check_permits(SemaphoreAcquire(held.path, 0, operation.owner, held.amount, held.limit))
        if failure is not None:
            return failure
    return next(filter(None, map(failures.check_path, paths)), None)


def _is_former(claim: Claim, operation: Retake) -> bool:
    """Whether a lost session has this claim for the job.  A detached session has no jobs."""
    holder = claim.attachment
    return holder.session in operation.lost and holder.detached is None and claim.owner == operation.owner
