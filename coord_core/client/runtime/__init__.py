"""What a session needs of its surroundings.

- `driver`: runs a session on asyncio.
- `connector`: connects to nodes.  `address_resolver`: finds their addresses.  `tls`: certificates.  `connection_errors`:
  says why there is no connection.
- `conversation`: asks one node without a session.  `url_check`: notices a URL with nodes of two clusters.
- `clocks`: the clocks of all deadlines.  `told_lease`: the end of a lease, as one process tells it to others.
- `forks`: detects clients that were made before a fork.  `descriptors`: lists open files.
- `callbacks`, `running`: call the application's functions.  `callers`: which task or thread calls.
- `thread_stacks`: reads the stacks of other threads safely.
- `nested_calls`: keeps the calls that these functions make from waiting for them.
- `with_statement`: releases what a `with` statement holds, whichever task ends it, and even if a signal handler interrupts its end.
- `work`: what runs under the client's locks and leaderships, so that `close` can wait for it.
- `greenlets`: how to wait and start threads where gevent or eventlet has patched the process.
- `interpreter`: starts another Python that finds the same modules.
"""
