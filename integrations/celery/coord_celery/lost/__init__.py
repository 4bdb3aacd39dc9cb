"""Fails the guarded tasks that are lost with their worker (ADR 161).

The way of one lost run:

    pool process   1. asks for its locks with a *will* (`will.py`).  A normal run's release deletes that
    cluster        2. keeps the will when the worker's session ends.  After one more TTL, the run is lost and *due*
    its worker     3. withdraws the will if it is back with a new session, because it handles its own tasks (`returning.py`)
    any worker     4. takes the run's lock, and verifies its will (`announcer.py`)
                   5. fails the task as Celery would, unless it has an outcome or goes on elsewhere (`failing.py`)
                   6. publishes `task-failed` (`events/losses.py`), and tells the cluster that the run is announced

    note.py        the parts of a will
    followers.py   the chord, the chain and the errbacks in a note
    cancelled.py   a worker fails the tasks that its cold shutdown stops

Rules:
- A will never keeps a task from running.
- A failure replaces no ready state, and no state of a later attempt.  RETRY always belongs to a later attempt, because a retry
  replaces it at its start (`running/results.py`).
- Step 6 comes last, so a failure is announced at least once.
"""
