"""What a worker's main process does for its tasks.

- `session`, `greenlet_session`: keep the worker's session.  `membership`: joins the group of the app's workers.
- `lost_sessions`: closes a lost session when the runs that go on have their permits again.
- `delayed_calls`: keeps requeued and debounced calls from stopping the worker, and starts them when an outage ends.
- `child_monitor`, `exits`: watch the pool processes.  `stopped_tasks`: says why coord has killed one.
- `dead_processes`: keeps the will of a killed pool process until Celery has reported its task.
- `old_workers`: finds out whether a worker of release 0.9 is connected.
- `stopper`: stops tasks in the other pools.
"""
