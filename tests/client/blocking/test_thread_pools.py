"""Jobs that share a blocking handle take turns, also if one thread of a pool runs them all.

Only a job that would wait for itself gets an error.
"""

import asyncio
import queue
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest

from coord_core import InvalidRequest, LockLost
from tests.client.shells import SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

#: Handles, each with the number of jobs that can hold it at a time.
HANDLES: dict[str, tuple[Callable[[Any], Any], int]] = {
    "lock": (lambda client: client.lock("/x"), 1),
    "semaphore": (lambda client: client.semaphore("/x", 2), 2),
    "writer": (lambda client: client.read_write_lock("/x").write(), 1),
    "reader": (lambda client: client.read_write_lock("/x").read(), 1_000),
}
POOLS = ("executor", "executor with contexts", "own loop", "own loop with contexts", "multiprocessing")


@pytest.fixture
def shell() -> SyncShell:
    return SyncShell()


@contextmanager
def one_thread(kind: str) -> Iterator[Callable[[Callable[[], Any]], asyncio.Future[Any]]]:
    """Yield a function that starts a job in a pool of one thread.  `asyncio.to_thread`, anyio and trio copy the context."""
    jobs: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def loop() -> None:
        while (job := jobs.get()) is not None:
            try:
                job[1].set_result(job[0]())
            except Exception as error:  # noqa: BLE001
                job[1].set_exception(error)

    def start(job: Callable[[], Any]) -> asyncio.Future[Any]:
        future: Future[Any] = Future()
        run = (lambda context=copy_context(): context.run(job)) if kind.endswith("contexts") else job  # noqa: B008
        if kind.startswith("executor"):
            future = executor.submit(run)
        elif kind == "multiprocessing":
            pool.apply_async(run, callback=future.set_result, error_callback=future.set_exception)
        else:
            jobs.put((run, future))
        return asyncio.wrap_future(future)

    executor, pool = ThreadPoolExecutor(1), ThreadPool(1)
    threading.Thread(target=loop, daemon=True).start()
    try:
        yield start
    finally:
        jobs.put(None)
        executor.shutdown(wait=False)
        pool.close()


def statement(handle: Any) -> Iterator[Any]:
    with handle as grant:
        yield grant


@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize("kind", HANDLES)
@pytest.mark.parametrize("by_statement", [True, False], ids=["statement", "by hand"])
async def test_thread_pool_jobs_that_share_a_handle_exclude_each_other(
    kind: str, pool: str, by_statement: bool, shell: SyncShell, fake: FakeCluster
) -> None:
    """A statement is in a generator, as in a dependency of FastAPI.  Another thread ends the jobs, in any order."""
    make, room = HANDLES[kind]
    handle, draw = make(shell.connect(fake.addresses)), random.Random(f"{kind} {pool}")

    def end_of(job: Iterator[Any], grant: Any) -> None:
        assert not by_statement or grant.is_held_locally(), "no other job has released it"
        next(job, None) if by_statement else handle.release()

    inside: list[tuple[Iterator[Any], Any]] = []
    with one_thread(pool) as start:
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(6):
                job, sent = statement(handle), len(fake.calls)
                entering = start(job.__next__ if by_statement else handle.acquire)
                if len(inside) == room:
                    await until_async(lambda: entering.done() or len(fake.calls) > sent)  # noqa: B023
                    assert not entering.done(), entering
                    await shell.go(end_of, *inside.pop(draw.randrange(room)))
                inside.append((job, await entering))
            for each in draw.sample(inside, len(inside)):
                await start(lambda each=each: end_of(*each))
    assert handle.token is None
    assert not shell.clients[0]._inner._core.holds_anything()
    await shell.close_all()


def acquire_twice(handle: Any) -> None:
    handle.acquire()
    handle.acquire()


def nested(handle: Any) -> None:
    with handle, handle:
        pass


def recursive(handle: Any) -> None:
    handle.guards(recursive)(handle)


def through_helper(handle: Any) -> None:
    def take() -> None:
        handle.acquire()

    take()
    take()


@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize("job", [acquire_twice, nested, recursive, through_helper])
async def test_job_that_would_wait_for_itself_gets_an_error(job: Any, pool: str, shell: SyncShell, fake: FakeCluster) -> None:
    lock = shell.connect(fake.addresses).lock("/x")
    with one_thread(pool) as start, pytest.raises(InvalidRequest, match="already holds /x"):
        await asyncio.wait_for(start(lambda: job(lock)), TIMEOUT_S)
    await shell.close_all()


async def test_pool_job_that_lost_its_lock_does_not_release_the_next_jobs_grant(shell: SyncShell, fake: FakeCluster) -> None:
    client = shell.connect(fake.addresses)
    lock = client.lock("/x")
    first, second = contextmanager(statement)(lock), contextmanager(statement)(lock)
    with one_thread("executor") as start:
        await start(first.__enter__)
        fake.lose(client.session.session_id)
        await until_async(lambda: client.session.loss is not None)
        grant = await start(second.__enter__)
        with pytest.raises(LockLost):
            await start(lambda: first.__exit__(None, None, None))
        assert grant.is_held_locally()
        await start(lambda: second.__exit__(None, None, None))
    await shell.close_all()
