"""The version of the machine: how a new release changes the effect of entries while some members still run the old one.

Rules:
- The effects of entries, and all limits, depend on the log alone.  So a release changes them only after an entry that says so:
  `SetMachineVersion`.  The code checks `CurrentEntry.version`, and never its own release.
- The version is part of the state and of every snapshot.  It starts at VERSION_FIRST, and only rises.
- The leader proposes a version when every member, also each learner, has reported that it knows it.  A node that doesn't know the
  version of an entry, such as the previous release that was started again, stops before it applies the entry.  Otherwise its
  state would differ.
- The behaviour of a version stays in the code, because stored logs and backups of every version keep their effects.

What each version added:

    1   the first
    2   an entry that would change very much leaves the rest to the next entries (`session_cleanup`)
        messages that were published `once` are remembered beside the values (`deduplication`)
        a rate limiter keeps the largest burst that was requested, and is removed at a whole second (`limiters`)
        the ids of messages that were published `once` end with their topic (`topics`)
        the cluster notifies clients that wait for a consumer group, or a parking lot, when its consumer leaves (`consumer_groups`)
        a consumer group counts the messages that were deleted before it read them, and starts at the first message left
        (`consumer_groups`)
        a session belongs to the name of the access token that opened it (`sessions`)
        members, candidates and clients with few subscriptions have capacity reserved if one client uses up the rest (`streams`)
        waiters with an order change places with each other in the queues of locks and semaphores (`sorted_waiters`)
        a later attempt of a detached session gets the permits that an earlier one has handed off (`semaphores`)
        cancelled calls of a group's members are removed, and unread results are evicted for new calls (`remote_calls`)
    3   a leader that is replaced by an operator stops before the next one is elected (`elections`), and a session that an operator
        ends keeps what it holds until its processes have stopped (`machine._close_session`)
        a client can learn whether there was a value when it deleted it (`values`)
    4   the state records acknowledged writes that a majority has lost, and waiters get new tokens after that (`lost_writes`)
        the lease in answers to a session's client can be shorter than its TTL (`sessions`)
        a lock or a leadership that is taken away is revoked, and only the holder or the leader ends that (`revocations`)
        a session remembers that an operator ends it, and a detached one ends with its attachment (`machine._close_session`)
        a member can announce a change after it has made it (`groups`)
        a waiter or a candidate can get a new timeout, and keep its place (`machine._change_wait_timeout`)
    5   processes can extend a detached session that they don't have, and it outlasts what they were promised (`promises`)
        an operator who ends a handed-off session waits for its work, as for any other (`detached_sessions`)
        a job takes several locks, permits and rates at once, or is parked until it can; paths can be paused (`admission`)
        the state has access tokens, and the credentials that nodes on a shared storage need (`access`)
    6   the jobs of a lock keep their order across queues, and a turn can claim its rates for longer (`scheduler`)
        a job whose turn comes too early for a rate can sleep, and ask again (`admission`)
        parked pieces can be read with their messages, and purged (`parking`)
    7   a job that runs on after its session has ended takes its permits again, even above the limit (`retaking`)
        the state has the last finished run of each lock, and refuses a job whose work that run has done (`last_runs`)
        the consumer of a parking lot can commit single deliveries, and leave others stalled (`parking`)
        a consumer whose claim has ended cannot commit, even while its group has no consumer (`consumer_groups`)
        a parked job has a title, which listings show (`jobs`)
        a key has a pending call, which a later one replaces, and a dispatcher sends (`pending`)
        a request gets no permit beyond its own limit, unless an operator has set one (`semaphores`)
        a value can be written on the condition that other paths are free (`values`)
        a value can be the witness of a lock, and ends when another client gets that lock (`values`)
        single limits of a topic can change, and an age that nobody has chosen deletes nothing that a group has not read (`topics`)
        a job with a will leaves a record if its session ends while it runs (`lost_runs`)
        ages in answers include the time without a leader (`wall_clock`)
"""

from coord_core.errors import ReleaseTooOld

VERSION_FIRST = 1

#: The newest version that this release knows.
VERSION_MAX = 7

#: From this version on, one log entry changes at most ENTRY_WORK_MAX items.
VERSION_SLICED = 2

#: From this version on, the deduplication ids of messages (`once`) don't count against the limits for stored values.
VERSION_PUBLISHED_ONCE = 2

#: From this version on, a rate limiter's bucket fills up to the largest burst that any client has requested.  Only then does the
#: limiter count as full, and is removed.
VERSION_WIDEST_BURST = 2

#: From this version on, the deduplication ids of messages (`once`) are forgotten when their topic is deleted.
VERSION_TOPIC_NUMBERS = 2

#: From this version on, consumer groups count the messages that they miss.
VERSION_MISSED = 2

#: From this version on, sessions can belong to an access token.
VERSION_TOKEN_NAMES = 2

#: From this version on, some subscription capacity is reserved for members, candidates and clients with few subscriptions.
VERSION_RESERVED_SUBSCRIPTIONS = 2

#: From this version on, a retry of a job with a detached session inherits the semaphore permits of the earlier attempt.
VERSION_ATTEMPTS_PERMITS = 2

#: From this version on, after a leadership transfer the next leader waits until the former one has stopped.
VERSION_LEAVING = 3

#: From this version on, only releases that have the module `replica.timeline` can load the state.
VERSION_TIMELINE = 4

#: From this version on, the state records the locks and leaderships that operators revoke.
VERSION_REVOCATIONS = 4

#: From this version on, only unfinished calls count against the limit of a group.
VERSION_UNFINISHED_CALLS = 2

#: From this version on, the state records lost writes.
VERSION_LOST_WRITES = 4

#: From this version on, the first command of a term has a random number.  Earlier releases cannot read such an entry.
VERSION_TERM_NONCE = 4

#: From this version on, the leader can limit the leases of a session.
VERSION_LIMITED_LEASES = 4

#: From this version on, a handed-off session that an operator ends keeps what it holds until its work has stopped.
VERSION_PROMISES = 5

#: From this version on, the jobs that need one lock start in their order, even if they are in different queues.
VERSION_LOCK_ORDER = 6

#: From this version on, a job that joins its group in a line does not give the group an earlier place.
VERSION_GROUP_PLACES = 6

#: From this version on, jobs with a rate have a lane of their own in each route, where turns may take longer.
VERSION_RATE_LANES = 6

#: From this version on, a lower retention also deletes a part of a topic's oldest segment.
VERSION_CUT_SEGMENT = 6

#: From this version on, an age limit that nobody has chosen deletes no message that a consumer group has not read.
VERSION_CHOSEN_AGE = 7

#: From this version on, the limit that a request names also applies to it if the semaphore has a higher one.
VERSION_OWN_LIMITS = 7

#: From this version on, leaders log their wall clocks.
VERSION_WALL_CLOCK = 7


def check_known(version: int, what: str) -> None:
    """Raise `ReleaseTooOld` if `what` needs a version of the machine that this release does not know."""
    if version > VERSION_MAX:
        message = f"{what} needs version {version} of the machine, this release knows up to {VERSION_MAX}: start a newer release"
        raise ReleaseTooOld(message, version=version, known=VERSION_MAX)
