"""The data of wills and lost runs.

A run is *open* while it is running or in doubt, and *lost* after that.

Rules:
- A row never changes: a new one replaces it.  So a snapshot lists all rows when it starts, like those of `last_runs`.
- Everything else is an index, and follows from the rows.  The sets have no order, so sort what you take from them.
- A `Doubt` exists only while its session has open runs, and a `Success` only while its subject has.
- At the bounds, the oldest announced runs make room.  An open or due run is never dropped for another one.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from coord_core.machine.base.bounds import RUNS_BYTES_MAX, RUNS_KEPT_MAX, WILLS_PER_SESSION_MAX
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.sorted_list import SortedList
from coord_core.protocol.base import Owner
from coord_core.protocol.lost_runs import NOTE_BYTES_MAX, Will
from coord_core.types import AttachmentId, FencingToken, RequestNumber, SessionId

#: The kinds of rows in a snapshot.
RUN, DOUBT, SUCCESS = "run", "doubt", "success"

#: The approximate size of a row, without its will and its paths.
_ROW_BYTES = 128


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run with a will, in memory and in a snapshot."""

    token: FencingToken
    will: Will
    owner: Owner
    session: SessionId
    attachment: AttachmentId
    request: RequestNumber
    #: The paths for which the job has sent no release.  A lost run keeps only the first.
    held: tuple[str, ...]
    started_ms: int
    #: How and when its session has ended.  Empty: the run is open.
    how: str = ""
    ended_ms: int = 0
    #: A lost run is at least one of these.
    is_due: bool = False
    is_reported: bool = False
    #: Whether an open run outlasts its attachment.
    is_kept: bool = False


class Doubt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A session that has ended, and has open runs."""

    session: SessionId
    how: str
    ended_ms: int
    #: For how long a leader waits for the worker: the session's TTL.  0: the time is over, but one entry could not take all runs.
    wait_ms: int


class Success(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest run of a subject that has succeeded.  If an earlier run is lost after that, it is not reported."""

    place: str
    subject: str
    token: FencingToken


#: A row as a snapshot takes it: its kind, its content and its approximate size.
type Row[T] = tuple[str, T, int]
#: The place with a slash at its end, so that a path is a prefix of the places at and below it; and the negative token.
type ListKey = tuple[str, int]

_decode_runs = msgspec.msgpack.Decoder(list[Run]).decode
_decode_doubts = msgspec.msgpack.Decoder(list[Doubt]).decode
_decode_successes = msgspec.msgpack.Decoder(list[Success]).decode


