"""The runtime environment of a session: event loop, connections, threads and callbacks.

- `driver`: runs a session on asyncio.
- `connector`: connects to nodes.  `address_resolver`: finds their addresses.  `tls`: certificates.  `connection_errors`: explains
  why there is no connection.
- `direct_request`: sends one request to one node without a session.  `url_check`: detects a URL with nodes of two clusters.
- `shared_lease`: the deadline of a lease, as one process shares it with others.
- `callbacks`, `running`: call the application's functions.  `callers`: which task or thread calls.
- `nested_calls`: keeps the calls that these functions make from waiting for them.
- `registrations`: lists the listeners and members, to warn when a fork or the end of the event loop leaves them behind.
- `work`: tracks the code that runs under the client's locks and leaderships, so that `close` can wait for it.
- `blocks`: stops the body of a `with` statement whose lock or leadership is lost.  `reentry`: who may enter a reentrant lock.
"""
