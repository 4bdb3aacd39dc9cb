"""The operations and queries about lost runs.

Rule: a request reads and changes only runs whose place is its path, or is below it.  So the check of its path against the client's
namespaces covers all of them, whatever tokens and sessions it names.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, takewhile
from typing import Any

from msgspec.structs import replace

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import RUNS_CHANGED_MAX, RUNS_PAGE_BYTES_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler, QueryHandler
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.lost_runs.tables import Run, RunTables, list_key, size_of
from coord_core.protocol.lost_runs import (
    RUNS_MAX,
    DismissRuns,
    DueRunList,
    KeepRuns,
    LostRun,
    LostRunList,
    LostRunPage,
    RunsChanged,
    SettleRuns,
    WithdrawRuns,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Result
from coord_core.types import FencingToken, RequestNumber

#: Scanning this many runs takes as long as changing one item.
_SCANS_PER_CHANGE = 16
#: A query looks at this many runs that are in doubt.
_DOUBTS_SCANNED_MAX = 10_000

type _Key = tuple[Any, ...]


class Reports:
    __slots__ = ("_entry", "_tables")

    def __init__(self, context: Context, tables: RunTables) -> None:
        self._entry = context.entry
        self._tables = tables

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {WithdrawRuns: self._withdraw, KeepRuns: self._keep, SettleRuns: self._settle, DismissRuns: self._dismiss}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {LostRunList: self._list_reported, DueRunList: self._list_due}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _withdraw(self, attachment: Attachment, request: RequestNumber, operation: WithdrawRuns) -> Result:
        if (failure := failures.check_path(operation.path)) is not None:
            return failure
        tables = self._tables
        tokens = [*tables.open_by_session.get(operation.session, ()), *tables.lost_by_session.get(operation.session, ())]
        self._entry.effects.effort += len(tokens) // _SCANS_PER_CHANGE
        runs = (run for run in map(tables.run, sorted(tokens)) if run.will.place == operation.path)
        if operation.attachment:
            runs = (run for run in runs if run.attachment == operation.attachment)
        found = list(islice(runs, RUNS_CHANGED_MAX))
        for run in found:
            tables.remove(run)
        return self._changed(len(found))

    def _keep(self, attachment: Attachment, request: RequestNumber, operation: KeepRuns) -> Result:
        if (failure := failures.check_path(operation.path)) is not None:
            return failure
        of_session = self._tables.open_runs(attachment.session)
        self._entry.effects.effort += len(of_session) // _SCANS_PER_CHANGE
        runs = (run for run in of_session if (run.will.place, run.attachment) == (operation.path, operation.attachment))
        found = list(islice((run for run in runs if not run.is_kept), RUNS_CHANGED_MAX))
        for run in found:
            self._tables.update_open(replace(run, is_kept=True))
        return self._changed(len(found))

    def _settle(self, attachment: Attachment, request: RequestNumber, operation: SettleRuns) -> Result:
        if (failure := _check(operation.path, len(operation.announced) + len(operation.withdrawn))) is not None:
            return failure
        withdrawn = self._lost_runs(operation.path, operation.withdrawn)
        for run in withdrawn:
            self._tables.remove(run)
        announced = [run for run in self._lost_runs(operation.path, operation.announced) if run.is_due]
        for run in announced:
            self._tables.update(replace(_without_note(run), is_due=False))
        return RunsChanged(len(withdrawn) + len(announced))

    def _dismiss(self, attachment: Attachment, request: RequestNumber, operation: DismissRuns) -> Result:
        if (failure := _check(operation.path, len(operation.tokens or ()))) is not None:
            return failure
        if operation.tokens is None:
            runs = list(islice(self._between(self._tables.reported, *_range_below(operation.path)), RUNS_CHANGED_MAX))
        else:
            runs = [run for run in self._lost_runs(operation.path, operation.tokens) if run.is_reported]
        for run in runs:
            self._tables.update(replace(run, is_reported=False))
        return self._changed(len(runs))

    def _lost_runs(self, path: str, tokens: Sequence[FencingToken]) -> list[Run]:
        """Return those of these runs that are lost, and have their place at or below the path."""
        runs = [self._tables.run(token) for token in dict.fromkeys(tokens) if token in self._tables.by_token]
        return [run for run in runs if run.how and _is_below(run, path)]

    def _changed(self, count: int) -> RunsChanged:
        self._entry.effects.work += count
        return RunsChanged(count, has_more=count == RUNS_CHANGED_MAX)

    # --- queries -----------------------------------------------------------------------------------------------------------------

    def _list_due(self, query: DueRunList) -> LostRunPage | Failed:
        return failures.check_path(query.path) or self._list_below(self._tables.due, query, RUNS_MAX)

    def _list_reported(self, query: LostRunList) -> LostRunPage | Failed:
        if (failure := failures.check_path(query.path)) is not None:
            return failure
        runs_max = max(0, min(query.runs_max, RUNS_MAX))
        if not query.subject:
            page = self._list_below(self._tables.reported, query, runs_max)
            return replace(page, has_doubts=self._has_doubts(query.path))
        index = self._tables.by_subject
        start, end = (query.path, query.subject), (query.path, query.subject, 0)
        first = start if query.after is None else (*start, 1 - query.after[1])
        return self._page(map(_without_note, self._between(index, first, end)), index.count(start, end), runs_max)

    def _has_doubts(self, path: str) -> bool:
        tables = self._tables
        tokens = (token for session in sorted(tables.doubts) for token in sorted(tables.open_by_session[session]))
        runs = map(tables.run, islice(tokens, _DOUBTS_SCANNED_MAX))
        return any(_is_below(run, path) and tables.last_success(run.will) < run.token for run in runs)

    def _list_below(self, index: SortedList[Any], query: LostRunList | DueRunList, runs_max: int) -> LostRunPage:
        start, end = _range_below(query.path)
        first = start if query.after is None else max(start, list_key(query.after[0], query.after[1] - 1))
        runs = self._between(index, first, end)
        if type(query) is LostRunList:
            runs = map(_without_note, runs)
        return self._page(runs, index.count(start, end), runs_max)

    def _between(self, index: SortedList[Any], start: _Key, end: _Key) -> Iterator[Run]:
        """Yield the runs from one key of an index to before another one."""
        return (self._tables.run(-key[-1]) for key in takewhile(lambda key: key < end, index.since(start)))

    def _page(self, runs: Iterator[Run], total: int, runs_max: int) -> LostRunPage:
        listed: list[LostRun] = []
        size = 0
        for run in runs:
            if len(listed) == runs_max or size >= RUNS_PAGE_BYTES_MAX:
                return LostRunPage(tuple(listed), total, has_more=True, is_full=self._tables.is_full)
            listed.append(self._describe(run))
            size += size_of(run)
        return LostRunPage(tuple(listed), total, is_full=self._tables.is_full)

    def _describe(self, run: Run) -> LostRun:
        ago_ms = self._entry.age_ms(run.ended_ms)
        ran_ms = max(run.ended_ms - run.started_ms, self._entry.age_ms(run.started_ms) - ago_ms)
        return LostRun(run.token, run.will, run.owner, run.held[0], run.session, run.how, ran_ms, ago_ms, not run.is_due)


def _check(path: str, count: int) -> Failed | None:
    if count > RUNS_MAX:
        return failures.over_limit("runs of one request", RUNS_MAX, count)
    return failures.check_path(path)


def _is_below(run: Run, path: str) -> bool:
    return f"{run.will.place}/".startswith(f"{path}/")


def _range_below(path: str) -> tuple[_Key, _Key]:
    """Return the first key of the places at and below a path, and the first key after them.  "0" is the character after "/"."""
    return (f"{path}/",), (f"{path}0",)


def _without_note(run: Run) -> Run:
    return replace(run, will=replace(run.will, note=b""))
