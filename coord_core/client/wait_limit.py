"""`WaitLimit`: limits the time for which one thread waits for the cluster, over several blocking calls together."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Self

from coord_core.client.core import Core
from coord_core.client.session.session import SessionState
from coord_core.client.url import ClientUrl
from coord_core.errors import UNANSWERED_TEXT, CoordError, OutcomeUnknown, RetryableError, Unavailable

_current: ContextVar[WaitLimit | None] = ContextVar("coord_wait_limit", default=None)


class WaitLimit:
    """In its `with` block, this thread's calls of clients with this URL wait for at most `seconds` in all.  Releases have no limit.

    A call that exceeds the limit is withdrawn, and raises `OutcomeUnknown`, or `Unavailable` if it cannot have been applied.  After
    a call that the cluster has not served, all further ones raise `Unavailable` at once.

    `failure`: start as if a call had raised this error.
    """

    def __init__(self, url: ClientUrl, seconds: float, failure: CoordError | None = None) -> None:
        self.url = url
        #: The error of the first call that the cluster has not served.
        self.failure = failure
        self._left_s = seconds
        # During a wait: when the time is over, by `time.monotonic`.
        self._deadline_s: float | None = None
        # A thread that starts in the block may inherit the context, but has no limit.
        self._thread = threading.get_ident()

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)

    @staticmethod
    def current(url: ClientUrl) -> WaitLimit | None:
        """Return the limit of this thread for clients with this URL."""
        limit = _current.get()
        if limit is None or limit._thread != threading.get_ident() or limit.url != url:
            return None
        return limit

    @contextmanager
    def waiting(self) -> Iterator[float]:
        """Count the block as a wait for the cluster, and give it the seconds that are left.  Blocks can be nested."""
        if self.failure is not None:
            raise Unavailable(self.failure.message, **self.failure.details)
        outer_deadline_s = self._deadline_s
        deadline_s = self._deadline_s = outer_deadline_s or time.monotonic() + self._left_s
        try:
            yield max(0.0, deadline_s - time.monotonic())
        except (RetryableError, OutcomeUnknown) as error:
            self.failure = type(error)(error.message, **error.details)  # without the traceback, which has the caller's data
            raise
        finally:
            self._left_s = deadline_s - time.monotonic()
            self._deadline_s = outer_deadline_s


async def with_timeout[T](core: Core, call: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> T:
    """Await a call of a client, and raise the error of a `WaitLimit` after the timeout."""
    timeout = asyncio.timeout(timeout_s)
    try:
        async with timeout:
            return await call()
    except TimeoutError:
        if not timeout.expired():
            raise

    session = core.driver().session
    last_error = session.last_error
    if session.state is SessionState.CONNECTING:  # nothing is written without a session
        raise Unavailable(last_error.explain("no leader was reached in time"), **last_error.details)
    raise OutcomeUnknown(last_error.explain(UNANSWERED_TEXT), **last_error.details)
