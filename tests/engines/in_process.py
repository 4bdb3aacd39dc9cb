"""Nodes on real databases, in the test's process, with short intervals."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from coord_core.config import ServerConfig
from coord_core.server.server import Server
from coord_core.server.standby import engine_node, takeover
from coord_core.storage.engine import problems


def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let nodes poll and check often, and never take over because of a stall."""
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.1)
    monkeypatch.setattr(engine_node, "CHECK_EVERY_S", 0.2)
    monkeypatch.setattr(problems, "_REFUSAL_S", 1.0)
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(takeover, "SILENCE_S_MAX", 1_000.0)


@asynccontextmanager
async def node(name: str, engine: str) -> AsyncIterator[Server]:
    server = await Server(ServerConfig(name=name, engine=engine, listen="127.0.0.1:0")).start()
    try:
        yield server
    finally:
        await server.stop()
