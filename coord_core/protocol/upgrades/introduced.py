"""Which version of the state machine introduced each record, field and value of a field.

A line names a record and its fields in order, or a field and its values, if these are a closed set.  A line of a later version
names a new record, or the new fields or values of an older one: `ValueSet keep_ttl`, `Subscribe.kind = barrier`.

The lines of a released version never change, because some clusters still have its nodes.  `versions` has the rules that use this
table.
"""

from collections.abc import Mapping

_VERSION_1 = """
# Commands and operations.
OpenSession ttl_ms owner
Owner host pid label
CloseSession session attachment
ExpireSession session generation
OpenAttachment session owner
CloseAttachment session attachment
Tick
SetMachineVersion version
Call session attachment request low_water answered operation
LockAcquire path wait_ms owner delay_ms fences after_parked
LockRelease path token quarantine_ms
AcquireFor acquire done queued
SemaphoreAcquire path wait_ms owner permits limit after_parked adjusts
ReleaseFor release done done_ms
SemaphoreRelease path token
Cancel request
ValueSet path value ttl_ms expected unless_held
ValueDelete path expected
Subscribe kind path
Subscribe.kind = counter, election, group, lock, parking, topic, value, work
Unsubscribe subscription
ElectionEnter path owner fences
ElectionResign path candidate
ElectionTransfer path epoch to
GroupJoin path metadata owner announce_ms from_listener callable
GroupLeave path member
GroupUpdate path member metadata announce_ms from_listener
LockBreak path token reason owner
SemaphoreSetLimit path limit
RateAcquire path wait_ms amount permits per_ms burst
TopicCreate path retention
Retention bytes records age_ms
TopicConfigure path retention
TopicPublish path payload key headers announce_ms from_listener once fence
Fence path token
TopicAppend path messages
Message payload key headers
TopicDelete path
TopicCommit path group offset seek
TopicClaim path group owner takeover
TopicRelease path group
TopicGroupDelete path group
WorkSubmit path member name arguments delay_ms retry
WorkBegin path member work
WorkFinish path member work result error message
WorkCancel path work
WorkAwait path work
Park path key id message gate permits wait_ms waiting_max grace_ms replace
Unpark path key id
ParkingClaim path owner takeover
ParkingCommit path offset
ParkingRelease path
CallNext path key
CounterAdd path delta
CounterSet path value expected
ReadWriteAcquire path wait_ms owner writes
ReadWriteRelease path token
BarrierWait path wait_ms owner parties
OpenDetached name attempt ttl_ms owner actor
Attempt number instance
HandOff session attachment hold_ms

# Results.  They count in the rolling hash.
Done
Failed code message details
SessionOpened session attachment generation ttl_ms
AttachmentOpened attachment ttl_ms
DetachedOpened session attachment ttl_ms request_last resumed
Granted token
NotGranted reason holder holder_token waiters
ValueWritten version
ValueConflict version value
Subscribed subscription
Entered candidate epoch
Joined revision wait_ms audience unacknowledged member
Unacknowledged subscription reason owner
Updated revision wait_ms audience unacknowledged
Announced revision wait_ms audience unacknowledged offset topic
LockBroken path token holder by reason
RateGranted
RateRefused reason wait_ms waiters
PermitsGranted token
Published offset revision topic
TopicCreated topic created
Committed offset
Claimed token committed
ClaimRefused owner since_ms
WorkScheduled work
WorkDone work result error message
Parked position called is_new
Unparked was
ParkingFull waiting
CalledNext missing called
Counted value before
ReadWriteGranted token
BarrierPassed generation place

# Changes that streams carry.
Record revision previous changes
LeaderElected leader
Candidate candidate session attachment owner epoch since_ms
LeaderGone epoch
MemberJoined member
GroupMember member session attachment owner metadata since_ms
MemberLeft member reason
MemberUpdated member metadata
ValueChanged version value
LockChanged holder closed
LockParty session attachment owner since_ms token
LockClosure reason token owner left_ms
MessagePublished offset record
TopicRecord offset revision time_ms payload key headers
TopicDeleted topic
WorkDue work name arguments retry
CounterChanged value

# Queries, which need no entry.
LockInfo path waiters_max
PathInfo path
ValueGet path
SessionInfo session
ElectionInfo path candidates_max
GroupInfo path
LockList prefix rows_max after kinds
ListCursor shard after
SessionList after rows_max
SemaphoreInfo path holders_max waiters_max token
LimiterInfo path
TopicInfo path
TopicList prefix after limit
TopicFetch path start records_max bytes_max ago_ms
ParkingInfo path after keys_max
ParkedList path key pieces_max
ParkingFetch path start deliveries_max bytes_max
CounterGet path
ReadWriteInfo path holders_max waiters_max token
BarrierInfo path waiters_max

# Changes of the cluster.
RemoveMember node_id force
TransferLeadership node_id

# Messages between nodes.
VoteRequest last_index last_term pre_vote transfer sender to term
VoteReply pre_vote granted commit commit_term sender to term
Append prev_index prev_term commit entries sender to term
Entry index term kind data
AppendReply index rejected hint_index hint_term sender to term
Heartbeat commit context sender to term
HeartbeatReply context sender to term
InstallSnapshot metadata sender to term
SnapshotMetadata index term configuration
Configuration voters outgoing learners learners_next auto_leave
TimeoutNow sender to term
SnapshotOffer info sender to term
SnapshotInfo metadata members chunks size sha256
Member node_id name peer_address client_address incarnation machine_version
SnapshotChunk sha256 seq crc data sender to term
SnapshotAck sha256 safe resume sender to term
RecordsAsk sha256 topic offset end sender to term
RecordsPart sha256 topic offset records next sender to term
Vitals sender to term level free_bytes version marks agreed needed_bytes
"""

