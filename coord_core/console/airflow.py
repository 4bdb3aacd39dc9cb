"""The console's built-in plugin for Airflow: shows deployments, their unhealthy agents, and tasks that hold or wait for a lock.

This is not in the provider, because the console must work without Airflow's packages.  It needs only the names of sessions.
"""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass

from coord_core.client.for_plugins import AsyncClient, fetch_any_lock_state
from coord_core.client.operators.airflow_agents import DEFAULT_GROUP, UnhealthyAgent, read_unhealthy_agents
from coord_core.console.plugins import Home, Plugin, Section, WorkProblem
from coord_core.console.visit import Visit
from coord_core.errors import WrongType
from coord_core.protocol.locks import ListedLock, ListedSession
from coord_core.text import plural, show_duration

_ELECTION_PATH = re.compile(r".*/airflow/leader")
_INTERNAL_PATH = re.compile(r".*/airflow/[0-9a-f]{40}(/.+)?")
#: Matches the label of a task if Airflow has generated the task's run id.  A task with a custom run id is recognized only by its
#: detached session.
_TASK_LABEL = re.compile(r"(.+: )?\S+\.\S+ (manual|scheduled|backfill|asset_triggered|dataset_triggered)__.+")

#: Limits of one read: listed elections and locks, sessions, longest queues, and waiters per queue.
_LISTED_MAX, _SESSIONS_MAX, _QUEUES_MAX, _WAITERS_MAX = 2_000, 10_000, 100, 200
#: Maximum number of locks, and of agents, on the first page. A lock is a warning if a task has waited for `_LONG_WAIT_S`.
_PROBLEMS_MAX, _LONG_WAIT_S = 5, 300.0
_ROWS = 50


@dataclass(frozen=True, slots=True)
class Queue:
    """A lock for which Airflow tasks wait."""

    path: str
    row: ListedLock
    #: The label of each waiting task and its seconds of waiting, in queue order.
    tasks: Sequence[tuple[str, float]]
    #: Whether the queue is longer than one read takes, so that more tasks may wait.
    is_cut: bool = False

    @property
    def longest_s(self) -> float:
        return max(waited_s for _, waited_s in self.tasks)


@dataclass(frozen=True, slots=True)
class AirflowState:
    deployments: Sequence[ListedLock]
    unhealthy_agents: Sequence[UnhealthyAgent]
    #: The sessions of tasks that hold locks.
    sections: Sequence[ListedSession]
    queues: Sequence[Queue]
    #: Whether the cluster has more sessions, elections, groups or queues than one read takes.
    is_cut: bool


class Airflow(Plugin):
    def is_internal(self, path: str) -> bool:
        return _INTERNAL_PATH.fullmatch(path) is not None

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        found = await self._cached_state(visit)
        oldest = sorted(found.queues, key=lambda queue: -queue.longest_s)
        return [
            *(_describe_unhealthy_agent(visit, agent) for agent in found.unhealthy_agents[:_PROBLEMS_MAX]),
            *(_describe_long_wait(visit, queue) for queue in oldest[:_PROBLEMS_MAX]),
        ]

    def owns(self, path: str) -> bool:
        return self.is_internal(path)

    async def home(self, visit: Visit) -> Home | None:
        sections = await self.work(visit)
        return Home("Airflow's locks", sections) if sections else None

    async def work(self, visit: Visit) -> Sequence[Section]:
        found = await self._cached_state(visit)
        is_used = found.deployments or found.unhealthy_agents or found.sections or found.queues
        return [Section("airflow", {"picture": found, "rows": _ROWS})] if is_used else []

    async def _cached_state(self, visit: Visit) -> AirflowState:
        return await visit.ask("airflow", self._read_state, fresh_s=2.0)

    async def _read_state(self, client: AsyncClient) -> AirflowState:
        elections, groups, sessions, contended = await asyncio.gather(
            client.list_locks("/", limit=_LISTED_MAX, kinds=("election",)),
            client.list_locks("/", limit=_LISTED_MAX, kinds=("group",)),
            client.list_sessions(limit=_SESSIONS_MAX),
            client.list_locks("/", limit=_LISTED_MAX, kinds=("lock", "semaphore", "read-write lock"), contended=True),
        )
        own = {row.session: row for row in sessions.rows if row.detached is not None and "/airflow/" in row.detached.name}
        longest = sorted((row for row in contended.rows if not self.is_internal(row.path)), key=lambda row: -row.waiters_total)
        queues = await asyncio.gather(*(_read_queue(client, row, set(own)) for row in longest[:_QUEUES_MAX]))
        of_agents = (row.path.removeprefix(client.namespace) for row in groups.rows if row.path.endswith(DEFAULT_GROUP))
        return AirflowState(
            [row for row in elections.rows if _ELECTION_PATH.fullmatch(row.path) and row.holder is not None],
            await read_unhealthy_agents(client, of_agents),
            [row for row in own.values() if row.holdings and row.detached and row.detached.name.startswith(client.namespace)],
            [queue for queue in queues if queue.tasks],
            is_cut=any((elections.next, groups.next, sessions.next, contended.next, longest[_QUEUES_MAX:])),
        )


async def _read_queue(client: AsyncClient, row: ListedLock, sessions: set[int]) -> Queue:
    path = row.path.removeprefix(client.namespace)
    try:
        state, _ = await fetch_any_lock_state(client, path, _WAITERS_MAX)
    except WrongType:  # the path has just become another kind of resource
        return Queue(path, row, ())
    waiters = (each for each in state.waiters if each.session in sessions or _TASK_LABEL.fullmatch(each.owner.label))
    return Queue(
        path, row, [(each.owner.label, each.since_ms / 1000) for each in waiters], state.waiters_total > len(state.waiters)
    )


def _describe_unhealthy_agent(visit: Visit, agent: UnhealthyAgent) -> WorkProblem:
    statement = f"An Airflow agent of {agent.deployment} cannot lead"
    to_do = f"{agent.reason}. Check that Airflow runs, and that the agent on {agent.host} can reach its `--health-url`"
    return WorkProblem("warning", "airflow_agent_unhealthy", statement, to_do, visit.link("/groups/show", name=agent.group))


def _describe_long_wait(visit: Visit, queue: Queue) -> WorkProblem:
    label, longest_s = max(queue.tasks, key=lambda each: each[1])
    holder = queue.row.holder
    held = (
        ""
        if holder is None
        else f". {holder.owner.label or holder.owner.describe()} has held it for {show_duration(holder.since_ms / 1000)}"
    )
    tasks = plural(len(queue.tasks), "Airflow task waits", "Airflow tasks wait")
    statement = f"{'At least ' if queue.is_cut else ''}{tasks} for {queue.path}"
    to_do = (
        f"{label} has waited for {show_duration(longest_s)}{held}. If the holder hangs, mark its task as failed, or break the lock"
    )
    level = "warning" if longest_s > _LONG_WAIT_S else "notice"
    return WorkProblem(level, "airflow_waiting", statement, to_do, visit.link("/locks/show", name=queue.path))
