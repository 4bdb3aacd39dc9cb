"""What the clients of a simulated cluster do, with one file per kind of resource.

- `locks`: locks and values; also the records and settings that all workloads share.
- `claims`: semaphores, rate limiters, and locks that stay closed or are broken.
- `revocations`: locks, leaderships and sessions that operators revoke, waiting for their holders.
- `barriers`: counters, barriers and read-write locks.
- `streams`: watches, elections and groups.
- `topics`, `consumer_groups`, `parking`, `jobs`: messages and parked work.
- `pending`: calls that the cluster keeps until they start, with their publishers, dispatchers and workers.
- `calls`: calls between members of a group.
- `attachments`, `detached_sessions`: sessions that several processes use, at the same time or one after the other.
- `detached_leases`: processes that work under a grant of a detached session, and extend it.
- `large_clients`: clients with hundreds of locks or subscriptions, and many idle sessions.
"""
