"""One file for each kind of resource, and what several of them need.

- `lock_handle`: what the handles of locks, semaphores and read-write locks have in common.  `attempt`: work that may be skipped.
- `remote_calls`: calls of the members of a `group`.  `candidacy`, `leadership`: taking part in an `election`.
- `topic_data`: messages and statuses of topics.  `consumer_group`, `consuming`: reading a topic or a parking lot without end.
- `watch`: an iterator over changes.  `feed`: reads one subscription.  `listeners`: calls functions for its changes.
- `catalog`: the resources' classes, and access by them.
"""
