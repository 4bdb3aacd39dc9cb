"""The blocking forms of the classes in `resources.lock`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from typing import overload

from coord_core.client.arguments import IntLike, Order, Seconds
from coord_core.client.blocking.lock_handle import Attempt, Grant, LockHandle
from coord_core.client.blocking.watch import Watch
from coord_core.client.resources.listed import ResultTuple
from coord_core.client.resources.lock import AsyncDistributedLock
from coord_core.client.resources.lock_handle import Job
from coord_core.protocol.locks import LockBroken, LockClosure, LockParty


class DistributedLock(LockHandle[AsyncDistributedLock]):
    """A lock: one holder at a time in the whole cluster, in order of arrival.

        lock = client.lock("/jobs/nightly", label="report 42")
        grant = lock.acquire(timeout=30)
        if grant is None:
            print("held by", lock.holder())
        else:
            print("fencing token", grant.token)
            lock.release()

    If the holder's process dies, the lock is free after the session's TTL (15 s by
    default).

    Made by `Client.lock`. Several threads can share an object, and get the lock one after
    the other. `with lock as grant:` acquires and releases. If the lock is lost, each write
    to coord inside the body raises `LockLost`.
    """

    @overload
    def acquire(
        self, timeout: None = None, *, lock_delay: Seconds | None = None, job: Job | None = None, order: Order | None = None
    ) -> Grant: ...

    @overload
    def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        lock_delay: Seconds | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> Grant | None: ...

    def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        lock_delay: Seconds | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> Grant | None:
        """Take the lock, waiting for it in order of arrival, or by `order`.

        The cluster's clock measures the timeout. If the cluster does not answer, the wait ends
        5 seconds later. A wait that times out or is interrupted leaves the queue, and a grant
        that was already on its way is given back.

        If an outage ends a session that holds nothing, the wait goes on in the next one.

        Args:
            timeout: Seconds to wait; 0 does not wait. None: as given to `Client.lock`, by
                default without limit.
            blocking: False does not wait, as `timeout=0`.
            lock_delay: Seconds for which nobody gets the lock if this holder ends without
                releasing it. None: as given to `Client.lock`.
            job: Take the lock for a job that must be done only once (see `Job`). Requires
                `timeout=0`.
            order: Sorts the waiters. None: as given to `Client.lock`.

        Returns:
            The grant. With a `timeout` or `blocking=False`, None if the lock was not acquired:
            the time passed first, or the job was done already. With `timeout=0` also if this
            handle holds the lock already.

        Raises:
            TimedOut: The call has no `timeout`, and that of the handle has passed, or `cancel`
                has ended the wait. The lock is not held.
            Unavailable: No leader was reached in time. The lock is not held; try again.
            SessionExpired: The session was lost while waiting, with something else that it held.
                The lock is not held.
            Busy, DiskFull: The cluster does not accept the request at the moment. The lock is
                not held; try again later.
            OutcomeUnknown: The disks are full, and an earlier copy of the request may have been
                granted. It is withdrawn; the lock is not held.
            InvalidRequest: The caller would wait for itself: it holds the lock through this
                handle, or is inside a `with` block of it. Release it first.
            LockLost: The caller is inside a `with` block whose lock is lost. Or it has lost this
                reentrant lock: release it as often as it was acquired, then acquire it again.
            WrongType: The path belongs to a resource of another type.
        """
        return self._client.acquire(
            lambda: self._inner.acquire(timeout, blocking=blocking, lock_delay=lock_delay, job=job, order=order),
            self._inner._release_grant,
            self._to_blocking_grant,
        )

    def try_acquire(self, timeout: Seconds = 0, *, job: Job | None = None) -> Grant | None:
        """Take the lock if it is free now: `acquire`, but by default without waiting."""
        return self._client.acquire(
            lambda: self._inner.try_acquire(timeout, job=job), self._inner._release_grant, self._to_blocking_grant
        )

    lock = acquire

    try_lock = try_acquire

    def if_free(self) -> Attempt:
        """Return a decorator and context manager that skips its work if the lock is not free.

            from contextlib import suppress

            with suppress(coord_core.Skipped):
                with client.lock("/jobs/cleanup").if_free() as grant:
                    print("cleaning up with token", grant.token)

        It never waits. A decorated function returns None if it is skipped. As with `guards`, the
        path can name its arguments.

        Raises:
            Skipped: On entering: the lock is not free.
            CoordError: On entering and on leaving: as for the lock itself.
        """
        return Attempt(self._client, self._inner.if_free())

    def once_per(self, period: Seconds) -> Attempt:
        """Return a decorator and context manager whose work succeeds once in each period.

            @client.lock("/jobs/report").once_per(20 * 3600)
            def write_report():
                print("one machine writes the report")

            write_report()
            write_report()  # skipped: returns None

        Work that ends without an exception is recorded as done. While another process runs it,
        a call waits, and runs the work if that process fails. It waits until the end of the
        period, or for the handle's `timeout`. As with `guards`, the path can name arguments of a
        decorated function.

        For a rerun by hand, take the lock without `once_per`. Otherwise the rerun starts a new
        period, and the next scheduled run may be skipped. The logger `coord.once_per` warns of
        a skip that is late in its period.

        Args:
            period: Seconds, from the start of the call that has succeeded. Make it shorter than
                the time between two scheduled runs: 20 hours for a nightly job.

        Raises:
            Skipped: On entering: the work is done, or still runs when the wait ends. A decorated
                function returns None instead.
            TimedOut: On entering: when the wait ends, the lock is closed, or still held from
                an earlier period.
            LockLost: On leaving: the lock was lost. The work may run again.
            OutcomeUnknown: On leaving: the work may not be recorded as done, and may run again.
            InvalidRequest: The period is not valid, or the handle is reentrant.
            CoordError: On entering: as `acquire` does.
        """
        return Attempt(self._client, self._inner.once_per(period))

    def release(self, *, quarantine: Seconds = 0, done_for: Seconds | None = None, wait: bool = True) -> None:
        """Give the lock back; the next waiter gets it at once.

        A reentrant lock is given back with its last release.

        Args:
            quarantine: Seconds for which nobody gets the lock after this release.
            done_for: Record that the job for which the lock was taken is done, and remember it
                for this many seconds (see `Job`). It is not recorded if the cluster already
                stores as many values as it can.
            wait: False returns before the cluster has confirmed the release, which then may
                share a commit with the next request. Errors are logged, not raised. A blocking
                handle may seem to hold the lock for a moment longer.

        Raises:
            NotHolder: This handle does not hold the lock.
            LockLost: The lock was lost before the release. Another holder may have worked at
                the same time. If an operator broke the lock, `details` has "broken_by" and
                "reason", as long as the cluster remembers them.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        self._client.run(lambda: self._inner.release(quarantine=quarantine, done_for=done_for, wait=wait), finish=True, wait=wait)

    unlock = release

    def break_(self, token: IntLike, reason: str, *, force: bool = False, wait: bool = True) -> LockBroken:
        """Take the lock away from its holder, for operators.

        The holder learns of it with its next keep-alive: `is_held_locally` is False from then
        on. The next waiter gets the lock when the holder has released it, or when the holder's
        present lease has ended. The call returns then. A lock that is closed (`closure`) is
        opened at once; pass the token of its last holder.

        Args:
            token: The token under which the lock is held, from `holder()`.
            reason: Why; written to the leader's log and shown to the former holder.
            force: Give the lock to the next waiter at once, so both may work for some time.
                Use it if the holder is dead, or if its stores check the fencing token.
            wait: False means the same as `force=True`.

        Returns:
            Who held the lock.

        Raises:
            NotHolder: The lock is not held under this token now. Look up the holder again.
            InvalidRequest, LimitExceeded: The reason is empty or too long.
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time. The client keeps sending it.
        """
        return self._client.run(lambda: self._inner.break_(token, reason, force=force, wait=wait))

    def is_held(self, token: IntLike) -> bool:
        """Return whether anyone holds the lock under `token`, as the cluster knows it now.

        It stays true while an operator takes the lock away and waits for the holder. To find out
        whether work may continue, use `check`.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.is_held(token))

    def locked(self) -> bool:
        """Return whether anyone holds the lock now, this process or another.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.locked)

    def holder(self) -> LockParty | None:
        """Return who holds the lock now: session, host, process id, label and token. None: nobody.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.holder)

    def waiters(self, limit: IntLike | None = None) -> ResultTuple[LockParty]:
        """Return who waits for the lock, the next holder first.

        Args:
            limit: Number of waiters to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.waiters(limit))

    def closure(self) -> LockClosure | None:
        """Return why and for how long the lock is closed; None if it is held or free.

        A closed lock has no holder, and nobody gets it. It is closed while a `lock_delay` or a
        `quarantine` runs, or while another process of a detached session may still rely on
        it.

        Returns:
            A record with `reason` ("delay", "quarantine" or "replaced"), `token` and `owner` of
            the last holder, and `left_ms`, the milliseconds until it opens.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.closure)

    def watch(self) -> Watch[LockParty | None]:
        """Iterate over the holders of the lock, starting with the current one.

            with client.lock("/jobs/nightly").watch() as holders:
                for holder in holders:
                    print(holder and holder.owner.host)  # None: nobody holds the lock
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed.
        """
        return Watch(self._client, self._inner.watch())
