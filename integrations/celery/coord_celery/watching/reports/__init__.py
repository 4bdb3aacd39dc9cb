"""What workers tell the cluster for operators, who have no access to the broker or the app (ADR 99).  `monitoring` reads it.

    activity.py       each worker: its broker connection, its queues, and whether it is busy
    outcomes.py       each worker: the last success and failure of each kind of task and each periodic entry
    configuration.py  each worker: its settings, the options of its tasks and its packages, and how these have changed
    reporter.py       the thread that stores these three
    pacing.py         when it stores the outcomes
    queues.py         one worker of the app: the lengths of the queues, and the limits that the tasks declare

Rule: no task waits for a report, and none fails because of one.  All of it is JSON, and readers ignore unknown fields.
"""
