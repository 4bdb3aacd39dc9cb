"""`coord topic`: publishes and reads messages, and shows consumer groups."""

import sys
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import client_of, run
from coord_core.cli.durations import DURATION
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import limit_option, write_rows
from coord_core.cli.names import TOPIC, TOPIC_POSITION, TOPIC_POSITION_HELP, ResourceName
from coord_core.cli.output import write_json, write_plain
from coord_core.cli.settings import Settings, name_options, output_option, pass_settings
from coord_core.cli.subscribe import subscribe
from coord_core.errors import NotHolder, PermissionDenied
from coord_core.text import command_line, escaped_bytes

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.topic import AsyncDistributedTopic
    from coord_core.client.resources.topic_data import From, TopicMessage, TopicStatus

_SIZES = {"": 1, "b": 1, "k": 1024, "kib": 1024, "m": 1024**2, "mib": 1024**2, "g": 1024**3, "gib": 1024**3, "t": 1024**4}

#: The number of messages that `read` keeps in memory.
PAGE_MESSAGES = 200


class Size(click.ParamType[int]):
    """A size as an option, such as 4096, 500M or 10GiB; its value is in bytes."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value).strip().lower()
        digits = text.rstrip("abcdefghijklmnopqrstuvwxyz ")
        unit = text[len(digits) :].strip()
        if not digits.isdecimal() or unit not in _SIZES:
            self.fail(f"{value!r} is not a size; write, for example, 4096, 500M or 10GiB", param, ctx)
        return int(digits) * _SIZES[unit]


@click.group(
    epilog="""\b
