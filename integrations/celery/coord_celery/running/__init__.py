"""Runs singleton and limited tasks, and keeps three promises.

P1. Every accepted call is served, or says that it was not.  It is served by its own run, or by the queued or running task that its
    options accept instead.  No call is given up for a task that will not run: one that is expired, revoked, failed before its
    start, or rolled back.  A call that is not served ends in a state other than SUCCESS, unless the task's options say to skip it.
P2. All of a run is under its lock: `before_start`, the body, `on_success`, `on_failure`, `on_retry`, `after_return`.  A message
    that waits, is skipped, or is dropped as a copy calls no hook, and stores no state over a real one.
P3. Without a conflict, a task is a plain task: the same arguments work, and it gives the same states, hooks, signals and results.
    Only a task that could be lost with its worker differs: it fails, and its retries store STARTED (`lost/`).

`coord_celery/__init__.py` defines the terms.  Celery calls `runner.py`, and each message takes the same steps:

    admit      `admission.py`: end it if it is a duplicate after all (`standing_in.py`, `unchecked.py`, `joining.py`).  Otherwise
               ask the cluster for all its needs at once.  If it gets them: RUN.  If a later call has replaced it: `outdated.py`
    decide     `decide.py`, if something is in the way: WAIT, JOIN, RETURN None, FAIL, DROP or REQUEUE.  For WAIT, `admission.py`
               asks again with the message, which the cluster then parks, unless it can grant the needs by now
    carry out  `finish.carry_out`.  For RUN: acknowledge, store STARTED, call `before_start`.  Celery then calls the body, stores
               the result and calls the other hooks.  Otherwise: pass the message on, or free its key
    end        `finish.end`, always: stop its copies, give up its turn, release its locks, acknowledge

A parked message comes back through the broker when the cluster gives it a turn (ADR 95), and takes these steps again.
`direct_calls.py` admits direct and eager calls.  `unstarted.py` ends the messages that never take these steps.
`interruptions.py` prepares a run for being cut short, and `repeats.py` sends a task again that coord has stopped.
`retaking.py` counts a run in its limits again that has outlived its worker's session.

P1 is at stake wherever a call is given up for another task.  There are six such places, and each makes sure that this task
will run: `publishing/publish.py` for duplicates, the cluster for pending calls, `admission.py` for tasks that cannot wait,
`joining.py`, `standing_in.py` and `unchecked.py`.  P2 rests on `Run.calls_hooks`, and on `results.py` for the states.
`tests/coord_celery/generated` tests all three with real workers.
"""
