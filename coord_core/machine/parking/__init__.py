"""Parking lots: messages that wait until a lock or a semaphore is free.

- `parking`: the rules.  `parking_queries`: queries, and the checks of requests.
- `key_queues`: the data.  `parking_tables`: creates, counts and removes it.
- `waiting_queues`: finds the queues that a grant or a release affects.
- Jobs, which have several needs: `admission` starts or parks them, and `scheduler` gives them turns.  `jobs`, `rooms` and
  `lock_order` have their data.  `retaking` counts a running job again after the loss of its session.

The terms for jobs (ADR 95 has an example):

    job            A task's message with its needs.  It is *parked* while it waits in the cluster.
    need           A lock, permits of a limit, or permits of a rate, without which a job cannot start.
    capacity       A free lock, free permits, or a rate that allows a start.
    room           A `Room`: the lines, claims and pause of one path.  Routes, contests and awaited turns have one, too.
    queue          The parked jobs with one key, in order.  A queue of the broker is called a route here.
    line           The jobs that wait for capacity in one need.  Only the first job of each queue is in a line.
    group          The jobs of one tenant, which share one place in a line.  It has nothing to do with membership groups.
    dispatcher     The worker that consumes the parking lot, and sends its messages to the broker.
    turn           The cluster hands out a parked job, so that a worker asks for its needs again.  A turn grants nothing.  A job
                   that has one is *called*.
    trip           A turn's way through the broker to a pool process.  The job *comes back* when that process asks for its needs.
    claim          Capacity that is reserved for a job for a limited time.  Other jobs that come back may still take it, unless the
                   claim is *firm*.
    route          The broker's queue to which a job's message goes.  Its jobs with a rate form a separate *lane*.
    delayed, late  A turn that has not come back in time.  A delayed turn still claims its rates.  A late turn claims nothing.
    stalled        A delivery that the dispatcher cannot send for now.  In `rooms`: a job whose line is ignored for now.
    contest        The jobs that need the same limits, and have found them free only at different times.
    collecting     One job of a contest claims some of its needs while it waits for another.
"""
