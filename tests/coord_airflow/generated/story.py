"""`Story`: starts the runs of one shape in a whole Airflow, acts as its users and agents do, and watches its locks.

Many stories share one Airflow, so none of them blocks: `play` is a generator that yields whenever it waits.
"""

import contextlib
import json
import subprocess
import time
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import coord_core
from tests.coord_airflow.generated.journal import OWN_DEPLOYMENT, Journal
from tests.coord_airflow.generated.shapes import TTL_S, WITH_TWIN, Shape
from tests.coord_airflow.generated.work import FIRST_RUN, holders, name_of
from tests.coord_airflow.runs import Api, Run
from tests.coord_airflow.stack import COORD, Stack

#: Seconds after its run's end at which a lock counts as leaked.  Airflow needs 15 s to end a marked task, and a busy machine needs
#: more.  A lock that is never released stays for an hour.
_LEAK_TIMEOUT_S = TTL_S + 60
_ENDED_STATES = ("success", "failed")


@contextlib.contextmanager
def agents(shape: Shape, url: str) -> Iterator[Callable[[], None]]:
    """Take part in the shape's election as two agents do.  Yields the function that moves the leadership."""
    members = (
        [OWN_DEPLOYMENT, "elsewhere"]
        if shape.leadership in ("deposed", "copied", *WITH_TWIN)
        else ["elsewhere", OWN_DEPLOYMENT]
        if shape.leadership
        else []
    )
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(coord_core.connect(url, label=member)) for member in members]
        candidacies = [client.election(shape.election).enter() for client in clients]
        yield lambda: candidacies[0].resign()


