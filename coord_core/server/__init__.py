"""A node as a process: its sockets, its storage thread, and the loop that drives the replica.

All decisions are in `replica`.  This package moves bytes and executes effects.

- `process`: `serve`, which runs a node as its own process.
- `server`: `Server`, which starts and stops a node.
- `listeners`: the addresses on which a node accepts connections.
- `lifecycle`: the interface of `disk_node`, a node with a data directory, and `engine_node`, a node on a shared storage.
- `new_node`: a node that forms or joins a cluster.
- `member_node`: the parts of a node that is a member of a cluster.
- `loop`: the loop that owns the replica; `fact_log`: logs what the replica reports.
- `storage_thread`: the only thread that writes to the storage.
- `handshake`: checks who may connect.
- `connections`: accepted connections and their handshake.
- `clients`: connections of clients.
- `outgoing`: outgoing connections to other nodes, until their handshake is complete.
- `peers`: connections between nodes, and their codec.
- `bootstrapping`, `joining`, `admission`: how nodes form and join a cluster.
- `standby`: a node that waits to take over a shared storage.  Its parts are `takeover`, `owner_watch`, `log_follower` and
  `standby_clients`.
- `owner`: the node that owns the storage.  `standbys`: the nodes that wait to succeed it.
- `recovery`: makes a new cluster from the data of one node.
- `credentials`: tokens and certificates; `credential_reloader` applies changed ones; `tls_contexts` makes the contexts.
- `wrong_tokens`: delays answers to addresses that show wrong tokens again and again.
- `audit`: the audit log; `log_limiter`: rate-limits repeated log messages.
- `progress`: what a node is doing, for people and for `systemd`.
- `loop_stats`, `monitoring`: the web page, health checks and metrics.
- `gc_tuning`: prevents long pauses by the garbage collector.
- `ports`: reserves ports of this machine.
"""

from coord_core.text import escape_log

escape_log("coord.server")
