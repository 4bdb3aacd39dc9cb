"""What all resources of the state machine build on.

- `entry`: the entry that is being applied: its index, its cluster time, and its effects.
- `context`: the parts that all resources share, with the messages that each node stores beside the state.
- `resources`: the interface of a type of resource, and the list of all types.  `names`: paths and their resources.
- `sessions`: sessions and their attachments.  `detached_state`: what a detached session has in addition.
- `request_window`: the stored answers, so that each request is applied once.
- `revocations`: locks and leaderships that were taken away from a process.
- `streams`: subscriptions, and the changes that subscribers get.  `timers`: deadlines in cluster time.
- `versions`: how behaviour changes while the cluster has nodes of two releases.
- `bounds`, `capacity`, `failures`: the limits, their usage, and the answers to refused requests.
- `snapshot`, `snapshot_restore`, `snapshot_format`: write the state in slices while entries are applied, and restore it.
- `rolling_hash`: a number that shows whether two state machines have diverged.
- `lost_writes`: what the cluster knows about acknowledged writes that a majority has lost.
- `wall_clock`: for how long cluster time has stood still, so that ages include outages.
- `incremental_table`, `sorted_list`: a hash table and a sorted list that change in small steps.
"""