class Story:
    def __init__(self, shape: Shape, folder: Path, url: str, client: coord_core.Client) -> None:
        self.shape, self.journal = shape, Journal(shape, folder)
        self.violations: list[str] = []
        self.dag_ids = [shape.dag_id, f"{shape.dag_id}_twin"][: 1 + (shape.leadership in WITH_TWIN)]
        #: The state of each run, by its DAG and its id.  The caller of `play` keeps it up to date.
        self.states: dict[tuple[str, str], str] = {}
        self._url, self._client = url, client
        self._gates = [folder / f"{shape.dag_id}.{FIRST_RUN}.{name}.gate" for name in shape.targets]
        for gate in self._gates:  # A scheduled run can start before `play`.
            gate.touch()
        self._file = folder / "dags" / f"{shape.dag_id}.py"
        self._runs: list[Run] = []
        self._ended_s: float | None = None

    def deploy(self, version: int) -> None:
        draft = self._file.parent.with_name("draft")
        draft.write_text(self.shape.versions[version])
        draft.replace(self._file)

    def play(self, stack: Stack, api: Api) -> Iterator[None]:
        shape = self.shape
        with agents(shape, self._url) as take_over:
            yield from _yield_until(lambda: all(map(api.has_parsed, self.dag_ids)))
            yield from (
                self._schedule_in_both_deployments(api, take_over)
                if shape.leadership in WITH_TWIN
                else self._drive_runs(stack, api, take_over)
            )
            yield  # let the caller refresh `states` after the last action
            yield from _yield_until(lambda: all(map(self._has_ended, self._runs)) and not self._is_waiting_for_release())
        # A twin that follows a failed run fails, too.  And Airflow fails a task that starts after a deploy has removed it.
        runs = [run for run in self._runs if run.dag_id == shape.dag_id or shape.leadership == "moved"]
        failed = [task["task_id"] for run in runs for task in run.tasks() if task["state"] == "failed"]
        failed = [task_id for task_id in failed if task_id in api.task_ids(self.dag_ids[-1])]
        self.violations += self.journal.violations([] if shape.action.startswith("mark") else failed)

    def give_up(self) -> None:
        self._unblock_tasks()
        self.violations.append("A3: nothing moves")
        for run in self._runs:
            states = {f"{task['task_id']}[{task['map_index']}]": task["state"] for task in run.tasks()}
            self.violations.append(f"the run {run.run_id} is {self.states.get((run.dag_id, run.run_id))}: {states}")
        self.violations += [f"{path} is held by {labels}" for path, labels in self._holders_by_path().items() if labels]
        self.violations += self.journal.violations([])

    def _drive_runs(self, stack: Stack, api: Api, take_over: Callable[[], None]) -> Iterator[None]:
        shape = self.shape
        first = self._start_run(api)
        if shape.depends_on_past:
            yield from self._clear_failed_first_run(api)
        while len(self._runs) < shape.runs:
            self._start_run(api)
        if shape.leadership == "elected":
            yield from _yield_until(lambda: first.states()["leads"] not in (None, "scheduled", "queued"))
            yield from _pause(10)
            take_over()
        yield from _yield_until(lambda: self._find_blocked_target_task() or self._has_ended(first))
        if task_id := self._find_blocked_target_task():
            yield from self._perform_user_action(stack, api, task_id, take_over)
        self._unblock_tasks()
        if task_id and shape.action == "clear ended":
            yield from _yield_until(lambda: self._has_ended(first))
            first.clear_tasks(task_ids=[task_id], only_failed=False)

    def _schedule_in_both_deployments(self, api: Api, take_over: Callable[[], None]) -> Iterator[None]:
        """Each deployment schedules the interval while it leads."""
        shape = self.shape
        first = yield from self._await_scheduled_run(api, shape.dag_id)
        yield from _yield_until(lambda: self._find_blocked_target_task() or self._has_ended(first))
        if shape.leadership == "moved":  # A real agent records this when it is elected.
            subprocess.run([COORD, "--url", self._url, "airflow-claims", "first", shape.election, OWN_DEPLOYMENT], check=True)
        elif shape.leadership == "twins":
            yield from self._await_outcome(first)
        take_over()
        api.pause(self.dag_ids[1], False)
        twin = yield from self._await_scheduled_run(api, self.dag_ids[1])
        yield from _yield_until(lambda: self._has_ended(twin))
        if shape.leadership != "twins":
            worked = [entry["task_id"] for entry in self.journal.entries() if entry["is_twin"]]
            if twin.states()["leads"] != "failed" or set(map(name_of, worked)) & set(shape.after_sensor):
                self.violations.append(f"A1: the first run's outcome is unknown, but the twin's tasks are {twin.states()}")
            self._unblock_tasks()
            if shape.leadership == "interrupted":
                yield from self._await_outcome(first)
            twin.clear_all()
            yield  # let the caller refresh `states`
            yield from _yield_until(lambda: self._has_ended(twin))
        if shape.leadership != "moved" and twin.state() != first.state():
            self.violations.append(f"A1: the first run ends as {first.state()}, but the twin's as {twin.state()}")

    def _await_scheduled_run(self, api: Api, dag_id: str) -> Generator[None, None, Run]:
        while not (found := [key for key in self.states if key[0] == dag_id]):
            yield
        self._runs.append(Run(api, *found[0]))
        return self._runs[-1]

    def _await_outcome(self, run: Run) -> Iterator[None]:
        """Wait until the run has ended, and its claim has the same outcome."""
        return _yield_until(lambda: self._has_ended(run) and self._claim_outcomes() == [run.state()])

    def _claim_outcomes(self) -> list[str]:
        command = [COORD, "--url", self._url, "airflow-claims", "ls", f"{self.shape.dag_id}/", "-o", "json"]
        return [claim["outcome"] for claim in json.loads(subprocess.check_output(command))["claims"]]

    def _run_copy(self, stack: Stack, task_id: str) -> Iterator[None]:
        """Restart Airflow under another name, which makes it a standby with the leader's database.  Then bring the leader back."""
        with stack.down():
            snapshot, before = stack.snapshot(), self._expiry_times()
            stack.environment |= {"AIRFLOW__COORD__DEPLOYMENT": "copy", "AIRFLOW__SCHEDULER__ORPHANED_TASKS_CHECK_INTERVAL": "10"}
        try:
            yield from _yield_until(lambda: self._has_ended(self._runs[0]))
            yield from _pause(TTL_S + 5)  # a release at the end of a run takes effect after a quarantine
            for path in (path for section in self.shape.tasks[name_of(task_id)] for path in section.paths):
                if not any(label.startswith(f"{OWN_DEPLOYMENT}: ") for label in holders(self._client, path)):
                    self.violations.append(f"A2: the copy has released {path}")
            if any(
                earliest > before[session][1] + TTL_S
                for session, (earliest, _) in self._expiry_times().items()
                if session in before
            ):
                self.violations.append("A2: the copy has renewed a lock")
            if (outcomes := self._claim_outcomes()) != ["running"]:
                self.violations.append(f"A1: the copy has changed the claim's outcome to {outcomes}")
        finally:
            with stack.down():
                stack.restore(snapshot)
                stack.environment["AIRFLOW__COORD__DEPLOYMENT"] = OWN_DEPLOYMENT

    def _start_run(self, api: Api) -> Run:
        number = len(self._runs)
        body = {"dag_run_id": f"run{number + 1}" if number else FIRST_RUN, "logical_date": f"2026-01-0{number + 2}T00:00:00Z"}
        api.call("POST", f"/api/v2/dags/{self.shape.dag_id}/dagRuns", body)
        self._runs.append(Run(api, self.shape.dag_id, body["dag_run_id"]))
        return self._runs[-1]

    def _clear_failed_first_run(self, api: Api) -> Iterator[None]:
        """The first run fails.  A user clears it when the second one has had time to take the lock."""
        yield from _yield_until(lambda: self._has_ended(self._runs[0]))
        second = self._start_run(api)
        yield from _pause(30, unless=lambda: any(second.run_id in str(labels) for labels in self._holders_by_path().values()))
        self._runs[0].clear_tasks(only_failed=True)

    def _perform_user_action(self, stack: Stack, api: Api, task_id: str, take_over: Callable[[], None]) -> Iterator[None]:
        run = self._runs[0]
        match self.shape.action.split():
            case ["clear"]:
                run.clear(task_id)
            case ["clear", "run"]:
                run.clear_tasks(only_failed=False)
            case ["mark", "run"]:
                run.mark_all("failed")
            case ["mark", "releases"]:
                for release in {task["task_id"] for task in run.tasks() if task["operator"].startswith("Release")}:
                    run.mark(release, "success")
            case ["mark", state]:
                run.mark(task_id, state)
            case ["pause"]:
                api.pause(self.shape.dag_id)
                self._unblock_tasks()
                yield from _pause(TTL_S + 5)
                api.pause(self.shape.dag_id, False)
            case ["added" | "removed"]:
                before = api.task_ids(run.dag_id)
                self.deploy(1)
                api.parse_again(run.dag_id)
                yield from _yield_until(lambda: api.task_ids(run.dag_id) != before)
                yield from _pause(15)  # let new tasks start while the blocked one works
            case ["copy"]:
                yield from self._run_copy(stack, task_id)
            case ["take-over"]:
                take_over()
            case ["stop", "triggerer"]:
                yield from _pause(20)  # give the lock keeper task time to defer to the triggerer
                stack.kill("triggerer")
                yield from _pause(TTL_S + 5)
                self._unblock_tasks()
                stack.start("triggerer")

    def _find_blocked_target_task(self) -> str | None:
        waiting = (entry["task_id"] for entry in self.journal.entries() if entry["run"] == self._runs[0].run_id)
        return next((task_id for task_id in waiting if name_of(task_id) in self.shape.targets), None)

    def _unblock_tasks(self) -> None:
        for gate in self._gates:
            gate.unlink(missing_ok=True)

    def _has_ended(self, run: Run) -> bool:
        return self.states.get((run.dag_id, run.run_id)) in _ENDED_STATES

    def _holders_by_path(self) -> dict[str, list[str]]:
        return {path: holders(self._client, path) for section in self.shape.sections for path in section.paths}

    def _expiry_times(self) -> dict[int, tuple[float, float]]:
        """Return the earliest and the latest time at which each detached session ends, unless a process renews it."""
        asked_s, rows, answered_s = time.monotonic(), self._client.list_sessions().rows, time.monotonic()
        left = {row.session: row.detached.held_ms / 1000 for row in rows if row.detached and row.detached.held_ms}
        return {session: (asked_s + left_s, answered_s + left_s) for session, left_s in left.items()}

    def _is_waiting_for_release(self) -> bool:
        """Return whether a lock is still held, but not yet for too long.  Call it when all runs have ended."""
        held = {path: labels for path, labels in self._holders_by_path().items() if labels}
        self._ended_s = self._ended_s or time.monotonic()
        if held and time.monotonic() - self._ended_s > _LEAK_TIMEOUT_S:
            self.violations.append(f"A3: {_LEAK_TIMEOUT_S} s after the end of all runs, these are still held: {held}")
            return False
        return bool(held)


def _yield_until(condition: Callable[[], Any]) -> Iterator[None]:
    while not condition():
        yield


def _pause(seconds: float, unless: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Let time pass, so that a bug can show.  No check depends on how much happens in this time."""
    end_s = time.monotonic() + seconds
    return _yield_until(lambda: time.monotonic() >= end_s or unless())
