"""Runs one cell: its own broker, node, two workers, beat and publisher, and one fault."""

import json
import logging
import threading
import time
from concurrent.futures import CancelledError
from contextlib import ExitStack
from enum import Enum
from pathlib import Path

from celery import Celery, states
from coord_celery.cluster.paths import task_ids_of
from coord_celery.pool.shared_state import process_started
from coord_celery.waiting.parking import parking_path

from bench.day.journal import JOURNAL, Call, Due, Ended, Journal, Period, WorkerKilled, append
from bench.day.release import Release
from bench.day.supervisor import Supervisor
from bench.faults import outcome, plan
from bench.faults.broker import OUTAGE_S, Broker, Fault
from bench.faults.outcome import BEAT
from coord_core import Client, ParkingLot
from coord_core.server.ports import reserve
from tests.support.waiting import until

#: From the first call to the workers' SIGTERM.
TIMEOUT_S = 105
#: A process hangs if it has not exited this long after the workers' SIGTERM.  The longest run takes 20 s.
_SHUTDOWN_S = 30
#: A worker can have a copy of a message that the broker does not show.  An idle worker starts it within this time.
_SETTLE_S = 5
#: Plain Celery does nothing about a message that is out of its queue for this long, until a timeout of 30 minutes or more.
_PLAIN_STALL_S = 30
_POLL_INTERVAL_S = 0.5
_APP = "bench.faults.app"

logger = logging.getLogger(__name__)


class Column(Enum):
    PLAIN = "plain Celery"
    COORD = "coord"


