"""What must be true of the whole cluster, checked while it runs.

The checkers see all nodes, disks and clients, and the real time.  They never ask a node whether it is right: they compare what it
did with what other nodes did, or with what clients were promised.

- `consensus`: Raft's five properties, durability on a quorum, votes.
- `applied`: each entry has the same effects on every node, exactly once; queues are served in order; ended sessions hold nothing.
- `leases`: no session expires before its lease ends.
- `mutual_exclusion`: at any moment of real time, at most one client believes that it holds a lock, or leads.
- `stability`: without a fault, no leader and no session is lost.
- `liveness`: while a majority can talk, however slowly, a leader commits within a bounded time.
- `claims`: semaphores, rate limiters, and locks that are closed or broken.
- `barriers`: an addition to a counter counts once, the parties of a barrier continue together, nobody reads during a write.
- `streams` (and `states`): subscribers get every change once and in order, or the current state instead; epochs rise.
- `announcements`: an announcement is answered when all subscribers have processed it, and no later than requested.
- `records`, `deliveries`: messages of topics, and what consumer groups get of them.
- `parking`: parked work is called in order, and none is lost.
- `jobs`: jobs exceed no limit, don't starve, and don't circle through the broker.
- `lost_runs`: a job is lost exactly if its session has ended before its release, and its worker is not back in time.
- `pending`: calls start in order and once, the last one of each key runs, and replaced ones get a result.
- `detached_sessions`: a former owner of a detached session can do nothing with it.
- `stop_first`: what an operator takes away passes on only when no process relies on it any more.
- `refusals`: a program whose HTTP request was refused neither waits nor holds after that.
"""
