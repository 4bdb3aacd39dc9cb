"""`Monitor`: reads the cluster and the events, and returns one `Overview` of the Celery apps that a client can see."""

import asyncio
import contextlib
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from operator import attrgetter

from coord_celery.events.details import LOGS_TOPIC, SENT_TOPIC
from coord_celery.monitoring.apps import App, Queue, apps_of
from coord_celery.monitoring.changes import Change, changes_of
from coord_celery.monitoring.history import History
from coord_celery.monitoring.limits import LimitState, read_limits
from coord_celery.monitoring.namespace import Handlers, Namespace
from coord_celery.monitoring.periodic import has_open_workflow
from coord_celery.monitoring.problem import Problem, plural
from coord_celery.monitoring.problems import problems_of
from coord_celery.monitoring.projects import Projects
from coord_celery.monitoring.schedules import read_schedules
from coord_celery.monitoring.snapshot import READ_MAX, take_snapshot
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import Summary, grouped
from coord_celery.monitoring.task_info import State, TaskInfo
from coord_celery.monitoring.workflows import read_holders
from coord_celery.reports.outcomes import Runs
from coord_celery.reports.queues import AppReport
from coord_core import AsyncClient, errors

#: Maximum number of topics that a monitor indexes.
HISTORIES_MAX = 50

#: Search terms for states, so that a search also matches the verbs that the pages show.
_STATE_SEARCH_TERMS = {State.RUNNING: "running runs", State.WAITING: "waiting waits"}


