"""Reads what the plugin stores, for display: the console and `celery coord` both use it (ADR 87).  It needs no Celery app.

    projects.py     finds the namespaces that Celery apps use
    snapshot.py     what the cluster has now: workers and their reports, holders of locks, parked tasks, queued tasks
    losses.py       its part about tasks that were lost with their worker, and their dismissal
    parked.py       its part about the queues of parked tasks
    apps.py         the workers, broker and queues of each app, and their problems
    schedules.py    periodic tasks, and the beats that publish them
    periodic.py     whether each periodic task has succeeded since it was due
    limits.py       limits, and how full they are
    topic_index.py  follows the newest records of a topic
    history.py      an index of the events topic
    arrivals.py     its part about calls: where they come from, and which no worker has received
    logs.py         an index of the warnings and errors that workers have logged
    states.py       the state of each task, from a snapshot and the history
    workflows.py    the state of a workflow's call, from its steps and its lock
    task_info.py    the records for that state
    timeline.py     the events of one task as sentences
    namespace.py    all of that for one namespace
    statistics.py   numbers of tasks, their durations and waiting times
    arguments.py    takes the arguments of calls out of keys, exceptions and names of entries
    problem.py      the record for a reason why tasks do not run
    checks/         the checks of tasks: calls, failures, keys, repeats, waits, workers, deaths, and the load behind a backlog
    changes.py      what has changed: configuration, workers and log messages
    problems.py     finds all such reasons
    room.py         whether the cluster is full; only `celery coord why` checks that
    monitor.py      `Monitor.read` returns all of this as one `Overview`

Rule: the cluster decides whether a task runs, waits, is queued or has lost its lock with its worker.  Events show how tasks have
ended, and in which worker the others were seen last; that counts only while the worker's session is alive.  Workers report the
broker, the queues and the last outcomes (`watching/reports/`).  What is not known is a problem of its own, and never counts as
fine.

All paths are without the client's namespace.  Times are seconds of the wall clock.
"""
