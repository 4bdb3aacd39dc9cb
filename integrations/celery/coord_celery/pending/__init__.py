"""Pending calls: the cluster keeps the newest call of a key until it starts, for `debounce`, `replace` and lost messages (ADR 139).

The way of one debounced call:

    caller       1. `publishing/publish.py` calculates its key, and calls `publish` (`newest.py`)
                 2. that takes the task id of the key's open window, or a new one, and lets Celery build the message
                 3. instead of the broker, the cluster gets the message (`PutCall`), in place of the window's last call
    cluster      4. keeps it until it is due and its lock is free (`coord_core/machine/pending`)
    dispatcher   5. takes it out of the outbox, adds its ticket, and sends it to the broker (`dispatcher.py`)
    worker       6. asks for the lock with that ticket, like any message (`running/admission.py`).  The grant ends the pending call,
                    and so closes the window.  If a later call has come meanwhile, the cluster refuses (`running/outdated.py`)

A call with `on_duplicate="replace"` takes the same way, with a task id of its own.  Its caller sends it if nothing is pending or
running.  A caller also sends a message that the cluster cannot keep.

    newest.py      publishes a call that replaces the older ones of its key
    duplicate.py   keeps a duplicate's call, in case the message of the queued task is lost
    dispatcher.py  a thread of one worker sends the calls that are due, and stores the results of replaced ones
    probes.py      finds out whether messages are lost
    stored.py      a call as the cluster stores it, and its route
    unticketed.py  the calls that release 0.9 has queued
"""
