"""The values in the cluster that publishers and workers share for a queued task.

A singleton task holds its lock only while it runs.  While it is queued, a *reservation* marks its key as taken: a value with the
task's id (`reservation.QueuedTask`).  `publishing/` and `running/` take a reservation through these steps:

    reserve    the publisher writes it, unless another task has the key.  The outcome is `KeyReserved` or `KeyTaken`
    send       the message names it by path and version (`headers.Reservation`).  If the publish fails, `withdraw` deletes it
    start      the worker deletes it in the request that takes the lock, or separately with `withdraw`
    abandon    instead of the start, if the task will not run, for example because it is revoked or has expired

Debounced and replaceable calls have no reservation (`pending/`).

Start with `reservation.py`, which has these functions.  The other modules have one special case each:

    read_first   a call that is probably a duplicate reads the reservation first, which saves a commit
    stand_in     a call is sent although a task has its lock, because that task's worker may be dead
    call_time    a call that could not reserve its key carries its time instead
    result_kind  a call that wants a result is no duplicate of a task that stores none
    replies      with `rpc://`, the callers of duplicates subscribe to the result
"""
