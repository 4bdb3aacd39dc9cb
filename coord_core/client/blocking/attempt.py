"""`Attempt`: work under a lock that may be skipped. `resources.attempt` has the rules."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import wraps
from types import TracebackType
from typing import NoReturn, ParamSpec, TypeVar

from coord_core.client.arguments import has_run, no_generator_function, plain_function
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.blocking.lock_handle import Grant
from coord_core.client.resources.attempt import AsyncAttempt
from coord_core.client.runtime.with_statement import Hold, always_released, entering
from coord_core.errors import Skipped

P = ParamSpec("P")
T = TypeVar("T")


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
        # What was entered by a call of `__enter__`, without a statement.
        self._entered: list[AbstractContextManager[Grant]] = []

    def __bool__(self) -> NoReturn:
        self._inner.__bool__()

    def __call__(self, function: Callable[P, T]) -> Callable[P, T | None]:
        """Decorate a function.  A call that is skipped returns None."""
        no_generator_function("function", function)
        plain_function("function", function)

        @wraps(function)
        def attempted(*args: P.args, **kwargs: P.kwargs) -> T | None:
            with ExitStack() as stack:
                try:
                    stack.enter_context(self._running())
                except Skipped:
                    return None
                return has_run(function, function(*args, **kwargs))

        return attempted

    def __enter__(self) -> Grant:
        hold, running = entering(self), self._running()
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
    def _running(self) -> Iterator[Grant]:
        """If a signal handler keeps `__exit__` from running, this generator is dropped, which releases the lock."""
        run, client = self._inner._new_run(), self._client
        with client.acquire(run.take, self._inner._lock._give_back, lambda inner: Grant(inner, client)) as grant:
            with run.working():
                yield grant
            client.run(lambda: run.succeed(grant._inner))