@dataclass(frozen=True)
class Overview:
    namespaces: Sequence[Namespace]
    #: Whether the overview is truncated: there are more namespaces, locks, reserved keys or queues of waiting tasks than were read.
    is_cut: bool

    @cached_property
    def tasks(self) -> Sequence[TaskInfo]:
        """All tasks, those with the latest change of state first."""
        return sorted((task for each in self.namespaces for task in each.tasks), key=attrgetter("since"), reverse=True)

    @cached_property
    def by_name(self) -> Mapping[tuple[str, str], Sequence[TaskInfo]]:
        """`tasks` by namespace and name."""
        return grouped(self.tasks, attrgetter("namespace", "name"))

    @cached_property
    def by_state(self) -> Mapping[State, Sequence[TaskInfo]]:
        return grouped(self.tasks, attrgetter("state"))

    @cached_property
    def counts(self) -> Mapping[str, int]:
        """The numbers of tasks by `TaskInfo.shown_state`, with `reported_ends`."""
        counts = Counter(task.shown_state for task in self.tasks)
        for ends in self.reported_ends.values():
            counts.update(ends)
        return counts

    @cached_property
    def reported_ends(self) -> Mapping[tuple[str, str], Mapping[str, int]]:
        """For each kind in a namespace without events: how many successes and failures workers have reported in all."""
        with_events = {each.path for each in self.namespaces if each.histories or each.loading}
        return {
            (namespace, name): {state: runs.counts.get(state, 0) for state in (State.SUCCEEDED, State.FAILED)}
            for (namespace, name), runs in self.runs.items()
            if namespace not in with_events
        }

    @cached_property
    def by_id(self) -> Mapping[tuple[str, str], TaskInfo]:
        """`tasks` by namespace and id."""
        return {(task.namespace, task.id): task for task in self.tasks}

    @property
    def since(self) -> float | None:
        """The time from which on the overview has all tasks that have ended; None if there are no events."""
        return min(
            (history.since for each in self.namespaces for history in each.histories.values() if history.since), default=None
        )

    @property
    def loaded(self) -> float:
        """The fraction of the events that has been read."""
        return min((part for each in self.namespaces for part in each.loading.values()), default=1.0)

    @property
    def unnamed(self) -> int:
        """How many more tasks wait, whose ids are not known."""
        return sum(sum(each.unnamed.values()) for each in self.namespaces)

    @cached_property
    def summaries(self) -> Mapping[tuple[str, str], Summary]:
        """The summary of each kind of task, by namespace and name."""
        return {kind: Summary.of(self.by_name.get(kind, ())) for kind in self.by_name.keys() | self.runs.keys()}

    @cached_property
    def runs(self) -> Mapping[tuple[str, str], Runs]:
        """The last outcomes of each kind of task, by namespace and name."""
        return {(each.path, name): runs for each in self.namespaces for name, runs in each.snapshot.runs_by_kind.items()}

    @cached_property
    def queues(self) -> Sequence[tuple[Namespace, App, Queue]]:
        """All queues, those without a worker and the longest first."""
        rows = ((each, app, queue) for each in self.namespaces for app in each.apps for queue in app.queues)
        return sorted(rows, key=lambda row: (row[2].has_worker, -row[2].report.messages if row[2].report else 0, row[2].name))

    @cached_property
    def limits(self) -> Sequence[tuple[Namespace, LimitState]]:
        """All limits that tasks declare, those that are paused and those with the most waiting tasks first."""
        rows = ((each, limit) for each in self.namespaces for limit in each.limits if limit.info.path)
        return sorted(rows, key=lambda row: (not row[1].paused, -row[1].waiting))

    @property
    def checked(self) -> str:
        """What was checked, such as "2 workers, 1 queue and 3 periodic tasks"."""
        apps = [app for each in self.namespaces for app in each.apps]
        entries = [state for each in self.namespaces for states in each.entries.values() for state in states]
        parts = [
            plural(sum(len(app.workers) for app in apps), "worker", "workers"),
            plural(sum(queue.report is not None for app in apps for queue in app.queues), "queue", "queues"),
            plural(len(self.by_name.keys() | self.runs.keys()), "kind of task", "kinds of tasks"),
        ]
        if active := sum(not state.entry.inactive for state in entries):
            parts.append(plural(active, "periodic task", "periodic tasks"))
        return f"{', '.join(parts[:-1])} and {parts[-1]}"

    @property
    def unchecked(self) -> str:
        """What could not be checked, although the apps may have it."""
        has_other_beat = any(runs.other_beat > time.time() - RECENT_S for runs in self.runs.values())
        all_have_a_beat = all(any(schedule.leader for schedule in each.schedules) for each in self.namespaces)
        if all_have_a_beat and not has_other_beat:
            return ""
        return "periodic tasks that coord's beat does not publish"

    @cached_property
    def changes(self) -> Sequence[Change]:
        return [change for each in self.namespaces for change in changes_of(each)]

    @cached_property
    def problems(self) -> Sequence[Problem]:
        return problems_of(self.namespaces, self.changes)


def matching(tasks: Sequence[TaskInfo], text: str, mask: Callable[[str], str] = str) -> Sequence[TaskInfo]:
    """Return the tasks that have all words of the text in their id, name, key, arguments, worker, state or exception.

    `mask`: returns the part of a key that may be searched.
    """
    words = text.casefold().split()
    if not words:
        return tasks
    texts = ((task, _text_of(task, mask(task.key) if task.key else "")) for task in tasks)
    return [task for task, own in texts if words[0] in own and all(word in own for word in words)]


def _text_of(task: TaskInfo, key: str) -> str:
    state = _STATE_SEARCH_TERMS.get(task.state, task.state)
    if task.shown_state != task.state:
        state += f" {task.shown_state}"
    return " ".join((task.id, task.name, key, task.arguments, task.worker, task.exception, task.entry, state)).casefold()


