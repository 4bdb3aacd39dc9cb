"""Revocations: how the cluster takes a lock or a leadership away from a process that still runs.

The process learns of it from the response to a keep-alive, and acknowledges it with the next one.  If the next holder waits for
this process, the session's lease is not renewed before that.  So the process stops acting as the holder, because of the response or
because its lease expires, whatever happens to other messages.  See docs/adr/0059-stop-first.md.
"""

import msgspec

from coord_core.protocol.base import CommandStruct, ResultStruct
from coord_core.protocol.locks import LockBroken
from coord_core.types import FencingToken, LogIndex, SessionId


class Revocation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A notice that a process no longer has a lock or a leadership, under this fencing token or an earlier one."""

    #: The log entry that revoked the lock or the leadership.
    index: LogIndex
    #: The full path, including the namespace.
    path: str
    #: The fencing token of the revoked lock, or the epoch of the revoked leadership.
    token: FencingToken
    #: Whether the next holder waits until this process has stopped, or until its last lease has ended.
    waits: bool
    #: Who broke the lock, and why.  None: it is a leadership.
    broken: LockBroken | None = None


class Extended(ResultStruct, frozen=True, tag=70):
    """The answer to `ExtendDetached`."""

    #: For how long the process may rely on the grant, from the moment when it sent the command.  Can be less than it has asked for.
    lease_ms: int
    #: Set if the grant was taken away.  Then nothing was extended.
    revocation: Revocation | None = None


class EndRevocation(CommandStruct, frozen=True, tag=11):
    """Proposed by the leader when the last lease has ended that was granted before a revocation.  The next holder waits no longer.

    Does nothing if the revocation has ended already.
    """

    session: SessionId
    index: LogIndex
