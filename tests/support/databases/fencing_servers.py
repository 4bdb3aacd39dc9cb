"""A Redis for tests, on a Unix socket in a directory of its own.  Databases: tests/support/databases/servers.py."""

import contextlib
import subprocess
import tempfile
import time
from collections.abc import Iterator

import redis

from tests.support.programs import program

_TIMEOUT_S = 90


@contextlib.contextmanager
def redis_server(*options: str) -> Iterator[str]:
    """Run a server; yield the path of its socket."""
    binary = program("redis-server")
    with tempfile.TemporaryDirectory(prefix="coord-redis-") as directory:
        socket = f"{directory}/redis.sock"
        command = [binary, "--port", "0", "--unixsocket", socket, "--dir", directory, "--save", "", *options]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        try:
            _wait_for_redis(socket, process)
            yield socket
        finally:
            process.terminate()
            process.wait(_TIMEOUT_S)


def _wait_for_redis(socket: str, process: subprocess.Popen[bytes]) -> None:
    end = time.monotonic() + _TIMEOUT_S
    with redis.Redis(unix_socket_path=socket) as client:
        while True:
            assert process.poll() is None, "redis-server has ended"
            with contextlib.suppress(redis.ConnectionError):
                if client.ping():
                    return
            assert time.monotonic() < end, "redis-server does not answer"
            time.sleep(0.02)
