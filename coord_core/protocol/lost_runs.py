"""Lost runs: the record that a job (`jobs`) leaves if its session ends while it runs (ADR 160).

A job names a *will* in `AcquireAll` or `Retake`.  The token of that grant names the run.  Its states:

    running     The cluster forgets the will when the job has sent a release for each of its holds, when it is cancelled, and when
                its attachment ends while the session goes on, unless it was kept (`KeepRuns`).
                A break of its lock changes nothing.
    in doubt    Its session has ended.  No query lists the run, because its worker may only be cut off.
    lost        The leader has been up for one more TTL of that session.  Now the run is *due* (`DueRunList`) until a worker has
                announced it (`SettleRuns`).  It is also *reported* (`LostRunList`) until a later run with its subject has succeeded
                (`succeeded` in a release), or an operator dismisses it.  The record stays while it is due or reported.

In each state, the cluster forgets a run if its worker is back (`WithdrawRuns`), or if it grants a will with the same place and id.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, CommandStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import AttachmentId, FencingToken, SessionId

#: Maximum sizes of a will's id and subject, of its summary, and of its note.  A job with a larger one is refused.
TEXT_BYTES_MAX = 1_024
SUMMARY_BYTES_MAX = 2_048
NOTE_BYTES_MAX = 64 * 1024
#: Maximum number of runs in one page, and of tokens in one operation.
RUNS_MAX = 100

#: How a session has ended: its lease ran out, it was closed, or an operator ended it and its lease ran out.
EXPIRED, CLOSED, DISMISSED = "expired", "closed", "dismissed"


class Will(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What the cluster keeps of a job that is lost.  It is ignored for a job that holds nothing, and before machine version 7."""

    #: The path under which the record is listed, such as one for each app.  A resource may have the same path.
    place: str
    #: The same for all runs of one call, such as a task id.  Not empty.
    id: str
    #: The same for all calls that do the same work, such as a task's name and key.  Empty: no later run ends the report.
    subject: str = ""
    #: For the report, such as the names of the task and the worker.  The role `read` may see it, so it has no arguments.
    summary: bytes = b""
    #: For the worker that announces the loss.  It can have users' data, so only the role `use` may see it.
    note: bytes = b""


class LostRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lost run, as queries show it."""

    #: The token of its grant.  No other run has the same.
    token: FencingToken
    #: Its note is empty, except in the answer to `DueRunList`.
    will: Will
    #: The process that ran it, and the first lock or semaphore that it held to the end.
    owner: Owner
    held: str
    session: SessionId
    #: EXPIRED, CLOSED or DISMISSED.
    how: str
    #: For how long the run had held its locks when its session ended, and how long ago that was.
    ran_ms: int
    ago_ms: int
    is_announced: bool


# --- commands and operations -----------------------------------------------------------------------------------------------------


class EndDoubt(CommandStruct, frozen=True, tag=90):
    """Proposed by the leader one TTL after a session has ended: its runs are lost.  If they are many, the leader repeats it."""

    session: SessionId


class WithdrawRuns(OperationStruct, frozen=True, tag=90):
    """A worker is back: forget the runs of a former session at this place, in any state.  Answers `RunsChanged`."""

    path: str
    #: It need not have ended yet.  A worker that shuts down names its own.
    session: SessionId
    #: Only the runs of this process.  0: of all.
    attachment: AttachmentId = AttachmentId(0)


class KeepRuns(OperationStruct, frozen=True, tag=93):
    """Let the wills of a dead process of this session outlast its attachment.  Answers `RunsChanged`.

    Its worker closes the attachment at once, but may itself die before it has reported these runs.  It withdraws them after that.
    """

    path: str
    attachment: AttachmentId


class SettleRuns(OperationStruct, frozen=True, tag=91):
    """Record what a worker has done about lost runs at or below this path.  Ignores other tokens.  Answers `RunsChanged`."""

    path: str
    #: These runs are not due any more, and lose their notes.
    announced: tuple[FencingToken, ...] = ()
    #: These runs had an outcome after all.  They are forgotten.
    withdrawn: tuple[FencingToken, ...] = ()


class DismissRuns(OperationStruct, frozen=True, tag=92):
    """End the report of lost runs at or below this path.  For operators.  A due run stays due.  Answers `RunsChanged`."""

    path: str
    #: None: all of them.
    tokens: tuple[FencingToken, ...] | None


class RunsChanged(ResultStruct, frozen=True, tag=90):
    #: The number of runs that the operation has changed.
    count: int
    #: True if the entry has reached its bound.  Send the operation again.
    has_more: bool = False


# --- queries ---------------------------------------------------------------------------------------------------------------------


class LostRunList(QueryStruct, frozen=True, tag=90):
    """The reported runs at or below a path, without their notes.  Answers `LostRunPage`.

    They are sorted by place.  In a place, the latest start comes first.
    """

    path: str
    #: The place and the token of the last run of the previous page.
    after: tuple[str, FencingToken] | None = None
    #: Only the runs with this subject whose place is `path` itself.  Empty: all.
    subject: str = ""
    runs_max: int = RUNS_MAX


class DueRunList(QueryStruct, frozen=True, tag=91):
    """Like `LostRunList`, for the runs that no worker has announced, with their notes.

    When runs become due, the subscribers of the kind `pending.OUTBOX` at their place get `OutboxChanged`.
    """

    path: str
    after: tuple[str, FencingToken] | None = None


class LostRunPage(AnswerStruct, frozen=True, tag=190):
    runs: tuple[LostRun, ...]
    #: The number of runs in all pages.
    total: int
    has_more: bool = False
    #: True if the cluster has no room for further wills, so jobs start without theirs.
    is_full: bool = False
    #: Whether runs at or below the path are in doubt, and would be reported.  Only in a `LostRunList` without a subject.
    has_doubts: bool = False
