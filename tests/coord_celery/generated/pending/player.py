"""Plays the scenario of a seed on its own cluster and two workers, and checks the history of each key."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from coord_celery.cluster.paths import outbox_lock_path

from tests.coord_celery.generated.calls import result_of
from tests.coord_celery.generated.pending import tasks
from tests.coord_celery.generated.pending.checkers import KeyHistory, check_progress, check_safety
from tests.coord_celery.generated.pending.scenario import Fault, Key, Scenario, generate
from tests.coord_celery.processes import children_of, with_our_path
from tests.support.dev_cluster import CALM_COORD, Dev, is_running
from tests.support.waiting import until

#: A call counts as lost if nothing has happened for this many seconds, with the shortened times and with the defaults.
TIMEOUT_S, DEFAULT_TIMEOUT_S = 40.0, 100.0
_POLL_S = 0.5
#: Constant calls starve a task if it has not run twice after so many of them.
_CONSTANT_CALLS_MAX = 500
_WORKERS, _PROCESSES = 2, 3


@dataclass
class Failure:
    scenario: Scenario
    history: KeyHistory
    violations: list[str]

    def __str__(self) -> str:
        faults = ", ".join(f"{fault.start_s:.1f} {fault.action}" for fault in self.scenario.faults)
        replay = f"replay: python -m tests.coord_celery.generated.pending --seed {self.scenario.seed}"
        parts = f"seed {self.scenario.seed}", *self.violations, self.history.key, f"faults: {faults}", replay, *self.history.lines
        return "\n".join(map(str, parts))


def play(seed: int, broker_url: str, redis_url: str, directory: Path) -> list[Failure]:
    """Return the keys that break a promise."""
    scenario = generate(seed)
    with contextlib.ExitStack() as stack:
        cluster = Dev(command=CALM_COORD)
        stack.callback(cluster.stop)
        stage = Stage(scenario, cluster, broker_url, redis_url, directory / uuid.uuid4().hex[:8])
        stack.enter_context(stage.running())
        with ThreadPoolExecutor(len(scenario.keys) + len(scenario.faults)) as threads:
            futures = [threads.submit(stage.make_calls, key) for key in scenario.keys]
            futures += [threads.submit(stage.cause, fault) for fault in scenario.faults]
        for future in futures:
            future.result()
        stage.settle()
        histories = map(stage.history, scenario.keys)
        failures = [Failure(scenario, each, [*check_safety(each), *check_progress(each)]) for each in histories]
        return [failure for failure in failures if failure.violations]


class Stage:
    """The processes of a scenario.  Each fault is a method."""

    def __init__(self, scenario: Scenario, cluster: Dev, broker_url: str, redis_url: str, directory: Path) -> None:
        directory.mkdir()
        self._scenario, self._cluster, self._directory = scenario, cluster, directory
        arguments = {"directory": str(directory), "broker": broker_url, "results": redis_url, "coord_url": cluster.url}
        self._app = tasks.make_app(scenario.seed, **arguments)
        variables = {tasks.VARIABLE: json.dumps({"seed": scenario.seed, **arguments})}
        self._environment = with_our_path(**variables, TMPDIR=str(directory), C_FORCE_ROOT="1")
        self._workers: list[subprocess.Popen[bytes]] = []
        self._publishers: list[subprocess.Popen[bytes]] = []
        #: Faults of one kind take turns.
        self._kill_lock, self._failover_lock, self._purge_lock = (threading.Lock() for _ in range(3))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            stack.callback(self._app.close)
            stack.callback(self._app.coord_link.close)
            stack.callback(self._kill_all)
            stack.enter_context(tasks.instrumented(self._scenario.seed))
            killed = [call for key in self._scenario.keys for call in key.calls if call.killed]
            self._publishers = [self._start(f"publisher{number}", "-m", tasks.__name__) for number in range(len(killed))]
            for ready in [self._start_worker() for _ in range(_WORKERS)]:
                until(ready.exists, "the worker is ready")
            yield

    def _start(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        with (self._directory / f"{name}.txt").open("wb") as log:
            return subprocess.Popen([sys.executable, *words], stdin=subprocess.PIPE, stdout=log, stderr=log, env=self._environment)

    def _start_worker(self) -> Path:
        """Return the file that the worker creates when it is ready."""
        name = f"worker-{uuid.uuid4().hex[:6]}"
        words = ["-m", "celery", "-A", tasks.__name__, "worker", "-n", f"{name}@localhost", "-l", "warning", "-c", str(_PROCESSES)]
        self._workers.append(self._start(name, *words, "--without-mingle", "--without-gossip", "--without-heartbeat"))
        return self._directory / f"{name}.ready"

    def _kill_all(self) -> None:
        for process in (*self._workers, *self._publishers):
            _kill(process)

    # --- calls -------------------------------------------------------------------------------------------------------------------

    def make_calls(self, key: Key) -> None:
        log = tasks.log_of(self._app, key.name)
        for number in range(_CONSTANT_CALLS_MAX if key.is_constant else len(key.calls)):
            time.sleep(key.call(number).pause_s)
            if key.call(number).killed:
                self._publishers.pop().communicate(f"{key.name} {number}\n".encode())
            else:
                tasks.make_call(self._app, key, number)
            if key.is_constant and sum(line.event == "body" and line.call > 0 for line in log.read()) >= 2:
                return
        if key.is_constant:
            log.write("starved")

    def history(self, key: Key) -> KeyHistory:
        log = tasks.log_of(self._app, key.name)
        task_ids = {line.task_id for line in log.read() if line.event == "returned"}
        stored = {task_id: self._app.backend.get_task_meta(task_id, cache=False) for task_id in task_ids}
        return KeyHistory(key, log.read(), {task_id: result_of(meta["status"], meta["result"]) for task_id, meta in stored.items()})

    def settle(self) -> None:
        """Wait until all calls are served, and then for a while, in which a late message could cause a second run."""
        timeout_s = DEFAULT_TIMEOUT_S if self._scenario.setup.has_default_times else TIMEOUT_S
        # Count rounds instead of seconds, so that a stalled machine does not use up the timeout.
        rounds_max = int(timeout_s / _POLL_S)
        quiet_rounds, known = 0, -1
        for _ in range(3 * rounds_max):
            histories = [self.history(key) for key in self._scenario.keys]
            lines = sum(len(history.lines) for history in histories)
            quiet_rounds, known = quiet_rounds + 1 if lines == known else 0, lines
            is_served = not any(any(check_progress(history)) for history in histories)
            if quiet_rounds > (8 if is_served else rounds_max):
                return
            time.sleep(_POLL_S)

    # --- faults ------------------------------------------------------------------------------------------------------------------

    def cause(self, fault: Fault) -> None:
        time.sleep(fault.start_s)
        getattr(self, fault.action)(*fault.arguments)

    def _log_to_all_keys(self, event: str, detail: object = None) -> None:
        for key in self._scenario.keys:
            tasks.log_of(self._app, key.name).write(event, detail=detail)

    def backlog(self, seconds: float) -> None:
        """Take up all processes, and all that their workers prefetch."""
        until_s = time.time() + seconds
        for _ in range(2 * _WORKERS * _PROCESSES):
            self._app.tasks["block"].delay(until_s)

    def slow_queue(self) -> None:
        """For a while, each message spends about a second in the queue."""
        for _ in range(12):
            self.backlog(1.2)
            time.sleep(0.8)

    def purge(self) -> None:
        with self._purge_lock:
            self._log_to_all_keys("purging")
            self._app.control.purge()
            self._log_to_all_keys("purged")

    def kill_worker(self) -> None:
        with self._kill_lock:
            self._replace(self._workers[0])

    def kill_dispatcher(self) -> None:
        link = self._app.coord_link
        lock = link.client().lock(outbox_lock_path(self._app.main, link.settings.project.name))

        def find_holder() -> subprocess.Popen[bytes] | None:
            holder = lock.holder()
            return next((worker for worker in self._workers if holder and worker.pid == holder.owner.pid), None)

        with self._kill_lock:
            self._replace(until(find_holder, "a worker has the lock of the outbox"))

    def _replace(self, worker: subprocess.Popen[bytes]) -> None:
        self._log_to_all_keys("killing", [worker.pid, *children_of(worker.pid)])
        self._workers.remove(worker)
        _kill(worker)
        self._log_to_all_keys("killed")
        until(self._start_worker().exists, "the worker is ready")

    def fail_over(self, how: str) -> None:
        """Kill the leader, or stop it until another node leads.  With two nodes left, that is a short outage."""
        with self._failover_lock:
            leader = self._cluster.leader()
            if how == "kill" and all(map(is_running, self._cluster.pids.values())):
                os.kill(leader, signal.SIGKILL)
                return
            os.kill(leader, signal.SIGSTOP)
            time.sleep(2.5)
            os.kill(leader, signal.SIGCONT)


def _kill(process: subprocess.Popen[bytes]) -> None:
    family = children_of(process.pid)
    process.kill()
    process.communicate()
    until(lambda: not any(map(is_running, family)), "the worker's processes end with it")
