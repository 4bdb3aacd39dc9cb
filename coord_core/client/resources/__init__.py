"""One file for each kind of resource, and the modules that they share.

- `handle`: the base class of all handles, which lets them go on after a fork and be pickled.
- `lock_handle`: the base class of the handles of locks, semaphores and read-write locks.  `held_grants`: what one holds.
- `attempt`: work that may be skipped.
- `remote_calls`: calls of the members of a `group`.  `candidacy`, `leadership`: taking part in an `election`.
- `rejoining`: brings a member back into its group.  `retries`: backoff and logging for loops that run in the background.
- `topic_data`: messages and statuses of topics.  `consumer_group`, `consuming`: reading a topic or a parking lot without end.
- `missed`: counts the messages that were deleted before a consumer read them.
- `watch`: an iterator over changes.  `feed`: reads one subscription.  `listeners`: calls functions for its changes.
- `listed`: lists that say whether more follows.
- `catalog`: the resources' classes, and access by them.
"""
