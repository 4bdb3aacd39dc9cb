"""The limits of the machine.  All nodes must agree: to change a limit is to change the machine's version (`versions`).

The limits of single fields that clients check too are in `coord_core.protocol`: the sizes of paths, values and labels, a
session's TTL, and the window of requests.  The limit of sessions is there, too, for the health checks.  The docstring of the
package has a table of all limits.
"""

from coord_core.protocol.commands import WINDOW_REQUESTS_MAX

#: Identifiers and request numbers stay at or below this, so that a double can hold them.
NUMBER_MAX = 2**53 - 1

ATTACHMENTS_PER_SESSION_MAX = 1_024
ATTACHMENTS_MAX = 200_000

#: Maximum number of pending revocation notices of one session.  Such a notice tells the session that it is losing a lock or a
#: leadership.  At this limit, a leadership transfer or a lock break is refused if it would wait for the holder to stop.
REVOCATIONS_MAX = 2_000
#: If a session has this many pending revocation notices, it is not notified of further locks or leaderships that are taken from it
#: without waiting.
NOTICES_MAX = 1_000

#: The limit of a process's unanswered requests is raised to this value for operations that release something
#: (`protocol.unions.FREEING`).  So a process can release a lock even if all its other requests wait for this lock.  The records
#: that are kept of cancelled requests count towards the limit too.
WINDOW_CONTROL_MAX = 2 * WINDOW_REQUESTS_MAX

#: Maximum number of ranges of acknowledged request numbers: the ranges that a client sends, plus those that the state machine
#: stores.  With n unanswered requests, client and state machine each have at most n ranges.  The limit is reached only by a client
#: that leaves request numbers unused forever.
ANSWERED_RANGES_MAX = 2 * WINDOW_CONTROL_MAX

#: Maximum size of the values in the responses cached for one client process.  Above it, new requests are refused until the client
#: acknowledges some responses.
ANSWER_BYTES_MAX = 1024 * 1024

HOST_BYTES_MAX = 255

NAMES_MAX = 2_000_000
NAMES_BYTES_MAX = 256 * 1024 * 1024

WAITERS_PER_LOCK_MAX = 10_000
WAITERS_MAX = 1_000_000
#: Prevents starvation among the waiters that have a sort key (`order`): the one that has waited longest is overtaken at most this
#: many times.
OVERTAKEN_MAX = 100

VALUES_MAX = 1_000_000
VALUES_BYTES_MAX = 256 * 1024 * 1024

#: Capacity of the ring buffer that all streams share.  When it is full, the oldest record is dropped.  A subscriber that has not
#: read that record gets the current state.
RING_RECORDS_MAX = 65_536
RING_BYTES_MAX = 16 * 1024 * 1024

SUBSCRIPTIONS_MAX = 100_000
#: Maximum number of subscribers of one resource.  The cached response to a change that waits for subscribers lists them all.
SUBSCRIBERS_PER_STREAM_MAX = 1_000
#: The two subscription limits above have a reserve, so that one client that leaks subscriptions cannot lock out the others.  A
#: client process that has fewer subscriptions than this number (counting its group members and election candidates) may exceed both
#: limits by 50%.  New members and candidates may exceed them by 100%.
SUBSCRIPTIONS_FEW_MAX = 100

CANDIDATES_PER_ELECTION_MAX = 1_000

MEMBERS_PER_GROUP_MAX = 1_000
#: Maximum size of the metadata and owners of a group's members, which must fit into one frame.
GROUP_BYTES_MAX = 512 * 1024

#: Maximum number of a group's remote calls that are unfinished, or whose result has not been fetched.
CALLS_PER_GROUP_MAX = 1_000
#: Maximum size of one member's unfinished calls, which must fit into one frame.
CALL_BYTES_PER_MEMBER_MAX = 512 * 1024

#: Maximum number of message ids remembered for deduplication (`once`): 6 a second for seven days.  Each takes about 50 bytes.
PUBLISHED_ONCE_MAX = 4_000_000

TOPICS_MAX = 10_000
TOPIC_GROUPS_MAX = 256
#: Maximum number of segments of one topic.  Each of the three retention limits produces about 64.
SEGMENTS_MAX = 256

PARKING_LOTS_MAX = 1_000
PIECES_PER_LOT_MAX = 200_000
#: Maximum number of parked messages.  Each takes 0.3 to 0.8 kB of memory, and each key 1.2 kB, or 2.2 kB with jobs.
#: Payloads are not kept in memory.
PIECES_MAX = 500_000
#: Maximum size of the parked messages under one path, and in the whole cluster.
PARKED_BYTES_PER_LOT_MAX = 4 * 1024**3
PARKED_BYTES_MAX = 16 * 1024**3
#: A log segment of parked messages is full at this many bytes or messages.  One message that waits for a long time keeps its whole
#: segment on the disk.
PARKED_SEGMENT_BYTES = 256 * 1024
PARKED_SEGMENT_PIECES = 1_000
#: Parked messages wait for a lock or semaphore in queues, one for each key under a path.  Between two grants of that lock, at most
#: this many queues of one path deliver messages, because the next grant must update each of these queues.
KEYS_CALLED_MAX = 1_000
#: Number of delivered messages per key whose queue position is remembered, so that they get it back if they are parked again.
POSITIONS_MAX = 64

