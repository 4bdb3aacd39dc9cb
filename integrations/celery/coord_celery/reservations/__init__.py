"""The values in the cluster that publishers and workers share for a queued task.

A singleton task holds its lock only while it runs.  While it is queued, a *reservation* marks its key as taken: a value with the
task's id (`reservation.QueuedTask`).  `publishing/` and `running/` take a reservation through these steps:

    reserve    the publisher writes it, unless another task has the key.  The outcome is `KeyReserved` or `KeyTaken`
    send       the message names it by path and version (`headers.Reservation`).  If the publish fails, `restore` undoes the write
    confirm    only with on_duplicate="replace": the publisher records that the message is sent, so older messages need not run
    start      the worker deletes it in the request that takes the lock, or separately with `withdraw`
    abandon    instead of the start, if the task will not run, for example because it is revoked or has expired

Start with `reservation.py`, which has these functions.  The other modules have one special case each:

    read_first   a call that is probably a duplicate reads the reservation first, which saves a commit
    newest_call  a call that has replaced others leaves a record, because the broker may deliver their messages again
    stand_in     a call is sent although a task has its lock, because that task's worker may be dead
    call_time    a call that could not reserve its key carries its time instead
    windows      a debounced task has windows instead of a reservation: they record which calls share a run
    replies      with `rpc://`, the callers of duplicates subscribe to the result
"""
