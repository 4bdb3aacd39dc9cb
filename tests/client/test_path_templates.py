"""A decorator's path with `{argument}` uses the argument, or is refused."""

import asyncio
import datetime
import enum
import random
import uuid
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import unquote

import pytest

import coord_core
from coord_core import InvalidRequest, TimedOut
from coord_core.client.path_templates import PathTemplate
from tests.client.shells import AsyncShell
from tests.support.fake_cluster import TIMEOUT_S

DECORATORS = {
    "lock": lambda client, path: client.lock(path).guards,
    "semaphore": lambda client, path: client.semaphore(path, 1).guards,
    "writer": lambda client, path: client.read_write_lock(path).write().guards,
    "if_free": lambda client, path: client.lock(path).if_free(),
    "once_per": lambda client, path: client.lock(path).once_per(3600),
}


def path_of(path, *args, **kwargs):
    return PathTemplate.of(path, lambda first, second="default", **more: None).path_of(args, kwargs)


@pytest.mark.parametrize(
    ("path", "value", "filled"),
    [
        ("/a/{first}/{second}", 7, "/a/7/default"),
        ("/{first}", "https://h/a?b={c}", "/https%3A%2F%2Fh%2Fa%3Fb%3D%7Bc%7D"),
        ("/{first}", Path("/in/\udcff é.csv"), "/%2Fin%2F%FF%20%C3%A9.csv"),
        ("/{first.id}-{first.tags[kind]}", SimpleNamespace(id=uuid.UUID(int=1), tags={"kind": None}), f"/{uuid.UUID(int=1)}-None"),
        ("/{first:%Y/%m}", datetime.date(2026, 1, 2), "/2026%2F01"),
        ("/{first}", enum.Enum("Region", {"EU": "eu"}, type=str).EU, "/eu"),
        ("/{first:.2f}", Decimal("1.0"), "/1.00"),
        ("/{first}", datetime.datetime.fromisoformat("2026-01-02T03:00+01:00"), "/2026-01-02%2002%3A00%3A00%2B00%3A00"),
        ('/{"a": 1}/{first}', 1, '/{"a": 1}/1'),
    ],
)
def test_fields_are_filled_in(path, value, filled):
    assert path_of(path, value) == path_of(path, first=value) == filled


def test_different_texts_get_different_parts():
    rng = random.Random(1)
    for _ in range(500):
        text = "".join(rng.choices("/%2F{}.é \n\0a", k=rng.randint(1, 8)))
        _, _, part = path_of("/a/{first}", text).split("/")
        assert unquote(part) == text


@pytest.mark.parametrize("value", [object(), {1, 2}, [1], b"bytes", 1.0, Decimal("1.00")])
def test_value_whose_text_may_differ_between_processes_is_refused(value):
    with pytest.raises(InvalidRequest, match="may differ between processes"):
        path_of("/{first}", value)


def test_missing_attribute_is_refused():
    with pytest.raises(InvalidRequest, match="cannot be filled in"):
        path_of("/{first.id}", 1)


@pytest.mark.parametrize("field", ["{other}", "{}", "{0}", "{day!r}", "{other.id}", "{day", "day}", "{ day }", "{{ day }}"])
@pytest.mark.parametrize("kind", DECORATORS)
def test_field_that_is_no_parameter_is_refused_at_once(kind, field):
    async def report(day): ...

    for connect, function in ((coord_core.connect, lambda day: None), (coord_core.connect_async, report)):
        with pytest.raises(InvalidRequest, match=r"is no field of this function, which has \{day\}"):
            DECORATORS[kind](connect("coord://localhost"), f"/a/{field}")(function)


@pytest.mark.parametrize("kind", DECORATORS)
async def test_each_value_has_its_own_lock(node, shell, kind):
    client = shell.connect(node)

    def blocking(day):
        return [row.path for row in client.list_locks().rows]

    async def asynchronous(day):
        return [row.path for row in (await client.list_locks()).rows]

    report = DECORATORS[kind](client, "/reports/{day}")(asynchronous if isinstance(shell, AsyncShell) else blocking)
    assert await shell.go(report, "a/b") == ["/test/reports/a%2Fb"]
    assert await shell.go(report, day=2) == ["/test/reports/2"]
    assert (await shell.go(report, 2) is None) == (kind == "once_per")
    with pytest.raises(InvalidRequest, match="must not end with '/'"):
        await shell.go(report, "")


async def test_calls_with_one_value_share_a_handle(node):
    """So a reentrant handle stays reentrant, and `cancel` reaches the calls."""
    with coord_core.connect(f"coord://{node[0]}") as client:
        lock = client.lock("/{name}", reentrant=True)

        @lock.guards
        def nest(name, depth):
            return depth and 1 + nest(name, depth - 1)

        assert await asyncio.to_thread(nest, "a", 3) == 3
        other = client.lock("/b")
        await asyncio.to_thread(other.acquire)
        waiting = asyncio.ensure_future(asyncio.to_thread(nest, "b", 0))
        async with asyncio.timeout(TIMEOUT_S):
            while not await asyncio.to_thread(other.waiters):
                pass
        await asyncio.to_thread(lock.cancel)
        with pytest.raises(TimedOut, match="ended by cancel"):
            await waiting
        await asyncio.to_thread(client.close)
