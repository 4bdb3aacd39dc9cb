"""The pages about topics: the position of each consumer group, the start of each message, and a whole message."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from http import HTTPStatus
from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient, TopicMessage, fetch_records, list_topics, messages
from coord_core.console.pages.sessions import number
from coord_core.console.payloads import short_digest, start_of
from coord_core.console.search import ROWS
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import NotFound
from coord_core.protocol.topics import LATEST
from coord_core.text import is_binary

#: Messages per page, and the maximum number of bytes that it shows of a text, and of binary data, whose escapes take more room.
MESSAGES, LISTED_TEXT_MAX, LISTED_BINARY_MAX = 20, 2_000, 512

_OFFSET = re.compile(r"[0-9]{1,18}")


@dataclass(frozen=True, slots=True)
class ShownMessage:
    offset: int
    when: datetime
    key: bytes | None
    headers: Mapping[str, bytes]
    #: The part of the message that the page shows, and the size of the whole message.
    payload: bytes
    size: int
    #: Whether a plugin has left out the arguments of a task.
    is_redacted: bool
    #: If the end is cut off: the payload's `short_digest`.
    digest: str = ""


@page
async def topics(visit: Visit) -> Page:
    prefix, after = visit.given("prefix").strip(), visit.given("after")

    async def read(client: AsyncClient) -> dict[str, Any]:
        found, has_more = await list_topics(client, "/" + prefix.removeprefix("/"), after, ROWS)
        states = await asyncio.gather(*(client.topic(each.path).info() for each in found if each.groups))
        lags = {state.path: max((group.lag for group in state.groups), default=0) for state in states if state}
        return {"rows": found, "lags": lags, "next": found[-1].path if has_more else None, "prefix": prefix, "after": after}

    return Page("topics", await visit.ask(("topics", prefix, after), read))


@page
async def topic(visit: Visit) -> Page:
    name = visit.given("name")
    start = number(visit.given("from"), "from") if visit.given("from") else None

    async def ask(client: AsyncClient) -> Any:
        handle = client.topic(name)
        state = await handle.info()
        if state is None:
            return None, ()
        first = max(state.earliest, state.end - MESSAGES) if start is None else min(start, state.end)
        found = await handle.read(first, min(MESSAGES, state.end - first))
        return state, [_shortened(_shown(each, visit.plugins.preview(each.payload))) for each in found]

    state, listed = await visit.ask(("topic", name, start), ask)
    if state is None:
        raise _no_topic_error(name)
    older = newer = None
    if listed and listed[0].offset > state.earliest:
        older = max(state.earliest, listed[0].offset - MESSAGES)
    if listed and listed[-1].offset + 1 < state.end:
        newer = listed[-1].offset + 1
    facts = {
        "name": name,
        "state": state,
        "messages": listed[::-1],
        "older": older,
        "newer": newer,
        "start": start,
        "command": visit.command(
            "coord topic read", name, options={"--from": listed[0].offset if listed else "earliest", "--follow": True}
        ),
    }
    return Page("topic", facts)


@page
async def message(visit: Visit) -> Page:
    """Show one message.  It never changes and can be long, so the page is not refreshed."""
    name, typed = visit.given("name"), visit.given("offset").strip()
    offset = int(typed) if _OFFSET.fullmatch(typed) else None
    fetched = await visit.ask(
        ("message", name, offset), lambda client: fetch_records(client.topic(name), LATEST if offset is None else offset, 1)
    )
    if not fetched.topic:
        raise _no_topic_error(name)
    facts: dict[str, Any] = {"name": name, "offset": offset, "earliest": fetched.earliest, "end": fetched.end}
    found = next((each for each in messages(fetched) if each.offset == offset), None)
    if found is None:
        status = HTTPStatus.BAD_REQUEST if offset is None else HTTPStatus.NOT_FOUND
        return Page("no_message", facts | {"typed": typed}, refresh_s=0, status=status)
    payload = found.payload if visit.given("whole") else visit.plugins.preview(found.payload)
    command = visit.command("coord topic read", name, options={"--from": offset, "--limit": 1, "-o": "json"})
    facts |= {"message": _shown(found, payload), "is_binary": is_binary(payload), "command": command}
    return Page("message", facts, refresh_s=0)


def _shown(found: TopicMessage, payload: bytes) -> ShownMessage:
    is_redacted = payload != found.payload
    headers = {} if is_redacted else found.headers  # a dead letter's have the exception of its handler, which can quote the event
    return ShownMessage(found.offset, found.published_at, found.key, headers, payload, len(found.payload), is_redacted)


def _shortened(shown: ShownMessage) -> ShownMessage:
    bytes_max = LISTED_BINARY_MAX if is_binary(shown.payload) else LISTED_TEXT_MAX
    if len(shown.payload) <= bytes_max:
        return shown
    return replace(shown, payload=start_of(shown.payload, bytes_max), digest=short_digest(shown.payload))


def _no_topic_error(name: str) -> NotFound:
    return NotFound(f"There is no topic {name}: the first published message makes it")


routes = [Route("/topics", topics), Route("/topics/show", topic), Route("/topics/message", message)]