_VERSION_2 = """
TopicCommit topic missed
TopicClaim topic
TopicRelease topic
Claimed topic
ConsumerLeft
GroupRemove path member
Subscribe.kind = parking-consumer, topic-consumer
TopicPublish once_ms
OpenSession token_name
OpenDetached token_name
LockList namespaces
LockAcquire order
SemaphoreAcquire order
LockParty order
TopicList namespaces
SessionList token_name
Vitals disk_hangs wants_state lacks_state
"""

_VERSION_3 = """
CloseSession gently
ElectionTransfer force
ValueDelete must_exist
Vitals lacking terms acknowledged overruled
"""

_VERSION_4 = """
RecordLostWrites first last found_ms kept node cluster_id node_id
ClearLostWrites
Vitals lost write_ms disk_is_slow committed ahead
LostEntries first last found_ms kept node
OpenSession lease_ms_max
OpenDetached lease_ms_max
EndRevocation session index
LockBreak waits
ElectionTransfer waits_for_caller
GroupUpdate up_to
LimitWait request wait_ms
"""

_VERSION_5 = """
ExtendDetached session path token actor hold_ms lease_ms within_ms final
Extended lease_ms revocation
Revocation index path token waits broken
AcquireAll path key id owner needs turn overtakes ordered route done queued own_lock checks_label wait
Need kind path amount limit permits per_ms pauses
Wait message wait_ms waiting_max claim_ms grace_ms group replace done label
AllGranted token delay_ms
Blocked reason path holder waiting is_parked
Recheck path after
Rechecked after
Expire path labels
Expired count
Pause path pause_ms keep_ms
Paused left_ms
PauseInfo path
AddAccess name hashes role namespaces expires_ms is_imported sender
Sender name stored_hash time_ms
RevokeAccess name keeps_newest sender
AccessChanged revision entry
AccessEntry name role namespaces hashes expires_ms added_ms added_by is_imported
RecordCredentials fingerprints needs_access_file
Vitals access_revision has_access_file
"""

_VERSION_6 = """
Purge path pieces
PieceName key id ticket
Purged removed
ParkedScan path start
ScanCursor key order
AcquireAll sleep_ms_max
Blocked sleep_ms
Need ignores_group
"""

_VERSION_7 = """
Retake owner permits lost own_lock checks_label will
HeldPermits path amount limit token
Moment clock clock_us wall_us
RecordClock unix_ms
CloseSession by_operator
LockRelease served succeeded
SemaphoreRelease succeeded
ParkingSettle path done stalled
AcquireAll called in_order will
ValueSet unless_exist until_taken
TopicCommit token
TopicRelease token
PendingCall id task_id route message lock marker lot label expires reports_end
PutCall path outbox call projects delay_ms window max_wait_ms ticket is_retry
KeepDuplicate path version outbox call delay_ms outlives_value
DeleteCall path id
RevokeCalls path task_ids
TakeCalls path route ended calls_max
CallName path ticket
SettleCalls path returned done
ResendCalls path route before_ms calls_max
CallPut outcome ticket delay_ms
CallRefused project window
TakenCall path ticket message is_copy has_waited end
CallsTaken calls
CallsChanged tickets has_more
OutboxChanged
PendingInfo path
PendingList path after
PendingScan path after
OutboxInfo path after
Subscribe.kind = outbox
TopicCreate chooses_age
TopicConfigure only
TopicPublish chooses_age
TopicAppend chooses_age
LockInfo skip
SemaphoreInfo skip
ReadWriteInfo skip
BarrierInfo skip
ParkedList skip
Wait title
Will place id subject summary note
EndDoubt session
WithdrawRuns path session attachment
KeepRuns path attachment
SettleRuns path announced withdrawn
DismissRuns path tokens
RunsChanged count has_more
LostRunList path after subject runs_max
DueRunList path after
"""

INTRODUCED: Mapping[int, str] = {
    1: _VERSION_1,
    2: _VERSION_2,
    3: _VERSION_3,
    4: _VERSION_4,
    5: _VERSION_5,
    6: _VERSION_6,
    7: _VERSION_7,
}
