"""Leaves Celery tasks in a cluster that wait for a lock, for permits and for a paused rate, and runs them later.

Each call is named after what it waits for, with its number in that queue: "lock-0" was parked before "lock-1".
"""

from collections.abc import Iterable

from celery import Celery
from coord_celery import Limit, init_app, limited_task, singleton_task
from coord_celery.waiting.parking import parking_path

import coord_core
from coord_core import Detached
from tests.coord_celery.queued import dispatch, run_next
from tests.released.contents import DAY_S

KINDS = ("lock", "permits", "pause")
_BLOCKER = Detached("/shop/blocker", attempt=1)
_PERMITS = 2


class Shop:
    """An app with a task for each of `KINDS`, and a broker in memory.  Its tasks run in this process."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._app = init_app(Celery("shop", broker="memory://", backend="cache+memory://", set_as_current=False))
        self._app.conf.update(coord_url=url, task_default_queue="released")
        self._exports = Limit("exports", limit=_PERMITS, key="{tenant}")
        self._crm = Limit("crm", rate_limit="100/s", burst=10)
        self._ran: list[str] = []

        def work(name: str, tenant: str) -> None:
            self._ran.append(name)

        self._tasks = {
            "lock": singleton_task(self._app, name="shop.book", shared=False, scope="running", key=lambda *_: "k")(work),
            "permits": limited_task(self._app, name="shop.export", shared=False, limits=[self._exports])(work),
            "pause": limited_task(self._app, name="shop.notify", shared=False, limits=[self._crm])(work),
        }

    def close(self) -> None:
        self._app.coord_link.close()

    def block(self) -> None:
        """Take the lock and all permits in a detached session, and pause the rate."""
        blocker = coord_core.Client(self._url, detached=_BLOCKER)
        blocker.lock("/celery/singleton/shop.book/k/lock").acquire()
        blocker.semaphore(self._exports.path("acme", self._app), _PERMITS, permits=_PERMITS).acquire()
        blocker.hand_off(hold=DAY_S)
        self._crm.pause(DAY_S, app=self._app)

    def call(self, numbers: Iterable[int]) -> None:
        """Call each task once for each number, and let a worker park it."""
        for number in numbers:
            for kind, task in self._tasks.items():
                task.apply_async((f"{kind}-{number}", "acme"), task_id=f"{kind}-{number}")
                run_next(task)
        assert self._ran == []

    def waiting(self) -> dict[str, list[str]]:
        """Return the ids of the waiting tasks in their order, by what they wait for."""
        lot = self._app.coord_link.client().parking(parking_path(self._app))
        return {f"{key.lock}: {key.reason}": [piece.id for piece in lot.waiting(key.key)] for key in lot.info().keys}

    def run_all(self, count: int) -> dict[str, list[str]]:
        """Undo `block`, and run `count` waiting tasks as a worker does.  Return the runs of each kind, in their order."""
        blocker = coord_core.Client(self._url, detached=_BLOCKER)
        blocker.wait_connected()
        blocker.close()
        assert self._crm.resume(app=self._app), "the pause has ended early"
        while len(self._ran) < count:
            message = dispatch(self._app)
            run_next(self._app.tasks[message.headers["task"]])
        return {kind: [name for name in self._ran if name.startswith(kind)] for kind in KINDS}
