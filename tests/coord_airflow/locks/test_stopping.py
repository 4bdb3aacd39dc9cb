"""`@locked` and `CoordHook().lock` stop their work when the lock is lost, and only that work."""

import asyncio
import contextlib
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task
from airflow.sdk.exceptions import AirflowTaskTimeout
from coord_airflow.decorators import locked
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sections import locked_section

import coord_core
from tests.support.waiting import until

#: A client learns of a break with its next keep-alive.
TTL_S = 3


class Work:
    """Starts commands, loses the lock, and records how far it gets."""

    def __init__(self, client: coord_core.Client) -> None:
        self._client = client
        self.commands: list[subprocess.Popen[bytes]] = []
        self.events: list[Any] = []

    def start(self) -> subprocess.Popen[bytes]:
        self.commands.append(command := subprocess.Popen(["sleep", "600"], start_new_session=True, env={}))
        return command

    def lose(self, path: str = "/orders") -> None:
        lock = self._client.lock(path)
        lock.break_(lock.holder().token, "a test", force=True)

    def plain(self) -> None:
        self.start()
        self.lose()
        for _ in range(300):
            with contextlib.suppress(Exception):
                time.sleep(0.1)
        self.events.append("not stopped")

    def generator(self) -> Any:
        yield
        self.plain()

    async def coroutine(self) -> None:
        self.start()
        self.lose()
        await asyncio.sleep(30)
        self.events.append("not stopped")

    async def blocking_coroutine(self) -> None:
        self.plain()

    async def async_generator(self) -> Any:
        yield
        await self.coroutine()


@pytest.fixture
def work(client: coord_core.Client) -> Any:
    yield (work := Work(client))
    for command in work.commands:
        command.kill()
        command.wait()


async def consume(steps: Any) -> None:
    async for _ in steps:
        pass


CALLS = {
    "plain": lambda result: result,
    "coroutine": asyncio.run,
    "generator": list,
    "blocking_coroutine": asyncio.run,
    "async_generator": lambda steps: asyncio.run(consume(steps)),
}


@pytest.mark.quick(1, more=3)
@pytest.mark.parametrize(
    ("kind", "where"),
    [("plain", "main"), ("plain", "thread"), *((kind, "main") for kind in list(CALLS)[1:]), ("coroutine", "thread")],
)
def test_locked_function_is_stopped(work: Work, run: Any, kind: str, where: str):
    def call() -> None:
        CALLS[kind](locked("/orders", ttl=TTL_S)(getattr(Work, kind))(work))

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(call).result() if where == "thread" else call()

        def on_kill(self) -> None:
            work.events.append(("on_kill", work.commands[0].poll()))

    with DAG("stopped", schedule=None) as dag:
        Load(task_id="load", on_failure_callback=lambda context: work.events.append(type(context["exception"])))
    assert run(dag).states == {"load": "failed"}
    assert (work.events, work.commands[0].poll()) == ([("on_kill", None), coord_core.LockLost], -signal.SIGKILL)


@pytest.mark.more
def test_loss_spares_the_processes_of_other_code(work: Work):
    """One has started before the block, one is its child, and one belongs to another thread."""
    work.commands.append(earlier := subprocess.Popen(["sh", "-c", "read _; cat"], stdin=subprocess.PIPE))
    is_over = threading.Event()

    def neighbour() -> None:
        until(lambda: work.events)
        with CoordHook().lock("/returns"):
            work.start()
            is_over.wait(60)

    def load() -> None:
        with CoordHook().lock("/orders", ttl=TTL_S):
            earlier.stdin.write(b"\n")
            earlier.stdin.flush()
            work.events.append("in the block")
            until(lambda: len(work.commands) == 2)
            work.plain()

    with ThreadPoolExecutor() as pool:
        other = pool.submit(neighbour)
        with pytest.raises(coord_core.LockLost, match="a test"):
            load()
        is_over.set()
        other.result()
    assert [command.poll() for command in work.commands] == [None, None, -signal.SIGKILL]
    earlier.communicate()
    assert earlier.returncode == 0


@pytest.mark.more
def test_caller_of_a_suspended_generator_is_not_interrupted(work: Work, run: Any):
    @locked("/orders", ttl=TTL_S)
    def rows() -> Any:
        yield work.start()
        work.events.append("not stopped")

    @task
    def load() -> None:
        command = next(steps := rows())
        work.lose()
        work.events.append(command.wait(60))
        with pytest.raises(coord_core.LockLost):
            next(steps)

    with DAG("suspended", schedule=None) as dag:
        load()
    assert (run(dag).state, work.events) == ("success", [-signal.SIGKILL])


def test_block_that_ends_in_time_leaves_its_processes_and_the_signal_handler(work: Work):
    handler = signal.getsignal(signal.SIGTERM)
    first, second = CoordHook().lock("/orders"), CoordHook().lock("/returns")
    first.__enter__()
    second.__enter__()
    command = work.start()
    first.__exit__(None, None, None)  # as with two coroutines
    second.__exit__(None, None, None)
    assert (command.poll(), signal.getsignal(signal.SIGTERM)) == (None, handler)


def test_timeout_ends_the_processes_of_a_block(work: Work):
    def load() -> None:
        with CoordHook().lock("/orders"):
            work.start()
            raise AirflowTaskTimeout

    with pytest.raises(AirflowTaskTimeout):
        load()
    assert work.commands[0].poll() == -signal.SIGTERM


@pytest.mark.more
def test_timeout_in_a_section_calls_on_kill_before_the_processes_are_killed(work: Work, run: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.stopper._CLEANUP_TIMEOUT_S", 0)

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            work.start()
            raise AirflowTaskTimeout

        def on_kill(self) -> None:
            work.events.append(work.commands[0].poll())

    with DAG("timeout", schedule=None) as dag, locked_section("/orders", quarantine=0):
        Load(task_id="load", execution_timeout=timedelta(hours=1))
    assert (run(dag).states["load"], work.events, work.commands[0].poll()) == ("failed", [None], -signal.SIGKILL)
