"""`Arrivals`: the part of a `History` that knows what calls each kind of task, and which calls no worker has received."""

from collections.abc import Iterable
from itertools import islice

import msgspec

#: Maximum numbers of kinds, and of calls that no worker has received.  The oldest are dropped.
KINDS_MAX, UNRECEIVED_MAX = 10_000, 100_000


class Sent(msgspec.Struct, frozen=True, gc=False):
    """Calls that one process has sent within a second.  `events.calls.Route` explains the fields."""

    #: When the first was sent, by the publisher's clock; and when the cluster has got the event, which is after the last.
    at: float
    recorded: float
    is_declared: bool
    name: str
    queue: str
    project: str
    caller: str
    host: str
    error: str

    @property
    def origin(self) -> str:
        return f"the task {self.caller}" if self.caller else f"a program on {self.host}"


class Arrivals:
    def __init__(self) -> None:
        #: By task id, the oldest first.
        self.unreceived = dict[str, Sent]()
        #: Both by the name of the task.
        self.last_sent, self.last_unsent = dict[str, Sent](), dict[str, Sent]()

    def add(self, sent: Sent, unreceived: Iterable[str]) -> None:
        (self.last_unsent if sent.error else self.last_sent)[sent.name] = sent
        self.unreceived |= dict.fromkeys(() if sent.error else unreceived, sent)

    def drop_oldest(self) -> None:
        for rows in (self.unreceived, self.last_sent, self.last_unsent):
            most = UNRECEIVED_MAX if rows is self.unreceived else KINDS_MAX
            for key in list(islice(rows, max(0, len(rows) - most))):
                del rows[key]
