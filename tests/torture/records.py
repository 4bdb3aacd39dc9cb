"""The records of clients, as JSON lines.  Each line takes one write, so that it survives if the process is killed.

All times are nanoseconds on the lease clock, which all processes of a machine share.  A call is recorded before it is sent and its
return after the response, so the effect happened between the two.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from coord_core.system.clocks import clock


class _Line(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="is"):
    at: int


class Called(_Line, frozen=True, tag="call"):
    #: The call's number, unique in its file.
    number: int
    client: str
    key: str
    #: One of: get, set, cas, delete (registers); acquire, release, look (locks); add (counters); publish (topics); meet (barriers).
    action: str
    #: A value that is unique in the whole history, or a counter's next count.
    value: str = ""
    #: The version that the write must replace.
    expected: int | None = None
    token: int = 0


class Returned(_Line, frozen=True, tag="return"):
    number: int
    #: The call's result.  For registers it is "seen", "written" or "deleted".  For locks it is "holds" (acquired), "held" (the
    #: holder was read), "released" or "lost".  For topics it is "published", and `token` is the offset.  For barriers it is "met";
    #: `version` is the generation and `token` the client's place in it.  The other results are "nothing" (the lock was not granted
    #: or the barrier not passed), "denied" (the call was certainly not applied) and "unknown".
    result: str
    version: int = 0
    value: str = ""
    token: int = 0


class Believed(_Line, frozen=True, tag="belief"):
    """The client considered itself the holder of the lock from `began` to `until`.

    This is also recorded at the start, because the process may be killed before the end.
    """

    client: str
    key: str
    token: int
    began: int
    until: int
    #: Whether the lock is held for reading, which others may do at the same time.
    reads: bool = False


class GroupStarted(_Line, frozen=True, tag="began"):
    """A client has subscribed for a group with `start`, which it called at `asked`."""

    client: str
    topic: str
    group: str
    asked: int
    #: False: the client stands by, or there is no topic yet.
    is_consumer: bool


class Processed(_Line, frozen=True, tag="processed"):
    """A consumer has processed a message, which it requested at `asked` and received at `got`."""

    client: str
    topic: str
    group: str
    #: The consumer's session.
    session: int
    offset: int
    revision: int
    value: str
    asked: int
    got: int


class SessionStateChanged(_Line, frozen=True, tag="session"):
    """A session changed its state."""

    client: str
    state: str


class LivenessProved(_Line, frozen=True, tag="proved"):
    """After all faults were healed, this client completed each kind of operation once."""

    client: str


Record = Called | Returned | Believed | GroupStarted | Processed | SessionStateChanged | LivenessProved

_decoder = msgspec.json.Decoder(Record)
_encoder = msgspec.json.Encoder()


def now_ns() -> int:
    return int(clock() * 1e9)


class Recorder:
    """Appends to one file."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._last = 0

    def write(self, record: Record) -> None:
        os.write(self._file, _encoder.encode(record) + b"\n")

    def call(self, client: str, key: str, action: str, *, value: str = "", expected: int | None = None, token: int = 0) -> int:
        self._last += 1
        self.write(Called(now_ns(), self._last, client, key, action, value, expected, token))
        return self._last

    def returned(self, number: int, result: str, *, version: int = 0, value: str = "", token: int = 0) -> None:
        self.write(Returned(now_ns(), number, result, version, value, token))


def read(path: Path) -> Iterator[Record]:
    """Yield the records of a file.  The last line may be incomplete if its writer was killed."""
    *lines, _ = path.read_bytes().split(b"\n")
    yield from map(_decoder.decode, lines)
