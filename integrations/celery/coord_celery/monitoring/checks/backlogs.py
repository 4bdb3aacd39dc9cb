"""Why tasks have begun to wait."""

import time
from collections.abc import Iterator, Sequence

from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import (
    LONG_S,
    Kind,
    Level,
    Problem,
)
from coord_core.text import show_duration

#: While tasks wait, a kind is reported if its last runs have taken this many times longer than usual, and at least a second.
SLOWDOWN = 4


def check_slowdowns(found: Namespace, problems: Sequence[Problem]) -> Iterator[Problem]:
    """A task that has become slow is a problem only while tasks wait, and then as bad as that."""
    levels = {each.level for each in problems if each.kind in (Kind.BACKLOG, Kind.WAITING)}
    level: Level = "warning" if "warning" in levels else "notice"
    for name, runs in found.snapshot.runs_by_kind.items() if levels else ():
        if runs.success and runs.success.at > time.time() - LONG_S and runs.lately >= max(1, SLOWDOWN * runs.usual):
            statement = f"{name} has become slow, and tasks wait: its last run took {show_duration(runs.success.took)}"
            usual = f"It usually takes {show_duration(max(0.1, runs.usual))}{' or less' if runs.usual < 0.1 else ''}"
            to_do = f"{usual}. Check what it calls, and what has changed, before you add workers or raise a limit"
            yield Problem(level, Kind.SLOW_TASK, statement, to_do, found.path, "kind", name)
