"""Code that depends on the operating system or the interpreter, and not on coord.  The client, server and plugins all use it.

- `clocks`: the clocks of all deadlines in the client.
- `forks`: detects objects that were made before a fork.  `descriptors`: lists open files.
- `pidfds`: signals a process and waits for its end, without the risk of a reused pid.
- `parent_death`: lets a child process end with its parent, and a process adopt orphans.
- `greenlets`: how to wait and start threads where gevent or eventlet has patched the process.
- `event_loop`: chooses between uvloop and asyncio's own loop.  `thread_loop`: makes the loop of a background thread.
- `atomic_file`: replaces a file in one step.
- `spool`: writes a log without waiting for its reader.
- `malloc`: keeps the heap from growing.
- `signatures`: reads a function's signature, whatever its annotations are.
- `interpreter`: starts another Python that finds the same modules.
"""
