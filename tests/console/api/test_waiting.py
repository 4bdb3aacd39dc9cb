"""Waiting requests are limited per access token, and end when the program disconnects or the console stops."""

import asyncio
from types import SimpleNamespace

import pytest

from coord_core import AsyncClient
from coord_core.console.api import endpoints
from coord_core.console.api.endpoints import Waiting
from coord_core.console.api.problems import TooManyWaiting
from tests.support.waiting import TIMEOUT_S


@pytest.fixture
def request_():
    """A request whose program is still connected."""
    state = SimpleNamespace(stopping=asyncio.Event())
    messages = asyncio.Queue()
    return SimpleNamespace(app=SimpleNamespace(state=state), receive=messages.get, deliver=messages.put_nowait, state=state)


async def test_number_of_waiting_requests_is_limited(request_, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(endpoints, "WAITING_MAX", 1)
    client, other = AsyncClient("coord://h1"), AsyncClient("coord://h1")
    async with Waiting(request_, client, 5):
        with pytest.raises(TooManyWaiting):
            async with Waiting(request_, client, 5):
                pass
        async with Waiting(request_, other, 5), Waiting(request_, client, 0):
            pass
    async with Waiting(request_, client, 5):
        pass


@pytest.mark.parametrize("by", ["program", "console"])
async def test_wait_ends_when_the_program_disconnects_or_the_console_stops(request_, by: str):
    async with Waiting(request_, AsyncClient("coord://h1"), 5) as hang_up:
        request_.deliver({"type": "http.request"})
        await asyncio.sleep(0)
        assert not hang_up.done()
        if by == "program":
            request_.deliver({"type": "http.disconnect"})
        else:
            request_.state.stopping.set()
        await asyncio.wait_for(hang_up, TIMEOUT_S)
