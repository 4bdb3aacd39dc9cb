"""Queries about sessions and paths, and their answers."""

from coord_core.protocol.base import AnswerStruct, QueryStruct
from coord_core.types import SessionId


class SessionInfo(QueryStruct, frozen=True, tag=3):
    """Answers `SessionState`."""

    session: SessionId


class PathInfo(QueryStruct, frozen=True, tag=12):
    """The kind of resource at a path.  Answers `PathState`."""

    path: str


class PathState(AnswerStruct, frozen=True, tag=112):
    #: "lock", "election", "topic", ...  Empty: there is none.
    kind: str


class SessionState(AnswerStruct, frozen=True, tag=103):
    alive: bool
    attachments: int
    holdings: int
    #: The time left on the lease, by the leader's clock.  Never shorter than the client's view.  None: the session is not alive.
    lease_left_ms: int | None = None
    #: For a detached session: the number of its unacknowledged `NotGranted` responses.
    refusals: int = 0
    #: As `LockState.silent`.  A program that renews its lease over HTTP is silent when half of its TTL has passed.
    silent: bool = False
