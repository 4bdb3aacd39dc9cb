"""The leader election: `AsyncDistributedLeaderElection`. `blocking.election` has the blocking form.

The cluster decides which process leads. A process considers itself the leader only while its session's lease is valid, so it knows
that it no longer leads before another candidate can be elected. Only the epoch protects resources outside the cluster.
"""

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from msgspec.structs import replace

from coord_core.client.arguments import (
    IntLike,
    Seconds,
    check_bool,
    check_int,
    check_not_deferred,
    coroutine_function,
    function,
    is_coroutine_function,
    timeout_seconds,
)
from coord_core.client.core import Core
from coord_core.client.forms import ends, undone_by
from coord_core.client.resources.candidacy import AsyncCandidacy, leave
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.leadership import AsyncLeadership
from coord_core.client.resources.listed import ResultTuple, count_max, result_tuple
from coord_core.client.resources.listeners import Listener, call_listener
from coord_core.client.resources.retries import ADVICE_AT_END, Retries
from coord_core.client.resources.watch import AsyncWatch
from coord_core.client.runtime import blocks
from coord_core.client.runtime.work import GRACE_S, ThreadJobs
from coord_core.errors import (
    CoordError,
    InvalidRequest,
    LostError,
    NotHolder,
    OutcomeUnknown,
    RetryableError,
    SessionClosed,
)
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import (
    LEAVING,
    Candidate,
    ElectionEnter,
    ElectionInfo,
    ElectionState,
    ElectionTransfer,
    Entered,
    LeaderElected,
    LeaderGone,
)
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.unions import Answer, Change
from coord_core.types import CandidateId, Epoch, FencingToken, LogIndex

logger = logging.getLogger("coord.client")

KIND = "election"


#: How often `transfer` checks whether the new candidate leads.
_POLL_INTERVAL_S = 0.05

#: Pause before entering the election again after the listener of `on_election` has raised. Without it, a listener that always
#: raises would cause a busy loop.
AFTER_ERROR_S = 5.0