class Cell:
    def __init__(self, broker: Broker, column: Column, *, release: Release, parent_folder: Path) -> None:
        self.broker = broker
        self.column = column
        self.name = f"{broker.name}-{broker.fault.name}-{column.name}".lower()
        self.folder = parent_folder / self.name
        #: Another thread sets this to end the cell early.
        self.cancelled = threading.Event()
        self._release = release
        self._supervisor = Supervisor(release, folder=self.folder)
        self._has_coord = column is not Column.PLAIN
        self._variant = {"fills_workers": broker.fault is Fault.IDLE, "outlasts_lease": broker.fault is Fault.OUTAGE}
        self._address = ""
        self._lot: ParkingLot | None = None
        #: An app that reads the results, if the tasks store any.
        self._results: Celery | None = None
        #: The workers and the beat: those that should be running, that have got SIGTERM, and that have exited by themselves.
        self._running: set[str] = set()
        self._terminated: set[str] = set()
        self._ended: set[str] = set()

    def run(self, *, timeout_s: float = TIMEOUT_S) -> outcome.CellOutcome:
        """Raises `CancelledError` after `cancelled` was set."""
        self.folder.mkdir(parents=True)
        (self.folder / JOURNAL).touch()
        with ExitStack() as cleanup:
            self._start(cleanup)
            first_call_s = self._start_publisher()

            self._sleep(first_call_s + plan.FAULT_AT_S - time.time())
            fault_s = time.time()
            counts = outcome.count_states(self.journal(), now_s=fault_s)
            logger.info("%s: calls at the fault: %s; parked: %d", self.name, counts, len(self._parked()))
            self._strike()
            append(Period("fault", start_s=fault_s, end_s=time.time()), self.folder / JOURNAL)

            self._sleep(first_call_s + plan.BEAT_STOPS_AT_S - time.time())
            self._terminate(BEAT)
            append(Period(BEAT, start_s=first_call_s, end_s=time.time()), self.folder / JOURNAL)

            self._wait_for_outcome(deadline_s=first_call_s + timeout_s)
            hung = self._shut_down()
            return outcome.evaluate(
                self.journal(),
                planned=plan.calls(**self._variant),
                has_limits=self._has_coord,
                pending=self.broker.remaining_names() | self._parked(),
                failed=self._failed(),
                ended_processes=self._ended,
                hung_processes=hung,
            )

    def journal(self) -> Journal:
        return Journal.read(self.folder / JOURNAL)

    def _start(self, cleanup: ExitStack) -> None:
        settings = {"task_acks_late": True, **self.broker.start(self.folder, cleanup)}
        if self.broker.fault is Fault.KILL_EARLY_ACK:
            settings |= {"task_acks_late": False, "result_backend": self._make_backend()}
        self._supervisor.environment["FAULTS_SETTINGS"] = json.dumps(settings)
        cleanup.callback(self._supervisor.kill_all)
        if self._has_coord:
            self._start_coord(cleanup)
        for number in range(plan.WORKERS):
            self._start_worker(f"worker-a{number}")
        self._start_beat()
        self.broker.prepare()
        until(lambda: self.journal().all(Due), f"the beat publishes; see {self._supervisor.log(BEAT)}")

    def _make_backend(self) -> str:
        """Return the URL of a result backend that needs no server."""
        folder = self.folder.resolve() / "results"
        folder.mkdir()
        url = f"file://{folder}"
        self._results = Celery(plan.APP_NAME, backend=url, set_as_current=False)
        return url

    def _failed(self) -> set[str]:
        """Return the calls that have not ended, and whose result says that they have failed."""
        if self._results is None:
            return set()
        backend = self._results.backend
        return {name for name in outcome.not_ended(self.journal()) if backend.get_state(name) == states.FAILURE}

    def _start_coord(self, cleanup: ExitStack) -> None:
        host, port = cleanup.enter_context(reserve("127.0.0.1")).getsockname()
        self._address = f"{host}:{port}"
        url = self._supervisor.environment["COORD_URL"] = f"coord://{self._address}"
        self._start_node()
        self._supervisor.wait_for_log("n1", text="leader")
        client = cleanup.enter_context(Client(url))
        self._lot = client.parking(parking_path(Celery(plan.APP_NAME, set_as_current=False)))

    def _start_node(self) -> None:
        flags = [f"--nodes=n1={self._address}", "--name=n1", "--data-dir=n1", *self._release.quick_start]
        self._supervisor.start("n1", "-m", "coord_core.cli.main", "server", *flags)

    def _start_worker(self, name: str) -> None:
        self._supervisor.start_worker(name, app=_APP, concurrency=plan.PROCESSES_PER_WORKER)
        self._running.add(name)

    def _start_beat(self) -> None:
        scheduler = "coord" if self._has_coord else "celery.beat:PersistentScheduler"
        self._supervisor.start(BEAT, "-m", "celery", "-A", _APP, "beat", "-S", scheduler, "-l", "info")
        self._running.add(BEAT)

    def _start_publisher(self) -> float:
        """Return the time of the first call."""
        self._supervisor.start("publisher", "-c", f"from {_APP} import publish; publish(**{self._variant})")
        calls = until(lambda: self.journal().all(Call), f"the first call is sent; see {self._supervisor.log('publisher')}")
        return calls[0].sent_s

    def _strike(self) -> None:
        match self.broker.fault:
            case Fault.NONE:
                pass
            case Fault.KILL | Fault.KILL_EARLY_ACK:
                self._kill("worker-a0")
                self._sleep(5)
                self._start_worker("worker-b0")
            case Fault.DEPLOY:
                for number in range(plan.WORKERS):
                    self._terminate(f"worker-a{number}")
                    self._start_worker(f"worker-b{number}")
            case Fault.OUTAGE:
                if self._has_coord:
                    self._take_coord_down()
            case _:
                self.broker.strike()

    def _take_coord_down(self) -> None:
        """Kill the node, and start it again.  Meanwhile, record the runs that the workers stop: these cannot do it themselves."""
        self._supervisor.kill("n1")
        end_s = time.time() + OUTAGE_S
        while time.time() < end_s:
            self._sleep(_POLL_INTERVAL_S)
            for start in outcome.running(self.journal()):
                if not process_started(start.pid):
                    append(Ended(start.name, start_s=start.at_s, end_s=time.time(), has_failed=True), self.folder / JOURNAL)
        self._start_node()

    def _sleep(self, duration_s: float) -> None:
        if self.cancelled.wait(max(0, duration_s)):
            raise CancelledError

    def _kill(self, name: str) -> None:
        self._supervisor.kill(name)
        self._running.discard(name)
        append(WorkerKilled(f"celery@{name}", at_s=time.time()), self.folder / JOURNAL)

    def _terminate(self, name: str) -> None:
        self._reap()
        if name in self._running:
            self._supervisor.processes[name].terminate()
            self._running.remove(name)
            self._terminated.add(name)

    def _has_exited(self, name: str) -> bool:
        return self._supervisor.processes[name].poll() is not None

    def _reap(self) -> None:
        for name in list(filter(self._has_exited, self._running)):
            self._ended.add(name)
            self._kill(name)

    def _wait_for_outcome(self, *, deadline_s: float) -> None:
        while time.time() < deadline_s:
            self._sleep(_POLL_INTERVAL_S)
            self._reap()
            self._supervisor.check("publisher")
            if self._is_outcome_known():
                return

    def _is_outcome_known(self) -> bool:
        journal = self.journal()
        if not journal.periods("publishing"):
            return False
        if not self._running:
            return True
        if outcome.running(journal):
            return False
        if self.broker.has_queued_messages():
            return False  # a worker can still reconnect
        idle_s = time.time() - outcome.last_activity_s(journal)
        if not self._has_open_work(journal):
            return idle_s > _SETTLE_S
        if self._has_coord:
            return False  # a lease or a turn can still expire
        return idle_s > _PLAIN_STALL_S

    def _has_open_work(self, journal: Journal) -> bool:
        open_calls = outcome.not_ended(journal) - self._failed()
        return any([open_calls, outcome.due_never_ran(journal), self._parked(), self.broker.has_leased_messages()])

    def _shut_down(self) -> set[str]:
        """Send SIGTERM to the workers.  Kill and return the workers and the beat that do not exit in time."""
        for name in list(self._running):
            self._terminate(name)
        deadline_s = time.time() + _SHUTDOWN_S
        hung = set(self._terminated)
        while hung and time.time() < deadline_s:
            self._sleep(_POLL_INTERVAL_S)
            hung -= set(filter(self._has_exited, hung))
        for name in hung:
            self._kill(name)
        return hung

    def _parked(self) -> set[str]:
        if self._lot is None:
            return set()
        status = self._lot.info()
        if status is None:
            return set()
        pieces = [piece for key in status.keys for piece in self._lot.waiting(key.key)]
        return {name for piece in pieces for name in task_ids_of(piece.id)}
