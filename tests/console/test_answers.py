"""`Answers` caches a limited number of responses, and shows an old one only while there is no new one."""

import asyncio
from types import SimpleNamespace

import pytest

from coord_core.console import answers
from coord_core.errors import NotFound, Unavailable


async def test_pending_request_that_is_evicted_raises_unavailable(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "ENTRIES_MAX", 1)
    kept = answers.Answers()
    first = asyncio.create_task(kept.get("first", asyncio.Event().wait))
    await asyncio.sleep(0)
    await kept.get("second", lambda: asyncio.sleep(0))
    with pytest.raises(Unavailable):
        await first


async def fail() -> str:
    raise Unavailable("an outage")


async def test_error_of_an_earlier_outage_does_not_shorten_the_wait():
    kept = answers.Answers()
    await kept.get("holder", lambda: asyncio.sleep(0, "former"))
    value, outdated = await kept.get("holder", fail, fresh_s=0)
    assert (value, outdated.reason) == ("former", "an outage")
    assert await kept.get("holder", lambda: asyncio.sleep(0.01, "present"), fresh_s=0) == ("present", None)


async def test_request_from_an_outage_that_fails_after_its_end_is_repeated():
    kept, timed_out = answers.Answers(), asyncio.Event()

    async def fail_later() -> str:
        await timed_out.wait()
        return await fail()

    await kept.get("holder", lambda: asyncio.sleep(0, "former"))
    await kept.get("holder", fail_later, fresh_s=0, stale_s=0)
    timed_out.set()
    assert await kept.get("holder", lambda: asyncio.sleep(0, "present"), fresh_s=0) == ("present", None)


async def test_outage_does_not_bring_back_what_is_known_to_be_gone():
    async def find_nothing() -> str:
        raise NotFound("it has ended")

    kept = answers.Answers()
    await kept.get("session", lambda: asyncio.sleep(0, "alive"))
    for ask, error in ((find_nothing, NotFound), (fail, Unavailable)):
        with pytest.raises(error):
            await kept.get("session", ask, fresh_s=0)


async def test_cheap_response_is_not_reused_for_as_long_as_an_expensive_one_may_be(monkeypatch: pytest.MonkeyPatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(answers, "time", clock)
    kept = answers.Answers()
    await kept.get("search", lambda: asyncio.sleep(0, "former"), fresh_s=10)
    clock.monotonic = lambda: 2.0
    assert await kept.get("search", lambda: asyncio.sleep(0, "present"), fresh_s=10) == ("present", None)
