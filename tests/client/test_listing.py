"""Lists of locks and sessions, which the cluster sends in parts."""

from typing import Any

import pytest

import coord_core
from coord_core.client.operators.listing import end_session, list_locks
from coord_core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.locks import BY_NAME, CONTENDED, ListCursor, ListedLock, LockList, LockRows
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.types import SessionId


def row(path: str, waiters: int = 0) -> ListedLock:
    return ListedLock(path, "lock", 1, 1, None, waiters)


class Leader:
    """Answers from a script."""

    def __init__(self, *answers: LockRows) -> None:
        self.answers = list(answers)
        self.asked: list[ListCursor] = []

    async def ask(self, query: LockList) -> LockRows:
        self.asked.append(query.after)
        return self.answers.pop(0)


@pytest.mark.parametrize("contended", [False, True])
async def test_listing_joins_its_parts(contended: bool) -> None:
    """A part can be empty, because the leader scans only a limited number of names for it."""
    order = CONTENDED if contended else BY_NAME
    leader: Any = Leader(
        LockRows((row("/a", 1), row("/b", 1)), ListCursor(order, "/b")),
        LockRows((), ListCursor(order, "/c")),
        LockRows((row("/d", 1),), None),
    )
    listing = await list_locks(leader, "", 100, None, ("lock",), contended=contended)
    assert [found.path for found in listing.rows] == ["/a", "/b", "/d"]
    assert leader.asked == [ListCursor(order), ListCursor(order, "/b"), ListCursor(order, "/c")]


def test_prefix_without_a_slash_is_refused() -> None:
    """No path starts with it, and an empty list would suggest that nothing is held."""
    with coord_core.Client("coord://127.0.0.1:1?timeout=100ms") as client:
        with pytest.raises(InvalidRequest, match="prefix must start with '/'"):
            client.list_locks("jobs/")
        with pytest.raises(InvalidRequest, match="prefix must start with '/'"):
            client.topics("jobs/")


async def test_end_session_raises_outcome_unknown_if_the_leader_is_lost_after_the_close_request() -> None:
    """`Unavailable` would mean that nothing has changed, although the session ends."""

    class VanishingLeader:
        """A leader that answers once, and takes one command."""

        def __init__(self) -> None:
            self.answers = [SessionState(True, 1, 1)]
            self.taken: list[CloseSession] = []

        async def ask(self, query: SessionInfo) -> SessionState:
            if not self.answers:
                raise Unavailable("no leader was reached in time")
            return self.answers.pop()

        async def command(self, command: CloseSession) -> None:
            self.taken.append(command)

    leader: Any = VanishingLeader()
    with pytest.raises(OutcomeUnknown, match="session 7 has to end, but: no leader was reached"):
        await end_session(leader, SessionId(7), force=False)
    assert leader.taken == [CloseSession(SessionId(7), gently=True)]
