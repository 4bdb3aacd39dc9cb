"""The writes that may still be applied, although their callers have left.  Later reads wait for them (ADR 149).  Pure.

A write is *in doubt* until the cluster answers it, or its `Cancel`.  If neither will be sent again, a *fence* takes its place: a
command that changes no resource, and is answered only when the write is applied or never will be.  Fences are sent when a read
needs them.
"""

from collections.abc import Callable

from coord_core.client.session.requests import CallId, Kind, Request
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseSession, OpenAttachment
from coord_core.protocol.operations import Cancel
from coord_core.protocol.unions import Call, Command
from coord_core.types import AttachmentId, RequestNumber, SessionId

#: With this many fences, they are sent although no read waits.  Each lost session adds at most one.
UNSENT_FENCES_MAX = 64

#: The fences for commands without a request number, which cannot be cancelled.  They name no session, and pass through the leader's
#: two queues (`replica.request_queues`) behind all commands that it has got.
_QUEUE_FENCES = (OpenAttachment(SessionId(0), Owner("", 0)), CloseSession(SessionId(0)))


class Doubts:
    """A read waits for the writes that were made before it.  Call ids show the order, so later writes cannot starve a read."""

    def __init__(self, new_id: Callable[[], CallId]) -> None:
        self._new_id = new_id
        #: The writes in doubt.  The caller removes one when the cluster has settled it.
        self.writes: dict[CallId, Request] = {}
        # The fences that are not made into requests yet, and the others.  Each has the id of its earliest write.
        self._unsent: dict[Command, CallId] = {}
        self._sent: dict[CallId, CallId] = {}

    def earliest(self) -> CallId | None:
        """Return the first write that is in doubt; None if there is none."""
        if self.writes or self._unsent or self._sent:
            return min((*self.writes, *self._unsent.values(), *self._sent.values()))
        return None

    def command_given_up(self, command: Request) -> None:
        """A command without a number was sent, and is not sent again."""
        for fence in _QUEUE_FENCES:
            self._unsent[fence] = min(command.call, self._unsent.get(fence, command.call))

    def session_lost(self, session: SessionId | None, attachment: AttachmentId | None, number_last: int) -> None:
        """The cluster may still have the session, and apply its writes.  `number_last`: its last request number.

        The fence acknowledges all its requests, so the cluster refuses those that come later.  Closing the session would do that,
        too, but would free locks under which work may still run.
        """
        sent = [call for call, write in self.writes.items() if write.sends]
        self.writes.clear()
        if sent and session is not None and attachment is not None:
            number = RequestNumber(number_last + 1)
            # A request that cancels itself changes nothing.  It needs no role, and is accepted when others are refused.
            self._unsent[Call(session, attachment, number, RequestNumber(number_last), (), Cancel(number))] = min(sent)

    def due_fences(self, *, is_read_waiting: bool) -> list[Request]:
        """Return the fences to send now.  New ones wait for the answers to the last, so that they cannot pile up."""
        if self._sent or not (is_read_waiting or len(self._unsent) >= UNSENT_FENCES_MAX):
            return []
        fences = []
        for command, write in self._unsent.items():
            fences.append(Request(self._new_id(), Kind.FENCE, command))
            self._sent[fences[-1].call] = write
        self._unsent.clear()
        return fences

    def fence_answered(self, fence: Request) -> None:
        del self._sent[fence.call]
