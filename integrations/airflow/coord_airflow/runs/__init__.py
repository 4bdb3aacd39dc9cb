"""The locks of a DAG run, and the tasks that work under them.

- `shape`: determines which tasks of a DAG belong to the section of a lock.  `states`: reads their states from Airflow.
- `run_lock`: the lock of a run.  It asks the cluster whether the run has it.
- `lease`, `watchdog`: extend it, and stop a task that has lost it.
- `lapse`: fails a task if another client has had the lock in the middle of its section.
- `slots`, `deadlock`: keep tasks that wait from blocking the holder.
- `run_end`: releases the locks of a run that has ended, and records its outcome.
"""
