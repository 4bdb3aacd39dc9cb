"""Calls of a group's members: `AsyncRemoteMember` for the caller, `Callee` for the member that is called.
`blocking.remote_calls` has the blocking forms.

Only names and data are sent. A member runs functions that it has registered itself. It records the start of a call in the
cluster before it runs the function, and never starts a call twice. If its session is lost before a call has finished, the
outcome is unknown.
"""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from coord_core.client import arguments
from coord_core.client.arguments import Seconds, check_bool, is_coroutine_function, text, timeout_seconds
from coord_core.client.core import Core
from coord_core.client.forms import undone_by
from coord_core.client.resources.feed import Feed, Item, subscribe
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.retries import Retries
from coord_core.client.runtime import blocks
from coord_core.client.runtime.driver import Driver
from coord_core.client.runtime.nested_calls import Activity, Wait
from coord_core.client.runtime.running import CANCELLED, CallOutcome, cut, encode_arguments, result_of, run
from coord_core.client.session.subscriptions import StateDelivered
from coord_core.errors import CoordError, LostError, NotFound, OutcomeUnknown, TimedOut
from coord_core.protocol.remote_calls import (
    WORK_DATA_BYTES_MAX,
    WORK_MESSAGE_BYTES_MAX,
    WORK_NAME_BYTES_MAX,
    WorkAwait,
    WorkBegin,
    WorkCancel,
    WorkDone,
    WorkDue,
    WorkFinish,
    WorkScheduled,
    WorkState,
    WorkSubmit,
)
from coord_core.protocol.results import NotGranted
from coord_core.system.clocks import clock
from coord_core.types import MemberId, WorkId

logger = logging.getLogger("coord.client")

KIND = "work"

#: A function or coroutine function, by the name under which it is called.
type Callbacks = Mapping[str, Callable[..., Any]]

#: Maximum number of concurrent calls per member; further calls wait in the cluster. Plain functions always run one after the other.
RUNNING_MAX = 16
#: Maximum number of calls that a member has received and not started.  The cluster's own limit is lower, but it does not notify the
#: member of cancelled calls.
_BACKLOG_MAX = 2_000
#: A call that is made from a callback or listener (a nested call) is marked by encoding its arguments with msgpack's longest array
#: header. That is still valid msgpack, so nodes pass the mark on.
_NESTED_MARK = b"\xdd"
#: A call is certainly not due before this part of its delay has passed here.  The leader's clock may be 1% faster, as for leases.
_CERTAIN_PART_OF_DELAY = 0.99


class AsyncRemoteMember(Handle):
    """Another member of a group, to call the functions that it has registered.

        group = client.group("/workers")
        for each in await group.members():
            print(await group.member(each).execute("rebuild", "orders", timeout=30))

    Made by `AsyncDistributedMembershipGroup.member`.

    Attributes:
        member: Number of the member.
    """

    member: MemberId

    def __init__(self, client: Core, path: str, member: MemberId) -> None:
        super().__init__(client, path)
        self.member = member

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.member} of {self.path}>"

    async def execute(self, name: str, *args: Any, timeout: Seconds | None = None, retry: bool = False) -> Any:
        """Call a function of the member; return its result.

        A function is started at most once, unless `retry` is set.

        Args:
            name: Name under which the member has registered it.
            args: Arguments: None, booleans, numbers, text, bytes, lists and dictionaries; at
                most 16 KiB. The same applies to the result.
            timeout: Seconds to wait; None waits without limit. A call that has not started by
                then is withdrawn; one that has started goes on.
            retry: If the member ends before it has finished, let another member that takes
                calls do it, possibly for the second time.

        Raises:
            RemoteError: The function raised an exception; `details["type"]` names its class.
            TimedOut: No result in time.
            NotFound: There is no such member, or it left before the call started. The function
                was not called, except with `retry` by an earlier member.
            OutcomeUnknown: The member ended after the call started, or this client lost its
                session.
            InvalidRequest: The member takes no calls, or an argument cannot be sent.
            LimitExceeded: Too many calls wait.
        """
        data, left = encode_arguments(args, WORK_DATA_BYTES_MAX), timeout_seconds(timeout)
        wait = Wait(self._client.driver())
        operation = WorkSubmit(
            self._full_path, self.member, text("name", name), _mark_if_nested(data, wait), None, check_bool("retry", retry)
        )
        return _decode_result(await _outcome_of_call(wait.run(operation, self._full_path), name, left), name)

    @undone_by("cancel")
    async def schedule(self, delay: Seconds, name: str, *args: Any, retry: bool = False) -> AsyncScheduledWork:
        """Call a function of the member after a delay; return when the call is stored.

            group = client.group("/workers")
            for each in await group.members():
                await group.member(each).schedule(60, "rebuild", "orders")

        The call is made even if this process ends, as long as the member lives; with `retry`,
        as long as any member that takes calls does.

        Args:
            delay: Seconds from now, by the cluster's clock.
            name, args, retry: As for `execute`.

        Raises:
            CoordError: As `execute` does, if the call is not stored.
        """
        delay_ms, data = arguments.delay_ms(delay), encode_arguments(args, WORK_DATA_BYTES_MAX)
        data = _mark_if_nested(data, Wait(self._client.driver()))  # the caller may wait for the result later
        operation = WorkSubmit(self._full_path, self.member, text("name", name), data, delay_ms, check_bool("retry", retry))
        earliest_start_s = clock() + _CERTAIN_PART_OF_DELAY * delay_ms / 1000
        scheduled = await self._client.driver().run(operation, self._full_path)
        assert isinstance(scheduled, WorkScheduled)
        work = AsyncScheduledWork(self._client, self.path, scheduled.work, name)
        work._earliest_start_s = earliest_start_s
        return work


