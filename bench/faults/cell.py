"""Runs one cell: its own Redis, node, two workers and publisher, and one fault."""

import json
import logging
import threading
import time
from contextlib import ExitStack
from enum import Enum
from pathlib import Path
from typing import Any, assert_never

from celery import Celery
from coord_celery.paths import task_ids_of
from coord_celery.waiting.parking import parking_path

from bench.day.journal import JOURNAL, Call, Journal, Period, WorkerKilled, append
from bench.day.release import Release
from bench.day.supervisor import Supervisor
from bench.faults import outcome, plan
from coord_core import Client, ParkingLot
from coord_core.server.ports import reserve
from tests.coord_celery.manual import production_settings
from tests.support.redis_servers import RedisProcess, RedisWithSentinel
from tests.support.waiting import until

#: From the first call.  With the start of its processes, a cell then takes at most two minutes.
TIMEOUT_S = 105
#: A worker can have a copy of a message that Redis no longer has.  An idle worker starts it within this time.
_SETTLE_S = 5
#: Plain Celery does nothing about a message that is out of its queue for this long, until the visibility timeout.
_PLAIN_STALL_S = 30
_POLL_INTERVAL_S = 0.5
_QUEUE = "celery"

logger = logging.getLogger(__name__)


class Fault(Enum):
    NONE = "none"
    KILL = "a worker is killed"
    DEPLOY = "a deploy"
    RESTART = "Redis restarts"
    FULL = "Redis is full for 3 s"
    FROZEN = "Redis is frozen for 8 s"
    MASTER_STOPPED = "Sentinel's master is stopped"
    MASTER_FROZEN = "Sentinel's master is frozen"


class Column(Enum):
    PLAIN = "plain Celery"
    DEFAULTS = "coord, defaults"
    PRODUCTION = "coord, for production"


def celery_settings(column: Column, *, broker_url: str) -> dict[str, Any]:
    settings: dict[str, Any] = {"broker_url": broker_url, "broker_transport_options": {}, "task_acks_late": True}
    if column is Column.PRODUCTION:
        settings |= production_settings("Redis")
    if broker_url.startswith("sentinel:"):
        settings["broker_transport_options"]["master_name"] = RedisWithSentinel.master_name
    return settings


