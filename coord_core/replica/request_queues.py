"""The two bounded queues of requests in front of a replica.

*Control* holds commands that free something: releases, cancellations, closes.  *Commands* holds all others.  A turn takes control
commands first.  A full queue refuses a request with Busy.  Messages of consensus have a queue of their own: if it is full, they are
dropped, because the protocol repeats them.
"""

from collections import deque
from dataclasses import dataclass

import msgspec

from coord_core.access import FULL_RIGHTS, Rights
from coord_core.protocol.access import RevokeAccess
from coord_core.protocol.commands import CloseAttachment, CloseSession, ExtendDetached
from coord_core.protocol.unions import FREEING, Command
from coord_core.replica.pending_requests import Origin


@dataclass(frozen=True, slots=True)
class QueueLimits:
    """Limits of the queues of one node."""

    control_requests_max: int = 65_536
    peer_messages_max: int = 16_384
    commands_max: int = 16_384
    command_bytes_max: int = 64 * 1024 * 1024
    #: Limits for how much one loop iteration takes from each queue, so that the iteration stays short.
    turn_commands_max: int = 512
    turn_bytes_max: int = 2 * 1024 * 1024


#: The kinds of commands that free something, keep a lease or end an access token, and so must be accepted when others are refused.
CONTROL: frozenset[type] = frozenset({*FREEING, CloseSession, CloseAttachment, ExtendDetached, RevokeAccess})


class Proposal(msgspec.Struct, gc=False):
    """A client's command on its way into the log."""

    origin: Origin
    command: Command
    #: The type of the command; for a `Call` command, the type of the operation that it wraps.
    kind: type
    #: The command as the client encoded it.  May be a slice of its message (`msgspec.Raw`), which supports `len` and `bytes + raw`.
    raw: bytes
    #: The rights of the client's connection.
    rights: Rights = FULL_RIGHTS


class CommandQueue:
    """A FIFO queue of commands, bounded in number and bytes."""

    __slots__ = ("_bytes", "_bytes_max", "_limit", "waiting")

    def __init__(self, limit: int, bytes_max: int) -> None:
        #: The queued commands, oldest first.  Read-only outside this class.
        self.waiting: deque[Proposal] = deque()
        self._bytes = 0
        self._limit = limit
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self.waiting)

    def put(self, proposal: Proposal) -> bool:
        """Add a command; False if the queue is full."""
        waiting, size = self.waiting, self._bytes + len(proposal.raw)
        if len(waiting) >= self._limit or size > self._bytes_max:
            return False
        waiting.append(proposal)
        self._bytes = size
        return True

    def take(self, limit: int, bytes_max: int) -> list[Proposal]:
        """Remove and return the first commands, at least one if there is any."""
        queue = self.waiting
        if len(queue) <= limit and self._bytes <= bytes_max:
            taken = list(queue)
            queue.clear()
            self._bytes = 0
            return taken
        taken, size = [], 0
        while queue and len(taken) < limit:
            size += len(queue[0].raw)
            if taken and size > bytes_max:
                break
            taken.append(queue.popleft())
        self._bytes -= sum(len(proposal.raw) for proposal in taken)
        return taken
