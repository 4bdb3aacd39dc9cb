"""What the cluster has about the tasks that were lost with their worker, and how an operator ends their report.

A run that held a lock or a permit leaves a record, and the cluster decides how long that is reported.  Other tasks are known to be
lost only from their events.  If an operator dismisses such a task, its id goes into the value `DISMISSED_PATH`.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from coord_celery.cluster import paths
from coord_celery.definition.key_text import GLOBAL_KEY
from coord_celery.lost.note import Summary, read_summary
from coord_core import AsyncClient, Versioned, errors
from coord_core.client.lost_runs import AsyncLostRuns, cursor_after
from coord_core.protocol.lost_runs import LostRun, LostRunPage
from coord_core.types import FencingToken

#: Maximum number of records that are read.  Further ones are only counted.
RECORDS_MAX = 2_000

DISMISSED_PATH = "/celery/dismissed"
#: The value keeps the latest ids that fit into this many bytes.  It outlives the report from events, which takes at most a day.
_DISMISSED_BYTES_MAX = 240 * 1024
_DISMISSED_TTL_S = 2 * 86_400.0


@dataclass(frozen=True, slots=True)
class Loss:
    """The cluster's record of one run."""

    token: FencingToken
    summary: Summary
    #: When the worker's session ended.
    at: float
    #: Whether a worker has failed the task.
    is_announced: bool

    @property
    def is_redelivered(self) -> bool:
        """A worker announces a run with `acks_late` only if its message has expired."""
        return self.summary.is_redelivered and not self.is_announced


@dataclass(frozen=True, slots=True)
class Losses:
    #: The records that the cluster reports, by task id.
    records: Mapping[str, Loss] = field(default_factory=dict)
    #: The number of further records.
    unread: int = 0
    #: The ids of the dismissed tasks that have no record.
    dismissed: Collection[str] = ()
    #: Whether a worker's session has ended during a run, and the cluster still waits for that worker.
    has_doubts: bool = False


async def read_losses(client: AsyncClient, namespace: str) -> Losses:
    """Raises the errors of the client."""
    try:
        runs, page = await _read_records(_lost_runs(client, namespace))
    except errors.UnsupportedVersion:  # the cluster is being upgraded, and has no records yet
        runs, page = [], LostRunPage((), 0)
    records = {run.will.id: _loss_of(run) for run in runs}
    dismissed = _ids_in(await client.value(namespace + DISMISSED_PATH).get())
    return Losses(records, unread=max(0, page.total - len(runs)), dismissed=frozenset(dismissed), has_doubts=page.has_doubts)


async def dismiss(client: AsyncClient, namespace: str, losses: Losses, task_ids: Sequence[str], *, with_unread: bool) -> int:
    """End the report of these tasks, and return how many were still reported.  Raises the errors of the client.

    `with_unread`: also end that of all records which `losses` only counts.

    The operator's request is also sent if no task has a record, so that the cluster checks the role and writes its audit log.
    """
    count = 0
    tokens = [losses.records[task_id].token for task_id in task_ids if task_id in losses.records]
    if with_unread and losses.unread:
        count = await _lost_runs(client, namespace).dismiss_all()
    elif task_ids:
        with suppress(errors.UnsupportedVersion):  # the cluster is being upgraded, and has no records yet
            count = await _lost_runs(client, namespace).dismiss(tokens)

    without_record = [task_id for task_id in task_ids if task_id not in losses.records]
    return count + await _add_dismissed(client, namespace, without_record)


def _lost_runs(client: AsyncClient, namespace: str) -> AsyncLostRuns:
    return AsyncLostRuns(client, namespace + paths.APPS)


async def _read_records(lost_runs: AsyncLostRuns) -> tuple[list[LostRun], LostRunPage]:
    """Return the runs, and the last page."""
    page = await lost_runs.reported()
    runs = list(page.runs)
    while page.has_more and len(runs) < RECORDS_MAX:
        page = await lost_runs.reported(after=cursor_after(runs[-1]))
        runs += page.runs
    return runs, page


def _loss_of(run: LostRun) -> Loss:
    summary = read_summary(run.will)
    if summary is None:
        summary = Summary(task="", task_id=run.will.id, key="", worker=run.owner.host.partition(" ")[0], project="")
    if summary.key == GLOBAL_KEY:
        summary = msgspec.structs.replace(summary, key="")
    return Loss(run.token, summary, time.time() - run.ago_ms / 1000, run.is_announced)


def _ids_in(value: Versioned | None) -> list[str]:
    if value is None:
        return []
    try:
        return msgspec.json.decode(value.value, type=list[str])
    except msgspec.MsgspecError, UnicodeError:
        return []


async def _add_dismissed(client: AsyncClient, namespace: str, task_ids: Sequence[str]) -> int:
    """Return how many of the ids are new.  A write is repeated only after another operator's has succeeded."""
    if not task_ids:
        return 0
    value = client.value(namespace + DISMISSED_PATH)
    while True:
        stored = await value.get()
        earlier = _ids_in(stored)
        new = sorted(set(task_ids).difference(earlier))
        version = 0 if stored is None else stored.version
        if await value.compare_and_set(version, _encode_latest([*earlier, *new]), ttl=_DISMISSED_TTL_S) is not None:
            return len(new)


def _encode_latest(task_ids: Sequence[str]) -> bytes:
    while len(content := msgspec.json.encode(task_ids)) > _DISMISSED_BYTES_MAX:
        task_ids = task_ids[1 + len(task_ids) // 10 :]
    return content
