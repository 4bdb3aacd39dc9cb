"""Endpoints for topics: publishing messages, reading them, and the positions of consumer groups."""

import asyncio
import hashlib
from http import HTTPStatus
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from coord_core.client.for_plugins import AsyncDistributedTopic, TopicMessage, check_start, fetch_records, messages
from coord_core.console.api.contents import Content, text_or_base64
from coord_core.console.api.endpoints import Body, Call, Endpoint, Options, Resource
from coord_core.console.api.holding import Wait
from coord_core.console.api.leases import clock, digest_path
from coord_core.errors import NotFound, NotHolder
from coord_core.protocol.topics import EARLIEST, LATEST, PAYLOAD_BYTES_MAX

#: For how long the cluster remembers the `Idempotency-Key` of a message.
IDEMPOTENCY_TTL_S = 3600

OFFSET_MAX = 2**53 - 1

#: Seconds between two polls while a request waits for a message.
_POLL_INTERVAL_S = 0.25

Group = Annotated[str, Meta(min_length=1, description="The name of a consumer group.")]


class PublishOptions(Options, frozen=True):
    key: Annotated[str, Meta(description="What the message is about, such as an order's number.")] | None = None
    fence: (
        Annotated[
            str,
            Meta(
                pattern="^/?[^/]+(/[^/]+)*:[1-9][0-9]{0,15}$",
                description="Publish only while this lock is held under this fencing token, such as `/jobs/nightly:31`.",
            ),
        ]
        | None
    ) = None


class ReadOptions(Options, frozen=True):
    offset: Annotated[int, Meta(ge=0, le=OFFSET_MAX, description="Start here.  Default: with the oldest message.")] | None = None
    latest: Annotated[bool, Meta(description="Start after the newest message.")] = False
    group: Annotated[Group | None, Meta(description="Start where this consumer group has stopped.")] = None
    limit: Annotated[int, Meta(ge=1, le=1000, description="Return at most so many messages.")] = 100
    wait: Wait = 0.0


class GroupOptions(Options, frozen=True):
    group: Group


class CommitOptions(GroupOptions, frozen=True, kw_only=True):
    offset: Annotated[int, Meta(ge=0, le=OFFSET_MAX, description="The `next` of the messages that the group has processed.")]
    seek: Annotated[bool, Meta(description="Go there also if the group has read further.")] = False


class Published(msgspec.Struct, frozen=True):
    offset: Annotated[int, Meta(ge=0, description="The place in the topic.")]


class Message(Content, frozen=True, kw_only=True):
    offset: Annotated[int, Meta(ge=0, description="The place in the topic.")]
    key: Annotated[str | None, Meta(description="What the message is about.  null: it has no key, or one that is not UTF-8.")]
    key_base64: Annotated[str | None, Meta(description="The key, if it is not UTF-8.")]
    headers: Annotated[dict[str, str], Meta(description="What the publisher has added, if the value is UTF-8.")]
    headers_base64: Annotated[dict[str, str], Meta(description="The other headers.")]
    published_at: Annotated[str, Meta(description="For people: calculated from the clock of this machine.")]


class Messages(msgspec.Struct, frozen=True):
    messages: list[Message]
    next: Annotated[int, Meta(ge=0, description="Where to continue, as `offset` of the next request.")]
    end: Annotated[int, Meta(ge=0, description="The offset of the next message that is published.")]
    more: Annotated[bool, Meta(description="Whether the topic has further messages now.")]


class Position(msgspec.Struct, frozen=True):
    offset: Annotated[int | None, Meta(description="Of the next message for the group.  null: it has read nothing.")]
    lag: Annotated[int, Meta(ge=0, description="Stored messages that it has not processed.")]
    missed: Annotated[int, Meta(ge=0, description="Messages that were deleted before it had processed them.")]


class Committed(msgspec.Struct, frozen=True):
    offset: Annotated[int, Meta(ge=0, description="Of the next message for the group.")]


def _topic_handle(call: Call[Any]) -> AsyncDistributedTopic:
    return call.client.topic(call.name)


async def publish(call: Call[PublishOptions]) -> Published:
    options, once = call.options, None
    if call.key:
        message = msgspec.msgpack.encode((call.key, options.key, call.body))
        once = digest_path(call.path, hashlib.blake2b(message, digest_size=16).digest())
        # `digest_path` truncates a long topic name, which can leave a double slash.
        once = once.removeprefix(call.client.namespace).replace("//", "/")
    lock, _, token = (options.fence or "").rpartition(":")
    fence = (f"/{lock.removeprefix('/')}", int(token)) if lock else None
    published = await _topic_handle(call).publish(
        call.body, key=options.key, once=once, once_ttl=IDEMPOTENCY_TTL_S if once else None, fence=fence
    )
    return Published(published.offset)


