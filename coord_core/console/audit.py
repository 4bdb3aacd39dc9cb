"""The audit topic: what the nodes have published there, and the reasons of operators.

Nodes publish their audit log if they have the setting `audit_topic` (`docs/access.md`).  The console adds why a visitor acts.
"""

import json
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from coord_core.client.client import AsyncClient
from coord_core.client.resources.topic_data import TopicMessage
from coord_core.errors import CoordError

if TYPE_CHECKING:
    from coord_core.console.visit import Visit

log = logging.getLogger("coord.console")

#: Records on the page.
RECORDS_MAX = 200
#: The `node` of the records that a console writes.
CONSOLE = "console"


@dataclass(frozen=True, slots=True)
class Record:
    """A record of the audit log, as the page shows it."""

    when: datetime
    #: "lock broken", "connection refused", ...
    event: str
    #: What it is about, and who has caused it.
    about: str
    who: str
    reason: str
    count: int
    node: str

    @property
    def is_refusal(self) -> bool:
        return self.event.endswith("refused")


async def newest(client: AsyncClient, path: str) -> Sequence[Record] | None:
    """Return the newest records, the newest first; None if there is no such topic."""
    topic = client.topic(path)
    state = await topic.info()
    if state is None:
        return None
    messages = await topic.read(max(state.earliest, state.end - RECORDS_MAX), RECORDS_MAX)
    return [found for message in reversed(messages) if (found := _record_in(message)) is not None]


def _record_in(message: TopicMessage) -> Record | None:
    try:
        fields = json.loads(message.payload)
    except (ValueError, RecursionError):
        return None
    if not isinstance(fields, dict):
        return None

    def text(name: str) -> str:
        value = fields.get(name, "")
        return value if isinstance(value, str) else ""

    about = " ".join(filter(None, (text("request"), text("about").strip("'"))))
    who = text("by") or " at ".join(filter(None, (text("token"), text("address"))))
    count = fields.get("count")
    return Record(
        when=_moment(text("time")) or message.published_at,
        event=text("event"),
        about=about,
        who=who,
        reason=text("reason"),
        count=count if isinstance(count, int) else 1,
        node=text("node"),
    )


def _moment(text: str) -> datetime | None:
    """Return when a node has written a record.  The topic knows only the cluster's time, which stands still without a leader."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        return None
    return found if found.tzinfo else None


async def record(visit: "Visit", event: str, request: str, about: str, reason: str) -> None:
    """Write to the audit topic, and to this console's log, that a visitor is about to act, or that the action has failed.

    The first record makes the topic.  Nodes record by themselves that the cluster was changed.
    """
    health = await visit.health()
    fields: dict[str, Any] = {
        "time": datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "node": CONSOLE,
        "event": event,
        "token": health.rights.name,
        "address": visit.request.client.host if visit.request.client is not None else "",
        "request": request,
        "about": about,
        "reason": reason,
        "by": "",
        "count": 1,
    }
    text = json.dumps(fields)
    log.info("%s", text)
    topic = visit.client.topic(visit.request.app.state.audit_topic, label="console")
    try:
        await topic.publish(text.encode())
    except CoordError as error:
        log.warning("the audit topic does not have this record: %s", error)
