"""Any callable that returns a coroutine can be a listener, a callback or a handler: also an object, and a `partial` of one."""

import asyncio
import inspect
from functools import partial
from typing import Any

import pytest

import coord_core
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.waiting import until_async


class Greeter:
    def __init__(self) -> None:
        self.greeted: list[Any] = []

    async def __call__(self, *given: Any) -> str:
        await asyncio.sleep(0)
        self.greeted.append(given[-1])
        return f"{given[-1]} world!"


async def listen(client: Any, greet: Any) -> None:
    await client.group("/g").on_join(greet)
    await client.group("/g").join()


async def elect(client: Any, greet: Any) -> None:
    await client.election("/e").on_election(greet)


async def read(client: Any, greet: Any) -> None:
    await client.topic("/t").on_message(greet)
    await client.topic("/t").publish(b"hello")


async def serve(client: Any, greet: Any) -> None:
    await client.bus("/b").consumer("greet", greet)
    assert await client.bus("/b").producer("greet").send("hello") == "hello world!"


async def work(client: Any, greet: Any) -> None:
    group = client.group("/w")
    group.callback("greet")(greet)
    assert await group.member(await group.join()).execute("greet", "hello") == "hello world!"


@ASYNC_ONLY
@pytest.mark.parametrize("use", [listen, elect, read, serve, work])
@pytest.mark.parametrize("wrap", [lambda greet: greet, lambda greet: partial(greet, "first")], ids=["object", "partial"])
async def test_object_with_a_coroutine_method_is_awaited(use: Any, wrap: Any, shell: Shell, node: list[str]) -> None:
    greeter = Greeter()
    await use(shell.connect(node), wrap(greeter))
    await until_async(lambda: len(greeter.greeted) == 1)


@pytest.mark.parametrize("kind", [coord_core.AsyncDistributedLock, coord_core.AsyncDistributedSemaphore])
def test_methods_of_locks_are_coroutine_functions(kind: type) -> None:
    """Frameworks check this before a call."""
    for name in ("acquire", "try_acquire", "release", "check"):
        method = getattr(kind, name)
        assert inspect.isfunction(method)
        assert inspect.iscoroutinefunction(method)
        assert inspect.iscoroutinefunction(method.__get__(object()))
        assert next(iter(inspect.signature(method).parameters)) == "self"