class Monitor:
    """Keeps the index of each events topic from one `read` to the next.  Clients with different access tokens can share it."""

    def __init__(self, reports: Mapping[str, AppReport] | None = None) -> None:
        """`reports`: those that the caller has measured itself, by the name of the app.  They replace the stored ones."""
        self._reports = reports or {}
        #: The histories by the full paths of namespace and topic, which include the client's namespace.
        self._histories = OrderedDict[tuple[str, str], History]()

    async def read(self, client: AsyncClient, projects: Projects, timeout: float | None = None) -> Overview:
        """Return what the client may see.  Raises the errors of the client.

        `timeout`: how many seconds to wait for a history with many new events.  The next call finds more of it.
        """
        namespaces = await asyncio.gather(*(self._read_namespace(client, path, projects, timeout) for path in projects.namespaces))
        is_cut = projects.is_cut or any(each.snapshot.is_cut for each in namespaces)
        return Overview([each for each in namespaces if not each.is_empty], is_cut)

    async def _read_namespace(self, client: AsyncClient, path: str, projects: Projects, timeout: float | None) -> Namespace:
        snapshot, schedules = await asyncio.gather(take_snapshot(client, path), read_schedules(client, f"{path}/celery/beat/"))
        for other in (other for other in projects.schedules if _namespace_of(other, projects) == path):
            schedules += [each for each in await read_schedules(client, other) if each.path == other and each.entries]
        snapshot.reports |= self._reports
        found, base = Namespace(snapshot, schedules, apps=apps_of(snapshot)), client.namespace
        topics = {topic for topic in projects.topics if _namespace_of(topic, projects) == path}
        topics |= {path + each.info.events_topic for each in snapshot.workers if each.info is not None and each.info.events_topic}
        # Keep the topics of workers that have exited.  A topic that a visitor has only typed into a URL has no workers, and is not
        # kept.
        known = (place for place, history in self._histories.items() if history.workers)
        topics |= {topic.removeprefix(base) for namespace, topic in known if namespace == base + path} & projects.all_topics
        for topic in sorted(topics):
            with contextlib.suppress(errors.PermissionDenied, errors.WrongType, errors.InvalidRequest):
                await self._read_topic(client, topic, found, timeout)
        found.add_tasks()
        found.add_workflows(await read_holders(client, path, found.locks_of_workflows))
        found.limits = await read_limits(client, snapshot, [(gate, number) for gate, number, _ in found.waiting_by_gate()])
        if has_open_workflow(snapshot):
            holders = await _read_all_holders(client, path)
            found.schedules = [replace(each, lock_holders=holders) for each in schedules]
        if schedules:
            await asyncio.to_thread(found.add_entries)  # as in `read_schedules`
        return found

    async def _read_topic(self, client: AsyncClient, path: str, found: Namespace, timeout: float | None) -> None:
        topic, place = client.topic(path), (client.namespace + found.path, client.namespace + path)
        if (status := await topic.info()) is None:
            self._histories.pop(place, None)
            return
        history = self._histories.setdefault(place, History())
        self._histories.move_to_end(place)
        if len(self._histories) > HISTORIES_MAX:
            self._histories.popitem(last=False)
        for group in status.groups:
            oldest = await topic.read(status.end - group.lag, 1) if group.lag else ()
            found.handlers.append(Handlers(path, group, oldest[0].published_at.timestamp() if oldest else None))
        part = await history.update(topic, timeout)
        below = {each.path for each in await client.topics(f"{path}/")}
        for index, suffix in ((history.sent_calls, SENT_TOPIC), (history.logs, LOGS_TOPIC)):
            if part == 1 and path + suffix in below:
                part = await index.update(client.topic(path + suffix), timeout)
        if part < 1:
            found.loading[path] = part
        else:
            found.histories[path] = history


async def _read_all_holders(client: AsyncClient, namespace: str) -> set[str] | None:
    """Return the labels of all holders of locks; None if there are too many.  Only events have the path of a workflow's lock."""
    listing = await client.list_locks(f"{namespace}/", limit=READ_MAX, kinds=("lock",))
    if listing.next is not None:
        return None
    return {row.holder.owner.label for row in listing.rows if row.holder is not None}


def _namespace_of(path: str, projects: Projects) -> str:
    return max((each for each in projects.namespaces if path.startswith(f"{each}/")), key=len, default="")
