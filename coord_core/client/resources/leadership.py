"""`AsyncLeadership`: a context manager whose body runs while this process leads. `blocking.leadership` has the blocking form."""

from __future__ import annotations  # public signatures have types that only type checkers import

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING

from coord_core.client.resources.candidacy import AsyncCandidacy, leave
from coord_core.client.runtime import callers
from coord_core.client.runtime.blocks import Block
from coord_core.client.runtime.work import ThreadJobs
from coord_core.errors import InvalidRequest, LeadershipLost, LockLost, LostError, OutcomeUnknown, TimedOut, Unavailable
from coord_core.types import Epoch

if TYPE_CHECKING:
    from coord_core.client.resources.election import AsyncDistributedLeaderElection


#: Pause before entering the election again, after a session was lost or no node answered.
RETRY_DELAY_S = 0.2


class LeadershipLockLost(LockLost, LeadershipLost):
    """A write inside a lost `lead()`.  A handler of either class catches it."""


def _write_error(candidacy: AsyncCandidacy, epoch: Epoch) -> LockLost:
    return LeadershipLockLost(lost_error(candidacy, epoch).message, epoch=epoch)


def lost_error(candidacy: AsyncCandidacy, epoch: Epoch) -> LeadershipLost:
    """Return the error for a body that has outlasted its leadership (for both clients)."""
    return LeadershipLost(f"the leadership of {candidacy.path} was lost: {candidacy._why_lost()}", epoch=epoch)


async def wait_until_elected(
    election: AsyncDistributedLeaderElection, timeout: float | None, on_waiting: Callable[[], Awaitable[object]] | None = None
) -> tuple[AsyncCandidacy, Epoch]:
    """Enter the election, and wait until this process leads.  The next leader waits until the candidacy reports its end.

    `on_waiting` is called each time that this process has entered, and another one leads.  Raises `TimedOut` after `timeout`, or if
    the handle's `resign` is called.
    """
    election._check_can_enter()
    loop, session = asyncio.get_running_loop(), election._client.driver().session
    losses, deadline = session.losses, None if timeout is None else loop.time() + timeout

    async def stand() -> tuple[AsyncCandidacy, Epoch]:
        candidacy = await election.enter(reports_end=True)
        try:
            if on_waiting is not None and candidacy.epoch is None:
                await on_waiting()
            epoch = await candidacy.wait_elected(None if deadline is None else max(0, deadline - loop.time()))
            if epoch is None or limit not in election._waits:
                raise TimeoutError
        except BaseException as error:
            await leave(candidacy, error)
            raise
        return candidacy, epoch

    limit = asyncio.timeout(None)
    election._waits.add(limit)
    try:
        async with limit:
            while True:
                try:
                    return await stand()
                except Unavailable, OutcomeUnknown, LostError:
                    # A client that has never had a session may have a wrong URL: that is no outage.
                    is_new = session.session_id is None and session.loss is None
                    is_late = deadline is not None and loop.time() >= deadline
                    if is_new or is_late or session.losses != losses:
                        raise
                election._check_can_enter()
                election._client.driver().blocks.check()
                if limit in election._waits:
                    limit.reschedule(deadline)
                await asyncio.sleep(RETRY_DELAY_S)
                session.check_nothing_lost(losses)
    except TimeoutError:
        if limit not in election._waits:
            raise TimedOut(f"the wait for the leadership of {election.path} was ended by resign()") from None
        raise TimedOut(f"not elected in {election.path} within {timeout:g} s") from None
    finally:
        election._waits.discard(limit)


class OneUse:
    """Lets one `with` statement at a time use a context manager, because that has one candidacy (for both clients)."""

    def __init__(self) -> None:
        self.is_over = True

    async def lead(
        self, election: AsyncDistributedLeaderElection, timeout: float | None, body: Block
    ) -> tuple[AsyncCandidacy, Epoch]:
        """Wait until this process leads, and open `body`. Raises `InvalidRequest`, and `TimedOut` after `timeout`."""
        if not self.is_over:
            raise InvalidRequest(
                f"another task or thread uses this leadership of {election.path}: call lead() for each `with` statement"
            )
        self.is_over = False
        try:
            if timeout is None and await election._client.driver().blocks.is_caller_in_own_way(election._full_path):
                raise InvalidRequest(
                    f"this thread or task is inside lead() of {election.path}, and would wait for itself: lead only once"
                )
            candidacy, epoch = await wait_until_elected(election, timeout)
        except BaseException:
            self.is_over = True
            raise
        site = callers.call_site_of(callers.caller())
        election._client.open_block(body, election.path, epoch, site, partial(_write_error, candidacy, epoch))
        candidacy._start_body(body, epoch)
        return candidacy, epoch


class AsyncLeadership:
    """A context manager whose body runs while this process leads.

        async with client.election("/scheduler").lead() as leadership:
            print("this process leads, epoch", leadership.epoch)

    Made by `AsyncDistributedLeaderElection.lead`. If leadership is lost, the body is
    cancelled before another process can be elected, and leaving the context raises
    `LeadershipLost`. A write to coord that the body still makes raises an error that is both
    `LockLost` and `LeadershipLost`.
    """

    def __init__(self, election: AsyncDistributedLeaderElection, timeout: float | None) -> None:
        self._election = election
        self._timeout = timeout
        self._candidacy: AsyncCandidacy | None = None
        self._epoch = Epoch(0)
        self._use = OneUse()

    @property
    def path(self) -> str:
        """The path of the election."""
        return self._election.path

    @property
    def epoch(self) -> Epoch:
        """The epoch in which this process was elected; use it as a fencing token."""
        return self._epoch

    def is_leader_locally(self) -> bool:
        """Return whether this process may assume that it still leads in this epoch. Sends nothing."""
        candidacy = self._candidacy
        return candidacy is not None and candidacy.epoch == self._epoch and candidacy.is_leader_locally()

    async def __aenter__(self) -> AsyncLeadership:
        """Wait to be elected.

        Raises:
            TimedOut: Not elected in time. This process is not a candidate any more.
            CoordError: As `AsyncDistributedLeaderElection.enter` does.
        """
        body = Block()
        self._candidacy, self._epoch = await self._use.lead(self._election, self._timeout, body)
        self._body = body
        body.cancel_at_loss()
        self._threads = ThreadJobs()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Resign.

        Raises:
            LeadershipLost: Leadership was lost while the body ran. Not raised if the body
                raised an exception itself.
        """
        assert self._candidacy is not None
        is_lost = self._body.take_back_cancellation(error)
        if error is None and not self._candidacy._was_given_up:
            is_lost = not self.is_leader_locally()
        self._candidacy._end_body()
        self._use.is_over = True
        lost = lost_error(self._candidacy, self._epoch) if is_lost else None
        cause = self._candidacy._end_error
        self._threads.leave()
        if error is not None and self._threads.are_running():
            self._candidacy._resign_after_threads(self._threads)
        else:
            await leave(self._candidacy, error)
        if lost is not None:
            raise lost from cause
