"""`Arrivals`: the part of a `History` that knows what calls each kind of task, and which calls no worker has received."""

from collections.abc import Iterable
from itertools import islice

import msgspec

#: Maximum numbers of kinds, and of calls that no worker has received.  The oldest are dropped.
KINDS_MAX = 10_000
UNRECEIVED_MAX = 100_000


class Sent(msgspec.Struct, frozen=True, gc=False):
    """Calls that one process has sent within a second.  `events.calls.Route` explains the fields."""

    #: When the first call was sent, by the publisher's clock.
    at: float
    #: When the cluster received the event.  All of the calls were sent before that.
    recorded: float
    is_declared: bool
    name: str
    queue: str
    project: str
    caller: str = ""
    host: str = ""
    error: str = ""

    @property
    def origin(self) -> str:
        if self.caller:
            return f"the task {self.caller}"
        if self.host:
            return f"a program on {self.host}"
        return "an unknown caller"


class Arrivals:
    def __init__(self) -> None:
        #: By task id, the oldest first.
        self.unreceived: dict[str, Sent] = {}
        #: The latest calls that were sent, and the latest that could not be sent, by the name of the task.
        self.last_sent: dict[str, Sent] = {}
        self.last_unsent: dict[str, Sent] = {}

    def add(self, sent: Sent, unreceived: Iterable[str]) -> None:
        if sent.error:
            self.last_unsent[sent.name] = sent
        else:
            self.last_sent[sent.name] = sent
            self.unreceived |= dict.fromkeys(unreceived, sent)

    def drop_oldest(self) -> None:
        _trim(self.unreceived, UNRECEIVED_MAX)
        _trim(self.last_sent, KINDS_MAX)
        _trim(self.last_unsent, KINDS_MAX)


def _trim(calls: dict[str, Sent], size_max: int) -> None:
    excess = max(0, len(calls) - size_max)
    for key in list(islice(calls, excess)):
        del calls[key]
