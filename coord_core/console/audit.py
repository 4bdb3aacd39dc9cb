"""Reads and writes the audit topics, which have the nodes' records and the reasons for operator actions.

Nodes publish their audit log if they have the setting `audit_topic` (`docs/access.md`).  The console adds why a visitor acts.

The console has only the visitor's rights.  If these don't cover the nodes' topic, the record goes to the topic /audit in the access
token's namespace.  So the page of events reads all such topics, too.  All paths here include their namespace.
"""

import asyncio
import json
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from coord_core.access import Role
from coord_core.client.for_plugins import AsyncClient, TopicMessage, own_topic
from coord_core.errors import CoordError, WrongType

if TYPE_CHECKING:
    from coord_core.console.visit import Rights, Visit

logger = logging.getLogger("coord.console")

#: Maximum number of records on the page.
RECORDS_MAX = 200
#: The value of the field `node` in audit records that a console writes.
CONSOLE = "console"
#: The name of the audit topic in a namespace.
NAMESPACE_AUDIT_TOPIC = "/audit"
#: Maximum number of audit topics that the page reads, and of topics that it lists to find them.
TOPICS_MAX, SEARCHED_MAX = 50, 10_000


@dataclass(frozen=True, slots=True)
class Record:
    """A record of the audit log, as the page shows it."""

    when: datetime
    #: "lock broken", "connection refused", ...
    event: str
    #: The target of the event, and the client that caused it.
    about: str
    who: str
    reason: str
    count: int
    node: str
    #: The topic that the record was read from.  Any client that may write to it could have written the record.
    topic: str

    @property
    def is_refusal(self) -> bool:
        return self.event.endswith("refused")


async def readable_topics(client: AsyncClient, rights: Rights, of_nodes: str, namespace: str) -> tuple[Sequence[str], bool]:
    """Return the topics that may have records, and whether there may be more.  `namespace`: of the console."""
    listed = await client.topics(f"{namespace}/", SEARCHED_MAX)
    usual = (each + NAMESPACE_AUDIT_TOPIC for each in (namespace, *(rights.namespaces or ("",))))
    paths = dict.fromkeys([of_nodes, *usual, *(each.path for each in listed if each.path.endswith(NAMESPACE_AUDIT_TOPIC))])
    readable = [path for path in paths if path and rights.may(Role.READ, path)]
    return readable[:TOPICS_MAX], len(readable) > TOPICS_MAX or len(listed) == SEARCHED_MAX


async def read_newest_records(client: AsyncClient, paths: Sequence[str]) -> Sequence[Record]:
    """Return the newest records of each topic."""

    async def read(path: str) -> list[Record]:
        topic = client.topic(path)
        try:
            state = await topic.info()
        except WrongType:  # the path is a lock or a value, not a topic
            return []
        messages = () if state is None else await topic.read(max(state.earliest, state.end - RECORDS_MAX), RECORDS_MAX)
        return [found for message in reversed(messages) if (found := _parse_record(message, path)) is not None]

    return [each for part in await asyncio.gather(*map(read, paths)) for each in part]


def _parse_record(message: TopicMessage, topic: str) -> Record | None:
    try:
        fields = json.loads(message.payload)
    except ValueError, RecursionError:
        return None
    # Skip messages that are not audit records, because an application may use a topic of the same name.
    if not isinstance(fields, dict) or not fields.keys() >= {"event", "node"}:
        return None

    def text(name: str) -> str:
        value = fields.get(name, "")
        return value if isinstance(value, str) else ""

    about = " ".join(filter(None, (text("request"), _unquoted(text("about")))))
    who = text("by") or " at ".join(filter(None, (text("token"), text("address"))))
    count = fields.get("count")
    return Record(
        when=_parse_time(text("time")) or message.published_at,
        event=text("event"),
        about=about,
        who=who,
        reason=text("reason"),
        count=count if isinstance(count, int) else 1,
        node=text("node"),
        topic=topic,
    )


def _unquoted(about: str) -> str:
    """Return a target that is only a path without its quotes.  In a longer text, they show where a name ends."""
    return about[1:-1] if re.fullmatch("'[^']*'", about) else about


def _parse_time(text: str) -> datetime | None:
    """Parse the time at which a node wrote a record."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        return None
    return found if found.tzinfo else None


def topic_for(rights: Rights, of_nodes: str, path: str) -> str:
    """Return the topic for a visitor's records about a path.  `of_nodes`: the setting `audit_topic`."""
    if of_nodes and rights.may(Role.USE, of_nodes):
        return of_nodes
    covering = [each for each in rights.namespaces if f"{path}/".startswith(f"{each}/")]
    return min(covering or rights.namespaces, key=len, default="") + NAMESPACE_AUDIT_TOPIC


@dataclass(frozen=True, slots=True)
class Recorder:
    """Writes the records of one action."""

    visit: Visit
    topic: str
    #: The name of the visitor's access token.
    token: str
    #: The request's name as the nodes log it, and its target.
    request: str
    about: str

    async def write(self, event: str, reason: str) -> None:
        """Write to this console's log, and then to the topic.  The first record creates the topic.  Raises `CoordError`."""
        fields: dict[str, Any] = {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "node": CONSOLE,
            "event": event,
            "token": self.token,
            "address": self.visit.address,
            "request": self.request,
            "about": self.about,
            "reason": reason,
            "by": "",
            "count": 1,
        }
        text = json.dumps(fields)
        logger.info("%s", text)
        try:
            client = await self.visit.client_without_namespace()
            topic = client.topic(self.topic, label="console")
            # An application may use a topic of the same name.  Its age is not the console's to choose.
            if all(_parse_record(oldest, self.topic) for oldest in await topic.read(limit=1)):
                topic = own_topic(topic)
            await topic.publish(text.encode())
        except CoordError as error:
            logger.warning("the audit topic %s has not confirmed this record: %s", self.topic, error)
            raise
