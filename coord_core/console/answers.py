"""`Answers`: shares each answer of the cluster between the open pages, and keeps the last one for the time without a leader.

Answers are kept for each token by itself, because the cluster decides what a token may see.
"""

import asyncio
import contextlib
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from coord_core.errors import RetryableError, Unavailable

T = TypeVar("T")

#: An answer is used again for this long.
FRESH_S = 1.0
#: If there is an older answer, a page does not wait longer for the next one.
PATIENCE_S = 1.5
#: If there is none, a page waits for this long.
PATIENCE_FIRST_S = 5.0
#: Maximum number of answers.  Those that were not used for the longest time are dropped.
KEPT_MAX = 500


@dataclass(frozen=True, slots=True)
class Outdated:
    """A page shows old data."""

    #: How old the oldest part is.
    age_s: float
    #: Why there is nothing newer.
    reason: str


class _Kept:
    def __init__(self) -> None:
        self.value: Any = None
        #: When the cluster was asked for the value, by `time.monotonic`.  None: there is none yet.
        self.asked_s: float | None = None
        self.asking: asyncio.Task[None] | None = None
        self.error: Exception | None = None
        #: When it was asked last.
        self.began_s = 0.0
        #: Something was changed since.
        self.is_expired = False

    def patience_s(self) -> float:
        """Return how long to wait if there is an older value.  While the cluster is silent, only the first page waits."""
        return 0.0 if self.error is not None else max(0.0, self.began_s + PATIENCE_S - time.monotonic())


class Answers:
    def __init__(self) -> None:
        self._kept: OrderedDict[Hashable, _Kept] = OrderedDict()

    async def get(
        self,
        question: Hashable,
        ask: Callable[[], Awaitable[T]],
        *,
        fresh_s: float = FRESH_S,
        usable_s: float = 0.0,
        first_s: float = PATIENCE_FIRST_S,
    ) -> tuple[T, Outdated | None]:
        """Return the answer to a question, and whether it is an old one, because the cluster gives no newer one.

        `fresh_s`: how old an answer may be that is used again.  `usable_s`: up to this age, it is returned at once, while the
        cluster is asked for the next one.  `first_s`: how long to wait if there is no answer yet.

        Raises the error of `ask`; a `RetryableError` only if there is no old answer.
        """
        kept = self._kept.setdefault(question, _Kept())
        self._kept.move_to_end(question)
        self._drop()
        age_s = math.inf if kept.asked_s is None or kept.is_expired else time.monotonic() - kept.asked_s
        if age_s < fresh_s and kept.error is None:
            return cast(T, kept.value), None
        if kept.asking is None:
            kept.began_s = time.monotonic()
        asking = kept.asking or asyncio.create_task(self._ask(kept, ask))
        kept.asking = asking
        if age_s < usable_s and kept.error is None:
            return cast(T, kept.value), None
        await asyncio.wait([asking], timeout=first_s if kept.asked_s is None else kept.patience_s())
        has_ended = asking.done() and not asking.cancelled()  # `_drop` cancels it
        error = kept.error if has_ended or kept.error else Unavailable("the cluster has not answered in time")
        if error is None:
            return cast(T, kept.value), None
        if kept.asked_s is None or not isinstance(error, RetryableError):
            raise error
        return cast(T, kept.value), Outdated(time.monotonic() - kept.asked_s, str(error))

    def expire(self) -> None:
        """Something was changed, so the next pages wait for new answers."""
        for kept in self._kept.values():
            kept.is_expired = True

    async def close(self) -> None:
        asking = [kept.asking for kept in self._kept.values() if kept.asking is not None]
        self._kept.clear()
        for task in asking:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*asking, return_exceptions=True)

    async def _ask(self, kept: _Kept, ask: Callable[[], Awaitable[Any]]) -> None:
        asked_s = time.monotonic()
        try:
            kept.value = await ask()
            kept.asked_s, kept.error, kept.is_expired = asked_s, None, False
        except Exception as error:  # noqa: BLE001 - raised by `get`
            kept.error = error
        finally:
            kept.asking = None

    def _drop(self) -> None:
        while len(self._kept) > KEPT_MAX:
            _, dropped = self._kept.popitem(last=False)
            if dropped.asking is not None:
                dropped.asking.cancel()
