"""`Namespace`: all that is known of the Celery apps of one namespace."""

import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.watching.monitoring.apps import App
from coord_celery.watching.monitoring.history import History, SeenWorker, TaskRecord
from coord_celery.watching.monitoring.limits import LimitState
from coord_celery.watching.monitoring.periodic import EntryState, entry_states
from coord_celery.watching.monitoring.problem import LATE_S
from coord_celery.watching.monitoring.schedules import Schedule
from coord_celery.watching.monitoring.snapshot import Gate, Snapshot
from coord_celery.watching.monitoring.states import RECENT_S, VANISHED, Liveness, tasks_of
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.watching.monitoring.workflows import as_whole_workflow, is_open
from coord_celery.worker.membership import BUSY
from coord_core import GroupStatus
from coord_core.text import plural


@dataclass(frozen=True, slots=True)
class Handlers:
    """A consumer group of an events topic."""

    topic: str
    group: GroupStatus
    #: When the oldest event that the group has not handled was published.
    behind_since: float | None


@dataclass(slots=True)
class Namespace:
    """The apps of one namespace."""

    snapshot: Snapshot
    schedules: Sequence[Schedule]
    #: The histories that are up to date, by topic.
    histories: dict[str, History] = field(default_factory=dict)
    #: The fraction of the events read so far, for each topic that is still loading.  Its history is not used until then.
    loading: dict[str, float] = field(default_factory=dict)
    handlers: list[Handlers] = field(default_factory=list)
    tasks: list[TaskInfo] = field(default_factory=list)
    #: The number of waiting tasks that are missing from `tasks` because their ids are unknown, by the path of the lock or limit.
    unnamed: Mapping[str, int] = field(default_factory=dict)
    #: The same tasks by their names; "" if that is not known.
    unlisted_by_name: Counter[str] = field(default_factory=Counter)
    #: Workers that have recorded events recently, and whose session has ended.
    former_workers: Sequence[SeenWorker] = ()
    apps: Sequence[App] = ()
    limits: Sequence[LimitState] = ()
    #: The state of each entry, by the path of its schedule.
    entries: Mapping[str, Sequence[EntryState]] = field(default_factory=dict)
    #: The steps of each workflow, by the id of its call.
    steps: Mapping[str, Sequence[TaskInfo]] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return self.snapshot.namespace

    @property
    def is_empty(self) -> bool:
        contents = (self.apps, self.schedules, self.histories, self.loading, self.tasks, self.snapshot.lots)
        return not any(contents)

    @property
    def module(self) -> str:
        """What `-A` needs for its app; "" if that is not known, or if it has several apps."""
        modules = {report.module for report in self.snapshot.reports.values()}
        return modules.pop() if len(modules) == 1 else ""

    @property
    def keyed_limits(self) -> list[str]:
        """The path of each `Limit` that has keys."""
        return [self.path + limit.info.path for limit in self.limits if limit.info.is_shared and limit.info.has_keys]

    def describe_caller(self, name: str) -> str:
        """Return " by …" with the latest caller of a kind of task; "" if that is not known."""
        for history in self.histories.values():
            if sent := history.arrivals.last_sent.get(name):
                return f" by {sent.origin}"
        return ""

    def shared_limit_at(self, path: str) -> LimitState | None:
        for limit in self.limits:
            if limit.info.is_shared and self.path + limit.info.path == path:
                return limit
        return None

    def record_of(self, task_id: str) -> TaskRecord | None:
        for history in self.histories.values():
            if task_id in history.tasks:
                return history.tasks[task_id]
        return None

    def records_since(self, when: float) -> Iterator[TaskRecord]:
        """Yield the tasks whose latest delivery has had an event since then."""
        for history in self.histories.values():
            for record in history.tasks.values():
                if record.deliveries and record.deliveries[-1].last > when:
                    yield record

    def add_tasks(self) -> None:
        """Find the states of the tasks.  Call it after the histories are read."""
        records: dict[str, TaskRecord] = {}
        for history in self.histories.values():
            records |= history.tasks

        parked = self.snapshot.parked_by_id(records)
        self.tasks = list(tasks_of(self.snapshot, records, parked))
        self._mark_vanished_calls()
        unlisted = self._count_unlisted(parked)
        self.unnamed = {path: names.total() for path, names in unlisted.items()}
        for names in unlisted.values():
            self.unlisted_by_name.update(names)
        self.steps = grouped((task for task in self.tasks if task.workflow), attrgetter("workflow"))
        self.former_workers = self._find_former_workers()

    def _mark_vanished_calls(self) -> None:
        """The cluster keeps the id of a pending call whose only message was purged or lost.  That task is not queued."""
        for task in self.tasks:
            reserved = self.snapshot.reserved.get(task.id)
            if reserved is None or reserved.call is None or reserved.is_kept:
                continue
            if task.state is not State.QUEUED or task.is_in_worker:
                continue
            if self._has_left_queue(reserved.queued):
                task.state = State.UNKNOWN
                task.detail = VANISHED

    def _has_left_queue(self, call: QueuedTask) -> bool:
        """Whether the call's queue has been empty well after it was due, and no worker can have prefetched it unnoticed."""
        name = (call.options or {}).get("queue")
        for app in self.apps:
            for queue in app.queues:
                if queue.name != name or app.report is None or queue.report is None:
                    continue
                if self.snapshot.has_only_other_workers(call.project):
                    return False
                may_be_prefetched = not self.histories and any(worker.activity == BUSY for worker in queue.workers)
                return not may_be_prefetched and app.report.last_empty(queue.report) > call.due + LATE_S
        return False

    def _count_unlisted(self, parked_ids: Collection[str]) -> dict[str, Counter[str]]:
        """Count, by gate and name, the waiting tasks whose ids were not read, and are not known from events or reservations."""
        unlisted = {path: gate.unlisted.copy() for path, gate in self.snapshot.gates.items() if gate.unlisted}
        for task in self.tasks:
            # A revoked task stays in its queue until it reaches the front.
            if task.state not in (State.WAITING, State.REVOKED) or task.id in parked_ids:
                continue
            if names := unlisted.get(task.path):
                # If its name is not among them, the call has a `shadow`, or the cluster does not know the name.
                name = next((each for each in (task.name, "") if each in names), next(iter(names)))
                names[name] -= 1
                if not names[name]:
                    del names[name]
        return {path: names for path, names in unlisted.items() if names}

    @property
    def partial_states(self) -> set[str]:
        """The values of `TaskInfo.shown_state` of which the namespace may have more tasks than are counted."""
        messages = sum(queue.report.messages for app in self.apps for queue in app.queues if queue.report)
        known = sum(task.shown_state in (State.QUEUED, State.RETRYING) for task in self.tasks if not task.is_in_worker)
        states = set(self.snapshot.cut_states)
        if messages > known:
            states.add(State.QUEUED)
        if self.snapshot.losses.unread:
            states.add(State.LOST)
        return states

    def describe_waiting(self, count: int) -> str:
        """Return "3 tasks wait", with "at least" if not all were counted."""
        text = plural(count, "task waits", "tasks wait")
        return f"at least {text}" if State.WAITING in self.snapshot.cut_states else text

    def _find_former_workers(self) -> list[SeenWorker]:
        liveness = Liveness(self.snapshot)
        cutoff = time.time() - RECENT_S
        workers = []
        for history in self.histories.values():
            for worker in history.workers.values():
                if worker.last > cutoff and not liveness.is_alive(worker):
                    workers.append(worker)
        return sorted(workers, key=lambda worker: -worker.last)

    def count_lost_tasks(self) -> Counter[str]:
        """Count the lost tasks by the id of the former worker that had them."""
        counts = Counter[str]()
        for task in self.tasks:
            if task.state is State.LOST and (worker := self._former_worker_of(task)):
                counts[worker.id] += 1
        return counts

    def _former_worker_of(self, task: TaskInfo) -> SeenWorker | None:
        record = self.record_of(task.id)
        candidates = self.former_workers  # a worker can die before it has recorded an event of the task
        if record is not None:
            candidates = [delivery.worker for delivery in reversed(record.deliveries)]
        return next((worker for worker in candidates if worker.name == task.worker), None)

    def add_entries(self) -> None:
        self.entries = {schedule.path: entry_states(schedule, self.snapshot) for schedule in self.schedules}

    @property
    def locks_of_workflows(self) -> set[str]:
        """The locks of the workflows that may still run."""
        return {task.key for task in self.tasks if is_open(task) or self._has_open_steps(task)}

    def _has_open_steps(self, call: TaskInfo) -> bool:
        return call.id in self.steps and any(step.state in (State.RUNNING, *PENDING) for step in self.steps[call.id])

    def add_workflows(self, holders: Mapping[str, str]) -> None:
        """Give each workflow's call the state of the whole workflow.  `holders`: the id of the call that holds each lock."""
        for index, task in enumerate(self.tasks):
            if task.name != WORKFLOW_TASK:
                continue
            if is_open(task) or self._has_returned_early(task):
                self.tasks[index] = as_whole_workflow(task, self.steps.get(task.id, ()), holders, self.snapshot)

    def _has_returned_early(self, call: TaskInfo) -> bool:
        """Whether the success of a workflow's call is that of the task that started the steps, and not that of the last step."""
        if call.state is not State.SUCCEEDED or call.id not in self.steps:
            return False
        record = self.record_of(call.id)
        return record is not None and not record.last_step

    def waiting_by_gate(self) -> Sequence[tuple[Gate, int, Sequence[TaskInfo]]]:
        """Return the queues of waiting tasks, the longest first.

        Each has its lock or limit, the number of its tasks, and the tasks whose ids are known, the oldest first.
        """
        waiting = [task for task in self.tasks if task.state is State.WAITING and task.path]
        waiting.sort(key=attrgetter("since"))
        tasks_by_path: dict[str, list[TaskInfo]] = {path: [] for path in self.unnamed}
        tasks_by_path |= grouped(waiting, attrgetter("path"))

        queues = []
        for path, tasks in tasks_by_path.items():
            gate = self.snapshot.gates.get(path) or Gate(path)
            count = len(tasks) + self.unnamed.get(path, 0)
            queues.append((gate, count, tasks))
        return sorted(queues, key=lambda queue: (-queue[1], queue[0].path))
