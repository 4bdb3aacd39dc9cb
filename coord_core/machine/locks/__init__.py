"""Resources with a queue of waiters: `locks`, `semaphores`, `read_write`, `limiters` and `barriers`.

- `claims`: their holders and waiters.  `sorted_waiters`: waiters that have an `order`.
- `last_holders`: who held each lock last, for operators.
- `last_runs`: the last run that has finished under each lock, for jobs that it has served.
"""
