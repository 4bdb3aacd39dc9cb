"""Lost runs (`protocol.lost_runs`) for the Celery plugin and its console.

A job leaves a record only if it has a will: see `Jobs.acquire`, `Jobs.retake`, and `succeeded` of `Jobs.release`.

Paths in and out are without the client's namespace.  The calls raise what those of a value raise.  While the cluster's machine
version is below 7, wills are ignored, and the calls raise `UnsupportedVersion`.  Only a leader of this release answers queries
then, with empty pages.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import batched

from msgspec.structs import replace

from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.client import AsyncClient
from coord_core.client.pending import OutboxWatch, PendingCalls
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
from coord_core.types import AttachmentId, FencingToken, SessionId

#: Where the next page starts: the place and the token of the last run before it.
type Cursor = tuple[str, FencingToken]


def cursor_after(run: LostRun) -> Cursor:
    return run.will.place, run.token


class AsyncLostRuns:
    """The lost runs whose place is `path`, or is below it."""

    def __init__(self, client: AsyncClient, path: str) -> None:
        self._core = client._core
        self._path = self._core.full_path(path)

    # --- reports -----------------------------------------------------------------------------------------------------------------

    async def reported(self, *, after: Cursor | None = None, subject: str = "", runs_max: int = RUNS_MAX) -> LostRunPage:
        """Return a page of the reported runs, without their notes, and their total.  Needs the role `read`, and no session.

        `subject`: only the runs with this subject.  Then `path` must be their place.
        """
        return await self._page(LostRunList(self._path, self._full_cursor(after), subject, runs_max))

    async def dismiss(self, tokens: Sequence[FencingToken]) -> int:
        """End the report of these runs, and return how many of them were reported.  Needs the role `operate`, even for none."""
        if not tokens:
            return await self._change(DismissRuns(self._path, ()))
        count = 0
        for batch in batched(tokens, RUNS_MAX, strict=False):
            count += await self._change(DismissRuns(self._path, batch))
        return count

    async def dismiss_all(self) -> int:
        """End the report of all runs, and return their number.  Needs the role `operate`."""
        return await self._change(DismissRuns(self._path, None))

    # --- workers -----------------------------------------------------------------------------------------------------------------

    async def withdraw(self, sessions: Sequence[SessionId]) -> int:
        """Forget the runs of this worker's lost sessions, and return their number.  `path` must be their place.

        Call it as soon as the worker has a new session, whether or not the lost ones have ended.  Name all for which no call has
        returned yet, but only those of this cluster (`session.cluster_id`).  A run that goes on gets a new will with its `Retake`.
        """
        count = 0
        for session in sessions:
            count += await self._change(WithdrawRuns(self._path, session))
        return count

    async def keep(self, attachment: AttachmentId) -> int:
        """Let the wills of a dead process of this session outlast `close_attachment`, and return their number."""
        return await self._change(KeepRuns(self._path, attachment))

    async def withdraw_kept(self, session: SessionId, attachment: AttachmentId) -> int:
        """Forget the runs of that process, which its worker has reported by now.  Return their number."""
        return await self._change(WithdrawRuns(self._path, session, attachment))

    async def due(self, *, after: Cursor | None = None) -> LostRunPage:
        """Return a page of the runs that no worker has announced, with their notes.  This is a query, so it costs no commit.

        All callers get the same runs, so hold a lock from this call until `settle`.

        The cluster cannot tell a dead worker from a network that keeps all clients out.  So a worker that has lost a session itself
        must not announce anything for the first TTL of its next one: the others may be on their way back, too.
        """
        return await self._page(DueRunList(self._path, self._full_cursor(after)))

    async def settle(self, *, announced: Sequence[FencingToken] = (), withdrawn: Sequence[FencingToken] = ()) -> None:
        """Record that runs are `announced`, so they are only reported.  `withdrawn`: forget these, which had an outcome."""
        for batch in batched(announced, RUNS_MAX, strict=False):
            await self._change(SettleRuns(self._path, announced=batch))
        for batch in batched(withdrawn, RUNS_MAX, strict=False):
            await self._change(SettleRuns(self._path, withdrawn=batch))

    # --- helpers -----------------------------------------------------------------------------------------------------------------

    async def _change(self, operation: WithdrawRuns | KeepRuns | SettleRuns | DismissRuns) -> int:
        count = 0
        while True:
            changed: RunsChanged = await self._core.driver().run(operation, operation.path)
            count += changed.count
            if not changed.has_more:
                return count

    async def _page(self, query: LostRunList | DueRunList) -> LostRunPage:
        page: LostRunPage = await self._core.driver().ask(query)
        return replace(page, runs=tuple(map(self._with_own_paths, page.runs)))

    def _full_cursor(self, after: Cursor | None) -> Cursor | None:
        return None if after is None else (self._core.full_path(after[0]), after[1])

    def _with_own_paths(self, run: LostRun) -> LostRun:
        namespace = self._core.url.namespace
        will = replace(run.will, place=run.will.place.removeprefix(namespace))
        return replace(run, will=will, held=run.held.removeprefix(namespace))


class LostRuns:
    """`AsyncLostRuns` for a blocking client."""

    def __init__(self, client: BaseClient, path: str) -> None:
        self._run = client._client.run
        self._inner = AsyncLostRuns(client._client._inner, path)
        self._outbox = PendingCalls(client, path)

    def reported(self, *, after: Cursor | None = None, subject: str = "", runs_max: int = RUNS_MAX) -> LostRunPage:
        return self._run(partial(self._inner.reported, after=after, subject=subject, runs_max=runs_max))

    def dismiss(self, tokens: Sequence[FencingToken]) -> int:
        return self._run(partial(self._inner.dismiss, tokens))

    def dismiss_all(self) -> int:
        return self._run(self._inner.dismiss_all)

    def withdraw(self, sessions: Sequence[SessionId]) -> int:
        return self._run(partial(self._inner.withdraw, sessions))

    def keep(self, attachment: AttachmentId) -> int:
        return self._run(partial(self._inner.keep, attachment))

    def withdraw_kept(self, session: SessionId, attachment: AttachmentId) -> int:
        return self._run(partial(self._inner.withdraw_kept, session, attachment))

    def due(self, *, after: Cursor | None = None) -> LostRunPage:
        return self._run(partial(self._inner.due, after=after))

    def is_due(self, run: LostRun) -> bool:
        """Return whether a run is still due.  This reads one page, which starts where the run would be."""
        page = self.due(after=(run.will.place, FencingToken(run.token + 1)))
        return any(each.token == run.token for each in page.runs)

    def settle(self, *, announced: Sequence[FencingToken] = (), withdrawn: Sequence[FencingToken] = ()) -> None:
        self._run(partial(self._inner.settle, announced=announced, withdrawn=withdrawn))

    def watch(self) -> AbstractContextManager[OutboxWatch]:
        """Subscribe to the place `path`.  The watch wakes when runs become due there."""
        return self._outbox.watch()
