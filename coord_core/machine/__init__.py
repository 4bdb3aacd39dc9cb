"""The state machine: sessions, locks, values and the other resources.  Only entries of the replicated log change it.

Rule: the state, the answers and their order depend only on the sequence of `(index, time_ms, command)`.  Nothing in this package
reads a clock, draws a random number, logs, or depends on the order of a set.  Every command from the log gets an answer, and a
malformed one gets `Failed`.  If `apply` raises, an invariant is broken, or this release does not know the version of the state
machine: the node stops.

A restore fills the tables in another order than the entries did.  If an entry's effect shows the order of a table, then sort by
something from the log (an index, a request number, a path), or let the snapshot keep the order.

- `machine`: the interface: applies an entry, answers queries, calculates the digest.
- `locks/`, `values/`, `groups/`, `topics/`, `parking/`, `pending/`: the resources.  `base/`: what they build on, such as sessions.
- `lost_runs/`: the records that running jobs leave if their session ends.
- `detached_sessions`: sessions that move from process to process.
- `session_cleanup`: frees what ended sessions held, if it is too much for one entry.
- `listings`: lists locks and sessions in pages.
- `teardown`: frees a replaced state machine in small steps.

Limits (constants of `bounds` and of `coord_core.protocol`).  A request that would exceed one changes nothing and gets
`Failed("LimitExceeded")`, whose details have `what`, `limit` and `value`:

| what                                        | constant                      |           bound |
|---------------------------------------------|-------------------------------|-----------------|
| sessions                                    | SESSIONS_MAX                  |         100,000 |
| attachments of a session                    | ATTACHMENTS_PER_SESSION_MAX   |           1,024 |
| attachments                                 | ATTACHMENTS_MAX               |         200,000 |
| revocations of a session                    | REVOCATIONS_MAX               |           2,000 |
| subscriptions, members, calls, claims of a detached session | PROCESS_ITEMS_MAX |   1,000 |
| promises of a detached session              | PROMISES_MAX                  |             256 |
| bytes of a detached session's name, instance | DETACHED_NAME_, INSTANCE_BYTES_MAX | 512, 128   |
| unanswered requests of an attachment        | WINDOW_REQUESTS_MAX           |           1,024 |
| the same, for releases and cancels          | WINDOW_CONTROL_MAX            |           2,048 |
| ranges of answered requests                 | ANSWERED_RANGES_MAX           |           4,096 |
| values, audiences in unacknowledged answers | ANSWER_BYTES_MAX              | 1 MiB, then one |
| bytes of a path                             | PATH_BYTES_MAX                |             512 |
| bytes of an owner's label, host             | LABEL_BYTES_MAX, HOST_BYTES_MAX |      512, 255 |
| names in use                                | NAMES_MAX                     |       2,000,000 |
| bytes of all names in use                   | NAMES_BYTES_MAX               |         256 MiB |
| waiters of a lock, semaphore, rate limiter  | WAITERS_PER_LOCK_MAX          |          10,000 |
| waiters of all locks; of all semaphores; ...| WAITERS_MAX                   |       1,000,000 |
| permits, and so holders, of a semaphore; readers | PERMITS_MAX              |          10,000 |
| parties of a barrier                        | PARTIES_MAX                   |           1,000 |
| bytes of the reason for breaking a lock     | REASON_BYTES_MAX              |             512 |
| bytes of a value                            | VALUE_BYTES_MAX               |         256 KiB |
| values                                      | VALUES_MAX                    |       1,000,000 |
| bytes of all values                         | VALUES_BYTES_MAX              |         256 MiB |
| number of a counter                         | COUNTER_MIN, COUNTER_MAX      | 64 bits, signed |
| subscriptions, members and candidates       | SUBSCRIPTIONS_MAX             |         100,000 |
| the same, of one stream                     | SUBSCRIBERS_PER_STREAM_MAX    |           1,000 |
| extra capacity above both: see `bounds`     | SUBSCRIPTIONS_FEW_MAX         |             100 |
| candidates of an election                   | CANDIDATES_PER_ELECTION_MAX   |           1,000 |
| members of a group                          | MEMBERS_PER_GROUP_MAX         |           1,000 |
| bytes of a member's metadata                | MEMBER_METADATA_BYTES_MAX     |           4 KiB |
| bytes of a group's members                  | GROUP_BYTES_MAX               |         512 KiB |
| calls of a group's members                  | CALLS_PER_GROUP_MAX           |           1,000 |
| bytes of a member's calls                   | CALL_BYTES_PER_MEMBER_MAX     |         512 KiB |
| bytes of a call's arguments, result         | WORK_DATA_BYTES_MAX           |          16 KiB |
| topics                                      | TOPICS_MAX                    |          10,000 |
| messages published `once` and remembered    | PUBLISHED_ONCE_MAX            |       4,000,000 |
| consumer groups of a topic                  | TOPIC_GROUPS_MAX              |             256 |
| bytes of a message, its key, its headers    | PAYLOAD_, KEY_, HEADERS_BYTES_MAX | 256, 1, 16 KiB |
| headers of a message                        | HEADERS_MAX                   |              64 |
| segments of a topic                         | SEGMENTS_MAX                  | 256, then two are merged |
| parking lots                                | PARKING_LOTS_MAX              |           1,000 |
| pieces that wait for one key                | WAITING_MAX                   |          10,000 |
| pieces of a lot; of all                     | PIECES_PER_LOT_MAX, PIECES_MAX | 200,000; 500,000 |
| bytes of the messages of a lot              | PARKED_BYTES_PER_LOT_MAX      |        4096 MiB |
| bytes of the messages of all lots           | PARKED_BYTES_MAX              |       16384 MiB |
| bytes of a piece's message, its key, its id | MESSAGE_, PIECE_KEY_, PIECE_ID_BYTES_MAX | 256 KiB, 512, 255 |
| keys of a lot that a lock calls at a time   | KEYS_CALLED_MAX               |           1,000 |
| positions remembered of a key               | POSITIONS_MAX                 | 64, then the oldest is removed |
| needs of a job; pauses of a need            | NEEDS_MAX, PAUSES_MAX         |          128, 2 |
| bytes of the needs of all parked jobs       | NEEDS_BYTES_MAX               |         256 MiB |
| bytes of a will's note, its summary         | NOTE_, SUMMARY_BYTES_MAX      |       64, 2 KiB |
| records that streams keep, together         | RING_RECORDS_MAX              |          65,536 |
| their bytes                                 | RING_BYTES_MAX                |          16 MiB |

Other limits refuse no request, but drop or postpone something:

- The last two rows drop old records.  A subscriber that has not read them gets the current state.
- The last finished run is remembered for LAST_RUNS_KEPT (10,000) locks or more.  A job has at most MOMENTS_MAX (4) moments.
- Pending calls have at most PENDING_MESSAGES_MAX (200,000) messages with PENDING_BYTES_MAX (256 MiB).  Publishers send
  further ones.  Of the keys without a message, the last PENDING_KEYS_KEPT (200,000) are remembered.
- Wills and lost runs are at most RUNS_KEPT_MAX (100,000), with RUNS_BYTES_MAX (128 MiB).  The oldest announced ones make room.  If
  there are none, or if its session has WILLS_PER_SESSION_MAX (10,000), a job starts without its will.
- An entry changes at most RUNS_CHANGED_MAX (500) lost runs.  A page of them has about RUNS_PAGE_BYTES_MAX (128 KiB).
- A pending call is resent COPIES_MAX (50) times.  One `ResendCalls` passes over PARKED_SKIPPED_MAX (200) parked calls.
- While a message of a key is on its way, the next one waits for at most SEND_PAUSE_MS_MAX (32,000) ms.
- A session with NOTICES_MAX (1,000) revocations gets no notice of further breaks and transfers that don't wait.
- An entry fires at most TIMERS_FIRED_MAX (1,000) timers.  The next entries fire the rest.  A job's timer counts as several.
- An entry changes about ENTRY_WORK_MAX (2,000) items besides those that its command names.  Later entries do the rest.
- After OVERTAKEN_MAX (100) others, the waiter with an order that has waited longest is next (`sorted_waiters`).
- One `Recheck` handles at most KEYS_RECHECKED_MAX (100) keys, and one command ends at most TURNS_ENDED_MAX (100) turns or waits of
  jobs.  One `Expire` has at most LABELS_MAX (100) labels, and one `Purge` at most PIECES_PURGED_MAX (100) pieces.
  One `ParkingSettle` has at most DELIVERIES_SETTLED_MAX (100) deliveries.
- A job collects its needs after MOVES_MAX (2) moves between lines, for at most COLLECT_MS_MAX (3,600,000) ms (`scheduler`).
- A job gets firm claims after MISSES_MAX (2) turns in vain, and one with a rate after up to RATE_MISSES_MAX (4) of one kind.
- In a route's lane for rates, at most DELAYED_TURNS_MAX (48) turns are delayed, each for at most DELAYED_MS_MAX (15,000) ms.
- After LOCK_ORDER_WORK_MAX (400) units of work, the search for an earlier job of a lock ends, and the later job goes first.
- A route with late turns gets the next one after at most ROUTE_PAUSE_MS_MAX (30,000) ms.
- A query lists at most WAITERS_NAMED_MAX (1,000) waiters.  One page of a listing scans about IN_ORDER_MAX (5,000) names.

`Failed("InvalidRequest")` refuses numbers from 2**53 on, and durations outside their range: a session's TTL (500 ms to a day), the
time for which a detached session is held (up to a week) or a lock is closed (up to a day), timeouts and TTLs of values (up to ten
years).
"""

from coord_core.machine.base.entry import Applied
from coord_core.machine.base.sessions import SessionView
from coord_core.machine.base.snapshot import Snapshot
from coord_core.machine.base.snapshot_format import CHUNK_BYTES_MAX
from coord_core.machine.base.snapshot_restore import SnapshotRestore
from coord_core.machine.base.versions import VERSION_MAX
from coord_core.machine.machine import Machine
from coord_core.machine.teardown import tear_down

__all__ = ["CHUNK_BYTES_MAX", "VERSION_MAX", "Applied", "Machine", "SessionView", "Snapshot", "SnapshotRestore", "tear_down"]
