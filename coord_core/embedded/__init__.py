"""An embedded node: a coord node inside the processes that use it, at `coord+embedded:///directory`.

    client = coord_core.connect("coord+embedded:///var/lib/app/coord")

For one machine: tests, a laptop, a small service with a few processes and no cluster. It is one voter on one disk and never
highly available. But it is durable, and everything else works as in a cluster, so a program moves to a cluster by changing its
URL.

Of all processes that use a directory, exactly one runs the node at a time: the one that holds the lock on the directory. The
others connect to its socket. If it ends, the first process to find the lock free runs the node with the same data, and sessions
survive as they survive a change of the leader. docs/adr/0015-embedded.md has the reasons.

- `directory`: the files in the directory, and which process runs the node.
- `clock_file`: lets time pass while no process runs the node.
- `node_host`: the thread of a process that runs the node, or waits until it can.
- `users`: finds the processes that still use a deleted directory.  `node_log`: keeps a blocked log from stopping the node.
- `host_process`: the same in a process of its own, for programs that gevent or eventlet has patched.

This package connects `server` and `client`; `coord_core.client.runtime.address_resolver` imports it by name.
"""

from coord_core.embedded.node_host import join, prepare_for_tests, stop
from coord_core.text import escape_log

__all__ = ["join", "prepare_for_tests", "stop"]

escape_log("coord.embedded")
