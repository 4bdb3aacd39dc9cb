"""`Monitor`: reads the cluster and the events, and returns one `Overview` of the Celery apps that a client can see."""

import asyncio
import contextlib
import time
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import cached_property
from operator import attrgetter

from coord_celery.events.details import LOGS_TOPIC, SENT_TOPIC
from coord_celery.watching.monitoring.apps import App, Queue, apps_of
from coord_celery.watching.monitoring.changes import Change, changes_of
from coord_celery.watching.monitoring.history import History
from coord_celery.watching.monitoring.limits import LimitState, read_limits
from coord_celery.watching.monitoring.namespace import Handlers, Namespace
from coord_celery.watching.monitoring.periodic import has_open_workflow
from coord_celery.watching.monitoring.problem import Problem
from coord_celery.watching.monitoring.problems import problems_of
from coord_celery.watching.monitoring.projects import Projects
from coord_celery.watching.monitoring.schedules import read_schedules
from coord_celery.watching.monitoring.snapshot import READ_MAX, Snapshot, take_snapshot
from coord_celery.watching.monitoring.states import RECENT_S
from coord_celery.watching.monitoring.statistics import Summary, grouped
from coord_celery.watching.monitoring.task_info import SCHEDULED, State, TaskInfo
from coord_celery.watching.monitoring.workflows import read_holders
from coord_celery.watching.reports.outcomes import Runs
from coord_celery.watching.reports.queues import AppReport
from coord_core import AsyncClient, errors
from coord_core.text import plural

#: Maximum number of topics that a monitor indexes.
HISTORIES_MAX = 50

#: Search terms for states, so that a search also matches their verbs.
_STATE_SEARCH_TERMS = {State.RUNNING: "running runs", State.WAITING: "waiting waits"}


