"""`Journal`: what the tasks of one shape have noted (`work.py`), and which promises that breaks."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.coord_airflow.generated.shapes import Shape
from tests.coord_airflow.generated.work import name_of

#: The name of the deployment under test, from conftest.py.
HERE = "tests"


class Journal:
    def __init__(self, shape: Shape, folder: Path) -> None:
        self._shape, self._file = shape, folder / f"{shape.dag_id}.journal"
        self._file.touch()
        paths = {name: [path for section in sections for path in section.paths] for name, sections in shape.tasks.items()}
        (folder / f"{shape.dag_id}.paths").write_text(json.dumps(paths))

    def entries(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._file.read_text().split("\n")[:-1]]

    def faults(self, failed: list[str]) -> list[str]:
        """`failed`: the ids of the tasks that have failed, although no user has marked them."""
        entries = self.entries()
        found = [
            *self._without_lock(entries),
            *self._overlaps(entries),
            *self._in_standby(entries, failed),
            *self._failures(failed),
        ]
        return list(dict.fromkeys(found))

    def _without_lock(self, entries: list[dict[str, Any]]) -> Iterator[str]:
        for entry in entries:
            for path, labels in entry["holders"].items():
                if not any(label.endswith(f" {entry['run']}") for label in labels):
                    yield f"A2: {entry['task_id']} of the run {entry['run']} {entry['event']} while {labels or 'nobody'} has {path}"

    def _overlaps(self, entries: list[dict[str, Any]]) -> Iterator[str]:
        """Find sections that work at the same time.  The holder's label does not show that for two sections of one run."""
        ended = {_try_of(entry) for entry in entries if entry["event"] == "ends"}
        working: dict[tuple[Any, ...], dict[str, Any]] = {}
        for entry in entries:
            if entry["event"] == "ends":
                working.pop(_try_of(entry), None)
            elif _try_of(entry) in ended:  # nothing shows when a killed task has stopped
                working[_try_of(entry)] = entry
            users: dict[tuple[str, int], set[tuple[str, str, int]]] = {}
            for each in working.values():
                for section in self._shape.tasks[name_of(each["task_id"])]:
                    user = (each["run"], section.name, each["item"] if section.is_mapped else -1)
                    for path in section.paths:
                        users.setdefault((path, section.limit or 1), set()).add(user)
            for (path, limit), sections in users.items():
                if len(sections) > limit:
                    yield f"A2: these sections work under {path} at the same time: {sorted(sections)}"

    def _in_standby(self, entries: list[dict[str, Any]], failed: list[str]) -> Iterator[str]:
        shape = self._shape
        begun = [entry for entry in entries if entry["event"] == "begins" and name_of(entry["task_id"]) in shape.after_sensor]
        if shape.leadership in ("standby", "stranded", "elected"):
            yield from (f"A1: {entry['task_id']} works while {entry['leader']} leads" for entry in begun if entry["leader"] != HERE)
        if shape.leadership not in (None, "standby"):
            times = sum(entry["task_id"] == shape.after_sensor[0] for entry in begun)
            if times > 1 or not (times or failed):
                yield f"A1: the run's work was done {times} times, and these tasks have failed: {failed}"

    def _failures(self, failed: list[str]) -> Iterator[str]:
        """A product that fails every task would keep all other promises."""
        shape = self._shape
        if not shape.may_deadlock and shape.leadership not in ("standby", "stranded"):  # there, a failure can be right
            yield from (f"A3: {task_id} fails only because of coord" for task_id in failed if name_of(task_id) not in shape.failing)


def _try_of(entry: dict[str, Any]) -> tuple[Any, ...]:
    return entry["run"], entry["task_id"], entry["item"], entry["try"]
