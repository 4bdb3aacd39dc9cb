"""One client process of one system, and its handle in the measuring process.

    python -m bench.peers.worker SYSTEM TTL_S USERS SERVER...

The process connects as soon as its servers are ready, and reports that.  Then it answers each line of stdin, `["what",
{arguments}]`, with one line of JSON.  It lives through all rounds, so its start is not measured; while idle, it costs nothing.
"""

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from bench.peers import measures
from bench.peers.system import Client
from bench.peers.systems import SYSTEMS

#: Time for the servers to elect a leader and accept a client; a slow disk under load takes a while.
START_S_MAX = 60.0
_TREE = Path(__file__).parents[2]


class Commands:
    """The commands that a client process executes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._campaign: asyncio.Future[int] | None = None
        self._latencies_ms: list[float] = []

    async def rate(self, **asked: Any) -> dict[str, Any]:
        return await measures.rate(self._client, **asked)

    async def handovers(self, **asked: Any) -> dict[str, Any]:
        return await measures.handovers(self._client, **asked)

    async def publish_at_rate(self, **asked: Any) -> dict[str, Any]:
        return await measures.publish_at_rate(self._client, **asked)

    async def subscribe(self, count: int) -> int:
        for _ in range(count):
            await self._client.subscribe(lambda told: self._latencies_ms.append(_age_ms(told)))
        return count

    async def heard(self) -> list[float]:
        """Return the latencies in milliseconds of the messages that arrived since the last call."""
        await asyncio.sleep(0.3)
        heard, self._latencies_ms = self._latencies_ms, []
        return heard

    async def campaign(self, name: str) -> None:
        """Start to campaign; `elected` waits for the result."""

        async def run() -> int:
            await self._client.campaign(name)
            return time.monotonic_ns()

        self._campaign = asyncio.ensure_future(run())

    async def elected(self) -> int:
        """Return the time at which this process learned that it leads."""
        assert self._campaign is not None
        return await self._campaign

    async def resign(self) -> int:
        """Resign, and return the time at which that started."""
        began = time.monotonic_ns()
        await self._client.resign()
        return began


async def serve(system: str, ttl_s: int, users: int, servers: Sequence[str]) -> None:
    told = Commands(await _connect_with_retry(lambda: SYSTEMS[system].client(servers, ttl_s), users))
    print(json.dumps("READY"), flush=True)
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        what, arguments = json.loads(line)
        try:
            print(json.dumps(await getattr(told, what)(**arguments)), flush=True)
        except Exception as error:  # noqa: BLE001 - of any library; it is told, and the other systems go on
            print(json.dumps({"error": f"{type(error).__name__}: {error}"[:300]}), flush=True)


async def _connect_with_retry(make: Callable[[], Client], users: int) -> Client:
    end = time.monotonic() + START_S_MAX
    while True:
        client = make()
        try:
            await asyncio.wait_for(_first_use(client, users), 20)
        except Exception:  # each library has its own errors while the servers are not up yet
            if time.monotonic() > end:
                raise
            await asyncio.sleep(0.3)
        else:
            return client


async def _first_use(client: Client, users: int) -> None:
    await client.open(users)
    with contextlib.suppress(NotImplementedError):
        await client.publish(measures.message())
    with contextlib.suppress(NotImplementedError):
        await client.write(0)


def _age_ms(message: bytes) -> float:
    return (time.monotonic_ns() - int.from_bytes(message[:8], "big")) / 1e6


class Worker:
    """Context manager for a client process.  `request` is `send` followed by `receive`."""

    def __init__(self, python: str, system: str, servers: Sequence[str], *, users: int, ttl_s: int = 30) -> None:
        command = [python, "-m", "bench.peers.worker", system, str(ttl_s), str(users), *servers]
        where = {**os.environ, "PYTHONPATH": str(_TREE), "GRPC_VERBOSITY": "NONE"}
        self.process = subprocess.Popen(
            command, cwd=_TREE, env=where, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def ready(self) -> None:
        """Wait until the process is connected.  Raises `RuntimeError` if it cannot connect."""
        self.receive()

    def send(self, what: str, /, **arguments: Any) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps([what, arguments]) + "\n")
        self.process.stdin.flush()

    def receive(self) -> Any:
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"a client ended: {self.process.stderr.read()[-600:]}")
        receive = json.loads(line)
        if isinstance(receive, dict) and "error" in receive:
            raise RuntimeError(receive["error"])
        return receive

    def request(self, what: str, /, **arguments: Any) -> Any:
        self.send(what, **arguments)
        return self.receive()

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self.kill()


def _run(main: Awaitable[None]) -> None:
    import uvloop

    uvloop.run(main)  # type: ignore[arg-type]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("ttl_s", type=int)
    parser.add_argument("users", type=int)
    parser.add_argument("servers", nargs="*")
    options = parser.parse_args()
    _run(serve(options.system, options.ttl_s, options.users, options.servers))
    os._exit(0)  # some libraries' threads would block a normal exit