async def read(call: Call[ReadOptions]) -> Messages:
    options, topic, until_s = call.options, _topic_handle(call), clock() + call.options.wait
    start = LATEST if options.latest else EARLIEST if options.offset is None else options.offset
    committed = None if options.group is None else await _position_of_free_group(topic, options.group)
    if committed is not None:
        start = committed
    async with call.hang_up(options.wait) as hang_up:
        while True:
            fetched = await fetch_records(topic, start, options.limit)
            if fetched.topic:
                check_start(start, fetched.end, call.name, "offset")
            if fetched.records or clock() >= until_s or hang_up.done():
                break
            if fetched.topic:
                start = fetched.next
            elif start == LATEST:
                # The topic does not exist yet. If it is created now, all its messages are newer than this request, so read it from
                # the start.
                start = EARLIEST
            await asyncio.wait({hang_up}, timeout=min(_POLL_INTERVAL_S, max(0, until_s - clock())))
    if not fetched.topic:
        raise _no_topic_error(call.name)
    if options.latest and options.group is not None and committed is None:
        # Otherwise the group's next request would start at a later end.
        await topic.commit(options.group, fetched.next - len(fetched.records))
    return Messages([*map(_message_response, messages(fetched))], fetched.next, fetched.end, fetched.next < fetched.end)


async def _position_of_free_group(topic: AsyncDistributedTopic, name: str) -> int | None:
    """Return the group's position; None if it is new.  Raises `NotHolder` if it has a consumer."""
    status = await topic.info()
    groups = () if status is None else status.groups
    group = next((group for group in groups if group.name == name), None)
    if group is None:
        return None
    if group.owner is not None:
        raise NotHolder(f"the group {name} has a consumer, which gets its messages.  Stop it, or read with `offset`", group=name)
    return group.committed


async def position(call: Call[GroupOptions]) -> Position:
    status = await _topic_handle(call).info()
    if status is None:
        raise _no_topic_error(call.name)
    group = next((group for group in status.groups if group.name == call.options.group), None)
    if group is None:
        return Position(None, status.end - status.earliest, 0)
    offset = None if group.committed is None else max(group.committed, status.earliest)
    return Position(offset, group.lag, group.missed)


async def commit(call: Call[CommitOptions]) -> Committed:
    options, topic = call.options, _topic_handle(call)
    move = topic.seek if options.seek else topic.commit
    return Committed(await move(options.group, options.offset))


def _no_topic_error(name: str) -> NotFound:
    return NotFound(f"there is no topic {name}.  The first message makes one")


def _message_response(message: TopicMessage) -> Message:
    text, base64 = text_or_base64(message.payload)
    key, key_base64 = (None, None) if message.key is None else text_or_base64(message.key)
    headers = {name: text_or_base64(value) for name, value in message.headers.items()}
    return Message(
        offset=message.offset,
        key=key,
        key_base64=key_base64,
        headers={name: value for name, (value, _) in headers.items() if value is not None},
        headers_base64={name: value for name, (_, value) in headers.items() if value is not None},
        published_at=message.published_at.isoformat(timespec="milliseconds"),
        text=text,
        base64=base64,
    )


RESOURCES = {
    "/topics/{path}": Resource(
        Endpoint(
            "publish",
            "POST",
            "Publish a message",
            publish,
            PublishOptions,
            Published,
            Body("The message: any bytes.", PAYLOAD_BYTES_MAX),
            problems=(HTTPStatus.PRECONDITION_FAILED,),
            takes_key=True,
            description="The first message makes the topic.  412: the lock is not held under this token any more.  Stop.",
        ),
        Endpoint(
            "readMessages",
            "GET",
            "Read messages, or wait for one",
            read,
            ReadOptions,
            Messages,
            problems=(HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS),
            description="With `group`, messages come again until the group's position is changed.  409: it has a consumer.",
        ),
    ),
    "/positions/{path}": Resource(
        Endpoint(
            "showPosition",
            "GET",
            "Say how far a consumer group has read a topic",
            position,
            GroupOptions,
            Position,
            problems=(HTTPStatus.NOT_FOUND,),
        ),
        Endpoint(
            "setPosition",
            "PUT",
            "Record how far a consumer group has read a topic",
            commit,
            CommitOptions,
            Committed,
            problems=(HTTPStatus.NOT_FOUND,),
            description="Can be repeated.  409: another program has claimed the group.",
        ),
    ),
}
