"""The session of a client, without I/O.

- `session`: the state machine, as the application and the driver call it.
- Its parts: `calls` (requests that wait to be sent or answered), `window_quota` (shares the request window while many calls wait),
  `leader_link` (which node to connect to), `keep_alives`, `subscriptions`, `revocations` (locks that operators have revoked),
  `old_sessions` (closes lost sessions), `stalls` (detects that the process did not run), `idle_attachment` (the state of an
  attached client that needs no connection), `doubts` (writes with an unknown outcome, for which reads wait).
- `requests`: one request, and its progress.
- `effects`: the actions that a session requests from its driver.  `settings`: its limits and intervals.
"""