class _ResultRequest:
    """A request for the result of a scheduled call.  The cluster gives a result only once, so the request outlasts its caller."""

    def __init__(self, driver: Driver, operation: WorkAwait, within: tuple[int, ...]) -> None:
        self._driver = driver
        self._path = operation.path
        self._within = within
        self._call, self.answer = driver.submit(operation, within=within)
        self.answer.add_done_callback(lambda answer: answer.exception())  # otherwise asyncio logs an error that nobody reads

    def has_failed(self) -> bool:
        """Return whether the request has ended with an error that says nothing about the call, such as a lost session."""
        error = self.answer.exception() if self.answer.done() else None
        if not isinstance(error, CoordError) or isinstance(error, NotFound):
            return False
        return "member" not in error.details

    async def wait(self, within: tuple[int, ...]) -> None:
        """Wait until there is an answer.  `within`: what the caller blocks meanwhile."""
        if self.answer.done():
            return
        if within and within != self._within:
            self._driver.recall(self._call)  # the leader needs a new request to detect a deadlock
        self._driver.set_attended(self._call, is_attended=True)
        await asyncio.wait([self.answer])

    def leave_open(self) -> None:
        """No caller waits any more, but a later one may."""
        self._driver.set_attended(self._call, is_attended=False)

    def withdraw_soon(self) -> None:
        """No caller can come any more.  The garbage collector calls this, on any thread."""
        self._driver.run_soon(partial(self._driver.withdraw, self._call, self.answer, self._path))