@dataclass(frozen=True)
class Overview:
    namespaces: Sequence[Namespace]
    #: Whether the overview is truncated: there are more namespaces, locks, reserved keys or queues of waiting tasks than were read.
    is_cut: bool
    has_more_namespaces: bool = False

    @cached_property
    def tasks(self) -> Sequence[TaskInfo]:
        """All tasks, those with the latest change of state first."""
        tasks = []
        for namespace in self.namespaces:
            tasks += namespace.tasks
        return sorted(tasks, key=attrgetter("since"), reverse=True)

    @cached_property
    def by_name(self) -> Mapping[tuple[str, str], Sequence[TaskInfo]]:
        """`tasks` by namespace and name."""
        return grouped(self.tasks, attrgetter("namespace", "name"))

    @cached_property
    def by_state(self) -> Mapping[State, Sequence[TaskInfo]]:
        return grouped(self.tasks, attrgetter("state"))

    @cached_property
    def counts(self) -> Mapping[str, int]:
        """The numbers of tasks by `TaskInfo.shown_state`, with `unlisted` and `reported_ends`."""
        counts = Counter(task.shown_state for task in self.tasks)
        counts[State.WAITING] += self.unnamed
        for ends in self.reported_ends.values():
            counts.update(ends)
        return counts

    @cached_property
    def unlisted(self) -> Mapping[tuple[str, str], int]:
        """How many tasks wait that `tasks` lacks because their ids are not known, by namespace and name."""
        return {(each.path, name): count for each in self.namespaces for name, count in each.unlisted_by_name.items()}

    @cached_property
    def partial_states(self) -> Set[str]:
        """The states whose `counts` are lower bounds."""
        if self.has_more_namespaces:
            return {*State, SCHEDULED}
        return {state for namespace in self.namespaces for state in namespace.partial_states}

    @cached_property
    def partial_states_of_kinds(self) -> Set[str]:
        """The same for `summaries`.  A waiting task whose name is not known can be of any kind."""
        if any(not name for _, name in self.unlisted):
            return self.partial_states | {State.WAITING}
        return self.partial_states

    @cached_property
    def partial_states_of_tasks(self) -> Set[str]:
        """The same for any selection of `tasks`."""
        if self.unlisted:
            return self.partial_states | {State.WAITING}
        return self.partial_states

    @cached_property
    def reported_ends(self) -> Mapping[tuple[str, str], Mapping[str, int]]:
        """For each kind in a namespace without events: how many successes and failures workers have reported in all."""
        with_events = {namespace.path for namespace in self.namespaces if namespace.histories or namespace.loading}
        ends: dict[tuple[str, str], Mapping[str, int]] = {}
        for (path, name), runs in self.runs.items():
            if path not in with_events:
                ends[path, name] = {state: runs.counts.get(state, 0) for state in (State.SUCCEEDED, State.FAILED)}
        return ends

    @cached_property
    def by_id(self) -> Mapping[tuple[str, str], TaskInfo]:
        """`tasks` by namespace and id."""
        return {(task.namespace, task.id): task for task in self.tasks}

    @property
    def since(self) -> float | None:
        """The time from which on the overview has all tasks that have ended; None if there are no events."""
        starts = []
        for namespace in self.namespaces:
            starts += [history.since for history in namespace.histories.values() if history.since]
        return min(starts, default=None)

    @property
    def loaded(self) -> float:
        """The fraction of the events that has been read."""
        fractions: list[float] = []
        for namespace in self.namespaces:
            fractions += namespace.loading.values()
        return min(fractions, default=1.0)

    @property
    def unnamed(self) -> int:
        """How many more tasks wait, whose ids are not known."""
        return sum(sum(namespace.unnamed.values()) for namespace in self.namespaces)

    @cached_property
    def summaries(self) -> Mapping[tuple[str, str], Summary]:
        """The summary of each kind of task, by namespace and name."""
        kinds = self.by_name.keys() | self.runs.keys() | self.unlisted.keys()
        return {kind: Summary.of(self.by_name.get(kind, ()), unlisted=self.unlisted.get(kind, 0)) for kind in kinds}

    @cached_property
    def runs(self) -> Mapping[tuple[str, str], Runs]:
        """The last outcomes of each kind of task, by namespace and name."""
        runs_by_kind = {}
        for namespace in self.namespaces:
            for name, runs in namespace.snapshot.runs_by_kind.items():
                runs_by_kind[namespace.path, name] = runs
        return runs_by_kind

    @cached_property
    def queues(self) -> Sequence[tuple[Namespace, App, Queue]]:
        """All queues, those without a worker and the longest first."""

        def rank(row: tuple[Namespace, App, Queue]) -> tuple[bool, int, str]:
            _, _, queue = row
            length = queue.report.messages if queue.report else 0
            return queue.has_worker, -length, queue.name

        rows = []
        for namespace in self.namespaces:
            for app in namespace.apps:
                rows += [(namespace, app, queue) for queue in app.queues]
        return sorted(rows, key=rank)

    @cached_property
    def limits(self) -> Sequence[tuple[Namespace, LimitState]]:
        """All limits that tasks declare, those that are paused and those with the most waiting tasks first."""
        rows = []
        for namespace in self.namespaces:
            rows += [(namespace, limit) for limit in namespace.limits if limit.info.path]
        return sorted(rows, key=lambda row: (not row[1].paused, -row[1].waiting))

    @property
    def checked(self) -> str:
        """What was checked, such as "2 workers, 1 queue and 3 periodic tasks"."""
        worker_count = 0
        measured_queues = []
        active_entries = []
        for namespace in self.namespaces:
            for app in namespace.apps:
                worker_count += len(app.workers)
                measured_queues += [queue for queue in app.queues if queue.report is not None]
            for states in namespace.entries.values():
                active_entries += [state for state in states if not state.entry.inactive]

        parts = [
            plural(worker_count, "worker"),
            plural(len(measured_queues), "queue"),
            plural(
                len({kind for kind in (*self.by_name, *self.runs, *self.unlisted) if kind[1]}), "kind of task", "kinds of tasks"
            ),
        ]
        if active_entries:
            parts.append(plural(len(active_entries), "periodic task"))
        return f"{', '.join(parts[:-1])} and {parts[-1]}"

    @property
    def unchecked(self) -> str:
        """What could not be checked, although the apps may have it."""
        has_other_beat = any(runs.other_beat > time.time() - RECENT_S for runs in self.runs.values())
        all_have_a_beat = all(any(schedule.leader for schedule in namespace.schedules) for namespace in self.namespaces)
        if all_have_a_beat and not has_other_beat:
            return ""
        return "periodic tasks that coord's beat does not publish"

    @cached_property
    def changes(self) -> Sequence[Change]:
        changes: list[Change] = []
        for namespace in self.namespaces:
            changes += changes_of(namespace)
        return changes

    @cached_property
    def problems(self) -> Sequence[Problem]:
        return problems_of(self.namespaces, self.changes)


def matching(tasks: Sequence[TaskInfo], text: str) -> Sequence[TaskInfo]:
    """Return the tasks that have all words of the text in their id, name, key, worker, state or exception."""
    words = text.casefold().split()
    if not words:
        return tasks

    has_alias = any(word.startswith("#") for word in words)  # aliases are too slow to make for each search
    matches = []
    for task in tasks:
        task_text = _text_of(task)
        if has_alias:
            task_text += f" {task.shown_key}"
        # Most tasks lack the first word, and testing it alone is faster than `all`.
        if words[0] in task_text and all(word in task_text for word in words):
            matches.append(task)
    return matches


def _text_of(task: TaskInfo) -> str:
    state = _STATE_SEARCH_TERMS.get(task.state, task.state)
    if task.shown_state != task.state:
        state += f" {task.shown_state}"
    return " ".join((task.id, task.name, task.key, task.worker, task.exception, task.entry, state)).casefold()


