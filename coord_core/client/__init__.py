"""The client: how programs use a cluster.

- `client`: `AsyncClient`, for asyncio, and `connect_async`.  `resource_factory`: its methods that return handles.
- `core`: `Core`, the part of a client that its resources use.  They import it, and only `resource_factory` imports them.
- `succession`: replaces it in a forked child, and for the next event loop.
- `resources`: one file for each kind of resource.  `bus`: the message bus.
- `blocking`: `Client` and the blocking form of each resource.
- `session`: the session, without I/O.  `runtime`: its environment: event loop, threads, clocks, forks, TLS.
- `operators`: queries and commands for operators.  `any_lock`: the state of a lock of any kind, for operators.
- `url`: parses the URL.  `token`: reads the access token, and reloads it if its file has changed.
- `detached`: names sessions that outlive their process.  `view`: the public view of a session.
- `for_plugins`: the internal names that the plugins and the console may use.  `jobs`: takes several locks and rates at once.
  `deliveries`: consumes a parking lot, and can leave deliveries stalled.  `pending`: the pending calls of Celery's keys.
  `lost_runs`: the records of jobs whose session has ended.
- `wait_limit`: limits the time for which a thread waits, over several blocking calls.
- `arguments`: validates arguments.  `path_templates`: fills them into the path of a decorator.
- `forms`: decorators that configure the blocking form of a method.
- `tricks`: all code that depends on the interpreter's internals, with the reasons.
"""

from coord_core.system.clocks import clock
from coord_core.text import escape_log

__all__ = ["clock"]

escape_log("coord.client")