Examples:
  coord topic publish /orders 'new order' --key 4711
  coord topic read /orders --from 1h
  coord topic subscribe /orders --group billing -- ./bill
  coord topic lag /orders
  coord topic seek /orders billing earliest"""
)
def topic() -> None:
    """Publish and read messages of topics, and show consumer groups."""


topic.add_command(subscribe)

# --- topics ----------------------------------------------------------------------------------------------------------------------


@topic.command(epilog="Example:  coord topic create /orders --max-bytes 10GiB --max-age 30d")
@click.argument("name", type=TOPIC)
@click.option("--max-bytes", type=Size(), help="Delete the oldest messages when the topic is larger than this.  [default: 1GiB]")
@click.option("--max-records", type=click.IntRange(0), help="Keep at most this many messages.  0: no limit.  [default: no limit]")
@click.option(
    "--max-age",
    type=DURATION,
    help="Delete messages that are older than this, read or not.  0: no limit.  [default: 7d, and until every group has read them]",
)
@click.option("--update", is_flag=True, help="If the topic exists, change the limits that are given, and leave the others.")
@pass_settings
def create(settings: Settings, /, name: str, update: bool, **options: float | None) -> None:
    """Create the topic NAME, or change its limits.

    You do not have to create a topic: the first message does it, with the default limits.  Messages over a limit are deleted in
    parts of about a 64th of the limit, the oldest first.  Old parts keep their size when you lower the limit, so much less
    than the new limit may be left.
    """
    limits: dict[str, Any] = {option: value for option, value in options.items() if value is not None}
    for option in ("max_records", "max_age"):
        if limits.get(option) == 0:
            limits[option] = None
    client = client_of(settings)
    handle = client.topic(name)

    async def work() -> None:
        if await handle.create(**limits):
            settings.note(f"created {handle.path}")
        elif not update:
            raise CommandFailed(Exit.CONFLICT, f"{handle.path} already exists; to change its limits, use --update")
        elif limits:
            before = _limits_of(await handle.info())
            await handle.configure(**limits)
            if _limits_of(await handle.info()) == before:
                settings.note(f"{handle.path} has these limits already, so nothing was changed")
            else:
                settings.note(f"changed the limits of {handle.path}")
        else:
            settings.note(f"{handle.path} already exists, and keeps its limits")

    run(client, work())


def _limits_of(info: TopicStatus | None) -> object:
    return None if info is None else (info.retention, info.keeps_unread)


@topic.command(epilog="Example:  coord topic delete /orders")
@click.argument("name", type=TOPIC)
@pass_settings
def delete(settings: Settings, name: str) -> None:
    """Delete the topic NAME with its messages and consumer groups.

    If there is no such topic, the command says so on standard error, and its exit code is still 0.
    """
    client = client_of(settings)
    handle = client.topic(name)

    async def work() -> None:
        # The result of a deletion does not say whether the topic existed.
        is_missing = False
        with suppress(PermissionDenied):  # let the deletion fail instead, because its error names the right role
            is_missing = await handle.info() is None
        await handle.delete()
        if is_missing:
            where = f" in the namespace {client.namespace}" if client.namespace else ""
            settings.note(f"coord: there is no topic {name}{where}, so nothing was deleted; `coord topic ls` lists all topics")

    run(client, work())


@topic.command(epilog="Example:  coord topic ls /orders/ -o json")
@click.argument("prefix", type=TOPIC, default="/")
@limit_option
@output_option
@pass_settings
def ls(settings: Settings, prefix: str, limit: int | None) -> None:
    """List the topics whose names begin with PREFIX."""
    client = client_of(settings)
    found = run(client, client.topics(prefix, limit))
    if found.more:
        settings.note("there are more: use a greater --limit or a longer PREFIX")
    write_rows(
        settings,
        "topics",
        [
            {
                "name": each.path,
                "messages": each.end - each.earliest,
                "earliest": each.earliest,
                "end": each.end,
                "bytes": each.bytes,
                "groups": each.groups,
            }
            for each in found
        ],
        {column: itemgetter(column) for column in ("name", "messages", "earliest", "end", "bytes", "groups")},
    )


@topic.command(epilog="Example:  coord topic describe /orders")
@click.argument("name", type=TOPIC)
@output_option
@pass_settings
def describe(settings: Settings, name: str) -> None:
    """Show the size, the limits and the consumer groups of the topic NAME."""
    info = _fetch_topic_status(settings, name)
    kept = info.retention
    document = {
        "name": info.path,
        "number": info.number,
        "messages": info.end - info.earliest,
        "earliest": info.earliest,
        "end": info.end,
        "bytes": info.bytes,
        "max_bytes": kept.bytes,
        "max_records": kept.records,
        "max_age_s": None if kept.age_ms is None else kept.age_ms / 1000,
        "keeps_unread": info.keeps_unread,
    }
    if settings.output in ("json", "jsonl"):
        write_json({**document, "groups": _group_rows(info)})
        return
    write_plain(document.items())
    for group in _group_rows(info):
        facts = (f"{name} {group[name]}" for name in ("committed", "lag", "missed", "next"))
        write_plain([(f"group {group['name']}", *facts)])


@topic.command(epilog="Example:  coord topic lag /orders")
@click.argument("name", type=TOPIC)
@output_option
@pass_settings
def lag(settings: Settings, name: str) -> None:
    """Show how far each consumer group of the topic NAME has read.

    LAG is the number of stored messages that the group has not processed yet, and NEXT is the first of them.  MISSED is the number
    of messages that were deleted, because of the limits of the topic, before the group had processed them.
    """
    columns = ["name", "committed", "lag", "consumer", "missed"]
    if settings.output == "table":  # scripts rely on the columns of `plain`
        columns.append("next")
    write_rows(
        settings, "groups", _group_rows(_fetch_topic_status(settings, name)), {column: itemgetter(column) for column in columns}
    )


@topic.command(epilog="Example:  coord topic seek /orders billing 2h")
@click.argument("name", type=TOPIC)
@click.argument("group")
@click.argument("to", type=TOPIC_POSITION)
@name_options
@pass_settings
def seek(settings: Settings, name: str, group: str, to: From) -> None:
    """Set the position of the consumer group GROUP in the topic NAME.

    TO is an offset, `earliest`, `latest`, a time (2026-01-31T12:00) or an age (2h).  The group continues there.  A time or an
    age starts up to a second early.  If there is no such group, the command creates it; `coord topic forget` removes it.

    Exit code 6: the group has a consumer; stop it first.
    """
    client = client_of(settings)
    try:
        offset = run(client, client.topic(name).seek(group, to))
    except NotHolder as error:
        raise CommandFailed(Exit.CONFLICT, f"{error}; stop this consumer first") from None
    settings.note(f"{group} continues at offset {offset}")


@topic.command(epilog="Example:  coord topic forget /orders billing")
@click.argument("name", type=TOPIC)
@click.argument("group")
@pass_settings
def forget(settings: Settings, name: str, group: str) -> None:
    """Remove the consumer group GROUP from the topic NAME.

    Use it for a group that nobody reads any more, or that has a mistyped name.  The messages stay.  If a consumer uses the name
    again, it starts a new group.

    Exit code 5: there is no such topic or group.  Exit code 6: the group has a consumer; stop it first.
    """
    client = client_of(settings)
    handle = client.topic(name)

    async def work() -> None:
        # The result of the removal does not say whether the group existed.
        info = None
        with suppress(PermissionDenied):  # let the removal fail instead, because its error names the right role
            info = await handle.info()
        await handle.forget_group(group)
        if info is None:
            raise CommandFailed(Exit.NOT_FOUND, f"there is no topic {name}; `coord topic ls` lists all topics")
        if group not in (each.name for each in info.groups):
            advice = f"`{command_line('coord topic lag', name)}` lists its groups"
            raise CommandFailed(Exit.NOT_FOUND, f"the topic {name} has no group {group}; {advice}")

    try:
        run(client, work())
    except NotHolder as error:
        raise CommandFailed(Exit.CONFLICT, f"{error}; stop this consumer first") from None
    settings.note(f"removed the group {group} from {name}")


# --- messages --------------------------------------------------------------------------------------------------------------------


@topic.command(epilog="Example:  git log -1 | coord topic publish /deploys - --header by=ci")
@click.argument("name", type=TOPIC)
@click.argument("messages", nargs=-1, required=True)
@click.option("--key", help="Key of the messages.")
@click.option(
    "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Header of the messages.  Repeat it for each header."
)
@click.option("--once", type=ResourceName(), metavar="PATH", help="Publish only if no message was published with this path before.")
@output_option
@pass_settings
def publish(
    settings: Settings, name: str, messages: tuple[str, ...], key: str | None, headers: tuple[str, ...], once: str | None
) -> None:
    """Publish one or more MESSAGES to the topic NAME, and print their offsets.

    `-` reads a message from standard input.  The command returns when the messages are on disk on a majority of the nodes.
    """
    if once is not None and len(messages) > 1:
        raise click.UsageError("--once allows only one message")
    found = {header.partition("=")[0]: header.partition("=")[2].encode(errors="surrogateescape") for header in headers}
    key_bytes = None if key is None else key.encode(errors="surrogateescape")
    client = client_of(settings)
    handle = client.topic(name)

    async def work() -> list[tuple[int, int]]:
        places = []
        for message in messages:
            payload = sys.stdin.buffer.read() if message == "-" else message.encode(errors="surrogateescape")
            published = await handle.publish(payload, found, key_bytes, once=once)
            places.append((published.offset, int(published.revision)))
        return places

    for offset, revision in run(client, work()):
        if settings.output in ("json", "jsonl"):
            write_json({"offset": offset, "revision": revision})
        else:
            write_plain([(offset,)])


@topic.command(epilog="Example:  coord topic read /orders --from earliest --follow -o jsonl")
@click.argument("name", type=TOPIC)
@click.option(
    "--from",
    "from_",
    type=TOPIC_POSITION,
    default="earliest",
    show_default=True,
    help=TOPIC_POSITION_HELP,
)
@limit_option
@click.option("--follow", is_flag=True, help="Wait for new messages, until Ctrl-C.")
@click.option("--group", help="Read as the consumer of this group, and commit the printed messages.  Needs --follow.")
@output_option
@name_options
@pass_settings
def read(settings: Settings, name: str, from_: From, limit: int | None, follow: bool, group: str | None) -> None:
    """Print the messages of the topic NAME.

    Each line has the offset, the time, the key and the message.  With `-o plain`, it has only the message, unchanged.
    A line has escapes for the bytes that are not visible text.  In JSON, bytes that are not UTF-8 are in `key_base64`,
    `headers_base64` and `payload_base64`.
    """
    if group is not None and not follow:
        raise click.UsageError("--group needs --follow")
    client = client_of(settings)
    run(client, _read_messages(settings, client, name, from_, limit, follow=follow, group=group))


async def _read_messages(
    settings: Settings,
    client: AsyncClient,
    path: str,
    from_: From,
    limit: int | None,
    *,
    follow: bool,
    group: str | None,
) -> None:
    handle = client.topic(path, label="coord topic read")
    if not follow:
        await _print_stored_messages(settings, handle, from_, limit)
        return
    subscription = handle.subscribe(from_, group=group)
    shown = 0
    try:
        async for message in subscription:
            _print_messages(settings, [message])
            shown += 1
            if shown == limit:
                subscription.worked_off()
                return
    finally:
        await subscription.aclose()


async def _print_stored_messages(settings: Settings, handle: AsyncDistributedTopic, from_: From, limit: int | None) -> None:
    """Print the messages that the topic has now.  Later ones are left out, so that the command ends."""
    info = await handle.info()
    if info is None:
        raise CommandFailed(Exit.NOT_FOUND, f"there is no topic {handle.path}; `coord topic ls` lists all topics")
    left = limit or sys.maxsize
    while left:
        page = await handle.read(from_, min(left, PAGE_MESSAGES))
        if not page or page[0].topic_number != info.number:
            await _check_end_of_read(settings, handle, info, from_)
            return
        _note_deleted(settings, from_, page[0].offset)
        _print_messages(settings, [message for message in page if message.offset < info.end])
        from_, left = page[-1].offset + 1, left - len(page)
        if page[-1].offset + 1 >= info.end:
            return
    settings.note(f"there are more; to continue: {command_line('coord topic read', handle.path)} --from {from_}")


async def _check_end_of_read(settings: Settings, handle: AsyncDistributedTopic, before: TopicStatus, from_: From) -> None:
    """A read has found no message of the topic.  Say so if that is because they were deleted."""
    info = await handle.info()
    if info is None or info.number != before.number:
        raise CommandFailed(Exit.NOT_FOUND, f"the topic {handle.path} was deleted while it was read, so messages are missing")
    _note_deleted(settings, from_, info.earliest)


def _note_deleted(settings: Settings, from_: From, first: int) -> None:
    if isinstance(from_, int) and from_ < first:
        settings.note(f"the messages {from_} to {first - 1} are missing, because the topic's limits have deleted them")


def _print_messages(settings: Settings, messages: list[TopicMessage]) -> None:
    for message in messages:
        if settings.output in ("json", "jsonl"):
            write_json(_message_as_json(message))
        elif settings.output == "plain":
            sys.stdout.buffer.write(message.payload + b"\n")
            sys.stdout.buffer.flush()
        else:
            at = message.published_at.astimezone().isoformat(timespec="seconds")
            write_plain([(message.offset, at, _key_as_text(message.key), escaped_bytes(message.payload))])


def _key_as_text(key: bytes | None) -> str:
    if key is None:
        return "-"
    return r"\x2d" if key == b"-" else escaped_bytes(key)


def _message_as_json(message: TopicMessage) -> dict[str, Any]:
    return {
        "offset": message.offset,
        "revision": int(message.revision),
        "published_at": message.published_at.isoformat(timespec="milliseconds"),
        "key": None,
        **({} if message.key is None else _bytes_as_json("key", message.key)),
        **_headers_as_json(message.headers),
        **_bytes_as_json("payload", message.payload),
    }


def _bytes_as_json(field: str, data: bytes) -> dict[str, str]:
    """Return the field with text, or another one with base64 if the bytes are not text."""
    try:
        return {field: data.decode()}
    except UnicodeDecodeError:
        return {f"{field}_base64": b64encode(data).decode()}


def _headers_as_json(headers: Mapping[str, bytes]) -> dict[str, dict[str, str]]:
    fields: dict[str, dict[str, str]] = {"headers": {}}
    for name, value in headers.items():
        for field, text in _bytes_as_json("headers", value).items():
            fields.setdefault(field, {})[name] = text
    return fields


# --- requests to the cluster ------------------------------------------------------------------------------------------------------


def _fetch_topic_status(settings: Settings, name: str) -> TopicStatus:
    client = client_of(settings)
    info = run(client, client.topic(name).info())
    if info is None:
        raise CommandFailed(Exit.NOT_FOUND, f"there is no topic {name}; `coord topic ls` lists all topics")
    return info


def _group_rows(info: TopicStatus) -> list[dict[str, Any]]:
    return [
        {
            "name": group.name,
            "committed": group.committed,
            "lag": group.lag,
            "consumer": None if group.owner is None else f"{group.owner.label or 'pid'} {group.owner.pid} on {group.owner.host}",
            "missed": group.missed,
            "next": info.end - group.lag if group.lag else None,
        }
        for group in info.groups
    ]
