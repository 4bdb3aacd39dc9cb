"""A change with an idempotency key has a session that keeps its result.  The end of that session is not counted as an expiry."""

import asyncio

from coord_core.console.api import storing
from tests.support.servers import TIMEOUT_S, Nodes
from tests.support.waiting import until_async


async def test_session_of_an_idempotency_key_is_counted_as_closed_not_expired(nodes: Nodes, open_console, monkeypatch):
    monkeypatch.setattr(storing, "IDEMPOTENCY_TTL_S", 1)
    await nodes.cluster("n1")
    browser = open_console()
    ended = nodes.running["n1"]._stats.sessions_ended

    async def post(path: str) -> None:
        """Retry, because a stall can end the short session before the response."""
        async with asyncio.timeout(TIMEOUT_S):
            while (await browser.post(f"/api/v1{path}", {}, idempotency_key="a-random-key")).status != 200:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    await post("/counters/visits?add=1")
    await until_async(ended.total, "the end of the session")
    assert [*ended] == ["closed"]
    await post("/locks/jobs/forgotten?ttl=1")
    await until_async(lambda: ended["expired"], "the expiry of the lease")
