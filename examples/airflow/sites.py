"""Runs Airflow deployments on one machine.  Each has its own database, scheduler, workers, API server and coord agent."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import socket
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coord_core.server.ports import reserve
from examples.airflow.servers import WORKER, Servers
from examples.demo.stage import Process, Stage

ELECTION = "/airflow/leader"
#: Maximum time for which a deployment stays active after its agent is killed.  The default is 60 s; the demo is shorter with less.
TTL_S = 15
#: Maximum time to wait for Airflow.  It starts slowly, especially if two deployments start at the same time.
TIMEOUT_S = 300.0


@dataclass
class Site:
    """One Airflow deployment."""

    name: str
    home: Path
    port: int
    #: Environment variables of all its processes.
    environment: dict[str, str]
    processes: list[Process] = field(default_factory=list)
    _token: str = ""

    def is_healthy(self) -> bool:
        """Return whether Airflow reports its scheduler as healthy, and its API for tasks answers.

        Airflow creates that API at the first request.  On a busy machine, this takes longer than the first task waits.
        """
        try:
            if self._request("/api/v2/monitor/health")["scheduler"]["status"] != "healthy":
                return False
            return bool(self._request("/execution/health")["status"] == "healthy")
        except OSError:
            return False

    def trigger(self, interval: str) -> None:
        """Start the DAG run of an interval.  In a real deployment, the DAG's schedule does this."""
        self._request("/api/v2/dags/report/dagRuns", {"logical_date": interval, "dag_run_id": interval})

    def states(self, interval: str) -> dict[str, str | None]:
        """Return the state of each task of the DAG run, by task id."""
        instances = self._request(f"/api/v2/dags/report/dagRuns/{interval}/taskInstances")["task_instances"]
        return {instance["task_id"]: instance["state"] for instance in instances}

    def _request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        if not self._token and path.startswith("/api/v2/dags"):
            self._token = self._request("/auth/token")["access_token"]
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", content, headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
            return json.load(answer)


class Sites(Stage):
    def __init__(self, dags: Path = Path(__file__).parent / "dags", servers: Servers | None = None) -> None:
        """`dags`: the DAG folder of all deployments.  `servers`: use them with the CeleryExecutor."""
        super().__init__()
        self._dags = dags
        self._servers = servers
        self._sites: list[Site] = []
        #: Sockets that reserve the ports of all deployments.  Airflow needs fixed port numbers.
        self._ports: list[socket.socket] = []
        self._template = self.directory / "airflow"
        #: Signs the requests between the components of a deployment.
        self._secret = secrets.token_hex(64)

    def prepare(self) -> None:
        """Create an Airflow database that contains the DAG.  Each deployment starts with a copy of this database."""
        self._make_home(self._template)
        environment = self._environment("template", self._template, 0)
        if self._servers:
            self._servers.create_database("template")
        for number, words in enumerate((["db", "migrate"], ["dags", "reserialize"])):
            process = self.start(f"prepare-{number}", ["-m", "airflow", *words], environment)
            if process.wait(TIMEOUT_S):
                raise TimeoutError(f"airflow {' '.join(words)}: {(self.directory / f'prepare-{number}.log').read_text()[-2000:]}")

    def start_site(self, name: str) -> Site:
        """Start a deployment.  If it ran before, it uses its old database."""
        home = self.directory / name
        if not home.exists():
            self._make_home(home)
            if self._servers:
                self._servers.create_database(name, copy_of="template")
            else:
                shutil.copy(self._template / "airflow.db", home)
        port = self._reserve_port()
        site = Site(name, home, port, self._environment(name, home, port))
        self._sites.append(site)
        agent = ["airflow-agent", "--election", ELECTION, "--member", name, "--ttl", f"{TTL_S}s"]
        for what, command in {
            "agent": ["coord_core.cli.main", "--url", self.url, *agent],
            "api": ["airflow", "api-server"],
            "scheduler": ["airflow", "scheduler"],
            **({"worker": ["airflow", *WORKER]} if self._servers else {}),
        }.items():
            site.processes.append(self.start(f"{name}-{what}", ["-m", *command], site.environment))
        return site

    def wait_healthy(self, site: Site) -> None:
        self.until(site.is_healthy, f"the scheduler of {site.name} is healthy", TIMEOUT_S)

    def kill(self, site: Site) -> None:
        """Kill all processes of the deployment at once, like a power failure."""
        self.send(site, signal.SIGSTOP, signal.SIGKILL)  # stop all first, so that none can react when another one ends

    def send(self, site: Site, *signums: int) -> None:
        """Send signals to all processes of the deployment."""
        family = {pid for process in site.processes for pid, _ in self.family(process)}
        for signum in signums:
            for pid in family:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signum)

    def clear(self) -> int:
        """Stop all deployments, then the other processes."""
        while self._sites:
            self.kill(self._sites.pop())
        while self._ports:
            self._ports.pop().close()
        if self._servers:
            self._servers.drop_databases()
        return super().clear()

    def _make_home(self, home: Path) -> None:
        """Create an AIRFLOW_HOME, with the cluster policy of the folder `config` beside the DAG folder."""
        home.mkdir()
        if (config := self._dags.with_name("config")).exists():
            shutil.copytree(config, home / "config")

    def _reserve_port(self) -> int:
        self._ports.append(reserve("127.0.0.1"))
        return int(self._ports[-1].getsockname()[1])

    def _environment(self, name: str, home: Path, port: int) -> dict[str, str]:
        settings: dict[str, dict[str, object]] = {
            "core": {
                "dags_folder": self._dags,
                "load_examples": False,
                "executor": "LocalExecutor",
                "parallelism": 4,
                "dags_are_paused_at_creation": False,
                "simple_auth_manager_all_admins": True,
                "execution_api_server_url": f"http://127.0.0.1:{port}/execution/",
            },
            "api": {"port": port, "host": "127.0.0.1", "workers": 1, "base_url": f"http://127.0.0.1:{port}"},
            "api_auth": {"jwt_secret": self._secret},
            "logging": {"worker_log_server_port": self._reserve_port()},
            "coord": {"deployment": name},
        }
        return {
            "AIRFLOW_HOME": str(home),
            "AIRFLOW_CONN_COORD_DEFAULT": json.dumps({"conn_type": "coord", "host": self.url}),
            **{f"AIRFLOW__{room}__{key}".upper(): str(value) for room, keys in settings.items() for key, value in keys.items()},
            **(self._servers.environment(name, slots=2) if self._servers else {}),
        }
