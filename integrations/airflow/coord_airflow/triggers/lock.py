"""`LockTrigger` waits for a lock in the triggerer.  `LockKeeperTrigger` renews a lock that a task has taken."""

from typing import Any

from coord_airflow.triggers.holding import HoldingTrigger
from coord_airflow.triggers.keeper import KeeperTrigger
from coord_core import AsyncClient, AsyncDistributedLock


class LockTrigger(HoldingTrigger):
    """Sends its event when the task's session has got the lock.  `LockSensor(deferrable=True)` creates it.

    Waiting tasks get the lock in order of arrival, or by `order`.
    """

    def __init__(self, *, lock: str, order: str | None = None, **common: Any) -> None:
        super().__init__(order=order, **common)
        self.lock = lock

    def arguments(self) -> dict[str, Any]:
        return {"lock": self.lock, **super().arguments()}

    def handle(self, client: AsyncClient) -> AsyncDistributedLock:
        return client.lock(self.lock, order=self.order)


class LockKeeperTrigger(KeeperTrigger):
    """Renews a lock until it is no longer held with `token`, then sends its event.  `LockKeeperOperator` creates it."""

    def __init__(self, *, lock: str, token: int, **common: Any) -> None:
        super().__init__(token=token, **common)
        self.lock = lock

    def arguments(self) -> dict[str, Any]:
        return {"lock": self.lock, **super().arguments()}