# The limits of jobs.  `parking/__init__.py` defines the terms, and `parking/scheduler.py` has the rules.

#: Maximum size of the needs of all parked jobs.  They are kept in memory.
NEEDS_BYTES_MAX = 256 * 1024 * 1024
#: Maximum number of keys that one `Recheck` handles.
KEYS_RECHECKED_MAX = 100
#: Maximum number of turns that one `CallNext` or `AcquireFor` ends.  One `Expire` ends the wait of at most as many jobs.
TURNS_ENDED_MAX = 100
#: A job gets its turn this long before its rates allow its start, because the turn takes time to reach a worker.
CALL_AHEAD_MS = 50
#: A job whose needs are never free together moves from the line of one need to that of another.  After this many moves in a
#: contest, the job *collects* if it is the first in its line: it claims its earlier needs while it waits for a later one.
MOVES_MAX = 2
#: A job collects for as long as it has already waited, within these bounds.
COLLECT_MS_MIN, COLLECT_MS_MAX = 10_000, 3_600_000
#: A job *misses* if it comes back from its turn and finds no capacity.  After this many misses, its turns get firm claims, so
#: that no other job can take its capacity.
MISSES_MAX = 2
#: A job in a lane for rates does not get firm claims at MISSES_MAX if another job has a firm claim on one of its needs.  After this
#: many misses, it gets them anyway.  It also gets them if it has come back too early for a rate this many times.
RATE_MISSES_MAX = 4
#: In a lane for rates, a turn that does not come back in time can be *delayed*: it still claims its rates.  After this much more
#: time, the turn is late, and claims nothing.
DELAYED_MS_MAX = 15_000
#: Maximum number of delayed turns in one lane.  Further turns that do not come back in time are late at once.
DELAYED_TURNS_MAX = 48
#: Before the scheduler gives a job its turn, it looks for an earlier job that needs the same lock.  It stops looking after this
#: much work, in the units of ENTRY_WORK_MAX: about 50 jobs with two needs.
LOCK_ORDER_WORK_MAX = 400
#: A late turn pauses its route: the route gets no new turns.  Each further pause is twice as long, up to this time.
ROUTE_PAUSE_MS_MAX = 30_000

# The limits of pending calls (`pending/`).  They are kept in memory, and take no room from parked messages.

#: Maximum number and size of their messages.  Beyond that, publishers send their calls themselves.
PENDING_MESSAGES_MAX = 200_000
PENDING_BYTES_MAX = 256 * 1024 * 1024
#: The state has at most this many keys without a message.  It forgets the one that has not changed for the longest time.
PENDING_KEYS_KEPT = 200_000
#: While a message of a key is on its way, the next one is sent after a pause, which doubles between these bounds.
SEND_PAUSE_MS_MIN, SEND_PAUSE_MS_MAX = 1_000, 32_000
#: A firm call of which the cluster has only the id counts as lost this long after a later message has arrived.
OVERTAKEN_MS = 30_000
#: Calls that have ended are handed out at multiples of this time.
ENDED_BATCH_MS = 500
#: Changing a key takes as long as changing this many other items (ENTRY_WORK_MAX), or firing this many timers.
PENDING_CHANGE_WORK = 8
#: One `ResendCalls` passes over at most this many calls whose jobs are parked.
PARKED_SKIPPED_MAX = 200

#: Maximum for timeouts and for TTLs of values, in cluster time: ten years.
DURATION_MS_MAX = 10 * 365 * 24 * 3600 * 1000

#: Maximum number of items that one log entry changes as side effects of its command: grants, responses, and the resources of ended
#: sessions.  Each takes a few microseconds.  Later entries do the rest, one batch every SLICE_EVERY_MS of cluster time, which
#: leaves most of a node's time for other work.
ENTRY_WORK_MAX = 2_000
SLICE_EVERY_MS = 40

#: Maximum number of timers that one entry fires, so that no entry takes long.  The leader proposes a Tick at once for the rest.
TIMERS_FIRED_MAX = 1_000

#: A node remembers the last holder of at least this many locks, and of fewer than twice as many.  It forgets this many records at
#: once, which takes a millisecond or two.  With the longest paths and labels, all records need about 40 MB.  The records are not
#: part of the replicated state, so they may differ between nodes.
LAST_HOLDERS_KEPT = 10_000

#: The state has the last finished run of at least this many locks, and of at most twice as many.  A record takes about 200 bytes of
#: a snapshot.
LAST_RUNS_KEPT = 10_000

#: Maximum number of waiters in a response to LockInfo.  Keeps the response below CLIENT_FRAME_BYTES_MAX.
WAITERS_NAMED_MAX = 1_000

#: Maximum number and size of all wills and lost runs, and number of wills of one session.  Further jobs start without their wills.
RUNS_KEPT_MAX = 100_000
RUNS_BYTES_MAX = 128 * 1024 * 1024
WILLS_PER_SESSION_MAX = 10_000
#: One entry makes at most this many runs lost, or withdraws them, or ends their reports.
RUNS_CHANGED_MAX = 500
#: A page of lost runs ends when it has this size.  A size counts the characters of texts, so a page may have four times the bytes.
RUNS_PAGE_BYTES_MAX = 128 * 1024
