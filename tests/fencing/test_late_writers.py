"""The scenario that fencing protects against, with real processes and real stores.

A holder is stopped in the middle of its critical section, for longer than its lease.  The next one gets the lock and writes.  The
first one wakes up, knows nothing of that, and writes.
"""

import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, make_server

import pytest

from coord_core.errors import StaleToken
from coord_core.fencing import Fencing, MemoryFences, WsgiFencing
from tests.fencing.conftest import fresh_schema
from tests.fencing.stores import KINDS, ColumnStore, SqlStore, open_store
from tests.support.dev_cluster import Dev
from tests.support.tiers import more, slow

NAME = "/jobs/nightly"
#: The kinds of store for which `make test-more` runs the whole scenario.  The others run nightly.
MAIN_KINDS = ("postgresql", "http")
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(params=[more(kind) if kind in MAIN_KINDS else slow(kind) for kind in KINDS])
def place(request: pytest.FixtureRequest) -> tuple[str, str]:
    """A kind of store, and the address of an empty one."""
    kind: str = request.param
    if kind == "sqlite":
        address = request.getfixturevalue("sqlite_url")
    elif kind == "redis":
        request.getfixturevalue("redis_client")
        address = request.getfixturevalue("redis_socket")
    elif kind == "http":
        address = request.getfixturevalue("service")
    else:
        address = fresh_schema(request.getfixturevalue("postgresql_url"))
    store = open_store(kind, address)
    if isinstance(store, SqlStore | ColumnStore):
        store.prepare()
    return kind, address


# --- one process is stopped ------------------------------------------------------------------------------------------------------


class Writer:
    def __init__(self, url: str, place: tuple[str, str]) -> None:
        command = [sys.executable, "-m", "tests.fencing.late_writer", url, *place]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        self.process = subprocess.Popen(
            command, cwd=ROOT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        )

    def read_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def trigger_write(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


def test_holder_suspended_beyond_its_lease_writes_nothing(cluster: Dev, place: tuple[str, str]):
    """Its successor's write remains."""
    url = f"{cluster.url}/late-{place[0]}"
    first = second = None
    try:
        first = Writer(f"{url}?ttl=1s", place)
        old = int(first.read_line().removeprefix("holds "))
        if place[0].endswith("guard-last"):
            assert first.read_line() == "in the middle"
        os.kill(first.process.pid, signal.SIGSTOP)

        second = Writer(url, place)
        new = int(second.read_line().removeprefix("holds "))
        if place[0].endswith("guard-last"):
            assert second.read_line() == "in the middle"
        second.trigger_write()
        assert second.read_line() == "wrote"

        os.kill(first.process.pid, signal.SIGCONT)
        first.trigger_write()
        assert first.read_line() == f"stale {new}"
        assert new > old
        assert open_store(*place).written() == [new]
    finally:
        for writer in (first, second):
            if writer is not None:
                writer.end()


# --- many at once ----------------------------------------------------------------------------------------------------------------

WRITERS, WRITES = 6, 25


def _write_many(place: tuple[str, str], seed: int, begin: threading.Barrier) -> list[int]:
    """Write under random tokens; return those that were accepted."""
    rng, store, accepted = random.Random(seed), open_store(*place), list[int]()
    begin.wait()
    for step in range(WRITES):
        # The tokens rise slightly with each step, so that both acceptance and refusal are frequent.
        token = rng.randint(1, 40) + 3 * step
        try:
            store.write(token, NAME)
            accepted.append(token)
        except StaleToken:
            continue
    return accepted


# Stores that check the fencing token last are left out. They number their log rows before the check, so the log does not show the
# commit order.
@pytest.mark.more
@pytest.mark.parametrize("place", [kind for kind in KINDS if not kind.endswith("guard-last")], indirect=True)
@pytest.mark.parametrize("seed", [0, slow(1)])
def test_tokens_of_accepted_writes_never_decrease(place: tuple[str, str], seed: int):
    """Several writers use random tokens in any order.  Each accepted write is there exactly once."""
    begin = threading.Barrier(WRITERS)
    with ThreadPoolExecutor(WRITERS) as threads:
        running = [threads.submit(_write_many, place, 100 * seed + writer, begin) for writer in range(WRITERS)]
        accepted = [token for each in running for token in each.result()]
    written = open_store(*place).written()
    assert written == sorted(written)
    assert sorted(accepted) == written
    assert 0 < len(written) < WRITERS * WRITES, "both answers must have come"


# --- a service of our own --------------------------------------------------------------------------------------------------------


class Service:
    """Serves one request at a time, so requests take effect in the order in which the middleware accepts them."""

    def __init__(self) -> None:
        self.written: list[int] = []

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        fencing = environ.get("coord.fencing")
        if isinstance(fencing, Fencing):
            self.written.append(fencing.token)
        start_response("200 OK", [("Content-Type", "text/plain")])
        return [" ".join(map(str, self.written)).encode()]


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.fixture
def service() -> Iterator[str]:
    server = make_server("127.0.0.1", 0, WsgiFencing(Service(), MemoryFences()), handler_class=_QuietHandler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield f"127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()
