"""`SemaphoreTrigger` waits for permits in the triggerer.  `SemaphoreKeeperTrigger` renews permits that a task has taken."""

from typing import Any

from coord_airflow.triggers.holding import HoldingTrigger
from coord_airflow.triggers.keeper import KeeperTrigger
from coord_core import AsyncClient, AsyncDistributedSemaphore


class SemaphoreTrigger(HoldingTrigger):
    """Sends its event when the task's session has got its permits.  `SemaphoreSensor(deferrable=True)` creates it."""

    def __init__(self, *, semaphore: str, limit: int, permits: int, order: str | None = None, **common: Any) -> None:
        super().__init__(order=order, **common)
        self.semaphore = semaphore
        self.limit = limit
        self.permits = permits

    def arguments(self) -> dict[str, Any]:
        return {"semaphore": self.semaphore, "limit": self.limit, "permits": self.permits, **super().arguments()}

    def handle(self, client: AsyncClient) -> AsyncDistributedSemaphore:
        return client.semaphore(self.semaphore, self.limit, permits=self.permits, adjust=True, order=self.order)


class SemaphoreKeeperTrigger(KeeperTrigger):
    """Renews permits until they are no longer held with `token`, then sends its event.  `SemaphoreKeeperOperator` creates it."""

    def __init__(self, *, semaphore: str, limit: int, permits: int, token: int, **common: Any) -> None:
        super().__init__(token=token, **common)
        self.semaphore = semaphore
        self.limit = limit
        self.permits = permits

    def arguments(self) -> dict[str, Any]:
        return {"semaphore": self.semaphore, "limit": self.limit, "permits": self.permits, **super().arguments()}
