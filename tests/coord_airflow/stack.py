"""`Stack`: a whole Airflow deployment whose processes a test can kill."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from types import TracebackType
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import sqlalchemy as sa

from coord_core.server.ports import reserve
from examples.airflow.servers import WORKER, Servers
from tests.support.databases.servers import postgresql
from tests.support.programs import program
from tests.support.waiting import until

_COMPONENTS = ("api-server", "scheduler", "dag-processor", "triggerer")
#: Airflow's commands, where they differ from the component's name.  A log server would listen on all addresses of the machine.
_COMMANDS = {"scheduler": ("scheduler", "--skip-serve-logs"), "triggerer": ("triggerer", "--skip-serve-logs"), "worker": WORKER}
_AIRFLOW = (sys.executable, "-m", "airflow")
COORD = str(Path(sys.executable).with_name("coord"))
_STARTUP_TIMEOUT_S = 180.0


class Stack:
    """Runs the DAG files in `home`/dags, with the connections of this process.  Each component has its own process group.

    Its database is PostgreSQL.  With SQLite, Airflow's API server can stall for a minute when several tasks start at once.
    """

    def __init__(self, home: Path, parallelism: int = 2, servers: Servers | None = None) -> None:
        """`servers`: use them with the CeleryExecutor, and run the component "worker"."""
        # Airflow cannot use ports that the kernel picks.
        self._port = reserve("127.0.0.1")
        port = self._port.getsockname()[1]
        self._home = home
        self.api = f"http://127.0.0.1:{port}"
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = os.environ | {
            "AIRFLOW_HOME": str(home),
            "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
            "AIRFLOW__CORE__EXECUTOR": "LocalExecutor",
            "AIRFLOW__CORE__PARALLELISM": str(parallelism),
            "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "False",
            "AIRFLOW__CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": "True",
            "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"{self.api}/execution/",
            "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "60",
            "AIRFLOW__API__WORKERS": "1",
            # Listen only on localhost, because everybody who reaches this server is an administrator.
            "AIRFLOW__API__HOST": "127.0.0.1",
            "AIRFLOW__API__PORT": str(port),
            "AIRFLOW__API__BASE_URL": self.api,
            "AIRFLOW__API_AUTH__JWT_SECRET": "of this test " * 8,
            "AIRFLOW__DAG_PROCESSOR__REFRESH_INTERVAL": "5",
            "AIRFLOW__DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL": "60",
            "AIRFLOW__LOGGING__LOGGING_LEVEL": "INFO",
            "AIRFLOW__TRIGGERER__JOB_HEARTBEAT_SEC": "2",
            "AIRFLOW__TRIGGERER__TRIGGERER_HEALTH_CHECK_THRESHOLD": "8",
        }
        self._servers, self._cleanup = servers, contextlib.ExitStack()
        self._components = (*_COMPONENTS, "worker") if servers else _COMPONENTS
        if servers:
            servers.create_database("stack")
            self.environment |= servers.environment("stack", parallelism)

    def __enter__(self) -> Stack:
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(self._port)
            if self._servers is None:
                url = cleanup.enter_context(postgresql()).url
                self.environment["AIRFLOW__DATABASE__SQL_ALCHEMY_CONN"] = url
                self.environment["AIRFLOW__DATABASE__SQL_ALCHEMY_CONN_ASYNC"] = url.replace("psycopg2", "asyncpg")
            subprocess.run([*_AIRFLOW, "db", "migrate"], env=self.environment, check=True, capture_output=True)
            cleanup.callback(self._kill_all)
            for name in self._components:
                self.start(name)
            self._wait_healthy()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        with self._cleanup:
            self._check_running()

    def start(self, name: str) -> None:
        """Start a component; its output goes to `home`/NAME.log.  A name such as "scheduler 2" starts a further one of its kind."""
        kind = name.split()[0]
        self._spawn(name, *_AIRFLOW, *_COMMANDS.get(kind, (kind,)))

    def start_agent(self, *options: str) -> None:
        """Start `coord airflow-agent` as the component "agent"."""
        self._spawn("agent", COORD, "airflow-agent", *options)

    def kill(self, name: str) -> None:
        """Kill a component and all its processes with SIGKILL."""
        process = self._running.pop(name, None)
        if process is not None:
            with contextlib.suppress(ProcessLookupError):  # the whole process group may have exited already
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def stop(self, name: str) -> None:
        """Stop a component with SIGTERM."""
        _terminate_process(self._running.pop(name))

    @contextlib.contextmanager
    def stalled(self, name: str) -> Iterator[None]:
        """Suspend a component, so that another one can be started beside it; then resume it and stop it with SIGTERM."""
        process = self._running.pop(name)
        os.killpg(process.pid, signal.SIGSTOP)
        try:
            yield
            os.killpg(process.pid, signal.SIGCONT)
            _terminate_process(process)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    @contextlib.contextmanager
    def only_api(self) -> Iterator[None]:
        """Kill all components but the api-server; then start them again."""
        others = [name for name in self._components if name != "api-server"]
        for name in others:
            self.kill(name)
        try:
            yield
        finally:
            for name in others:
                self.start(name)

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        """Kill all of Airflow's components; then start them again."""
        with self.only_api():
            self.kill("api-server")
            try:
                yield
            finally:
                # A task fails if the scheduler starts it before the api-server answers.
                self.start("api-server")
                self.wait_for_api()
        self._wait_healthy()

    def wait_for_api(self) -> None:
        until(self._serves_tasks, "the api-server answers", timeout_s=_STARTUP_TIMEOUT_S, poll_s=0.5)

    def query(self, statement: str) -> list[Any]:
        """Return the rows that a statement reads from Airflow's database."""
        engine = sa.create_engine(self.environment["AIRFLOW__DATABASE__SQL_ALCHEMY_CONN"], poolclass=sa.pool.NullPool)
        with engine.connect() as connection:
            return list(connection.execute(sa.text(statement)))

    def snapshot(self) -> bytes:
        """Return a dump of Airflow's database."""
        return self._run_database_client("pg_dump", "--clean")

    def restore(self, snapshot: bytes) -> None:
        """Replace Airflow's database with a snapshot.  Call it while Airflow is `down`."""
        self._run_database_client("psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", stdin=snapshot)

    def has_processed_deferral(self, task: dict[str, Any]) -> bool:
        """Return whether the scheduler is done with the end of a deferred task's process.  `task`: as Airflow's API lists it.

        It always logs that it has received the executor's event, and has handled the event by its next heartbeat.  Its line
        "TaskInstance Finished" is no use: if another component has locked the task's row, it drops the event without that line.
        """
        key = f"task_id='{task['task_id']}', run_id='{task['dag_run_id']}', try_number={task['try_number']},"
        log = (self._home / "scheduler.log").read_text(errors="replace")
        events = re.findall(rf"^(\S+) .*Received executor event with state success .*{re.escape(key)}", log, re.MULTILINE)
        # Ignore events from before this time: a rescheduled try has such earlier events.
        queued = datetime.fromisoformat(task["queued_when"])
        heartbeat = datetime.fromisoformat(self._fetch_health()["scheduler"]["latest_scheduler_heartbeat"])
        return any(queued < datetime.fromisoformat(received) < heartbeat for received in events)

    def _spawn(self, name: str, *command: str) -> None:
        with (self._home / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log, start_new_session=True)

    def _kill_all(self) -> None:
        for name in reversed(list(self._running)):
            self.kill(name)

    def _run_database_client(self, name: str, *options: str, stdin: bytes = b"") -> bytes:
        url = re.sub(r"\+\w+", "", self.environment["AIRFLOW__DATABASE__SQL_ALCHEMY_CONN"], count=1)
        command = [program(name, "/usr/lib/postgresql/*/bin"), *options, url]
        return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout

    def _check_running(self) -> None:
        """Fail with the end of its log if a component has ended by itself."""
        for name, process in self._running.items():
            if process.poll() is not None:
                log = (self._home / f"{name}.log").read_text(errors="replace")
                raise AssertionError(f"the {name} has ended with status {process.returncode}:\n{log[-6000:]}")

    def _wait_healthy(self) -> None:
        deadline_s = time.monotonic() + _STARTUP_TIMEOUT_S
        while not self._is_healthy():
            self._check_running()
            assert time.monotonic() < deadline_s, f"not healthy within {_STARTUP_TIMEOUT_S:g} s: see {self._home}"
            time.sleep(0.5)
        # Airflow creates its API for tasks at the first request.  That can take longer than the first task waits.
        urlopen(f"{self.api}/execution/health", timeout=_STARTUP_TIMEOUT_S).close()

    def _serves_tasks(self) -> bool:
        with contextlib.suppress(OSError), urlopen(f"{self.api}/execution/health", timeout=_STARTUP_TIMEOUT_S):
            return True
        return False

    def _is_healthy(self) -> bool:
        try:
            health = self._fetch_health()
        except URLError, OSError, ValueError:
            return False
        return all(health[part]["status"] == "healthy" for part in ("metadatabase", "scheduler", "dag_processor", "triggerer"))

    def _fetch_health(self) -> dict[str, Any]:
        with urlopen(f"{self.api}/api/v2/monitor/health", timeout=60) as answer:
            return json.load(answer)


def _terminate_process(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait(_STARTUP_TIMEOUT_S)
