"""The base class of the blocking handles of locks, semaphores and read-write locks; also `Grant` and `Attempt`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import wraps
from types import TracebackType
from typing import Any, NoReturn

from coord_core.client.arguments import IntLike, check_not_deferred, no_generator_function, plain_function
from coord_core.client.blocking.bridge import Blocking, Bridge
from coord_core.client.path_templates import PathTemplate
from coord_core.client.resources.attempt import AsyncAttempt
from coord_core.client.resources.lock import AsyncDistributedLock
from coord_core.client.resources.lock_handle import AsyncGrant, AsyncLockHandle
from coord_core.client.runtime import callers
from coord_core.client.runtime.blocks import Block
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.errors import Skipped
from coord_core.protocol.locks import LockBroken
from coord_core.types import AttachmentId, FencingToken, SessionId


@dataclass(frozen=True, slots=True)
class Grant:
    """Proof that a lock, or permits of a semaphore, were granted.

        with client.lock("/jobs/nightly") as grant:
            grant.check()
            print("send this along with every write:", grant.token)

    A grant is a context manager, too, which works as `with lock` does.

    A process can be suspended and wake up after its lease has ended. `is_held_locally` and
    `check` cannot prevent a late write after that; a store that checks `token` can (see
    `coord_core.fencing`).

    Attributes:
        path: The path of the lock or semaphore.
        token: The fencing token. A lock's tokens only rise, so a store that refuses smaller
            ones cannot be written by a former holder. A semaphore's token only identifies
            the grant.
        session_id: The session that holds it.
        attachment_id: This process's part of the session.
    """

    _inner: AsyncGrant = field(repr=False)
    _client: Bridge = field(repr=False, compare=False)

    def __repr__(self) -> str:
        return f"Grant(path={self.path!r}, token={self.token}, session_id={self.session_id}, attachment_id={self.attachment_id})"

    @property
    def path(self) -> str:
        return self._inner.path

    @property
    def token(self) -> FencingToken:
        """Strictly rising over the lock's whole life: a store that refuses smaller tokens cannot be written by a former holder."""
        return self._inner.token

    @property
    def session_id(self) -> SessionId:
        return self._inner.session_id

    @property
    def attachment_id(self) -> AttachmentId:
        return self._inner.attachment_id

    def is_held_locally(self) -> bool:
        """Return whether this process may assume that it still holds the lock.

        True until the lock is released here, the session's lease ends, or the answer to a
        keep-alive says that an operator has broken the lock. Sends nothing. The lease can end
        right after this call; protect writes with `token`.
        """
        return self._inner.is_held_locally()

    def broken(self) -> LockBroken | None:
        """Return the operator and the reason of a break; None if this process knows of none.

        The client learns of a break with its next keep-alive, and knows it until the lock is
        released here. Sends nothing.
        """
        return self._inner.broken()

    def check(self) -> None:
        """Ask the cluster whether the lock is still held under this grant.

        Raises:
            LockLost: It is not, or the lease ended while no node answered. Stop the work that
                needs the lock.
            Unavailable: No node answered, and the lease still runs. Try again.
        """
        self._client.run(self._inner.check)

    def __enter__(self) -> Grant:
        try:
            entering(self).start(self._client.send, self._release_grant)
            self._inner._start_block(Block(), callers.thread())
        except BaseException:  # a signal handler can raise here
            self._client.send(self._release_grant)
            raise
        return self

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        """Release, as at the end of `with lock`."""
        self._inner._end_block()
        hold.leave(self._client, lambda: self._inner.__aexit__(kind, error, trace), error)

    async def _release_grant(self) -> None:
        self._inner._end_block()
        if self._inner._is_held_even_while_closing():  # if the lock is not held, the caller has already released it
            await self._inner.__aexit__(None, None, None)


