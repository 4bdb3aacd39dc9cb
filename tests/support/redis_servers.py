"""Redis as processes that can fail: one server, or a master and a replica behind Sentinel.

Each is a context manager that starts its processes, and kills them at its end.  Each process has a log in its folder.
"""

import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

import redis

from coord_core.server.ports import reserve
from tests.support.programs import program
from tests.support.waiting import TIMEOUT_S, until

HOST = "127.0.0.1"


class RedisProcess:
    """A Redis that keeps its data and its port in a restart.  `options`: further arguments of redis-server."""

    process: subprocess.Popen[bytes]

    def __init__(self, folder: Path, *options: str) -> None:
        self._program = program("redis-server")
        self._folder = folder
        self._options = options
        self._reservation = reserve(HOST)
        self.port: int = self._reservation.getsockname()[1]
        self.url = f"redis://{HOST}:{self.port}"
        #: Returns strings, and does not retry.
        self.client: Any = redis.Redis.from_url(self.url, decode_responses=True, socket_timeout=TIMEOUT_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()
        self.process.kill()
        self.process.wait()
        self._reservation.close()

    def start(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        # Sentinel rewrites this file, so a server keeps its role in a restart.
        configuration = self._folder / "redis.conf"
        if not configuration.exists():
            configuration.write_text(f"bind {HOST}\nport {self.port}\nsave 3600 1\nrepl-diskless-sync-delay 0\n")
        command = [str(self._program), configuration.name, *self._options]
        with (self._folder / "redis.log").open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)
        until(self._responds, "Redis responds")

    def stop(self) -> None:
        """Shut down cleanly: Redis saves its data, and from version 7 waits for its replica."""
        self.thaw()
        self.process.terminate()
        self.process.wait()

    def freeze(self) -> None:
        """Stop responding until `thaw`.  Connections stay open, and the kernel accepts new ones."""
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def make_full(self) -> None:
        """Refuse each command that may need memory, until `make_room`."""
        self.client.config_set("maxmemory", 1)

    def make_room(self) -> None:
        self.client.config_set("maxmemory", 0)

    def _responds(self) -> bool:
        assert self.process.poll() is None, f"Redis has exited: see {self._folder / 'redis.log'}"
        try:
            return bool(self.client.ping())
        except redis.ConnectionError:
            return False


class RedisWithSentinel:
    """A master, its replica and one Sentinel, which promotes the replica if the master is silent for `down_after_s`.

    With the default, a stall of the machine causes no failover.
    """

    master_name = "shop"

    def __init__(self, folder: Path, *, down_after_s: float = TIMEOUT_S) -> None:
        self._down_after_ms = round(down_after_s * 1000)
        #: These names are the roles at the start: see `current_master`.
        self.master = RedisProcess(folder / "master")
        self.replica = RedisProcess(folder / "replica")
        self.sentinel = RedisProcess(folder / "sentinel", "--sentinel")
        #: For Celery, with `master_name` in `broker_transport_options`.
        self.url = f"sentinel://{HOST}:{self.sentinel.port}"

    def __enter__(self) -> Self:
        with ExitStack() as cleanup:
            for server in (self.master, self.replica, self.sentinel):
                cleanup.enter_context(server)
            self.replica.client.replicaof(HOST, self.master.port)
            until(lambda: self.replica.client.info()["master_link_status"] == "up", "the replica follows the master")
            self.sentinel.client.sentinel_monitor(self.master_name, HOST, self.master.port, quorum=1)
            self.sentinel.client.sentinel_set(self.master_name, "down-after-milliseconds", self._down_after_ms)
            until(self._knows_replica, "Sentinel knows the replica")
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def current_master(self) -> RedisProcess:
        """Return the server that Sentinel names to its clients."""
        if self.sentinel.client.sentinel_masters()[self.master_name]["port"] == self.master.port:
            return self.master
        return self.replica

    def fail_over(self) -> None:
        """Promote the replica while the master runs.  The old master accepts writes for about 10 s more, and loses them."""
        old = self.current_master()
        self.sentinel.client.sentinel_failover(self.master_name)
        until(lambda: self.current_master() is not old, "Sentinel names the new master")

    def _knows_replica(self) -> bool:
        replicas = self.sentinel.client.sentinel_slaves(self.master_name)
        return any(replica["master-link-status"] == "ok" for replica in replicas)