class Monitor:
    """Keeps the index of each events topic from one `read` to the next.  Clients with different access tokens can share it."""

    def __init__(self, reports: Mapping[str, AppReport] | None = None, *, reads_all: bool = False) -> None:
        """`reports`: those that the caller has measured itself, by the name of the app.  They replace the stored ones.

        `reads_all`: as in `Snapshot`.
        """
        self._reads_all = reads_all
        self._reports = reports or {}
        #: The histories by the full paths of namespace and topic, which include the client's namespace.
        self._histories = OrderedDict[tuple[str, str], History]()

    async def read(self, client: AsyncClient, projects: Projects, timeout: float | None = None) -> Overview:
        """Return what the client may see.  Raises the errors of the client.

        `timeout`: how many seconds to wait for a history with many new events.  The next call finds more of it.
        """
        namespaces = await asyncio.gather(*(self._read_namespace(client, path, projects, timeout) for path in projects.namespaces))
        is_cut = projects.is_cut or any(namespace.snapshot.is_cut for namespace in namespaces)
        return Overview([namespace for namespace in namespaces if not namespace.is_empty], is_cut, projects.is_cut)

    async def _read_namespace(self, client: AsyncClient, path: str, projects: Projects, timeout: float | None) -> Namespace:
        is_readable = f"{path}/celery/".startswith(projects.readable)
        snapshot, schedules = await asyncio.gather(
            take_snapshot(client, path, is_readable=is_readable, reads_all=self._reads_all),
            read_schedules(client, f"{path}/celery/beat/"),
        )
        for schedule_path in projects.schedules:
            if _namespace_of(schedule_path, projects) == path:
                candidates = await read_schedules(client, schedule_path)
                schedules += [schedule for schedule in candidates if schedule.path == schedule_path and schedule.entries]
        snapshot.reports |= self._reports
        namespace = Namespace(snapshot, schedules, apps=apps_of(snapshot))

        for topic in self._events_topics(client, snapshot, projects):
            with contextlib.suppress(errors.PermissionDenied, errors.WrongType, errors.InvalidRequest):
                await self._read_topic(client, topic, namespace, timeout)

        namespace.add_tasks()
        namespace.add_workflows(await read_holders(client, path, namespace.locks_of_workflows))
        waiting = [(gate, count) for gate, count, _ in namespace.waiting_by_gate()]
        namespace.limits = await read_limits(client, snapshot, waiting)

        if has_open_workflow(snapshot):
            holders = await _read_all_holders(client, path)
            namespace.schedules = [replace(schedule, lock_holders=holders) for schedule in schedules]
        if schedules:
            await asyncio.to_thread(namespace.add_entries)  # thousands of entries would block the event loop
        return namespace

    def _events_topics(self, client: AsyncClient, snapshot: Snapshot, projects: Projects) -> list[str]:
        """Return the paths of the topics that have the events of the snapshot's namespace."""
        namespace = snapshot.namespace
        topics = {topic for topic in projects.topics if _namespace_of(topic, projects) == namespace}
        for worker in snapshot.workers:
            if worker.info is not None and worker.info.events_topic:
                topics.add(namespace + worker.info.events_topic)

        # Keep the topics of workers that have exited.  A topic that a visitor has only typed into a URL has no workers, and is not
        # kept.
        for (full_namespace, full_topic), history in self._histories.items():
            if full_namespace != client.namespace + namespace:
                continue
            topic = full_topic.removeprefix(client.namespace)
            if history.workers and topic in projects.all_topics:
                topics.add(topic)
        return sorted(topics)

    async def _read_topic(self, client: AsyncClient, path: str, namespace: Namespace, timeout: float | None) -> None:
        topic = client.topic(path)
        cache_key = (client.namespace + namespace.path, client.namespace + path)
        status = await topic.info()
        if status is None:
            self._histories.pop(cache_key, None)
            return

        history = self._histories.setdefault(cache_key, History())
        self._histories.move_to_end(cache_key)
        if len(self._histories) > HISTORIES_MAX:
            self._histories.popitem(last=False)

        for group in status.groups:
            unhandled = await topic.read(status.end - group.lag, 1) if group.lag else ()
            behind_since = unhandled[0].published_at.timestamp() if unhandled else None
            namespace.handlers.append(Handlers(path, group, behind_since))

        fraction_read = await history.update(topic, timeout)
        subtopics = {subtopic.path for subtopic in await client.topics(f"{path}/")}
        for index, suffix in ((history.sent_calls, SENT_TOPIC), (history.logs, LOGS_TOPIC)):
            if fraction_read == 1 and path + suffix in subtopics:
                fraction_read = await index.update(client.topic(path + suffix), timeout)

        if fraction_read < 1:
            namespace.loading[path] = fraction_read
        else:
            namespace.histories[path] = history


async def _read_all_holders(client: AsyncClient, namespace: str) -> set[str] | None:
    """Return the labels of all holders of locks; None if there are too many.

    It lists all locks because the path of a workflow's lock is known only from events.
    """
    listing = await client.list_locks(f"{namespace}/", limit=READ_MAX, kinds=("lock",))
    if listing.next is not None:
        return None
    return {row.holder.owner.label for row in listing.rows if row.holder is not None}


def _namespace_of(path: str, projects: Projects) -> str:
    return max((namespace for namespace in projects.namespaces if path.startswith(f"{namespace}/")), key=len, default="")
