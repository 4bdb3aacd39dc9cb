"""The lease: Redis delivers the messages of a silent worker again soon, and those of a healthy worker never.

Each worker has a lease on its unacknowledged messages, in Redis (`brokers/redis/adapter/leases.py`).  The cluster has no part in
it.

    bootsteps.py   follows the worker's connection to the broker
    renewing.py    keeps the worker's own lease, and the visibility timeouts of its messages, from ending
    restoring.py   puts the messages of expired leases back into their queues

A silent worker may come back, and still run its messages.  `messages/copies.py` keeps guarded tasks from running twice then, and
`workflows/` the steps.  So the lease covers only these, unless the app sets `coord_redeliver_after`.
"""
