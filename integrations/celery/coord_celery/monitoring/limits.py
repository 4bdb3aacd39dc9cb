"""Limits, and how full they are.  The workers report which ones the tasks declare; the cluster has their holders and pauses."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from coord_celery import paths
from coord_celery.monitoring.snapshot import Gate, Snapshot
from coord_celery.reports.queues import LimitReport
from coord_core import AsyncClient, errors
from coord_core.client.for_plugins import fetch_pause_left_s

#: How many limits of a namespace are read, and how many keys of each.
_LIMITS_MAX, _KEYS_MAX = 200, 200
#: The name for all locks and limits that no worker has reported, such as those of workflows.
OTHER = "other"


@dataclass(slots=True)
class LimitState:
    """A `Limit`, or the own limit or lock of a kind of task, with all its keys."""

    info: LimitReport
    #: Its locks, semaphores and rate limiters that are in use, each with its key and the number of waiting tasks.
    gates: list[tuple[Gate, str, int]] = field(default_factory=list)
    #: When the pause of all its keys ends.
    paused_until: float | None = None

    @property
    def fullest(self) -> Gate | None:
        return max((gate for gate, _, _ in self.gates if gate.taken or gate.is_set), key=lambda gate: gate.taken, default=None)

    @property
    def size(self) -> int | None:
        """How many tasks of a key may run at a time; None: any number, or that is not known."""
        return self.fullest.limit if self.fullest is not None else self.info.limit or None

    @property
    def taken(self) -> int:
        """How much of its fullest key is taken."""
        return 0 if self.fullest is None else self.fullest.taken

    @property
    def waiting(self) -> int:
        return sum(number for _, _, number in self.gates)

    @property
    def waits_since(self) -> float | None:
        return min((gate.waits_since for gate, _, number in self.gates if number and gate.waits_since), default=None)

    @property
    def paused(self) -> Sequence[Gate]:
        """What is paused, or has a limit of 0: the whole limit, or some of its keys."""
        return [gate for gate, _, _ in self.gates if gate.paused_until is not None or gate.is_stopped]


async def read_limits(client: AsyncClient, snapshot: Snapshot, waiting: Sequence[tuple[Gate, int]]) -> list[LimitState]:
    """Return the declared limits, and the locks that tasks wait for.  `waiting`: the gates with their numbers of waiting tasks."""
    namespace = snapshot.namespace
    declared = {namespace + info.path: info for report in snapshot.reports.values() for info in report.limits}
    limits = {path: LimitState(info) for path, info in list(declared.items())[:_LIMITS_MAX] if info.path.startswith("/")}
    gates = snapshot.gates | {gate.path: gate for gate, _ in waiting}
    for found in await asyncio.gather(*(_read_shared(client, path, each) for path, each in limits.items() if each.info.is_shared)):
        gates = {gate.path: gate for gate in found} | gates  # the snapshot has those for which tasks wait
    for path, limit in limits.items():
        if limit.paused_until is not None:
            gates[path] = replace(gates.get(path) or Gate(path), paused_until=limit.paused_until)
    numbers = {gate.path: number for gate, number in waiting}
    for path, gate in gates.items():
        resource, shared = paths.resource_at(path), paths.limit_of_rate(path) or path
        root = next((each for each in _prefixes(path if resource else shared) if each in limits), None)
        if root is None and not (numbers.get(path) or gate.is_stopped):
            continue
        if root is None:
            name = OTHER if resource is None else resource.task
            root = f"of {name}"
            limits.setdefault(root, LimitState(LimitReport(name, "", has_keys=resource is None or bool(resource.key))))
        key = resource.key if resource else shared[len(root) + 1 :] if root.startswith("/") else shared.removeprefix(namespace)
        limits[root].gates.append((gate, key, numbers.get(path, 0)))
    for limit in limits.values():
        limit.gates.sort(key=lambda row: (-row[2], -row[0].taken, row[1]))
    return sorted(limits.values(), key=lambda limit: (not limit.paused, -limit.waiting, limit.info.name))


async def _read_shared(client: AsyncClient, root: str, limit: LimitState) -> list[Gate]:
    """Read the pause of a `Limit`, and return its locks and semaphores."""
    with contextlib.suppress(errors.RequestError, errors.PermissionDenied):
        listing, left_s = await asyncio.gather(
            client.list_locks(root, limit=_KEYS_MAX, kinds=("lock", "semaphore")), fetch_pause_left_s(client, root)
        )
        rows = {row.path.removeprefix(client.namespace): row for row in listing.rows}
        limit.paused_until = time.time() + left_s if left_s else None
        return [Gate(path).with_holders(row) for path, row in rows.items() if root in _prefixes(path)]
    return []


def _prefixes(path: str) -> list[str]:
    """Return the path and those above it, the longest first."""
    parts = path.split("/")
    return ["/".join(parts[:length]) for length in range(len(parts), 1, -1)]
