"""Operators that hold a lock while several tasks run.  These tasks are called the lock's *section*.

    lock = AcquireLockOperator(task_id="lock", lock="/warehouse/orders")
    unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
    lock >> load >> check >> unlock

`coord_airflow.sections.locked_section` writes that for you.  If the run may pause between two tasks for longer than the lock's
`hold`, add a keeper, which renews the lock:

    LockKeeperOperator(task_id="keep", held=lock.output)
"""

from typing import TYPE_CHECKING, Any

from coord_airflow.operators.keeper import KeeperOperator
from coord_airflow.operators.release import ReleaseOperator
from coord_airflow.sensors.lock import LockSensor

if TYPE_CHECKING:
    from coord_airflow.triggers.lock import LockKeeperTrigger
    from coord_core import Client, DistributedLock


class AcquireLockOperator(LockSensor):
    """Takes a lock as a setup task.  `ReleaseLockOperator` releases it as the teardown.

        lock = AcquireLockOperator(task_id="lock", lock="/warehouse/orders", deferrable=True)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        lock >> load() >> unlock

    No other task gets the lock before `unlock` has run.  Arguments, result and errors are those of `LockSensor`.
    """

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.is_setup = True


class ReleaseLockOperator(ReleaseOperator):
    """Releases the lock that an `AcquireLockOperator` or a `LockSensor` has taken.

        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

    As a teardown, it releases the lock whether the tasks before it succeed or fail.

    `held`: the output of the task that took the lock.

    `quarantine`: seconds for which no task gets the lock if the process of a task before this one may still be running, because the
    task has failed or a user has marked it.  The default is the time that Airflow needs to end such a process.

    Raises `LockLost` if the lock was lost earlier: then another task may have run at the same time, and its writes may need a
    check.

    If the cluster does not answer, the operator tries again until its `execution_timeout`.  If it gave up, no task would get
    the lock until `hold` is over.
    """

    _kind = _releases = "lock"

    def _release(self, client: Client, handle: DistributedLock, quarantine: float) -> None:
        handle.release(quarantine=quarantine)


class LockKeeperOperator(KeeperOperator):
    """Renews a lock from the triggerer while the tasks that need it are running.

        LockKeeperOperator(task_id="keep", held=lock.output)

    Tasks that work or are deferred renew the lock themselves.  With a keeper, the run also keeps it while a task waits for its
    retry.  So the lock can have a short `hold`, after which it is free if the whole Airflow deployment is gone.  The keeper ends
    when the lock is released or lost; `ReleaseLockOperator` reports which of the two.

    `held`: the output of the task that took the lock.
    `ttl`: seconds for which the keeper renews the lock.  It never shortens the lock's `hold`.
    `hold`: seconds for which the tasks keep the lock if a user ends the keeper.

    Do not put the release after the keeper: each would wait for the other, so the keeper fails at once.  It is a teardown itself,
    so Airflow clears it together with the other tasks, and no task waits for it.
    """

    _kind = "lock"

    def _trigger(self, **arguments: Any) -> LockKeeperTrigger:
        from coord_airflow.triggers.lock import LockKeeperTrigger

        return LockKeeperTrigger(**arguments)
