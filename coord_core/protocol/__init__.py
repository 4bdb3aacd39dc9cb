"""The records of the protocol: what clients ask and what the cluster answers.  They have no behaviour.

- `unions`: the one list of all commands, operations, results, queries, answers and changes.
- `base`: types that several files share.
- `locks`, `values`, `counters`, `semaphores`, `limiters`, `read_write`, `barriers`, `elections`, `groups`, `remote_calls`,
  `bus`, `topics`, `parking`, `jobs`, `pending`, `lost_runs`: all records of one resource.
- `commands`: sessions and the log itself.  `operations`, `results`, `queries`: what belongs to no single resource.
- `streams`: subscriptions and announcements.  `revocations`: locks and leaderships that are taken away from a process.
- `messages`: the messages between client and server.
- `members`: the nodes of a cluster.
- `upgrades/`: which version of the state machine a record needs, and the errors during an upgrade.
- `ranges`: sets of request numbers, used by the client that acknowledges answers and by the state machine that keeps them.

All records are msgspec structs that are encoded as arrays, so a field is known by its position.  New fields are added only at the
end and with a default, and a tag is never used again.  So nodes of two releases understand each other.

The client returns some records to programs, which may pickle them.  A pickle names the module, so these modules must not move.
"""
