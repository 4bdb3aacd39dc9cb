"""The list of all records that go into the log, and of the answers and changes that come out.

Each resource defines its records in a file of its own, and adds them to these unions.  A record is known by its tag, so the order
here means nothing, and two records of a union cannot have the same tag.

An entry of the log is `time_ms` (8 bytes, big-endian: the leader's cluster-time stamp) and then one encoded `Command`.  The state
machine applies it as `apply(index, time_ms, command)`.
"""

from typing import Any, get_args

import msgspec

from coord_core.protocol import (
    access,
    barriers,
    commands,
    counters,
    elections,
    groups,
    jobs,
    limiters,
    locks,
    lost_runs,
    operations,
    parking,
    pending,
    queries,
    read_write,
    remote_calls,
    results,
    revocations,
    semaphores,
    streams,
    topics,
    values,
)
from coord_core.protocol.base import CommandStruct
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId

#: The operations of a session on a resource.  Each one names a path: 1 to 512 bytes of UTF-8 that begin with a slash.  The path
#: belongs to one type of resource for as long as that resource has a holder, waiter or data.  Durations are milliseconds of cluster
#: time.
Operation = (
    locks.LockAcquire
    | locks.LockRelease
    | locks.LockBreak
    | values.ValueSet
    | values.ValueDelete
    | counters.CounterAdd
    | counters.CounterSet
    | semaphores.SemaphoreAcquire
    | semaphores.SemaphoreRelease
    | semaphores.SemaphoreSetLimit
    | limiters.RateAcquire
    | read_write.ReadWriteAcquire
    | read_write.ReadWriteRelease
    | barriers.BarrierWait
    | elections.ElectionEnter
    | elections.ElectionResign
    | elections.ElectionTransfer
    | groups.GroupJoin
    | groups.GroupLeave
    | groups.GroupUpdate
    | groups.GroupRemove
    | remote_calls.WorkSubmit
    | remote_calls.WorkBegin
    | remote_calls.WorkFinish
    | remote_calls.WorkCancel
    | remote_calls.WorkAwait
    | topics.TopicCreate
    | topics.TopicConfigure
    | topics.TopicPublish
    | topics.TopicAppend
    | topics.TopicDelete
    | topics.TopicCommit
    | topics.TopicClaim
    | topics.TopicRelease
    | topics.TopicGroupDelete
    | parking.Park
    | parking.Unpark
    | parking.ParkingClaim
    | parking.ParkingCommit
    | parking.ParkingRelease
    | parking.CallNext
    | parking.Purge
    | parking.ParkingSettle
    | jobs.AcquireAll
    | jobs.Retake
    | jobs.Recheck
    | jobs.Expire
    | jobs.Pause
    | pending.PutCall
    | pending.KeepDuplicate
    | pending.DeleteCall
    | pending.RevokeCalls
    | pending.TakeCalls
    | pending.SettleCalls
    | pending.ResendCalls
    | lost_runs.WithdrawRuns
    | lost_runs.KeepRuns
    | lost_runs.SettleRuns
    | lost_runs.DismissRuns
    | streams.Subscribe
    | streams.Unsubscribe
    | operations.AcquireFor
    | operations.ReleaseFor
    | operations.Cancel
    | operations.LimitWait
)

#: The answers to commands.
Result = (
    locks.Granted
    | locks.LockBroken
    | values.ValueWritten
    | values.ValueConflict
    | counters.Counted
    | semaphores.PermitsGranted
    | limiters.RateGranted
    | limiters.RateRefused
    | read_write.ReadWriteGranted
    | barriers.BarrierPassed
    | elections.Entered
    | remote_calls.WorkScheduled
    | remote_calls.WorkDone
    | topics.Published
    | topics.TopicCreated
    | topics.Committed
    | topics.Claimed
    | topics.ClaimRefused
    | parking.Parked
    | parking.Unparked
    | parking.ParkingFull
    | parking.CalledNext
    | parking.Purged
    | jobs.AllGranted
    | jobs.Blocked
    | jobs.Rechecked
    | jobs.Expired
    | jobs.Paused
    | pending.CallPut
    | pending.CallRefused
    | pending.CallsTaken
    | pending.CallsChanged
    | lost_runs.RunsChanged
    | streams.Subscribed
    | streams.Joined
    | streams.Updated
    | streams.Announced
    | results.Done
    | results.Failed
    | results.SessionOpened
    | results.AttachmentOpened
    | results.DetachedOpened
    | results.NotGranted
    | revocations.Extended
    | access.AccessChanged
)

#: Linearizable reads: the machine answers them after a quorum has confirmed the leader.
Query = (
    locks.LockInfo
    | locks.LockList
    | locks.SessionList
    | values.ValueGet
    | counters.CounterGet
    | semaphores.SemaphoreInfo
    | limiters.LimiterInfo
    | read_write.ReadWriteInfo
    | barriers.BarrierInfo
    | elections.ElectionInfo
    | groups.GroupInfo
    | topics.TopicInfo
    | topics.TopicList
    | topics.TopicFetch
    | parking.ParkingInfo
    | parking.ParkedList
    | parking.ParkingFetch
    | parking.ParkedScan
    | jobs.PauseInfo
    | pending.PendingInfo
    | pending.PendingList
    | pending.PendingScan
    | pending.OutboxInfo
    | lost_runs.LostRunList
    | lost_runs.DueRunList
    | queries.PathInfo
    | queries.SessionInfo
)