class LockHandle[H: AsyncLockHandle](Blocking[H]):
    """Base class of the handles of locks, semaphores and read-write locks."""

    @property
    def token(self) -> FencingToken | None:
        """The fencing token of the current grant; None if this handle holds nothing."""
        grant = self._current_grant()
        return None if grant is None else grant.token

    @property
    def grant(self) -> Grant | None:
        """The current grant; None if this handle holds nothing."""
        return self._to_blocking_grant(self._current_grant())

    def check(self, token: IntLike | None = None) -> None:
        """Ask the cluster whether the work under this handle's grant may continue.

        Args:
            token: Ask about the grant with this fencing token instead, whichever process has it.

        Raises:
            LockLost: The grant is lost, or an operator is taking it away. Stop the work.
            Unavailable: No node answered, and the lease still runs. Try again.
        """
        self._client.run(lambda: self._inner.check(token))

    def cancel(self) -> None:
        """End all calls of `acquire` that wait through this handle, in whichever thread.

        Those with a `timeout` of their own return None. The others raise `TimedOut`, as do a
        `with` statement and a decorated function. What this handle holds stays held.
        """
        self._client.run(self._inner.cancel)

    def guards[**P, T](self, function: Callable[P, T]) -> Callable[P, T]:
        """Decorate a function: each call acquires first, and releases at its end.

            @client.lock("/jobs/nightly").guards
            def write_report(day):
                print("one process at a time writes the report of", day)

            write_report("monday")

        Calls raise what `with` raises with this handle.

        The path can name arguments of the function: with "/reports/{day}" or "/orders/{order.id}",
        each value has a lock of its own. Values are percent-encoded.

        Raises:
            InvalidRequest: `function` is a coroutine function, or a generator function. Or the path
                names a parameter that it lacks.
        """
        no_generator_function("function", function)
        plain_function("function", function)
        template = PathTemplate.of(self.path, function)

        @wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> T:
            with self if template is None else type(self)(self._client, self._inner._for_call(template.path_of(args, kwargs))):
                return check_not_deferred(function, function(*args, **kwargs))

        return guarded

    def is_held_locally(self) -> bool:
        """Return whether this process may assume that this handle still holds what it was granted.

        Sends nothing; see `Grant.is_held_locally`.
        """
        grant = self._current_grant()
        return grant is not None and grant.is_held_locally()

    def _current_grant(self) -> AsyncGrant | None:
        """Return this thread's grant. The thread is the holder, not the current task, even if the thread runs an event loop."""
        with callers.ActingFor(callers.thread()):
            return self._inner.grant

    def __enter__(self) -> Grant:
        """Acquire.  If the lock is lost, each write to coord inside the body raises `LockLost`.

        Raises:
            TimedOut: The handle was made with a `timeout`, which has passed. Nothing is held.
        """
        hold, block = entering(self), Block()
        # Keep this a single statement: otherwise an exception from a signal handler could come between acquiring and returning.
        return self._client.acquire(lambda: self._enter(hold, block), lambda _: hold.end(), self._to_blocking_grant)  # type: ignore[return-value]

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        """Release.

        Raises:
            LockLost: The lock was lost while the body ran. Not raised if the body raised an
                exception itself.
        """
        if hold.result is not None:
            hold.result.grant._end_block()
        hold.leave(self._client, lambda: self._inner._leave(hold.result, error), error)

    def _to_blocking_grant(self, grant: AsyncGrant | None) -> Grant | None:
        return None if grant is None else Grant(grant, self._client)

    async def _enter(self, hold: Hold, block: Block) -> AsyncGrant:
        grant = await self._inner._enter(hold, block)
        hold.start(self._client.send, lambda: self._inner._release_grant(grant))
        return grant


class Attempt:
    """Work under a lock that may be skipped: a decorator, and a context manager.

        @client.lock("/jobs/cleanup").if_free()
        def clean_up():
            print("no other process cleans up now")

        clean_up()  # returns None if it is skipped

    Made by `DistributedLock.if_free` and `DistributedLock.once_per`. `with` yields the grant,
    or raises `Skipped` instead of running its body. To go on after the statement, put it into
    `contextlib.suppress(coord_core.Skipped)`.
    """

    def __init__(self, client: Bridge, inner: AsyncAttempt) -> None:
        self._client = client
        self._inner = inner
        # The context managers that were entered by a direct call of `__enter__`, without a `with` statement.
        self._entered: list[AbstractContextManager[Grant]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client.here(), self._inner)

    def __bool__(self) -> NoReturn:
        self._inner.__bool__()

    @property
    def path(self) -> str:
        """The path of the lock."""
        return self._inner.path

    def __call__[**P, T](self, function: Callable[P, T]) -> Callable[P, T | None]:
        """Decorate a function.  A call that is skipped returns None."""
        no_generator_function("function", function)
        plain_function("function", function)
        template = PathTemplate.of(self._inner.path, function)

        @wraps(function)
        def attempted(*args: P.args, **kwargs: P.kwargs) -> T | None:
            lock = self._inner._lock_for_call(template, args, kwargs)
            with ExitStack() as stack:
                try:
                    stack.enter_context(self._run_under_lock(lock))
                except Skipped:
                    return None
                return check_not_deferred(function, function(*args, **kwargs))

        return attempted

    def __enter__(self) -> Grant:
        hold, running = entering(self), self._run_under_lock(self._inner._lock)
        grant = running.__enter__()
        if hold.exit is None:
            self._entered.append(running)
        hold.result = running
        return grant

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        (hold.result or self._entered.pop()).__exit__(kind, error, trace)

    @contextmanager
    def _run_under_lock(self, lock: AsyncDistributedLock) -> Iterator[Grant]:
        """If a signal handler keeps `__exit__` from running, this generator is dropped, which releases the lock."""
        run, client = self._inner._new_run(lock), self._client.here()
        with client.acquire(run.take, lock._release_grant, lambda inner: Grant(inner, client)) as grant:
            with run.working():
                yield grant
            client.run(lambda: run.succeed(grant._inner))
