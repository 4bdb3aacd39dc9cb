"""Arguments that name a resource of the cluster, or a position in a topic."""

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

import click

from coord_core.cli.durations import parse_duration
from coord_core.cli.exits import CommandFailed
from coord_core.cli.settings import Settings
from coord_core.errors import CoordError
from coord_core.text import escaped
from coord_core.typos import in_name

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from coord_core.client.resources.topic_data import From

#: Maximum time for a completion: the user has pressed Tab and waits.
COMPLETE_SECONDS_MAX = 0.4
#: Maximum number of completions.
COMPLETIONS_MAX = 100
#: An age of so many seconds, 31 years, is probably a Unix time.
_AGE_S_MAX = 1e9


class ResourceName(click.ParamType[str]):
    """A path such as /jobs/nightly, or a prefix of paths.  The first `/` is optional.

    The shell completes it if the cluster answers quickly.
    """

    name = "name"

    def __init__(self, *kinds: str) -> None:
        """`kinds`: what is completed, of "lock", "semaphore", "election", "group", "parking" and "topic"."""
        self.kinds = kinds

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        settings = ctx and ctx.find_object(Settings)
        if (typo := in_name(str(value))) and not (settings and settings.exact_names):
            advice = "remove it, or write `coord --exact-names ...` if it is meant"
            self.fail(f"{value!r} has {typo}, so it would name another resource; {advice}", param, ctx)
        return "/" + str(value).removeprefix("/")

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        given = ctx.find_root().params
        ways = {key: given.get(key) for key in ("url", "namespace", "token_file", "cacert", "cert", "key")}
        try:
            settings = Settings(**ways, timeout=COMPLETE_SECONDS_MAX)  # type: ignore[arg-type]
            found = _fetch_completions(settings, self.kinds, self.convert(incomplete, param, ctx))
        except CoordError, CommandFailed, click.ClickException, OSError:  # stay silent: an error would garble tab completion
            return []
        return [CompletionItem(path if incomplete.startswith("/") else path[1:]) for path in found if path == escaped(path)]


def _fetch_completions(settings: Settings, kinds: tuple[str, ...], prefix: str) -> list[str]:
    import asyncio
    import logging

    from coord_core.cli.target import target_of
    from coord_core.client.client import AsyncClient

    logging.getLogger("coord").addHandler(
        logging.NullHandler()
    )  # without a handler, warnings would appear in the command line that the user is typing

    async def ask() -> list[str]:
        async with asyncio.timeout(COMPLETE_SECONDS_MAX), AsyncClient(target_of(settings).url) as client:
            if kinds == ("topic",):
                return [topic.path for topic in await client.topics(prefix, COMPLETIONS_MAX)]
            listing = await client.list_locks(prefix, limit=COMPLETIONS_MAX, kinds=kinds)
            namespace = client.namespace
            return [row.path.removeprefix(namespace) for row in listing.rows]

    return asyncio.run(ask())


LOCK = ResourceName("lock", "semaphore")
ELECTION = ResourceName("election")
GROUP = ResourceName("group")
LOT = ResourceName("parking")
TOPIC = ResourceName("topic")


class TopicPosition(click.ParamType["From"]):
    """A position in a topic: an offset, `earliest`, `latest`, a time (ISO 8601), or an age (`2h`: two hours ago)."""

    name = "place"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> From:
        text = str(value)
        if text in ("earliest", "latest"):
            return text
        if text.isdecimal():
            return int(text)
        try:
            age_s = parse_duration(text)
        except ValueError:
            pass
        else:
            if age_s >= _AGE_S_MAX:
                self.fail(
                    f"{text!r} is an age that looks like a Unix time; write a time as 2026-01-31T12:00, or earliest", param, ctx
                )
            return timedelta(seconds=age_s)
        try:
            return datetime.fromisoformat(text)
        except ValueError:
            message = f"{text!r} is not a position; write an offset, earliest, latest, a time (2026-01-31T12:00) or an age (2h)"
            self.fail(message, param, ctx)


TOPIC_POSITION = TopicPosition()
TOPIC_POSITION_HELP = "Where to start: an offset, earliest, latest, a time (2026-01-31T12:00) or an age (2h)."
