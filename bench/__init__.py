"""Benchmarks: the speed of a fresh three-node cluster on this machine, and the CPU time per command of each process.

- `__main__`: `python -m bench`: rounds, medians, the table.
- `cluster`: a temporary cluster, started by `coord dev`.
- `workload`: one client process that keeps a number of handles busy.
- `failover`: how long writes are unavailable when the leader dies.
- `processes`: CPU time of processes, from /proc.
- `peers`: coord compared with etcd, ZooKeeper, Redis and NATS in the same rounds, or measured alone.
- `day`: an ordinary Celery application with all features together, to compare releases.
- `faults`: Celery with and without coord, while Redis or a worker fails.
- `pending`: what `replace`, `debounce` and duplicates cost, to compare releases.
- `reports`: what it costs the cluster that Celery's workers report their outcomes.
- `client`, `turns`, `apply`: the client, the loops of the nodes, and the state machine, each alone.
- `ways`: which functions the client runs for a lock.
- `peers_adapter`: an adapter for an external comparison.

Figures differ from machine to machine and from minute to minute: compare only figures of the same run.
"""