class AsyncScheduledWork:
    """A call that waits in the cluster until it is due.

        group = client.group("/workers")
        for each in await group.members():
            work = await group.member(each).schedule(3600, "rebuild", "orders")
            await work.cancel()

    Made by `AsyncRemoteMember.schedule`.

    Attributes:
        work: Number of the call.
    """

    work: WorkId

    # The last request for the result, until a caller has got its answer.
    _request: _ResultRequest | None = None

    def __init__(self, client: Core, path: str, work: WorkId, name: str) -> None:
        self.path = path
        self.work = work
        self._client = client
        self._full_path = client.url.namespace + path
        self._name = name
        # On `clock`: the call cannot start before this time.
        self._earliest_start_s = 0.0
        # Whether the program knows how the call has ended: it has read the result, or the call will never start.
        self._is_settled = False
        # An outcome that has arrived for a blocking caller that was interrupted.
        self._unread: object = None
        # The task that waits in `result`, and its `cancelling()` count when it started to wait.
        self._waiter: asyncio.Task[Any] | None = None
        self._waiter_cancellations = 0

    def __del__(self) -> None:
        if self._request is not None:
            self._request.withdraw_soon()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.work} of {self.path}: {self._name}>"

    async def result(self, timeout: Seconds | None = None) -> Any:
        """Wait for the result of the call and return it.

        The result can be read once, and only in the session that scheduled the call. The cluster
        drops it when the group's last member leaves, unless this method waits for it already.
        A timeout or a cancellation loses nothing: the next call gets a result that came too late.

        Args:
            timeout: Seconds to wait; None waits without limit.

        Raises:
            TimedOut: No result yet; call `result` again.
            NotFound: The result was read already. Or the call has not started: it was cancelled,
                its member left first, or it is not due yet. With `retry`, an earlier member may
                have started it. After a lost session, a call that is not due yet still runs
                unless you `cancel` it.
            OutcomeUnknown: The call may have run. Its member ended after the start, or the
                cluster has no result for this session any more.
            CoordError: As `AsyncRemoteMember.execute` does.
        """
        return self._decode(await self._take_outcome(timeout))

    async def cancel(self) -> bool:
        """Cancel the call; return False if it has started or is over."""
        try:
            await self._client.driver().run(WorkCancel(self._full_path, self.work), self._full_path)
        except NotFound:
            return False
        self._is_settled = True
        return True

    async def _take_outcome(self, timeout: Seconds | None) -> object:
        left = timeout_seconds(timeout)
        unread, self._unread = self._unread, None
        if unread is not None:
            return unread
        return await _outcome_of_call(self._wait_until_done(), self._name, left)

    async def _put_back(self, outcome: object) -> None:
        """Keep an outcome that an interrupted caller did not receive (for the blocking client)."""
        self._unread = outcome

    def _decode(self, outcome: object) -> Any:
        return _decode_result(outcome, self._name)

    async def _wait_until_done(self) -> object:
        """Return the cluster's `WorkDone`.  Its `NotFound` may only mean that it has forgotten the call."""
        try:
            done = await self._wait_for_answer()
        except NotFound as error:
            if _says_not_begun(error):
                self._is_settled = True
            if self._is_settled:
                raise
            if clock() < self._earliest_start_s:
                advice = f"{self._name} is not due yet; cancel() it before you schedule it again"
                raise NotFound(f"{error.message}.  {advice}", **error.details) from None
            raise OutcomeUnknown(
                f"{self._name} may or may not have run: {self.path} has no result of work {self.work} for this caller.  The "
                "group's last member has left, the group has dropped an old result, this client has lost its session, or another "
                "call of result() waits for it",
                **error.details,
            ) from None
        self._is_settled = True
        return done

    async def _wait_for_answer(self) -> object:
        """Return the cluster's answer to `WorkAwait`.  If the caller is cancelled, the next one continues with the same request."""
        driver = self._client.driver()
        driver.check_loop()
        if self._waiter is not None and self._waiter.cancelling() <= self._waiter_cancellations:
            raise NotFound(f"work {self.work} of {self._full_path} is waited for already", path=self._full_path, work=self.work)
        if self._request is not None and self._request.has_failed():
            self._request = None
        waiter = self._waiter = asyncio.current_task()
        assert waiter is not None
        self._waiter_cancellations = waiter.cancelling()
        try:
            with Wait(driver) as wait:
                return await self._ask_until_answered(driver, wait.within)
        finally:
            if self._waiter is waiter:  # the next caller may have come before this one has noticed its cancellation
                self._waiter = None
                if self._request is not None:
                    self._request.leave_open()

    async def _ask_until_answered(self, driver: Driver, within: tuple[int, ...]) -> object:
        while True:
            if self._request is None:
                self._request = _ResultRequest(driver, WorkAwait(self._full_path, self.work), within)
            request = self._request
            await request.wait(within)
            self._request = None
            answer = request.answer.result()
            if not isinstance(answer, NotGranted):  # otherwise the request was recalled
                return answer