class RunTables:
    __slots__ = (
        "_announced_bytes",
        "announced",
        "by_id",
        "by_subject",
        "by_token",
        "bytes",
        "doubts",
        "due",
        "lost_by_session",
        "open_by_session",
        "open_counts",
        "reported",
        "successes",
    )

    def __init__(self) -> None:
        self.by_token: dict[FencingToken, Row[Run]] = {}
        self.doubts: dict[SessionId, Row[Doubt]] = {}
        #: By place and subject.
        self.successes: dict[tuple[str, str], Row[Success]] = {}
        #: The size of all runs.
        self.bytes = 0
        #: All runs, by place and id.
        self.by_id: dict[tuple[str, str], FencingToken] = {}
        self.open_by_session: dict[SessionId, set[FencingToken]] = {}
        self.lost_by_session: dict[SessionId, set[FencingToken]] = {}
        #: The number of open runs, by place and subject.
        self.open_counts: dict[tuple[str, str], int] = {}
        self.due: SortedList[ListKey] = SortedList()
        self.reported: SortedList[ListKey] = SortedList()
        #: The reported runs: place, subject and negative token.
        self.by_subject: SortedList[tuple[str, str, int]] = SortedList()
        #: The tokens of the lost runs that are not due, and their size.
        self.announced: SortedList[tuple[FencingToken]] = SortedList()
        self._announced_bytes = 0

    def run(self, token: int) -> Run:
        return self.by_token[FencingToken(token)][1]

    def open_runs(self, session: SessionId) -> list[Run]:
        return [self.run(token) for token in sorted(self.open_by_session.get(session, ()))]

    # --- open runs ---------------------------------------------------------------------------------------------------------------

    def open(self, run: Run) -> None:
        """Add a run that starts, unless there is no room for it."""
        size = size_of(run)
        if len(self.open_by_session.get(run.session, ())) >= WILLS_PER_SESSION_MAX or not self._has_room(size):
            return
        while len(self.by_token) >= RUNS_KEPT_MAX or self.bytes + size > RUNS_BYTES_MAX:
            self.remove(self.run(*next(self.announced.since())))
        self._add(run, size)

    def _has_room(self, size: int) -> bool:
        """Whether a run fits, if announced ones are dropped."""
        if len(self.by_token) - len(self.announced) >= RUNS_KEPT_MAX:
            return False
        return self.bytes - self._announced_bytes + size <= RUNS_BYTES_MAX

    @property
    def is_full(self) -> bool:
        """Whether there may be no room for the next will."""
        return not self._has_room(NOTE_BYTES_MAX)

    def update_open(self, run: Run) -> None:
        """Replace an open run with one that has the same token, will and session."""
        size = size_of(run)
        self.bytes += size - self.by_token[run.token][2]
        self.by_token[run.token] = RUN, run, size

    def set_doubt(self, doubt: Doubt) -> None:
        self.doubts[doubt.session] = DOUBT, doubt, _ROW_BYTES

    def set_success(self, success: Success) -> None:
        self.successes[success.place, success.subject] = SUCCESS, success, _ROW_BYTES + len(success.place) + len(success.subject)

    def last_success(self, will: Will) -> int:
        """Return the token of the latest success with the subject of an open run.  0: none."""
        row = self.successes.get((will.place, will.subject))
        return 0 if row is None else row[1].token

    # --- all runs ----------------------------------------------------------------------------------------------------------------

    def update(self, run: Run) -> None:
        """Replace a run with its new state as a lost run.  Forget it if it is neither due nor reported."""
        self.remove(self.run(run.token))
        if run.is_due or run.is_reported:
            self._add(run, size_of(run))

    def _add(self, run: Run, size: int) -> None:
        will = run.will
        self.by_token[run.token] = RUN, run, size
        self.by_id[will.place, will.id] = run.token
        self.bytes += size
        if run.how:
            self._index_lost(run, size)
            return
        self.open_by_session.setdefault(run.session, set()).add(run.token)
        subject = will.place, will.subject
        self.open_counts[subject] = self.open_counts.get(subject, 0) + 1

    def remove(self, run: Run) -> None:
        will = run.will
        size = self.by_token.pop(run.token)[2]
        del self.by_id[will.place, will.id]
        self.bytes -= size
        if run.how:
            self._unindex_lost(run, size)
            return
        if _leave_session(self.open_by_session, run):
            self.doubts.pop(run.session, None)
        subject = will.place, will.subject
        if others := self.open_counts.pop(subject) - 1:
            self.open_counts[subject] = others
        else:
            self.successes.pop(subject, None)

    def _index_lost(self, run: Run, size: int) -> None:
        self.lost_by_session.setdefault(run.session, set()).add(run.token)
        if run.is_due:
            self.due.add(list_key(run.will.place, run.token))
        else:
            self.announced.add((run.token,))
            self._announced_bytes += size
        if run.is_reported:
            self.reported.add(list_key(run.will.place, run.token))
            self.by_subject.add((run.will.place, run.will.subject, -run.token))

    def _unindex_lost(self, run: Run, size: int) -> None:
        _leave_session(self.lost_by_session, run)
        if run.is_due:
            self.due.remove(list_key(run.will.place, run.token))
        else:
            self.announced.remove((run.token,))
            self._announced_bytes -= size
        if run.is_reported:
            self.reported.remove(list_key(run.will.place, run.token))
            self.by_subject.remove((run.will.place, run.will.subject, -run.token))

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def rows(self) -> list[Row[Any]]:
        """Return all rows, in no particular order.  Later entries do not change them."""
        return [*self.by_token.values(), *self.doubts.values(), *self.successes.values()]

    def state(self) -> list[Any]:
        """Return data that is equal for equal states.  It is empty without runs, as in the digests of earlier versions."""
        tables: tuple[dict[Any, Any], ...] = (self.by_token, self.doubts, self.successes)
        return [table[key] for table in tables for key in sorted(table)]

    @property
    def sections(self) -> dict[str, Callable[[msgspec.Raw], int]]:
        """The functions that restore rows and return their number, by kind."""
        return {
            RUN: lambda rows: _restore(decode(_decode_runs, rows), lambda run: self._add(run, size_of(run))),
            DOUBT: lambda rows: _restore(decode(_decode_doubts, rows), self.set_doubt),
            SUCCESS: lambda rows: _restore(decode(_decode_successes, rows), self.set_success),
        }


def list_key(place: str, token: int) -> ListKey:
    return f"{place}/", -token


def size_of(run: Run) -> int:
    will = run.will
    texts = len(will.place) + len(will.id) + len(will.subject) + len(run.owner.label) + sum(map(len, run.held))
    return _ROW_BYTES + texts + len(will.summary) + len(will.note)


def _leave_session(index: dict[SessionId, set[FencingToken]], run: Run) -> bool:
    """Remove a run from an index, and return whether it was the last one of its session."""
    tokens = index[run.session]
    tokens.remove(run.token)
    if not tokens:
        del index[run.session]
    return not tokens


def _restore[T](found: list[T], add: Callable[[T], None]) -> int:
    for row in found:
        add(row)
    return len(found)
