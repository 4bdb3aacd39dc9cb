"""Publishes the calls of guarded tasks.  A singleton task first reserves its key, so that later calls see that they are duplicates.

A call of a singleton task takes these steps from `delay()` to the broker, all in the caller's thread:

    enter      `GuardedTask.apply_async` (`tasks/task.py`) calls Celery's, which checks the arguments and calls `app.send_task`.
               `init_app` has wrapped that method, so the call passes `callbacks.send_task` and reaches `publish.send_call`
    prepare    `publish.prepare_or_send` gives the call a task id and headers (`messages/headers.py`), and calculates its key
    reserve    `publish.reserve_and_send` writes the task id into the key's reservation in the cluster (`reservations/`).  If a
               queued or running task has the key and will serve the call, the call is a duplicate, and `on_duplicate` decides
    send       otherwise Celery's own `send_task` publishes the message, with a header that names the reservation.  If the broker
               fails, the reservation is undone

`running/` continues from there, in the worker.  Limited and plain tasks reserve nothing: `send_call` sends them at once.
A debounced or replaceable call goes to `pending/` instead of the steps reserve and send.

Throughout the package, `send` is a function that publishes the current call; its keyword arguments override the call's options.
On the way to Celery, it records a step of a workflow (`workflows/sending.py`) and, if the app records events, the call
(`recorded.py`).

The other modules have one special case each:

    many         `delay_many` reserves many keys in one round trip
    outage       limits the wait for the cluster, and remembers that it does not answer
    ended        a duplicate asks the result backend whether the running task has just ended
    monitored    a duplicate is sent and skipped if a cron monitor waits for its end
    unsent       a call that could not be sent stores a failure for its duplicates
    from_tasks   a task with `limits` calls another one

`status.py` finds the task that has a key, without publishing.  `singleton.py` has the type that this package uses for a task.
"""