@made_by("election")
class AsyncDistributedLeaderElection(Handle):
    """A leader election: one of the candidates leads, and the next one if it resigns or dies.

        async with client.election("/scheduler", label="host 1").lead() as leadership:
            print("this process leads, epoch", leadership.epoch)

    The candidates queue in order of arrival. Every leader has an *epoch* that is higher
    than all earlier ones; use it as a fencing token.

    Made by `AsyncClient.election`.
    """

    def __init__(self, client: Core, path: str, owner: Owner, *, fences: bool = False) -> None:
        super().__init__(client, path)
        self._owner = owner
        self._fences = fences
        # This lock is held while `on_election` enters the election. `resign` sets `_is_wanted` to False, and then waits for this
        # lock.
        self._entering = asyncio.Lock()
        self._is_wanted = False
        self._registration: asyncio.Task[None] | None = None
        self._unregister: Callable[[], None] = lambda: None
        self._candidacy: AsyncCandidacy | None = None
        # The tasks that call the listeners of the last term, and whether each calls a plain function, which cannot be cancelled.
        self._listeners: dict[asyncio.Task[bool], bool] = {}
        # All candidacies of this handle.  One that has not ended is kept alive by its task.
        self._candidacies: weakref.WeakSet[AsyncCandidacy] = weakref.WeakSet()
        # The calls of `lead` that wait: `resign` lets their time run out.
        self._waits: set[asyncio.Timeout] = set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    # --- taking part -------------------------------------------------------------------------------------------------------------

    @undone_by("resign")
    async def enter(self, *, reports_end: bool = False) -> AsyncCandidacy:
        """Become a candidate; return when this process can be elected.

            candidacy = await client.election("/scheduler").enter()
            print("elected in epoch", await candidacy.wait_elected())
            await candidacy.resign()

        Prefer `lead` or `on_election`, unless you need each step.

        Args:
            reports_end: After a transfer of the leadership, the next candidate leads only when
                this process has called `stopped` or `resign`, or when its present lease ends.
                False: as soon as this process knows that it does not lead any more. The
                client's `close` waits for the same calls.

        Raises:
            Unavailable, DiskFull, Busy: This process is not a candidate; try again.
            SessionExpired: The session was lost. This process is not a candidate; enter again.
            OutcomeUnknown: Sent, but not confirmed in time.
            WrongType: The path belongs to a resource of another type.
            LimitExceeded: There are too many candidates.
        """
        waits = check_bool("reports_end", reports_end)
        self._check_can_enter()
        operation = ElectionEnter(self._full_path, self._owner, self._fences)
        entered = await self._client.driver().run(operation, self._full_path)
        assert isinstance(entered, Entered)
        candidacy = AsyncCandidacy(self._client, self.path, entered, reports_end=waits)
        self._candidacies.add(candidacy)
        return candidacy

    def lead(self, timeout: Seconds | None = None) -> AsyncLeadership:
        """Return a context manager whose body runs while this process leads.

            async with client.election("/scheduler").lead(timeout=30) as leadership:
                print("this process leads, epoch", leadership.epoch)

        If leadership is lost, the body is cancelled, and leaving the context raises
        `LeadershipLost`. If an outage ends a session that holds nothing, the wait goes on in
        the next one.

        Args:
            timeout: Seconds to wait for the election; None waits without limit.

        Raises:
            TimedOut: On entering: not elected in time, or `resign` has ended the wait. This
                process is not a candidate any more.
            CoordError: On entering: as `enter` does.
            LeadershipLost: On leaving: this process stopped leading while the body ran.
        """
        return AsyncLeadership(self, timeout_seconds(timeout))

    async def run[**P, T](self, work: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait to be elected, call a function, and resign when it returns or raises.

            async def schedule(interval):
                print("this process leads, and schedules every", interval, "seconds")

            await client.election("/scheduler").run(schedule, 60)

        If leadership is lost, the function is cancelled. Use `lead` if you need the epoch or a
        timeout.

        Args:
            work: Coroutine function.
            args, kwargs: Its arguments.

        Returns:
            The result of the function.

        Raises:
            LeadershipLost: This process stopped leading while the function ran.
            CoordError: As `enter` does.
        """
        coroutine_function("work", work)
        async with self.lead():
            return check_not_deferred(work, await work(*args, **kwargs))

    async def on_election(self, listener: Listener[Epoch], on_lost: Listener[Epoch] | None = None, *, wait: bool = True) -> None:
        """Be a candidate until `resign`; call `listener(epoch)` whenever this process is elected.

            election = client.election("/scheduler")
            await election.on_election(lambda epoch: print("leads, epoch", epoch))
            await election.resign()

        Returns when this process can be elected. After a lost session it becomes a candidate
        again, when the listener has ended. If the listener raises, this process gives up
        leadership, and becomes a candidate again after 5 seconds.

        Args:
            listener: Function or coroutine function. A coroutine is cancelled when leadership
                is lost; a plain function runs on the client's callback thread, where other
                callbacks wait for it.
            on_lost: Called with the same epoch when this process does not lead any more, except
                after `resign`.
            wait: False returns at once, even while the cluster is down. The client then enters
                in the background, and tries until it succeeds. Errors are logged, not raised.

        Raises:
            InvalidRequest: This handle is a candidate already.
            CoordError: As `enter` does.
        """
        function("listener", listener)
        if on_lost is not None:
            function("on_lost", on_lost)
        waits = check_bool("wait", wait)
        self._check_can_enter()
        async with self._entering:
            if self._registration is not None:
                raise InvalidRequest(
                    f"this handle is already a candidate in {self.path}: use a second handle, or call resign() first"
                )
            self._is_wanted = True
            candidacy = await self.enter(reports_end=True) if waits else None
            if candidacy is not None and not self._is_wanted:
                await leave(candidacy)
                return
            self._candidacy = candidacy
            self._unregister = self._client.registrations.add(f"on_election of {self.path}")
            self._registration = asyncio.get_running_loop().create_task(self._campaign(candidacy, listener, on_lost))

    @ends
    async def resign(self, *, grace: Seconds = GRACE_S) -> None:
        """End all candidacies of this handle; the next candidate leads when their work has ended.

        Work is a listener of `on_election`, or the body of `lead` or `run`: for it, the
        leadership is lost. A body that calls this itself gets no error, and the call returns at
        once. Calls of `lead` and `run` that still wait raise `TimedOut`. `on_lost` is not called.
        If `on_election` has not returned yet, it returns first.

        Args:
            grace: Seconds to wait for the work. Then this logs a warning and returns. This
                process keeps the leadership until the work ends, for at most one TTL more.

        Raises:
            OutcomeUnknown: Not confirmed in time. The client keeps sending it; do not repeat
                it.
        """
        grace_s = timeout_seconds(grace, "grace")
        self._client.check_loop()
        self._is_wanted = False
        while self._waits:
            if not (limit := self._waits.pop()).expired():
                limit.reschedule(0)
        async with self._entering:
            registration, self._registration = self._registration, None
            listening, self._candidacy = self._candidacy, None
            listeners, self._listeners = self._listeners, {}
        if registration is not None:
            registration.cancel()
            self._unregister()
        # If a listener itself calls `resign`, do not wait for that listener: its work counts as ended.
        on_thread, own = self._client.callbacks.is_caller(), asyncio.current_task()
        running = [it for it, is_plain in listeners.items() if not (it.done() or it is own or (is_plain and on_thread))]
        # The end of the work of each candidacy that has some.
        ends: dict[AsyncCandidacy, asyncio.Future[Any]] = {}
        candidacies = list(self._candidacies)
        for candidacy in candidacies:
            if candidacy is listening:
                candidacy._end_locally()
                if running:
                    ends[candidacy] = asyncio.gather(*running, return_exceptions=True)
            elif (end := candidacy._ask_work_to_stop()) is not None:
                ends[candidacy] = end
        await self._resign_after_work(candidacies, ends, grace_s)

    async def _resign_after_work(
        self, candidacies: list[AsyncCandidacy], ends: dict[AsyncCandidacy, asyncio.Future[Any]], grace_s: float | None
    ) -> None:
        try:
            if others := [end for candidacy, end in ends.items() if not candidacy._was_given_up]:
                await asyncio.wait(others, timeout=grace_s)
            for candidacy in candidacies:
                if candidacy not in ends or ends[candidacy].done():
                    await candidacy.resign()
                elif not candidacy._was_given_up:
                    logger.warning(
                        "resign() has waited %g s, but the leader's work in %s still runs: see `grace`", grace_s, self.path
                    )
        finally:  # this must also run if the caller is cancelled
            for candidacy in candidacies:
                if candidacy in ends and not ends[candidacy].done():
                    candidacy._resign_after(ends[candidacy])
                else:
                    candidacy._resign_soon()

    # --- queries ------------------------------------------------------------------------------------------------------------------

    async def is_leader(self, epoch: IntLike) -> bool:
        """Return whether anyone leads in epoch `epoch`, as the cluster knows it now.

        It is false as soon as an operator transfers the leadership, or ends the leader's session.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        number, state = check_int("epoch", epoch), await self._fetch_state(0)
        leader = state.leader
        return leader is not None and leader.epoch == number and leader.candidate != LEAVING and not state.dismissed

    async def leader(self) -> Candidate | None:
        """Return who leads now: session, host, process id, label and epoch. None: nobody.

        While an operator replaces the leader, and it has not stopped yet, its `candidate` is 0.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return (await self._fetch_state(0)).leader

    async def candidates(self, limit: IntLike | None = None) -> ResultTuple[Candidate]:
        """Return who waits to lead, the next leader first.

        Args:
            limit: Number of candidates to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state = await self._fetch_state(count_max(limit))  # one response has room for all
        return result_tuple(state.candidates, more=len(state.candidates) < state.candidates_total)

    def observe(self) -> AsyncWatch[Candidate | None]:
        """Iterate over the leaders, starting with the current one.

            async with client.election("/scheduler").observe() as leaders:
                async for leader in leaders:
                    print("nobody leads" if leader is None else leader.owner.host)
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed. If it falls behind, or after a lost session, it continues with the current
        leader.
        """
        return AsyncWatch(self._client, KIND, self._full_path, LeaderView())

    async def transfer(self, candidate: IntLike = 0, *, epoch: IntLike | None = None, force: bool = False) -> None:
        """Make a waiting candidate the leader; the old leader goes to the end of the queue.

        The cluster asks the old leader to stop. It elects the new one when the work of the old
        one has ended (the body of `lead`, or the listeners of `on_election`), or when its present
        lease ends. Returns when the new one leads.

        If the leader's own client calls this, the new one leads at once: end your work before.

        Args:
            candidate: Number of the candidate, from `candidates()`. 0: the next one.
            epoch: Transfer only if the election is led in this epoch. None: whoever leads.
            force: Elect the new leader at once. The old one learns of it a moment later, so
                for this time two processes may work. Only the epoch keeps its late writes out.

        Raises:
            NotHolder: The election is not led in `epoch`. Look up the leader again.
            InvalidRequest: There is no such candidate.
            OutcomeUnknown: The old leader was asked to stop, but no node says whether the new
                one leads.
            CoordError: As `enter` does.
        """
        to, during = CandidateId(check_int("candidate", candidate)), None if epoch is None else check_int("epoch", epoch)
        if during is None:
            leader = await self.leader()
            if leader is None:
                raise InvalidRequest(f"{self.path} has no candidates, so there is no leader to replace")
            during = leader.epoch
        driver, at_once = self._client.driver(), check_bool("force", force)
        operation = ElectionTransfer(self._full_path, Epoch(during), to)
        await driver.run(replace(operation, force=at_once, waits_for_caller=not at_once), self._full_path)
        try:
            if not at_once:
                await self._await_successor(operation)
        except RetryableError as error:
            raise OutcomeUnknown(f"the leader of {self.path} was asked to stop, but: {error.message}") from error

    async def _await_successor(self, transfer: ElectionTransfer) -> None:
        """Wait until a transfer is complete.  If this client is the leader, it steps down locally before it reports that."""
        driver = self._client.driver()
        while (leader := await self.leader()) is not None and leader.epoch == transfer.epoch:
            if leader.candidate != LEAVING:
                return  # the candidate leads already
            if leader.attachment == driver.session.attachment_id:
                driver.revoke(Revocation(LogIndex(0), self._full_path, FencingToken(leader.epoch), waits=False))
                # `NotHolder`: the old leader has stopped meanwhile, which has completed the transfer.
                with contextlib.suppress(NotHolder), blocks.outside():
                    await driver.run(replace(transfer, to=CandidateId(0), force=True), self._full_path)
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _fetch_state(self, limit: int) -> ElectionState:
        state: ElectionState = await self._client.driver().ask(ElectionInfo(self._full_path, limit))
        return state

    # --- on_election -------------------------------------------------------------------------------------------------------------

    async def _campaign(self, candidacy: AsyncCandidacy | None, listener: Listener[Epoch], on_lost: Listener[Epoch] | None) -> None:
        blocks.leave_all()
        while True:
            try:
                if candidacy is None:
                    candidacy = self._candidacy = await self._enter_until_accepted()
                if not await self._serve_term(candidacy, listener, on_lost):
                    candidacy = None
                    await asyncio.sleep(AFTER_ERROR_S)
            except SessionClosed:
                if candidacy is not None:
                    candidacy._resign_soon()  # resign explicitly: the client may keep its session for other work
                break
            except LostError as error:
                candidacy = None
                if self._client.is_over():
                    logger.error(
                        "the candidacy in %s has ended, and this client cannot enter again: %s; %s",
                        self.path,
                        error.message,
                        ADVICE_AT_END,
                    )
                    break
                logger.warning("the candidacy in %s has ended; entering again: %s", self.path, error.message)
        self._unregister()

    async def _serve_term(self, candidacy: AsyncCandidacy, listener: Listener[Epoch], on_lost: Listener[Epoch] | None) -> bool:
        """Handle one term of leadership, from the election to the end of its work.

        Returns False if the listener raised, and the candidate has resigned. Raises `LostError` if the candidacy is over.
        """
        epoch = await candidacy.wait_elected()
        candidacy._start_work(None)  # pass None, so that the listener is not attributed to the task that called `on_election`
        listeners = self._listeners = {}

        async def run(function: Listener[Epoch]) -> bool:
            threads, task = ThreadJobs(), asyncio.current_task()
            try:
                return await call_listener(self._client.callbacks, function, epoch)
            finally:
                if task is not None and task.cancelling():
                    await threads.wait()

        def call(function: Listener[Epoch]) -> asyncio.Task[bool]:
            task = asyncio.create_task(run(function))
            listeners[task] = not is_coroutine_function(function)
            return task

        def cancel_once() -> None:  # a second cancellation would interrupt the listener's cleanup
            if not listeners[leading] and not leading.cancelling():
                leading.cancel()

        leading, deposed = call(listener), asyncio.create_task(candidacy.wait_deposed())
        try:
            await asyncio.wait((leading, deposed), return_when=asyncio.FIRST_COMPLETED)
            works = deposed.done() or leading.cancelled() or leading.result()
            if works:
                await deposed
            else:
                logger.error(
                    "the listener of on_election raised, so this process gives up the leadership of %s; it enters again in %g s",
                    self.path,
                    AFTER_ERROR_S,
                )
                candidacy._end_locally()
            cancel_once()
            last = leading if on_lost is None else call(on_lost)
            if not works:
                candidacy._resign_after(last)
            if (await asyncio.wait(listeners, timeout=GRACE_S))[1]:
                logger.warning("this process does not lead %s any more, but a listener of on_election still runs", self.path)
                await asyncio.wait(listeners)
            await candidacy.stopped()
            return works
        except asyncio.CancelledError:
            candidacy._work.add_until(candidacy._work_key, self._full_path, asyncio.gather(*listeners, return_exceptions=True))
            raise
        finally:
            cancel_once()
            deposed.cancel()

    async def _enter_until_accepted(self) -> AsyncCandidacy:
        """Raises `LostError` if the client takes no more calls."""
        retries = Retries(f"this process is no candidate in {self.path}")
        while True:
            try:
                return await self.enter(reports_end=True)
            except SessionClosed:
                raise
            except CoordError as error:
                self._check_can_enter()
                await retries.pause(error)

    def _is_in_use(self) -> bool:
        return bool(self._waits or self._registration) or any(each._end_error is None for each in list(self._candidacies))

    def _check_can_enter(self) -> None:
        """Raise `LostError` if the client is closing, or takes no more calls."""
        driver = self._client.driver()
        driver.check_loop()
        driver.session.check_usable()
        if driver.work.is_stopping:
            raise SessionClosed("this client is closing: make a new one")


class LeaderView:
    """Returns the leader of an election when it has changed."""

    def __init__(self) -> None:
        # Epoch of the last leader returned; 0: no leader, None: none returned yet.
        self._epoch: int | None = None

    def state(self, state: Answer, revision: LogIndex) -> Sequence[Candidate | None]:
        assert isinstance(state, ElectionState)
        return self._emit_if_changed(state.leader)

    def change(self, change: Change, revision: LogIndex) -> Sequence[Candidate | None]:
        assert isinstance(change, LeaderElected | LeaderGone)
        return self._emit_if_changed(change.leader if isinstance(change, LeaderElected) else None)

    def _emit_if_changed(self, leader: Candidate | None) -> Sequence[Candidate | None]:
        epoch = 0 if leader is None else leader.epoch
        if epoch == self._epoch:
            return ()
        self._epoch = epoch
        return (leader,)
