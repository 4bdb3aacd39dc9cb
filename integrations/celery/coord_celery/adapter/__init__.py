"""Uses private names of Celery, kombu and billiard, or replaces something of theirs.  Only packages named `adapter` may do that.

Those in `brokers/` have the same for one broker.  They know nothing of locks, and import nothing else of the plugin.  What they
wrap, they wrap once, and `coord_celery/callbacks.py` says what the plugin does there.  An import contract and
`tests/coord_celery/test_adapter.py` check this border.

    releases.py          all internals that are used, the tested release, and the check at a worker's start
    signals.py           the signal handlers
    sending.py           the wrapper of `send_task`
    connecting.py        the wrapper of the method that makes an app's connections
    tracer.py            the wrapper of the tracer, which handles one message in the process that runs its task
    request.py           the `Request` class, which stands for one message in a worker's main process
    pools.py, steps.py   the pools that the plugin knows, and the order of bootsteps
    revoking.py          the wrappers of the commands `revoke` and `terminate`
    app.py, task.py      private attributes of an app and of a task
    forking.py           fresh locks for cached properties in a forked process
    frames.py            tells from a stack whether a task's own code runs
    broker_errors.py     which errors of publishing are permanent
    remote_control.py    asks the workers over a connection of the plugin
    delayed_messages.py  the messages that a worker keeps until their ETA
"""
