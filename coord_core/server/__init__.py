"""A node as a process: its sockets, its storage thread, and the loop that drives the replica.

All decisions are in `replica`.  This package moves bytes and executes effects.

- `process`: `serve`, which runs a node as its own process.  `server`: `Server`, which starts and stops a node.
- `lifecycle`: the interface of `disk_node`, a node with a data directory, and of `standby.engine_node`, a node on a shared storage.
- `member_node`: the parts of a node that is a member of a cluster.
- `loop`: the loop that owns the replica.  `fact_log`: logs what the replica reports.
- `storage_thread`: the only thread that writes to the storage.
- `net/`: connections.  `auth/`: access tokens, certificates and the audit log.
- `bootstrap/`: forms and joins a cluster.  `standby/`: nodes on a shared storage.  `recovery/`: for `coord recover`.
- `founding`: the wait and the first index with which a new cluster protects the clients of an earlier one.
- `monitoring/`: web page, probes and metrics, from `loop_stats`.  `samples`, `expired_sessions`: the console's history.
- `progress`: what a node is doing, for people and for `systemd`.  `log_limiter`: rate-limits repeated log messages.
- `gc_tuning`: prevents long pauses by the garbage collector.  `ports`: reserves ports of this machine.
"""

from coord_core.text import escape_log

escape_log("coord.server")
