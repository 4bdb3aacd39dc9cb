"""The journal of a day: all processes append to one file, a line of JSON for each record.

Times are Unix times, as in the logs.  `name` identifies a call.
"""

from pathlib import Path

import msgspec

#: Relative to the folder of the day, in which all its processes run.
JOURNAL = Path("journal.jsonl")


class Entry(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    pass


class Call(Entry, frozen=True):
    """A call that was sent, and so must succeed once."""

    name: str
    kind: str
    sent_s: float
    task_id: str = ""
    #: At most `permits` calls with this lock may run at a time.  The steps of one `workflow` count as one call.
    lock: str = ""
    permits: int = 1
    workflow: str = ""


class Received(Entry, frozen=True):
    name: str
    worker: str
    at_s: float
    #: The end of the message's countdown, if it has one.
    due_s: float = 0
    is_redelivered: bool = False


class Started(Entry, frozen=True):
    name: str
    retries: int
    at_s: float
    worker: str = ""
    pid: int = 0


class Ended(Entry, frozen=True):
    name: str
    start_s: float
    end_s: float
    has_failed: bool = False


class Due(Entry, frozen=True):
    """The beat has tried to publish a periodic task.  All attempts for one due time have the same name."""

    name: str
    due_s: float


class DueRan(Entry, frozen=True):
    name: str
    at_s: float


class WorkerKilled(Entry, frozen=True):
    worker: str
    at_s: float


class Period(Entry, frozen=True):
    """A span of time.  The journal has one for each "rush", the "deploy", the leader's "kill" and the "worker kill"."""

    kind: str
    start_s: float
    end_s: float

    @property
    def length_s(self) -> float:
        return self.end_s - self.start_s

    def contains(self, at_s: float, *, margin_s: float = 0) -> bool:
        return self.start_s <= at_s < self.end_s + margin_s


class Look(Entry, frozen=True):
    """What the console's first page showed."""

    at_s: float
    level: str
    headline: str
    #: The warnings and errors that are listed below the headline.
    warnings: tuple[str, ...] = ()

    @property
    def is_green(self) -> bool:
        return self.level == "good"


class Usage(Entry, frozen=True):
    """What one process, or one data directory, used at one time."""

    kind: str
    measure: str
    owner: str
    at_s: float
    amount: float


class Totals(Entry, frozen=True):
    """The end of the day."""

    title: str
    #: Later calls, which only the beat sends, were not waited for.
    last_call_s: float
    at_s: float
    log_entries: int
    written_bytes: int
    #: The machine's load average over the last five minutes.
    load: float
    #: The calls that were still waiting.
    waiting: frozenset[str]


_DECODER = msgspec.json.Decoder(Call | Received | Started | Ended | Due | DueRan | WorkerKilled | Period | Look | Usage | Totals)


def append(entry: Entry, path: Path = JOURNAL) -> None:
    with path.open("ab", buffering=0) as file:  # one write, so lines of different processes do not mix
        file.write(msgspec.json.encode(entry) + b"\n")


class Journal:
    def __init__(self, entries: list[Entry]) -> None:
        self._entries = entries

    @classmethod
    def read(cls, path: Path) -> Journal:
        complete_lines = path.read_bytes().rpartition(b"\n")[0]
        return cls(_DECODER.decode_lines(complete_lines))

    def all[T](self, entry_type: type[T]) -> list[T]:
        return [entry for entry in self._entries if isinstance(entry, entry_type)]

    def calls(self, kind: str) -> list[Call]:
        return [call for call in self.all(Call) if call.kind == kind]

    def periods(self, *kinds: str) -> list[Period]:
        return [period for period in self.all(Period) if period.kind in kinds]
