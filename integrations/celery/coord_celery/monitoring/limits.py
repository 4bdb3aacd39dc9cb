"""The limits of a kind of task, and how full they are."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from coord_celery import paths
from coord_celery.events.details import LimitInfo
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problems import waiting_by_gate
from coord_celery.monitoring.snapshot import Gate, listed
from coord_celery.monitoring.task_info import State, TaskInfo
from coord_core import AsyncClient

#: How many shared limits of a task are read, and how many keys of each limit are returned.
_LIMITS_MAX, _KEYS_MAX = 20, 20


@dataclass(frozen=True, slots=True)
class LimitUse:
    """A limit of a kind of task, and how full it is."""

    info: LimitInfo
    #: The limit's locks or semaphores that are in use, the fullest first, each with its key and the number of waiting tasks.
    gates: Sequence[tuple[Gate, str, int]]


async def read_limits(client: AsyncClient, found: Namespace, name: str, tasks: Sequence[TaskInfo]) -> Sequence[LimitUse]:
    """Return the limits that the events name, and those that the tasks hold or wait for."""
    waiting = Counter[str]()
    for gate, number, _ in waiting_by_gate(found):
        waiting[paths.limit_of_rate(gate.path) or gate.path] += number
    declared = {info.path: info for history in found.histories.values() for info in history.limits.get(name, ())}
    own_prefix = found.path + paths.task_prefixes(name)[1]
    gates = {path: gate for path, gate in found.snapshot.gates.items() if path.startswith(own_prefix)}
    uses = [_limit_usage(declared.pop("", LimitInfo()), gates, waiting)] if gates or "" in declared else []
    awaited = {task.path for task in tasks if task.path and task.state is State.WAITING}
    for path in {paths.limit_of_rate(path) or path for path in awaited if paths.resource_at(path) is None}:
        if not any(_is_below(path, found.path + root) for root in declared):
            declared[path.removeprefix(found.path)] = LimitInfo(path.removeprefix(found.path))
    for root, info in list(declared.items())[:_LIMITS_MAX]:
        rows = await listed(client, found.path + root, ("lock", "semaphore")) if root.startswith("/") else {}
        gates = {path: found.snapshot.gates.get(path) or Gate(path) for path in waiting}
        gates |= {path: (gates.get(path) or Gate(path)).with_holders(row) for path, row in rows.items()}
        uses.append(
            _limit_usage(
                info, {path: gate for path, gate in gates.items() if _is_below(path, found.path + root)}, waiting, found.path + root
            )
        )
    return uses


def _limit_usage(info: LimitInfo, gates: dict[str, Gate], waiting: dict[str, int], root: str = "") -> LimitUse:
    rows = [
        (gate, resource.key if (resource := paths.resource_at(path)) else path[len(root) + 1 :], waiting.get(path, 0))
        for path, gate in gates.items()
    ]
    return LimitUse(info, sorted(rows, key=lambda row: (-row[2], -row[0].taken, row[1]))[:_KEYS_MAX])


def _is_below(path: str, root: str) -> bool:
    return path == root or path.startswith(f"{root}/")