class Cell:
    #: The Redis that the fault strikes, and the one that has the messages afterwards.
    _first_redis: RedisProcess
    _last_redis: RedisProcess

    def __init__(self, fault: Fault, column: Column, *, release: Release, parent_folder: Path) -> None:
        self.fault = fault
        self.column = column
        self.name = f"{fault.name}-{column.name}".lower()
        self.folder = parent_folder / self.name
        #: Another thread sets this to end the cell early.
        self.cancelled = threading.Event()
        self._supervisor = Supervisor(release, folder=self.folder)
        self._lot: ParkingLot | None = None
        #: The workers that should be running, and those that have exited by themselves.
        self._workers: set[str] = set()
        self._ended_workers: set[str] = set()

    def run(self, *, timeout_s: float = TIMEOUT_S) -> outcome.CellOutcome:
        self.folder.mkdir(parents=True)
        (self.folder / JOURNAL).touch()
        has_coord = self.column is not Column.PLAIN
        with ExitStack() as cleanup:
            settings = celery_settings(self.column, broker_url=self._start_redis(cleanup))
            self._supervisor.environment["FAULTS_SETTINGS"] = json.dumps(settings)
            cleanup.callback(self._supervisor.kill_all)
            if has_coord:
                self._start_node(cleanup)
            self._start_worker("worker-a0")
            self._start_worker("worker-a1")
            first_call_s = self._start_publisher()

            time.sleep(max(0, first_call_s + plan.FAULT_AT_S - time.time()))
            fault_s = time.time()
            states = outcome.count_states(self.journal(), now_s=fault_s)
            logger.info("%s: calls at the fault: %s; parked: %d", self.name, states, len(self._parked()))
            self._strike()
            append(Period("fault", start_s=fault_s, end_s=time.time()), self.folder / JOURNAL)

            self._wait_for_outcome(deadline_s=first_call_s + timeout_s)
            return outcome.evaluate(
                self.journal(), has_limits=has_coord, pending=self._pending(), ended_workers=self._ended_workers
            )

    def journal(self) -> Journal:
        return Journal.read(self.folder / JOURNAL)

    def _start_redis(self, cleanup: ExitStack) -> str:
        """Return the URL for Celery."""
        if self.fault in (Fault.MASTER_STOPPED, Fault.MASTER_FROZEN):
            servers = cleanup.enter_context(RedisWithSentinel(self.folder, down_after_s=3))
            self._first_redis, self._last_redis = servers.master, servers.replica
            return servers.url
        self._first_redis = self._last_redis = cleanup.enter_context(RedisProcess(self.folder))
        return self._first_redis.url

    def _start_node(self, cleanup: ExitStack) -> None:
        host, port = cleanup.enter_context(reserve("127.0.0.1")).getsockname()
        url = self._supervisor.environment["COORD_URL"] = f"coord://{host}:{port}"
        self._supervisor.start(
            "n1", "-m", "coord_core.cli.main", "server", f"--nodes=n1={host}:{port}", "--name=n1", "--data-dir=n1"
        )
        self._supervisor.wait_for_log("n1", text="leader")
        client = cleanup.enter_context(Client(url))
        self._lot = client.parking(parking_path(Celery(plan.APP_NAME, set_as_current=False)))

    def _start_worker(self, name: str) -> None:
        self._supervisor.start_worker(name, app="bench.faults.app", concurrency=4)
        self._workers.add(name)

    def _start_publisher(self) -> float:
        """Return the time of the first call."""
        self._supervisor.start("publisher", "-c", "from bench.faults.app import publish; publish()")
        calls = until(lambda: self.journal().all(Call), f"the first call is sent; see {self._supervisor.log('publisher')}")
        return calls[0].sent_s

    def _strike(self) -> None:
        redis = self._first_redis
        match self.fault:
            case Fault.NONE:
                pass
            case Fault.KILL:
                self._kill_worker("worker-a0")
                time.sleep(5)
                self._start_worker("worker-b0")
            case Fault.DEPLOY:
                for number in range(2):
                    self._workers.remove(f"worker-a{number}")
                    self._supervisor.processes[f"worker-a{number}"].terminate()
                    self._start_worker(f"worker-b{number}")
            case Fault.RESTART:
                redis.stop()
                time.sleep(1)
                redis.start()
            case Fault.FULL:
                redis.make_full()
                time.sleep(3)
                redis.make_room()
            case Fault.FROZEN:
                redis.freeze()
                time.sleep(8)
                redis.thaw()
            case Fault.MASTER_STOPPED:
                redis.stop()
            case Fault.MASTER_FROZEN:
                redis.freeze()
            case _:
                assert_never(self.fault)

    def _kill_worker(self, name: str) -> None:
        self._supervisor.kill(name)
        self._workers.remove(name)
        append(WorkerKilled(f"celery@{name}", at_s=time.time()), self.folder / JOURNAL)

    def _wait_for_outcome(self, *, deadline_s: float) -> None:
        last_active_s = time.time()
        while time.time() < deadline_s:
            if self.cancelled.wait(_POLL_INTERVAL_S):
                return
            self._reap_workers()
            if self._is_active():
                last_active_s = time.time()
            elif self._is_outcome_known(idle_s=time.time() - last_active_s):
                return

    def _reap_workers(self) -> None:
        for name in list(self._workers):
            if self._supervisor.processes[name].poll() is not None:
                self._ended_workers.add(name)
                self._kill_worker(name)

    def _is_active(self) -> bool:
        if not self._supervisor.has_finished("publisher"):
            return True
        return bool(outcome.running(self.journal()))

    def _is_outcome_known(self, *, idle_s: float) -> bool:
        if not self._workers:
            return True
        open_calls = outcome.not_ended(self.journal()) | self._pending()
        if not open_calls:
            return idle_s > _SETTLE_S
        if self.column is not Column.PLAIN:
            return False  # a lease or a turn can still expire
        if self._last_redis.client.llen(_QUEUE):
            return False  # a worker can still reconnect
        return idle_s > _PLAIN_STALL_S

    def _pending(self) -> set[str]:
        """Return the calls with a message that is queued, unacknowledged or parked."""
        queued, unacknowledged = self._last_redis.client.pipeline().lrange(_QUEUE, 0, -1).hvals("unacked").execute()
        messages = [*map(json.loads, queued), *(json.loads(text)[0] for text in unacknowledged)]
        return {message["headers"]["id"] for message in messages} | self._parked()

    def _parked(self) -> set[str]:
        if self._lot is None:
            return set()
        status = self._lot.info()
        if status is None:
            return set()
        pieces = [piece for key in status.keys for piece in self._lot.waiting(key.key)]
        return {name for piece in pieces for name in task_ids_of(piece.id)}
