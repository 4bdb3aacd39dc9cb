"""Operators that hold permits of a semaphore while several tasks run, so that only some DAG runs do so at a time.

The setup takes the permit, and the teardown releases it:

    permit = AcquireSemaphoreOperator(task_id="permit", semaphore="/warehouse/loads", limit=3)
    done = ReleaseSemaphoreOperator(task_id="done", held=permit.output).as_teardown(setups=permit)
    permit >> load >> check >> done

If the run may pause between two tasks for longer than the permit's `hold`, add a keeper, which renews the permit:

    SemaphoreKeeperOperator(task_id="keep", held=permit.output)
"""

from typing import TYPE_CHECKING, Any

from coord_airflow.operators.keeper import KeeperOperator
from coord_airflow.operators.release import ReleaseOperator
from coord_airflow.sensors.semaphore import SemaphoreSensor

if TYPE_CHECKING:
    from coord_airflow.triggers.semaphore import SemaphoreKeeperTrigger
    from coord_core import Client, DistributedSemaphore


class AcquireSemaphoreOperator(SemaphoreSensor):
    """Takes permits as a setup task.  `ReleaseSemaphoreOperator` gives them back as the teardown.

    Arguments, result and errors are those of `SemaphoreSensor`.
    """

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.is_setup = True


class ReleaseSemaphoreOperator(ReleaseOperator):
    """Gives back the permits that an `AcquireSemaphoreOperator` or a `SemaphoreSensor` has taken.

        done = ReleaseSemaphoreOperator(task_id="done", held=permit.output).as_teardown(setups=permit)

    `held`, `quarantine` and errors: as for `ReleaseLockOperator`.
    """

    _kind = _releases = "semaphore"

    def _release(self, client: Client, handle: DistributedSemaphore, quarantine: float) -> None:
        if quarantine:
            client.hand_off(quarantine)  # the permits stay taken until the session ends
        else:
            handle.release()


class SemaphoreKeeperOperator(KeeperOperator):
    """Renews permits from the triggerer while the tasks that need them are running.

        SemaphoreKeeperOperator(task_id="keep", held=permit.output)

    `held`: the output of the task that took the permits.  All else is as for `LockKeeperOperator`.
    """

    _kind = "semaphore"

    def _trigger(self, **arguments: Any) -> SemaphoreKeeperTrigger:
        from coord_airflow.triggers.semaphore import SemaphoreKeeperTrigger

        return SemaphoreKeeperTrigger(**arguments)
