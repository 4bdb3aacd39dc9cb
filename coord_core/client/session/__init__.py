"""The session of a client, without I/O.

- `session`: the state machine, as the application and the driver call it.
- Its parts: `calls` (what waits to be sent or answered), `crowd` (what is sent while many calls wait), `leader_link` (which node
  to connect to), `keep_alives`, `subscriptions`, `revocations` (what operators have taken away), `old_sessions` (closes what was
  lost), `stalls` (notices that the process did not run).
- `requests`: one request, and its progress.
- `effects`: what a session asks its driver to do.  `settings`: its limits and intervals.
"""
