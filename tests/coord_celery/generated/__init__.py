"""Generated tests of the Celery plugin's promises, on real workers and through the public API.

    scenario.py     what a scenario is: a task, its calls, and the steps that the player takes
    generator.py    generates the scenario of a seed
    tasks.py        the Celery app, with one task for each scenario; its hooks and Celery's signals write the log
    calls.py        makes a call, in the player or in a task's body
    stage.py        the workers, and the events that hit all of their tasks: backlogs, deploys, kills and outages
    player.py       plays many scenarios at once, and checks them
    history.py      the log, and what the checkers read from it
    served.py       P1: every accepted call is served, or reports that it was not
    locked.py       P2: all of a run is under its lock
    plain.py        P3: without a conflict, a coord task is a plain task
    limits.py       F1: no shared limit or rate is exceeded, and no task starts during a pause
    waiting.py      F4: a task waits in the cluster, as WAITING
    order.py        calls of one key run in order, and a replaced call does not run after the newer one
    revoked.py      a revoked call does not run on the next worker
    duplicates.py   a call during a run is not sent, if the options say so
    pending/        scenarios of their own for debounced and replaced calls, and for lost messages

The steps only steer towards interesting interleavings.  The checkers never assume that a step had its intended effect: they use
the order of the log's lines, and times only where a delay cannot look like a violation.  So they hold on a machine of any speed.  A
seed replays the scenario, but not always the interleaving.
"""
