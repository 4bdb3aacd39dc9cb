"""One candidate of a leader election: `AsyncCandidacy`. `blocking.candidacy` has the blocking form."""

import asyncio
import contextlib
import logging
from collections.abc import Hashable
from typing import Any

from coord_core.client.arguments import Seconds, timeout_seconds
from coord_core.client.core import Core
from coord_core.client.forms import ends
from coord_core.client.resources.feed import Feed, end
from coord_core.client.runtime import callers
from coord_core.client.runtime.blocks import Block
from coord_core.client.runtime.work import ThreadJobs
from coord_core.client.session.effects import SessionState
from coord_core.client.session.subscriptions import StateDelivered
from coord_core.client.tricks.with_statement import INTERRUPTIONS
from coord_core.errors import LeadershipLost, LostError, OutcomeUnknown, SessionClosed
from coord_core.protocol.elections import (
    LEAVING,
    Candidate,
    ElectionResign,
    ElectionState,
    ElectionTransfer,
    Entered,
    LeaderElected,
)
from coord_core.protocol.revocations import Revocation
from coord_core.system.clocks import clock_ms
from coord_core.types import CandidateId, Epoch, LogIndex, SubscriptionId

logger = logging.getLogger("coord.client")


class AsyncCandidacy:
    """One candidate in an election, until it resigns or its session is lost.

        candidacy = await client.election("/scheduler").enter()
        print("elected in epoch", await candidacy.wait_elected())
        await candidacy.resign()

    A leader whose leadership is transferred becomes a waiting candidate again. The next
    candidate is elected as soon as this process knows that it does not lead any more.

    Made by `AsyncDistributedLeaderElection.enter`.

    Attributes:
        candidate: Number of the candidate; never reused.
    """

    candidate: CandidateId

    def __init__(self, client: Core, path: str, entered: Entered, *, reports_end: bool = False) -> None:
        self.path = path
        self.candidate = entered.candidate
        self._client = client
        self._full_path = client.url.namespace + path
        self._epoch: Epoch | None = entered.epoch or None
        self._listeners = client.driver().on_revocation
        self._work = client.driver().work
        self._work_key = self._full_path, self.candidate, "candidate"
        self._session_id = client.session.session_id
        # Whether the resignation has yet to be sent to the cluster: it is delayed until the leader's work has ended.
        self._must_resign = False
        # The response to the request of `_resign_soon`.
        self._resignation: asyncio.Future[object] | None = None
        # Whether the next candidate is elected only after the program has called `stopped`.
        self._reports_end = reports_end
        # The epoch in which this candidate led. It is set only while the next leader waits for this candidate's work to end.
        self._leaving: Epoch | None = None
        self._end_error: LostError | None = None
        self._changed = asyncio.Event()
        # In a detached session, this process may have taken over the candidate of an earlier process. Then the leader changes since
        # that candidate entered the election must not be replayed, so subscribe from the current state.
        after = LogIndex(0) if client.is_detached else LogIndex(entered.candidate)
        self._feed = Feed(client.driver(), SubscriptionId(entered.candidate), after)
        self._listeners.append(self._on_revocation)
        self._work.on_stop.append(self._on_client_closing)
        # The body of `lead`, if that is the leader's work, and whether that body has called the handle's `resign`.
        self._body: Block | None = None
        self._was_given_up = False
        client.roles.add(self)
        self._drop_if_revoked()
        if self._work.is_stopping:
            self._on_client_closing()
        self._following = asyncio.get_running_loop().create_task(self._follow_election())

    def __repr__(self) -> str:
        what = "over" if self._end_error else f"leads, epoch {self._epoch}" if self._epoch else "waits"
        return f"<{type(self).__name__} {self.candidate} in {self.path}: {what}>"

    @property
    def epoch(self) -> Epoch | None:
        """The epoch in which this candidate leads, to use as a fencing token.

        None if it does not lead, as far as this process knows.
        """
        if self._client.has_lost_loop():
            return None
        epoch = self._epoch
        # Another thread may read this property before `_on_revocation` has run.
        return None if epoch is None or self._end_error is not None or self._client.revocation(self.path, epoch) else epoch

    def is_leader_locally(self) -> bool:
        """Return whether this process may assume that it leads.

        True from the election until leadership or the session's lease is lost. Sends nothing.
        The lease can end right after this call; protect writes with `epoch`.
        """
        deadline_ms = self._client.lease_deadline_ms()
        return self.epoch is not None and deadline_ms is not None and clock_ms() < deadline_ms

    async def wait_elected(self, timeout: Seconds | None = None) -> Epoch | None:
        """Wait until this candidate leads; return the epoch.

        Args:
            timeout: Seconds to wait; None waits without limit.

        Returns:
            The epoch, or None if the time passed first. The candidate keeps its place in the
            queue.

        Raises:
            LostError: The candidacy is over: it has resigned, or its session is lost. Enter
                again.
        """
        self._client.check_loop()
        try:
            async with asyncio.timeout(timeout_seconds(timeout)):
                while self._epoch is None or self._end_error is not None:
                    self._check_not_ended()
                    await self._wait_for_change()
        except TimeoutError:
            return None
        if self._reports_end:
            self._start_work(callers.caller())
        return self._epoch

    async def wait_deposed(self) -> LostError:
        """Wait until this candidate does not lead any more; return the reason, as an exception.

        Returns at once if it does not lead.
        """
        epoch = self._epoch
        while self._end_error is None and epoch is not None and self._epoch == epoch:
            await self._wait_for_change()
        return self._end_error or LeadershipLost(f"the leadership of {self.path} was transferred to another candidate", epoch=epoch)

    @property
    def is_leaving(self) -> bool:
        """Whether the leadership was transferred, and the next leader waits for `stopped` or `resign`."""
        return self._leaving is not None

    @ends
    async def stopped(self) -> None:
        """Say that the work of this process as the leader has ended, after `enter(reports_end=True)`.

        If the leadership was transferred, the next candidate leads now. Otherwise this does
        nothing.
        """
        self._client.check_loop()
        if self.epoch is None:
            self._work.discard(self._work_key)
        self._report_lost_epoch_stopped()

    @ends
    async def resign(self) -> None:
        """Leave the election; the next candidate leads at once.

        Does nothing if the candidacy is over.

        Raises:
            OutcomeUnknown: Not confirmed in time. The client keeps sending it; do not repeat
                it.
        """
        if self._client.has_lost_loop():
            return
        if self._end_error is None:
            self._client.check_loop()
        if self._stop_candidacy():
            await end(self._client.driver(), ElectionResign(self._full_path, self.candidate))
        elif self._resignation is not None:
            await asyncio.wait([self._resignation])

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _start_work(self, holder: Hashable) -> None:
        """The leader's work runs until `stopped` or `resign`, or until the task or thread `holder` has ended."""
        self._work.add(self._work_key, self._full_path, holder)

    def _start_body(self, body: Block, epoch: Epoch) -> None:
        """The leader's work is the body of `lead`."""
        self._body = body
        if self.epoch != epoch:
            body.lose()

    def _end_body(self) -> None:
        if self._body is not None:
            self._body.end()

    def _lose_body(self) -> None:
        """Another candidate may lead from now on."""
        if self._body is not None:
            self._body.lose()
            if not self._client.is_over():
                self._client.driver().fail_lost_writes()

    def _is_held(self) -> bool:
        return self._must_resign or (self._end_error is None and (self._epoch or self._leaving) is not None)

    def _ask_work_to_stop(self) -> asyncio.Future[None] | None:
        """End the candidacy locally.  Return the end of the work that needs the leadership; None: there is none."""
        is_own = self._end_error is None and self._work.is_run_by_caller(self._work_key)
        if is_own and self._body is not None:
            self._was_given_up = True
            self._end_body()
            # If a thread calls `close` next, that may be a signal handler that ends the process.  A task goes on with the body.
            if isinstance(callers.caller(), asyncio.Task):
                self._work.keep_through_close(self._work_key)
        self._end_locally()
        # A body goes on after the call, which may come from a signal handler.  Other callers know that their work has ended.
        works = self._work.runs(self._work_key) and (self._body is not None or not is_own)
        return asyncio.ensure_future(self._work.wait_for(self._work_key)) if works else None

    def _resign_soon(self) -> None:
        """Resign without waiting for the cluster's answer."""
        if self._stop_candidacy():
            with contextlib.suppress(SessionClosed):
                _, self._resignation = self._client.driver().submit(ElectionResign(self._full_path, self.candidate))
                self._resignation.add_done_callback(lambda answer: answer.cancelled() or answer.exception())

    def _resign_after_threads(self, threads: ThreadJobs) -> None:
        """The body has ended.  The threads that it has started are the leader's work now."""
        work = asyncio.ensure_future(threads.wait())
        self._work.add_until(self._work_key, self._full_path, work)
        self._resign_after(work)

    def _resign_after(self, work: asyncio.Future[Any]) -> None:
        """Resign when the work has ended, or after one TTL."""

        def give_up() -> None:
            if self._must_resign:
                logger.error("this process gives up %s, although its work still runs: another leader may work too", self.path)
                self._resign_soon()

        self._end_locally()
        asyncio.get_running_loop().call_later(self._client.session.ttl, give_up)
        work.add_done_callback(lambda _: self._resign_soon())

    def _stop_candidacy(self) -> bool:
        """End the candidacy and its work locally.  Return whether the cluster must be notified."""
        self._work.discard(self._work_key)
        self._end_locally()
        self._lose_body()
        must_resign, self._must_resign = self._must_resign, False
        return must_resign

    def _end_locally(self, reason: str = "") -> None:
        """End the candidacy locally, so that its work stops.  The cluster keeps it until `resign`."""
        if self._end_error is None:
            self._must_resign = True
            if self._body is not None:
                self._body.stop()  # its last writes go through, because no other candidate can lead yet
            self._mark_ended(SessionClosed(reason or f"this candidate has resigned from {self.path}"))
            self._feed.close()

    def _on_client_closing(self) -> None:
        """The client is closing."""
        self._end_locally("the client was closed")
        if self._work_key not in self._work:
            self._resign_soon()

    def _why_lost(self) -> str:
        """Return why this candidate does not lead any more."""
        reason = self._client.why_lost(self._session_id) if self._end_error is None else self._end_error.message
        return reason or "it was transferred to another candidate"

    async def _follow_election(self) -> None:
        while self._end_error is None:
            try:
                item = await self._feed.get()
            except LostError as error:
                if self._end_error is None:
                    self._mark_ended(error)
                    self._lose_body()
                    await self._clean_up_after_work()
                return
            if isinstance(item, StateDelivered):
                assert isinstance(item.state, ElectionState)
                self._on_leader_change(item.state.leader)
            else:
                for change in item.changes:
                    self._on_leader_change(change.leader if isinstance(change, LeaderElected) else None)
            self._feed.acknowledge(item)

    async def _clean_up_after_work(self) -> None:
        """If only the subscription has ended, the cluster still has this candidate, and it may be the leader."""
        if self._feed.has_session:
            await self._work.wait_for(self._work_key)
            self._feed.clean_up(ElectionResign(self._full_path, self.candidate))

    def _on_leader_change(self, leader: Candidate | None) -> None:
        if leader is not None and leader.candidate == LEAVING and leader.epoch == self._epoch:
            self._leaving = leader.epoch
        elif leader is None or leader.epoch != self._leaving:
            self._leaving = None  # the cluster has elected another leader without waiting any longer
        self._epoch = leader.epoch if leader is not None and leader.candidate == self.candidate else None
        self._drop_if_revoked()  # a keep-alive response may have revoked this epoch before this notification arrived
        if self._body is not None and self._epoch != self._body.token:
            self._lose_body()
        if not self._reports_end:
            self._report_lost_epoch_stopped()
        self._changed.set()

    def _on_revocation(self, revocation: Revocation) -> None:
        if revocation.path == self._full_path and self._epoch is not None and self._epoch <= revocation.token:
            self._leaving = self._epoch if revocation.waits else None
            self._epoch = None
            if not self._reports_end:
                self._report_lost_epoch_stopped()
            self._changed.set()

    def _drop_if_revoked(self) -> None:
        """Do not start to lead in an epoch that is over.  No work has started in it, so the next candidate need not wait."""
        if self._epoch is not None and self._client.revocation(self.path, self._epoch) is not None:
            epoch, self._epoch = self._epoch, None
            if epoch != self._leaving:
                self._report_stopped(epoch)

    def _report_lost_epoch_stopped(self) -> None:
        epoch, self._leaving = self._leaving, None
        if epoch is not None:
            self._report_stopped(epoch)

    def _report_stopped(self, epoch: Epoch) -> None:
        if self._end_error is None:
            self._client.driver().submit_and_forget(ElectionTransfer(self._full_path, epoch, CandidateId(0), force=True))

    def _mark_ended(self, error: LostError) -> None:
        if self._end_error is None:
            self._end_error = error
            self._listeners.remove(self._on_revocation)
            self._work.on_stop.remove(self._on_client_closing)
        self._changed.set()

    async def _wait_for_change(self) -> None:
        self._client.check_loop()
        self._changed.clear()
        await self._changed.wait()

    def _check_not_ended(self) -> None:
        if self._end_error is not None:
            raise type(self._end_error)(self._end_error.message, **self._end_error.details)


async def leave(candidacy: AsyncCandidacy, error: BaseException | None = None) -> None:
    """Resign. If the cluster does not confirm it, log that, because the caller cannot handle it.

    `error`: the reason for leaving. An interrupted caller does not wait for the response. Nor does one that has timed out without a
    connection.
    """
    is_connected = candidacy._client.session.state is SessionState.CONNECTED
    if isinstance(error, INTERRUPTIONS) or (isinstance(error, TimeoutError) and not is_connected):
        candidacy._resign_soon()
        return
    try:
        await candidacy.resign()
    except OutcomeUnknown as failure:
        logger.warning("leaving %s: %s", candidacy.path, failure)
