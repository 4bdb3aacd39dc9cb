"""The classes of guarded tasks, through which Celery enters the plugin.

    declare   `@singleton_task` and `@limited_task` (`decorator.py`) check their options, and call `app.task` with `SingletonTask`
              or `LimitedTask` (`task.py`) as the base.  Both inherit from `GuardedTask`
    bind      Celery binds the task to its app.  `GuardedTask.bind` adds the plugin to the app, and wraps the task's body and its
              hooks (`hooks.py`), so that they run only under the lock
    call      `delay()` calls `GuardedTask.apply_async`.  `publishing/` describes the way from there to the broker
    run       in the worker, the wrapped hooks, `GuardedTask.__call__` and the wrapped body call the runner: see `running/`

`internals.py` calculates a task's keys.  `own.py` has the class of the plugin's own tasks, such as that in `events_task.py`.
`typed.pyi` tells type checkers what the decorators return.
"""
