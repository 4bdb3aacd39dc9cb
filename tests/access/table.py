"""Maps each row of the table in docs/access.md to the protocol records that it describes."""

from pathlib import Path

from coord_core.access import Role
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
    semaphores,
    streams,
    topics,
    values,
)
from coord_core.protocol.administration import RemoveMember, TransferLeadership

PAGE = Path(__file__).parents[2] / "docs" / "access.md"

ROWS: dict[str, set[type]] = {
    "see the nodes, their health and their metrics": set(),
    "see the nodes on the web page, and the metrics of topics": set(),
    "see names of locks, elections, groups and topics on the web page": set(),
    "see locks, elections, groups, parked work and pending calls": {
        locks.LockInfo,
        queries.PathInfo,
        locks.LockList,
        semaphores.SemaphoreInfo,
        limiters.LimiterInfo,
        read_write.ReadWriteInfo,
        barriers.BarrierInfo,
        elections.ElectionInfo,
        groups.GroupInfo,
        parking.ParkingInfo,
        parking.ParkedList,
        parking.ParkingFetch,
        jobs.PauseInfo,
        pending.PendingInfo,
        pending.PendingList,
        pending.OutboxInfo,
    },
    "read and watch values, counters and topics": {
        values.ValueGet,
        counters.CounterGet,
        topics.TopicInfo,
        topics.TopicList,
        topics.TopicFetch,
        streams.Subscribe,
    },
    "see sessions": {queries.SessionInfo, locks.SessionList},
    "take locks, semaphores and rate limits, and wait at barriers": {
        locks.LockAcquire,
        operations.LimitWait,
        operations.AcquireFor,
        operations.ReleaseFor,
        semaphores.SemaphoreAcquire,
        semaphores.SemaphoreSetLimit,
        limiters.RateAcquire,
        read_write.ReadWriteAcquire,
        barriers.BarrierWait,
        jobs.AcquireAll,
        jobs.Retake,
        jobs.Pause,
    },
    "write values, counters and topics, and consume topics as a group": {
        values.ValueSet,
        values.ValueDelete,
        counters.CounterAdd,
        counters.CounterSet,
        topics.TopicCreate,
        topics.TopicConfigure,
        topics.TopicPublish,
        topics.TopicAppend,
        topics.TopicDelete,
        topics.TopicClaim,
        topics.TopicCommit,
        topics.TopicGroupDelete,
    },
    "take part in elections and groups, and watch groups": {
        elections.ElectionEnter,
        elections.ElectionTransfer,
        groups.GroupJoin,
        groups.GroupUpdate,
        remote_calls.WorkSubmit,
        remote_calls.WorkBegin,
        remote_calls.WorkFinish,
        remote_calls.WorkCancel,
        remote_calls.WorkAwait,
    },
    "send and receive on a message bus": set(),
    "park work, and get it back": {
        parking.Park,
        parking.Unpark,
        parking.ParkedScan,
        parking.Purge,
        parking.ParkingClaim,
        parking.ParkingCommit,
        parking.ParkingSettle,
        jobs.Recheck,
        jobs.Expire,
    },
    "make, read, send and delete pending calls": {
        pending.PutCall,
        pending.KeepDuplicate,
        pending.PendingScan,
        pending.TakeCalls,
        pending.SettleCalls,
        pending.ResendCalls,
        pending.DeleteCall,
        pending.RevokeCalls,
    },
    "see lost runs": {lost_runs.LostRunList},
    "announce and withdraw lost runs": {lost_runs.DueRunList, lost_runs.KeepRuns, lost_runs.SettleRuns, lost_runs.WithdrawRuns},
    "continue a detached session": {commands.OpenDetached, commands.HandOff, commands.ExtendDetached},
    "break a lock": {locks.LockBreak},
    "dismiss lost runs": {lost_runs.DismissRuns},
    "remove a member from a group": {groups.GroupRemove},
    "call parked work": {parking.CallNext},
    "end sessions of other access tokens": set(),
    "remove nodes, and move the leadership": {RemoveMember, TransferLeadership},
    "add, list and revoke access tokens": {access.AddAccess, access.RevokeAccess},
    "end the warning about lost writes": {commands.ClearLostWrites},
}

#: The requests that every client with a session sends.
OF_SESSIONS = {
    commands.OpenSession,
    commands.CloseSession,
    commands.OpenAttachment,
    commands.CloseAttachment,
    operations.Cancel,
    locks.LockRelease,
    semaphores.SemaphoreRelease,
    read_write.ReadWriteRelease,
    elections.ElectionResign,
    groups.GroupLeave,
    streams.Unsubscribe,
    topics.TopicRelease,
    parking.ParkingRelease,
}


def documented_roles() -> dict[str, list[Role]]:
    """Return the roles that the page's table allows for each row, keyed by the first cell without its examples."""
    section = PAGE.read_text().partition("## What each role may do\n")[2].partition("\n## ")[0]
    head, _, *rows = [
        [cell.strip() for cell in line.strip("|").split("|")] for line in section.splitlines() if line.startswith("|")
    ]
    roles = [Role[cell.strip("`").upper()] for cell in head[1:]]
    return {row[0].partition(":")[0].strip(" *"): [role for role, cell in zip(roles, row[1:], strict=True) if cell] for row in rows}
