"""Generated tests of pending calls: `replace`, `debounce`, and the duplicates of a task whose message is lost.

A seed has its own cluster and workers.  Many keys get calls at the same time, while faults hit all of them.  The keys of a task
share a queue, so a probe for one key also decides about the others.

    scenario.py   generates the keys, their calls and the faults of a seed
    tasks.py      the Celery app, which writes a log for each key; as a program, a publisher that is killed
    player.py     makes the calls, causes the faults, and waits until the checkers are content
    checkers.py   the promises, and their exceptions
"""
