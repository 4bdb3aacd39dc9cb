"""`Logs`: an index of the warnings and errors that workers have recorded (`events/logs.py`)."""

from itertools import islice

import msgspec

from coord_celery.events.calls import LogSource
from coord_celery.monitoring.topic_index import TopicIndex
from coord_celery.reports.outcomes import TEXT_MAX
from coord_celery.worker.membership import Count

_EVENTS_MAX, _SOURCES_MAX = 50_000, 1_000
#: A burst of messages ends with a pause of this many seconds.
PAUSE_S = 600.0


class _LoggedEvent(LogSource, frozen=True):
    text: str
    count: Count
    hostname: str = ""


class Burst(msgspec.Struct, gc=False):
    """The latest messages of one source."""

    #: The time and the text of the first.
    first: float
    text: str
    #: The largest `number` of its earlier bursts.
    usual: int = 0
    number: int = 0
    last: float = 0
    #: Where the last one was logged.
    host: str = ""


class Logs(TopicIndex):
    def __init__(self) -> None:
        super().__init__(_EVENTS_MAX)

    def _reset(self, number: int, start: int) -> None:
        super()._reset(number, start)
        #: The source that has logged last is the last.
        self.bursts = dict[LogSource, Burst]()
        #: Messages before this time may be missing.
        self.since = 0.0

    def _add_record(self, payload: bytes, offset: int, published: float) -> None:
        try:
            event = msgspec.json.decode(payload, type=_LoggedEvent)
        except (msgspec.MsgspecError, UnicodeError, RecursionError):
            return
        if offset and not self.bursts:
            self.since = published
        source = LogSource(event.name[:TEXT_MAX], event.logger[:TEXT_MAX], event.place[:TEXT_MAX], event.is_error)
        burst = self.bursts.pop(source, None)
        if burst is None or burst.last < published - PAUSE_S:
            burst = Burst(published, event.text[:TEXT_MAX], max(burst.usual, burst.number) if burst else 0)
        burst.number, burst.last = burst.number + event.count, published
        burst.host = event.hostname[:TEXT_MAX]
        self.bursts[source] = burst

    def _drop_oldest(self) -> None:
        for source in list(islice(self.bursts, max(0, len(self.bursts) - _SOURCES_MAX))):
            del self.bursts[source]
