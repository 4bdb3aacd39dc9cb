"""`Journal`: the events that the tasks of one generated DAG have recorded (`work.py`), and the guarantees that they violate."""

import json
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from tests.coord_airflow.generated.shapes import Shape
from tests.coord_airflow.generated.work import name_of

#: The name of the deployment under test, from conftest.py.
OWN_DEPLOYMENT = "tests"


class Journal:
    def __init__(self, shape: Shape, folder: Path) -> None:
        self._shape, self._file = shape, folder / f"{shape.dag_id}.journal"
        self._file.touch()
        paths = {name: [path for section in sections for path in section.paths] for name, sections in shape.tasks.items()}
        (folder / f"{shape.dag_id}.paths").write_text(json.dumps(paths))

    def entries(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._file.read_text().split("\n")[:-1]]

    def violations(self, failed: list[str]) -> list[str]:
        """Return the violations.  `failed`: the ids of the tasks that have failed, although no user has marked them."""
        entries = self.entries()
        found = [
            *self._find_work_without_lock(entries),
            *self._find_overlaps(entries),
            *self._find_work_in_standby(entries, failed),
            *self._find_unexpected_failures([task_id for task_id in failed if not self._was_interrupted(entries, task_id)]),
        ]
        return list(dict.fromkeys(found))

    def _find_work_without_lock(self, entries: list[dict[str, Any]]) -> Iterator[str]:
        for entry in entries:
            for path, labels in entry["holders"].items():
                if not any(label.endswith(f" {entry['run']}") for label in labels):
                    yield f"A2: {entry['task_id']} of the run {entry['run']} {entry['event']} while {labels or 'nobody'} has {path}"

    def _find_overlaps(self, entries: list[dict[str, Any]]) -> Iterator[str]:
        """Find sections that work at the same time.  The holder's label does not show that for two sections of one run."""
        ended = {_attempt_key(entry) for entry in entries if entry["event"] == "ends"}
        working: dict[tuple[Any, ...], dict[str, Any]] = {}
        for entry in entries:
            if entry["event"] == "ends":
                working.pop(_attempt_key(entry), None)
            elif _attempt_key(entry) in ended:  # Ignore killed tasks: the journal does not show when they stopped.
                working[_attempt_key(entry)] = entry
            users: dict[tuple[str, int], set[tuple[str, str, int]]] = {}
            for each in working.values():
                for section in self._shape.tasks[name_of(each["task_id"])]:
                    user = (each["run"], section.name, each["item"] if section.is_mapped else -1)
                    for path in section.paths:
                        users.setdefault((path, section.limit or 1), set()).add(user)
            for (path, limit), sections in users.items():
                if len(sections) > limit:
                    yield f"A2: these sections work under {path} at the same time: {sorted(sections)}"

    def _find_work_in_standby(self, entries: list[dict[str, Any]], failed: list[str]) -> Iterator[str]:
        shape = self._shape
        begun = [entry for entry in entries if entry["event"] == "begins" and name_of(entry["task_id"]) in shape.after_sensor]
        if shape.leadership in ("standby", "stranded", "elected"):
            yield from (
                f"A1: {entry['task_id']} works while {entry['leader']} leads"
                for entry in begun
                if entry["leader"] != OWN_DEPLOYMENT
            )
        yield from (f"A1: {entry['task_id']} works in the copy" for entry in begun if entry["deployment"] != OWN_DEPLOYMENT)
        if shape.leadership == "moved":  # At the end, a user asks the twin to repeat the work.
            begun = [entry for entry in begun if entry["is_twin"]]
        else:
            yield from (f"A1: {entry['task_id']} works in the twin" for entry in begun if entry["is_twin"])
        if shape.leadership not in (None, "standby"):
            times = sum(entry["task_id"] == shape.after_sensor[0] for entry in begun)
            if times > 1 or not (times or failed):
                yield f"A1: the run's work was done {times} times, and these tasks have failed: {failed}"

    def _was_interrupted(self, entries: list[dict[str, Any]], task_id: str) -> bool:
        """Return whether a task may have failed because another section has had the lock in the middle of its own.

        A run gives its lock back early if a task depends on the past, or if a task that has taken the lock itself fails.
        """
        shape, name = self._shape, name_of(task_id)
        if not shape.depends_on_past and not shape.failing:
            return False
        for section in (section for section in shape.tasks.get(name, ()) if (section.limit or 1) == 1):
            users = [
                (entry["run"], other.name, entry["item"] if other.is_mapped else -1, name_of(entry["task_id"]))
                for entry in entries
                for other in shape.tasks[name_of(entry["task_id"])]
                if set(other.paths) & set(section.paths)
            ]
            for before, after in pairwise(users):
                if before[1] == section.name and before[:3] != after[:3] and (*before[:3], name) not in users:
                    return True
        return False

    def _find_unexpected_failures(self, failed: list[str]) -> Iterator[str]:
        """Find unexpected failures: a provider that failed every task would satisfy all other guarantees."""
        shape = self._shape
        # With a possible deadlock, or in a deployment that never leads, a task may fail legitimately.
        if not shape.may_deadlock and shape.leadership not in ("standby", "stranded"):
            yield from (f"A3: {task_id} fails only because of coord" for task_id in failed if name_of(task_id) not in shape.failing)


def _attempt_key(entry: dict[str, Any]) -> tuple[Any, ...]:
    return entry["run"], entry["task_id"], entry["item"], entry["try"]