class Callee:
    """Runs the calls that a member receives, until its membership ends."""

    def __init__(self, client: Core, full_path: str, member: MemberId, callbacks: Callbacks) -> None:
        self._client = client
        self._full_path = full_path
        self._member = member
        self._callbacks = callbacks
        # The calls that have not started, in order; and the nested calls among them.
        self._backlog: dict[WorkId, WorkDue] = {}
        self._nested: dict[WorkId, WorkDue] = {}
        self._has_capacity = asyncio.Event()
        self._running: dict[WorkId, tuple[Activity, asyncio.Task[None]]] = {}
        # Each callback runs with the context variables of `join`. It must not inherit those of another callback that happens to
        # trigger its start.
        self._context = contextvars.copy_context()
        self._context.run(blocks.leave_all)
        self._serving = asyncio.get_running_loop().create_task(self._serve_calls())

    def stop(self) -> None:
        """Start no more calls. Running ones continue to their end."""
        self._serving.cancel()
        self._backlog.clear()
        self._nested.clear()

    async def _serve_calls(self) -> None:
        retries = Retries(f"member {self._member} of {self._full_path} cannot receive calls")
        while not self._client.is_over():
            try:
                feed = await subscribe(self._client.driver(), KIND, f"{self._full_path}@{self._member}")
                await self._receive_calls(feed)
            except LostError:
                return  # The membership has ended with its session.
            except CoordError as error:
                await retries.pause(error)

    async def _receive_calls(self, feed: Feed) -> None:
        try:
            while True:
                item = await feed.get()
                for due in _due_calls(item):
                    if due.work not in self._running:
                        self._backlog[due.work] = due
                        if due.arguments.startswith(_NESTED_MARK):
                            self._nested[due.work] = due
                self._start_ready_calls()
                while len(self._backlog) > _BACKLOG_MAX:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
                feed.acknowledge(item)
        finally:
            feed.close()

    def _start_ready_calls(self) -> None:
        """Start calls up to the concurrency limit.  A nested call can also use the slot of a call that waits, perhaps for it."""
        is_open = not self._client.is_over()
        while is_open and self._backlog and len(self._running) < RUNNING_MAX and not self._client.driver().work.is_stopping:
            self._start_call(next(iter(self._backlog.values())))
        while is_open and self._nested and sum(map(_occupies_slot, self._running.values())) < RUNNING_MAX:
            self._start_call(next(iter(self._nested.values())))
        self._has_capacity.set()

    def _start_call(self, due: WorkDue) -> None:
        del self._backlog[due.work]
        driver, is_nested = self._client.driver(), self._nested.pop(due.work, None) is not None
        activity = Activity(((driver.session.cluster_id, due.work),), may_overtake=is_nested)
        activity.on_wait.append(partial(driver.run_soon, self._start_ready_calls))
        task = asyncio.get_running_loop().create_task(self._run_call(due, activity), context=self._context.copy())
        self._running[due.work] = activity, task
        # Make `close` wait until the call has finished. Otherwise a call with `retry` would be started again on another member.
        driver.work.add_until(task, self._full_path, task)
        task.add_done_callback(lambda _: self._on_call_done(due.work))

    def _on_call_done(self, work: WorkId) -> None:
        del self._running[work]
        self._start_ready_calls()

    async def _run_call(self, due: WorkDue, activity: Activity) -> None:
        driver = self._client.driver()
        try:
            await driver.call(WorkBegin(self._full_path, self._member, due.work))[1]
            finish = await self._invoke_callback(due, activity)
            await driver.call(finish)[1]
        except asyncio.CancelledError:
            driver.submit_and_forget(self._make_finish_operation(due, CANCELLED))
            raise
        except NotFound:
            logger.debug("the call of %s was cancelled before member %d started it", due.name, self._member)
        except CoordError as error:
            logger.warning("the result of %s on member %d may not reach the caller: %s", due.name, self._member, error.message)

    async def _invoke_callback(self, due: WorkDue, activity: Activity) -> WorkFinish:
        callback = self._callbacks.get(due.name) or partial(self._raise_unknown_callback, due.name)
        submit = None if is_coroutine_function(callback) else self._client.callbacks.submit
        return self._make_finish_operation(due, await run(due.name, callback, due.arguments, submit, WORK_DATA_BYTES_MAX, activity))

    def _make_finish_operation(self, due: WorkDue, outcome: CallOutcome) -> WorkFinish:
        error, message = cut(outcome.error, WORK_NAME_BYTES_MAX), cut(outcome.message, WORK_MESSAGE_BYTES_MAX)
        return WorkFinish(self._full_path, self._member, due.work, outcome.result, error, message)

    def _raise_unknown_callback(self, name: str, *arguments: object) -> None:
        raise LookupError(f"member {self._member} has no callback {name!r}")


def _mark_if_nested(data: bytes, wait: Wait) -> bytes:
    """Return encoded arguments, marked if the call is nested and the mark fits into the size limit."""
    if not wait.is_nested or data.startswith(_NESTED_MARK):
        return data
    count, items = (int.from_bytes(data[1:3]), data[3:]) if data.startswith(b"\xdc") else (data[0] & 0x0F, data[1:])
    marked = _NESTED_MARK + count.to_bytes(4) + items
    return marked if len(marked) <= WORK_DATA_BYTES_MAX else data


def _says_not_begun(error: NotFound) -> bool:
    """Return whether the cluster has ended the call before its start.  Only the message tells a cancelled call from a lost one."""
    return "member" in error.details or error.message.endswith(" was cancelled")


def _occupies_slot(running: tuple[Activity, asyncio.Task[None]]) -> bool:
    """Whether a call runs or is about to, and waits neither for other functions nor for its turn on the callback thread."""
    activity = running[0]
    return not activity.waits and (activity.may_overtake or activity.is_running)


def _due_calls(item: Item) -> tuple[WorkDue, ...]:
    if isinstance(item, StateDelivered):
        assert isinstance(item.state, WorkState)
        return item.state.due
    return tuple(change for change in item.changes if isinstance(change, WorkDue))


async def _outcome_of_call(answer: Awaitable[object], name: str, timeout: float | None) -> object:
    try:
        async with asyncio.timeout(timeout):
            return await answer
    except TimeoutError:
        raise TimedOut(f"{name} has not returned within {timeout:g} s") from None


def _decode_result(done: object, name: str) -> Any:
    assert isinstance(done, WorkDone)
    return result_of(name, CallOutcome(done.result, done.error, done.message))
