"""`Logs`: an index of the warnings and errors that workers have recorded (`events/logs.py`)."""

from itertools import islice

import msgspec

from coord_celery.events.calls import LogSource
from coord_celery.watching.monitoring.topic_index import TopicIndex
from coord_celery.watching.reports.outcomes import TEXT_MAX
from coord_celery.worker.membership import Count

#: How many events a new index reads.
_EVENTS_MAX = 50_000
#: How many sources it keeps.  Those that have been silent for the longest time are dropped.
_SOURCES_MAX = 1_000
#: A burst of messages ends with a pause of this many seconds.
PAUSE_S = 600.0


class _LoggedEvent(LogSource, frozen=True):
    text: str
    count: Count
    hostname: str = ""


class Burst(msgspec.Struct, gc=False):
    """The latest messages of one source."""

    #: The time and the text of the first message.
    first: float
    text: str
    #: The largest `number` of its earlier bursts.
    usual: int = 0
    #: How many messages it has, and the time of the last one.
    number: int = 0
    last: float = 0
    #: Where the last one was logged.
    host: str = ""


class Logs(TopicIndex):
    def __init__(self) -> None:
        super().__init__(_EVENTS_MAX)

    def _reset(self, number: int, start: int) -> None:
        super()._reset(number, start)
        #: Ordered by their last messages, the oldest first.
        self.bursts = dict[LogSource, Burst]()
        #: Messages before this time may be missing.
        self.since = 0.0

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        try:
            event = msgspec.json.decode(payload, type=_LoggedEvent)
        except msgspec.MsgspecError, UnicodeError, RecursionError:
            return

        if offset and not self.bursts:  # the index does not start at the topic's first record
            self.since = published

        source = LogSource(
            name=event.name[:TEXT_MAX], logger=event.logger[:TEXT_MAX], place=event.place[:TEXT_MAX], is_error=event.is_error
        )
        text = event.text[:TEXT_MAX]
        burst = self.bursts.pop(source, None)
        if burst is None:
            burst = Burst(first=published, text=text)
        elif burst.last < published - PAUSE_S:
            burst = Burst(first=published, text=text, usual=max(burst.usual, burst.number))

        burst.number += event.count
        burst.last = published
        burst.host = event.hostname[:TEXT_MAX]
        self.bursts[source] = burst

    def _drop_oldest(self) -> None:
        excess = max(0, len(self.bursts) - _SOURCES_MAX)
        for source in list(islice(self.bursts, excess)):
            del self.bursts[source]