#: The answers to queries.
Answer = (
    locks.LockState
    | locks.LockRows
    | locks.SessionRows
    | values.ValueState
    | counters.CounterState
    | semaphores.SemaphoreState
    | limiters.LimiterState
    | read_write.ReadWriteState
    | barriers.BarrierState
    | elections.ElectionState
    | groups.GroupState
    | remote_calls.WorkState
    | topics.TopicState
    | topics.TopicListing
    | topics.TopicFetched
    | parking.ParkingState
    | parking.ParkedListing
    | parking.ParkingFetched
    | parking.ParkedPage
    | jobs.PauseState
    | pending.PendingKey
    | pending.PendingPage
    | pending.OutboxState
    | lost_runs.LostRunPage
    | queries.PathState
    | queries.SessionState
    | results.Failed
)

#: Changes of a resource, as its subscribers get them.
Change = (
    locks.LockChanged
    | values.ValueChanged
    | counters.CounterChanged
    | elections.LeaderElected
    | elections.LeaderGone
    | groups.MemberJoined
    | groups.MemberLeft
    | groups.MemberUpdated
    | remote_calls.WorkDue
    | topics.MessagePublished
    | topics.TopicDeleted
    | topics.ConsumerLeft
    | pending.OutboxChanged
)


def _check_tags(*unions: Any) -> None:
    """Raise `TypeError` if two records of a union have the same tag.  The error names a free tag for each such record."""
    clashes = []
    for union in unions:
        records: dict[int, str] = {}
        free = max(record.__struct_config__.tag for record in get_args(union))
        for record in get_args(union):
            tag = record.__struct_config__.tag
            if tag in records:
                free += 1
                clashes.append(f"{records[tag]} and {record.__name__} have the same tag, {tag}: give the new record tag {free}")
            records[tag] = record.__name__
    if clashes:
        raise TypeError("\n".join(clashes))


_check_tags(Operation, Result, Query, Answer, Change)


# --- groups of operations and results --------------------------------------------------------------------------------------------

#: Operations that release something.  They are sent first, and are accepted beyond the limits of other operations.
FREEING: frozenset[type] = frozenset(
    {
        locks.LockRelease,
        locks.LockBreak,
        semaphores.SemaphoreRelease,
        read_write.ReadWriteRelease,
        elections.ElectionResign,
        groups.GroupLeave,
        groups.GroupRemove,
        remote_calls.WorkFinish,
        remote_calls.WorkCancel,
        topics.TopicRelease,
        parking.Unpark,
        parking.CallNext,
        parking.ParkingCommit,
        parking.ParkingSettle,
        parking.ParkingRelease,
        pending.DeleteCall,
        pending.SettleCalls,
        lost_runs.WithdrawRuns,
        lost_runs.KeepRuns,
        lost_runs.SettleRuns,
        streams.Unsubscribe,
        operations.Cancel,
        operations.ReleaseFor,
    }
)
#: Operations whose grant has a fencing token, and is held until it is released.
Acquiring = locks.LockAcquire | semaphores.SemaphoreAcquire | read_write.ReadWriteAcquire
Releasing = locks.LockRelease | semaphores.SemaphoreRelease | read_write.ReadWriteRelease | operations.ReleaseFor
#: Results that carry the fencing token of a grant.
Holding = locks.Granted | semaphores.PermitsGranted | read_write.ReadWriteGranted
#: Operations that wait in a queue, with a timeout in cluster time, and can be cancelled.
Waiting = Acquiring | operations.AcquireFor | limiters.RateAcquire | barriers.BarrierWait
#: Operations without a timeout, because they wait for another process, or because the caller must learn their result.  The caller
#: waits until the response arrives or the session ends.
Patient = remote_calls.WorkBegin | remote_calls.WorkAwait | jobs.Retake
#: Operations whose response can wait, up to `announce_ms`, until the subscribers have acknowledged the change.
Announcing = groups.GroupJoin | groups.GroupUpdate | topics.TopicPublish


# --- records that contain the above ----------------------------------------------------------------------------------------------


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one entry of the log did to one resource."""

    revision: LogIndex
    #: The revision of the stream's previous record.  A stream's first record has no predecessor, but this is still lower than
    #: `revision`.
    previous: LogIndex
    changes: tuple[Change, ...]


class Call(CommandStruct, frozen=True, tag=7):
    """A session's command, applied exactly once however often it is sent (dissertation, 6.3)."""

    session: SessionId
    attachment: AttachmentId
    request: RequestNumber
    #: The client has the answers to all requests up to this one, so the machine can forget them.
    low_water: RequestNumber
    #: The numbers of the requests above `low_water` whose responses the client has received.  They are given as sorted,
    #: non-adjacent, inclusive ranges.  The client may leave out ranges that the state machine knows already.
    answered: tuple[tuple[int, int], ...]
    operation: Operation


#: The entries of the log.
Command = (
    commands.OpenSession
    | commands.CloseSession
    | commands.ExpireSession
    | commands.OpenAttachment
    | commands.CloseAttachment
    | commands.Tick
    | commands.SetMachineVersion
    | commands.OpenDetached
    | commands.HandOff
    | commands.ExtendDetached
    | commands.RecordClock
    | commands.RecordLostWrites
    | commands.ClearLostWrites
    | revocations.EndRevocation
    | lost_runs.EndDoubt
    | access.AddAccess
    | access.RevokeAccess
    | access.RecordCredentials
    | Call
)
