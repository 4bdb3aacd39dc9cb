"""The pages about topics: the position of each consumer group, and a preview of the messages."""

import asyncio
from datetime import datetime
from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient, TopicMessage
from coord_core.console.pages.sessions import number
from coord_core.console.plugins import Plugins
from coord_core.console.search import ROWS
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import NotFound
from coord_core.text import escaped_bytes

#: Messages per page, and the maximum number of characters shown of each.
MESSAGES, SHOWN_MAX = 20, 2_000


@page
async def topics(visit: Visit) -> Page:
    prefix = visit.given("prefix").strip()

    async def ask(client: AsyncClient) -> Any:
        found = await client.topics("/" + prefix.removeprefix("/"), ROWS)
        paths = [each.path for each in found if each.groups]
        states = await asyncio.gather(*(client.topic(path).info() for path in paths))
        return found, dict(zip(paths, states, strict=True))

    found, states = await visit.ask(("topics", prefix), ask)
    lags = {path: max((group.lag for group in state.groups), default=0) for path, state in states.items() if state is not None}
    return Page("topics", {"rows": found, "lags": lags, "is_cut": found.more, "prefix": prefix})


@page
async def topic(visit: Visit) -> Page:
    name = visit.given("name")
    start = number(visit.given("from"), "from") if visit.given("from") else None

    async def ask(client: AsyncClient) -> Any:
        handle = client.topic(name)
        state = await handle.info()
        if state is None:
            return None, ()
        first = max(state.earliest, state.end - MESSAGES) if start is None else start
        return state, await handle.read(first, MESSAGES)

    state, messages = await visit.ask(("topic", name, start), ask)
    if state is None:
        raise NotFound(f"There is no topic {name}: the first published message makes it")
    facts = {
        "name": name,
        "state": state,
        "messages": [format_message(each, visit.plugins) for each in reversed(messages)],
        "older": max(state.earliest, messages[0].offset - MESSAGES) if messages and messages[0].offset > state.earliest else None,
        "newer": messages[-1].offset + 1 if messages and messages[-1].offset + 1 < state.end else None,
        "start": start,
        "command": visit.command(
            "coord topic read", name, options={"--from": messages[0].offset if messages else "earliest", "--follow": True}
        ),
    }
    return Page("topic", facts)


def format_message(message: TopicMessage, plugins: Plugins) -> dict[str, Any]:
    """Return a message's fields for display.  Bytes that are not UTF-8 are shown with Python's escapes."""
    payload, published_at = plugins.preview(message.payload), message.published_at
    assert isinstance(published_at, datetime)
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        text = repr(payload)[2:-1]
    return {
        "offset": message.offset,
        "when": published_at,
        "key": "" if message.key is None else escaped_bytes(message.key),
        "headers": {name: escaped_bytes(value) for name, value in message.headers.items()},
        "lines": text[:SHOWN_MAX].splitlines(),
        "left_out": max(0, len(text) - SHOWN_MAX),
        "bytes": len(message.payload),
    }


routes = [Route("/topics", topics), Route("/topics/show", topic)]
