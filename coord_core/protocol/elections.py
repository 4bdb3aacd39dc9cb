"""Leader elections: candidates in order of arrival.  The first one leads.

An *epoch* is the log index of the entry that elected the leader.  It is unique and rises, so it is a fencing token.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import AttachmentId, CandidateId, Epoch, SessionId

#: The candidate id shown for a leader that must stop its work, because another candidate will lead (`ElectionTransfer`).
LEAVING = CandidateId(0)


class Candidate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A candidate, which may be the leader."""

    #: The candidate's id, or LEAVING for a leader that has to step down.
    candidate: CandidateId
    #: The id of its session.
    session: SessionId
    #: The id of its process's part of that session.
    attachment: AttachmentId
    #: Its host, process id and label.
    owner: Owner
    #: The epoch in which this candidate leads.  0 if it is not the leader.
    epoch: Epoch
    #: Milliseconds since the candidate was elected, or since it joined the election.
    since_ms: int


class ElectionEnter(OperationStruct, frozen=True, tag=12):
    """Become a candidate, and subscribe to the election.  Answers `Entered`: from then on it can be elected."""

    path: str
    owner: Owner
    #: For a detached session: take the leadership from an earlier attempt of the job at once, even if that one may still consider
    #: itself the leader.
    fences: bool = True


class ElectionResign(OperationStruct, frozen=True, tag=13):
    """Leave the election.  If the leader leaves, the same entry elects the next candidate.

    Answers `Done`, also if there is no such candidate.  `NotHolder` if it belongs to another attachment.
    """

    path: str
    candidate: CandidateId


class ElectionTransfer(OperationStruct, frozen=True, tag=14):
    """Let another candidate lead.  The former leader moves to the end of the queue.

    First the leadership is revoked (`revocations`).  To make that known sooner, subscribers get a `LeaderElected` whose leader has
    the same epoch, and the candidate number LEAVING.  The other candidate is elected when the leader has stopped its work, and says
    so with the same operation and `force`, or when the last lease has ended that it got without knowing of this.

    Answers `Done`.  `NotHolder` if the leader has another epoch, and `InvalidRequest` if there is no such candidate.
    """

    path: str
    epoch: Epoch
    #: The successor.  0: the next candidate in the queue.
    to: CandidateId
    #: Elect the other candidate at once.
    force: bool = False
    #: Wait for the leader to stop even if the leader itself requests the transfer.  If False, a request from the leader means that
    #: the leader has stopped already.
    waits_for_caller: bool = False


class Entered(ResultStruct, frozen=True, tag=11):
    candidate: CandidateId
    #: The epoch in which this candidate was elected.  0: another candidate leads.
    epoch: Epoch


class LeaderElected(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    leader: Candidate


class LeaderGone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The last candidate has left, so there is no leader."""

    #: The epoch of the last leader.
    epoch: Epoch


class ElectionInfo(QueryStruct, frozen=True, tag=10):
    """The leader and the waiting candidates.  Answers `ElectionState`, with at most `candidates_max` of the latter."""

    path: str
    candidates_max: int = 100


class ElectionState(AnswerStruct, frozen=True, tag=110):
    leader: Candidate | None
    #: The waiting candidates, the next one first.
    candidates: tuple[Candidate, ...]
    candidates_total: int
    #: True while the leader's session is being ended, and the cluster waits for its work to stop.
    dismissed: bool = False
