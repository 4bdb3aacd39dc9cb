"""Limits, and how full they are.  The workers report which ones the tasks declare; the cluster has their holders and pauses."""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from coord_celery.cluster import paths
from coord_celery.watching.monitoring.snapshot import Gate, Snapshot
from coord_celery.watching.reports.queues import LimitReport
from coord_core import AsyncClient, errors
from coord_core.client.for_plugins import fetch_pause_left_s

#: How many limits of a namespace are read, and how many keys of each.
_LIMITS_MAX = 200
_KEYS_MAX = 1_000
#: The name for all locks and limits that no worker has reported, such as those of workflows.
OTHER = "other"


class LimitGate(NamedTuple):
    """A lock, semaphore or rate limiter of a limit."""

    gate: Gate
    key: str
    #: The number of tasks that wait for it.
    waiting: int


@dataclass(slots=True)
class LimitState:
    """A `Limit`, or the own limit or lock of a kind of task, with all its keys."""

    info: LimitReport
    #: Its locks, semaphores and rate limiters that are in use.
    gates: list[LimitGate] = field(default_factory=list)
    #: When the pause of all its keys ends.
    paused_until: float | None = None
    #: Whether more of its keys are in use than were read.
    has_more_keys: bool = False

    @property
    def fullest(self) -> Gate | None:
        in_use = [row.gate for row in self.gates if row.gate.taken or row.gate.is_set]
        return max(in_use, key=lambda gate: gate.taken, default=None)

    @property
    def size(self) -> int | None:
        """How many tasks of a key may run at a time; None: any number, or that is not known."""
        if self.fullest is not None:
            return self.fullest.limit
        return self.info.limit or None

    @property
    def taken(self) -> int:
        """How much of its fullest key is taken."""
        return 0 if self.fullest is None else self.fullest.taken

    @property
    def waiting(self) -> int:
        return sum(row.waiting for row in self.gates)

    @property
    def waits_since(self) -> float | None:
        awaited = [row.gate for row in self.gates if row.waiting]
        return min((gate.waits_since for gate in awaited if gate.waits_since), default=None)

    @property
    def paused(self) -> Sequence[Gate]:
        """The gates that are paused or have a limit of 0.  Each stands for the whole limit, or for one of its keys."""
        return [row.gate for row in self.gates if row.gate.paused_until is not None or row.gate.is_stopped]


async def read_limits(client: AsyncClient, snapshot: Snapshot, waiting: Sequence[tuple[Gate, int]]) -> list[LimitState]:
    """Return the declared limits, and the locks that tasks wait for.  `waiting`: the gates with their numbers of waiting tasks."""
    limits = _declared_limits(snapshot)
    known_gates = snapshot.gates | {gate.path: gate for gate, _ in waiting}
    gates = await _with_shared_gates(client, limits, known_gates)

    waiting_counts = {gate.path: count for gate, count in waiting}
    for path, gate in gates.items():
        count = waiting_counts.get(path, 0)
        root = _find_root(path, limits)
        if root is not None:
            limit = limits[root]
        elif count or gate.is_stopped:
            info = _undeclared_limit(path)
            limit = limits.setdefault(f"of {info.name}", LimitState(info))  # the prefix keeps it apart from the paths
        else:
            continue
        limit.gates.append(LimitGate(gate, _key_of(path, root, snapshot.namespace), waiting=count))

    for limit in limits.values():
        limit.gates.sort(key=lambda row: (-row.waiting, -row.gate.taken, row.key))
    return sorted(limits.values(), key=lambda limit: (not limit.paused, -limit.waiting, limit.info.name))


def _declared_limits(snapshot: Snapshot) -> dict[str, LimitState]:
    """Return the limits that workers have reported, by their paths."""
    declared = {}
    for report in snapshot.reports.values():
        for info in report.limits:
            declared[snapshot.namespace + info.path] = info

    first = list(declared.items())[:_LIMITS_MAX]
    return {path: LimitState(info) for path, info in first if info.path.startswith("/")}


def _undeclared_limit(gate_path: str) -> LimitReport:
    """Return a placeholder for the limit of a gate, if no worker has reported one."""
    resource = paths.resource_at(gate_path)
    if resource is None:
        return LimitReport(OTHER, path="", has_keys=True)
    return LimitReport(resource.task, path="", has_keys=bool(resource.key))


def _find_root(gate_path: str, roots: Collection[str]) -> str | None:
    """Return the path of the limit that a gate belongs to, if it is among `roots`."""
    path = gate_path
    if paths.resource_at(gate_path) is None:
        path = paths.limit_of_rate(gate_path) or gate_path

    for prefix in _prefixes(path):
        if prefix in roots:
            return prefix
    return None


def _key_of(gate_path: str, root: str | None, namespace: str) -> str:
    """Return the key that a gate stands for.  `root`: the path of its limit, if that is declared."""
    resource = paths.resource_at(gate_path)
    if resource is not None:
        return resource.key

    path = paths.limit_of_rate(gate_path) or gate_path
    if root is None:
        return path.removeprefix(namespace)
    return path[len(root) + 1 :]


async def _with_shared_gates(client: AsyncClient, limits: Mapping[str, LimitState], known: Mapping[str, Gate]) -> dict[str, Gate]:
    """Return the `known` gates together with the locks, semaphores and pauses of each `Limit`."""
    gates = dict(known)
    reads = [_read_shared(client, path, limit) for path, limit in limits.items() if limit.info.is_shared]
    for shared_gates in await asyncio.gather(*reads):
        for gate in shared_gates:
            gates.setdefault(gate.path, gate)  # a known gate wins, because it also describes its waiting tasks

    for path, limit in limits.items():
        if limit.paused_until is not None:
            gate = gates.get(path) or Gate(path)
            gates[path] = replace(gate, paused_until=limit.paused_until)
    return gates


async def _read_shared(client: AsyncClient, root: str, limit: LimitState) -> list[Gate]:
    """Read the pause of a `Limit`, and return its locks and semaphores."""
    try:
        listing, pause_left_s = await asyncio.gather(
            client.list_locks(root, limit=_KEYS_MAX, kinds=("lock", "semaphore")),
            fetch_pause_left_s(client, root),
        )
    except errors.RequestError, errors.PermissionDenied:
        return []

    limit.paused_until = time.time() + pause_left_s if pause_left_s else None
    limit.has_more_keys = limit.info.has_keys and listing.next is not None
    rows = {row.path.removeprefix(client.namespace): row for row in listing.rows}
    return [Gate(path).with_holders(row) for path, row in rows.items() if root in _prefixes(path)]


def _prefixes(path: str) -> list[str]:
    """Return the path and those above it, the longest first."""
    parts = path.split("/")
    return ["/".join(parts[:length]) for length in range(len(parts), 1, -1)]
