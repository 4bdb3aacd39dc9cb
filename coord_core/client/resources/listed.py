"""Lists that say whether more follows, and the reading of a resource's holders or waiters page by page."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import lru_cache

from coord_core.client.arguments import SAFE_INT_MAX, IntLike, check_limit
from coord_core.errors import UnsupportedVersion

logger = logging.getLogger("coord.client")


class ResultList[T](list[T]):
    """A list that a limit may have ended.

        found = client.topic("/orders").read(limit=10)
        print(len(found), "messages, and more" if found.more else "messages in all")

    Attributes:
        more: Whether there is more than the list has.
    """

    more: bool

    def __init__(self, items: Iterable[T] = (), *, more: bool = False) -> None:
        super().__init__(items)
        self.more = more


class ResultTuple[T](tuple[T, ...]):
    """A tuple that a limit may have ended.

        waiters = client.lock("/jobs/nightly").waiters(limit=10)
        print(len(waiters), "wait, and more" if waiters.more else "wait in all")

    Attributes:
        more: Whether there is more than the tuple has. Also True if a queue that was read in
            several requests has become shorter meanwhile, because entries can be missing then.
    """

    more: bool = False


def result_tuple[T](items: Iterable[T], *, more: bool) -> ResultTuple[T]:
    result = ResultTuple(items)
    result.more = more
    return result


def count_max(limit: IntLike | None) -> int:
    """Return the argument `limit` of a list as a number.  Raises `InvalidRequest`."""
    return SAFE_INT_MAX if limit is None else check_limit("limit", limit)


async def read_pages[T](fetch: Callable[[int, int], Awaitable[tuple[Sequence[T], int]]], limit: IntLike | None) -> ResultTuple[T]:
    """Read a queue.  `fetch` gets how many entries to return and how many to skip, and returns a page and the queue's length."""
    most = count_max(limit)
    page, total = await fetch(most, 0)
    found, has_shrunk = list(page), False
    while page and len(found) < min(total, most):
        total_before = total
        try:
            page, total = await fetch(most - len(found), len(found))
        except UnsupportedVersion:
            _warn_of_version(len(found))
            break
        found += page
        has_shrunk |= total < total_before
    return result_tuple(found, more=has_shrunk or len(found) < total)


@lru_cache(maxsize=4)
def _warn_of_version(count: int) -> None:
    """Log the warning once in this process."""
    logger.warning("a list has only its first %d entries, because the leader's release lists no more: upgrade the nodes", count)
