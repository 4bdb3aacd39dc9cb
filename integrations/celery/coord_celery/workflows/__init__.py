"""One lock for a whole chain, group or chord (ADR 85).

An *execution* is one call of a workflow that has got the lock, in a detached session.  Its *steps* are the messages of its canvas.

    starter.py    `singleton_workflow`, and the task that takes the lock or waits for it, and then publishes the canvas
    pending.py    which steps are queued or running.  The process that ends the last one releases the lock
    holding.py    keeps the lock while a step runs, and stops the step before the lock can expire
    sending.py    records each step when it is published
    steps.py      what a worker does with the message of a step
    duplicates.py parks or drops the copies of a step's message
    failures.py   passes the error of a step on to the call
    calls.py      ends a call that no step has ended

`messages/stamps.py` marks the signatures of a canvas as steps, and reads that from messages.

Rule: the body and the hooks of a step run only while its execution has the lock, and never beside a copy of the step.
"""
