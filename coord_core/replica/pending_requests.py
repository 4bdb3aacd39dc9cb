"""Pending requests: which client waits for the answer to a command that the machine has applied, such as for a lock.

The key is (attachment, request).  So an answer finds the connection on which the client asked last.  Most commands are answered
when they are applied, and never get here.

If the connection has closed, the answer is dropped: the client asks again, and the machine has the answer.  So nothing must be
cleaned up when a connection closes, and there are never more keys than unanswered commands.
"""

from typing import Final

import msgspec

from coord_core.types import AttachmentId, RequestNumber


class Origin(msgspec.Struct, frozen=True):
    """Where a request came from, and so where its answer goes.  Each request creates one, and a `NamedTuple` would be slower."""

    connection: int
    #: The number of the request on that connection.
    seq: int


#: The origin of a command that no client waits for.  Compare it with `is`.
NOBODY: Final = Origin(0, 0)


class PendingRequests:
    __slots__ = ("_calls",)

    def __init__(self) -> None:
        self._calls: dict[tuple[AttachmentId, RequestNumber], Origin] = {}

    def __len__(self) -> int:
        return len(self._calls)

    def expect(self, attachment: AttachmentId, request: RequestNumber, origin: Origin) -> None:
        """Send the answer to `origin`, which replaces an earlier one: the client has sent the command again."""
        self._calls[attachment, request] = origin

    def pop(self, attachment: AttachmentId, request: RequestNumber) -> Origin | None:
        return self._calls.pop((attachment, request), None)

    def drain(self) -> list[Origin]:
        """Remove all requests, and return their origins in order: they must be redirected to the next leader."""
        origins = [*self._calls.values()]
        self._calls.clear()
        return origins
