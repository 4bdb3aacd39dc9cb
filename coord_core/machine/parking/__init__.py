"""Parking lots: messages that wait until a lock or a semaphore is free.

- `parking`: the rules.  `parking_queries`: queries, and the checks of requests.
- `key_queues`: the data.  `parking_tables`: creates, counts and removes it.
- `waiting_queues`: finds the queues that a grant or a release affects.
- Jobs, which have several needs: `admission` starts or parks them, and `scheduler` gives them turns.  `jobs`, `rooms` and
  `lock_order` have their data.
"""
