"""Everything in the client that depends on the interpreter's internals, or uses Python in a surprising way.

Each module describes what a user would see without it.  docs/adr/0088-interpreter-tricks.md names the tests that show this.

- `coroutines`: finds out which function a task runs.
- `with_statement`: makes `__exit__` a descriptor, so that an interrupted `with` statement still releases what it holds.
- `forced_gc`: runs the garbage collector when a process waits for its own lock.
- `gc_detection`: finds out whether the current code runs inside the garbage collector.
- `frames`: reads the call stack to find jobs of thread pools and `for` loops.
- `tagged_float`: stores a session's number in the low bits of a deadline.
"""
