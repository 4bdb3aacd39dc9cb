"""Runs processes one step at a time, in every order: a step ends before each request to the cluster or the broker.

Each process is a thread of the test.  It can also be killed between two of its steps.
"""

import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

from celery import Celery
from coord_celery.cluster.cleanup import CleanupThread
from coord_celery.reservations import reservation
from coord_celery.running import finish
from coord_celery.waiting.sender import Sender

from coord_core import DistributedLock, DistributedValue, ParkingLot
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.jobs import Jobs
from coord_core.client.pending import PendingCalls

#: The methods that send a request.  A simulated process pauses before each of them, so that another process can run.
REQUESTS = (
    (Bridge, "gather"),
    (reservation, "run"),
    (DistributedValue, "get", "set", "compare_and_set", "delete"),
    (DistributedLock, "acquire", "release", "holder", "closure"),
    (Jobs, "acquire", "release"),
    (ParkingLot, "park", "unpark"),
    (PendingCalls, "put", "keep_duplicate", "key", "delete", "take", "resend", "settle"),
    (Celery, "send_task"),
    (Sender, "send"),
    (finish, "publish_again"),
    (CleanupThread, "put"),
)

#: Upper bound for the number of steps in one interleaving.
STEPS_MAX = 200

_thread_state = threading.local()


class Killed(BaseException):
    """Ends a process.  All its later requests raise this exception, too."""


class Order:
    """One order of the steps: which option was chosen at each point, and how many there were."""

    def __init__(self, start: list[int]) -> None:
        self._start = start
        self.chosen: list[tuple[int, int]] = []

    def choose(self, options: int) -> int:
        index = self._start[len(self.chosen)] if len(self.chosen) < len(self._start) else 0
        self.chosen.append((index, options))
        return index


def orders() -> Iterator[Order]:
    """Yield one order after the other, until each choice was made at each point."""
    start: list[int] | None = []
    while start is not None:
        order = Order(start)
        yield order
        chosen = order.chosen
        while chosen and chosen[-1][0] + 1 == chosen[-1][1]:
            chosen.pop()
        start = [index for index, _ in chosen[:-1]] + [chosen[-1][0] + 1] if chosen else None


class Process:
    """A function that runs in a thread, one step at a time."""

    def __init__(self, name: str, function: Callable[[], Any]) -> None:
        self.name = name
        self.next_step = "start"
        self.is_killed = self.has_ended = False
        self.error: BaseException | None = None
        self._function = function
        self._may_go, self._has_stopped = threading.Semaphore(0), threading.Semaphore(0)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def step(self) -> None:
        """Let the process run until its next step, or its end."""
        self._may_go.release()
        self._has_stopped.acquire()
        if self.has_ended:
            self._thread.join()

    def kill(self) -> None:
        self.is_killed = True
        self.step()

    def stop(self, next_step: str) -> None:
        """Called by the process: wait until it may continue."""
        self.next_step = next_step
        if not self.is_killed:
            self._has_stopped.release()
            self._may_go.acquire()
        if self.is_killed:
            raise Killed

    def _run(self) -> None:
        _thread_state.process = self
        self._may_go.acquire()
        try:
            if not self.is_killed:
                self._function()
        except Killed:
            pass
        except BaseException as error:  # noqa: BLE001 - the test raises it
            self.error = error
        self.has_ended = True
        self._has_stopped.release()


def end_step(next_step: str) -> None:
    """End a step of the calling process; do nothing elsewhere."""
    process = getattr(_thread_state, "process", None)
    if process is not None:
        process.stop(next_step)


def end_steps_at_requests(monkeypatch: Any) -> None:
    """Let each request end a step.  A publisher that sleeps until a lock is released lets the others continue."""
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=lambda _: end_step("sleep"))
    monkeypatch.setattr("coord_celery.publishing.publish.time", clock)
    for owner, *names in REQUESTS:
        for name in names:
            monkeypatch.setattr(owner, name, _as_step(name, getattr(owner, name)))


def _as_step(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
    def request(*args: Any, **options: Any) -> Any:
        end_step(name)
        return call(*args, **options)

    return request


class Play:
    """Runs processes in one order.  New ones can be added meanwhile."""

    def __init__(self, order: Order, *, switches: int, kills: int = 0, newest_first: bool = False) -> None:
        """`switches`: how often to switch to another process although the current one has not ended.

        `newest_first`: when a process has ended, the newest one continues.  Otherwise it can be any.
        """
        self._newest_first = newest_first
        self._order = order
        self._switches = switches
        self._kills = kills
        self._log: list[str] = []
        self.processes: list[Process] = []

    def __str__(self) -> str:
        return "\n".join(self._log)

    def add[P: Process](self, process: P) -> P:
        self.processes.append(process)
        return process

    def run(self, after_step: Callable[[Process], None]) -> None:
        """Run until all processes have ended.  `after_step` gets the one that has made a step, or was killed."""
        present: Process | None = None
        while alive := [each for each in self.processes if not each.has_ended]:
            running = [each for each in alive if each.next_step != "sleep"] or alive
            if present not in running:
                options = running[-1:] if self._newest_first and present else running
            else:
                others = [each for each in running if each is not present] if self._switches else []
                options = [present, *others]
            killable = options[:1] if self._kills and present in running else []
            chosen = self._order.choose(len(options) + len(killable))
            if chosen == len(options):
                present = options[0]
                self._kills -= 1
                self._log.append(f"{present.name} is killed")
                present.kill()
            else:
                self._switches -= present in running and chosen > 0
                present = options[chosen]
                self._log.append(f"{present.name}: {present.next_step}")
                present.step()
            assert len(self._log) < STEPS_MAX, f"it never ends:\n{self}"
            if present.error is not None:
                raise present.error
            after_step(present)
