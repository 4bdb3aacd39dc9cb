"""The locks, permits and rates that a call needs to start, and the queue in which it waits for them (ADR 95)."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from dataclasses import replace as replace_fields
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from coord_celery.cluster.paths import rate_path, shared_path, shared_rate_path, waiting_queue_of
from coord_celery.definition.limit import Limit, pause_paths, starts_a_second
from coord_celery.definition.options import GuardOptions
from coord_core.client.jobs import rate_need
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, Need
from coord_core.protocol.parking import GRACE_MS_DEFAULT, GRACE_MS_MAX

#: For how long the cluster remembers a late turn that no other task waits for, in milliseconds.
_UNORDERED_GRACE_MS = 600_000
#: A rate below this many starts a second loses little if a task claims it while it waits for a lock.
_SLOW_RATE = 1 / 60
#: In the choice of the tenant, a shared lock counts as this many starts a second.
_RATE_OF_LOCK = 1.0

# The order in which a task claims its needs.  A need that many calls share comes last, so that it is idle for the shortest time,
# and a tenant's backlog holds up nothing that others share.
_OWN_LIMIT, _KEYED_LIMIT, _KEYED_RATE, _SLOW_SHARED_RATE, _SHARED_LIMIT, _SHARED_RATE = range(6)


class Use(NamedTuple):
    """One of a task's `limits`, with the key and the cost of a call."""

    limit: Limit
    key: str | None
    cost: int = 1


class _Tenant(NamedTuple):
    """A key of a call that may stand for its tenant.  Without a limit, `limit` is 1; without a rate, `rate` is 0."""

    limit: int
    rate: float
    #: The digest of the key.  It does not include the limit's name, so a tenant's calls of different tasks are in one group.
    group: str


@dataclass(frozen=True, slots=True)
class Demand:
    """The fields of `AcquireAll` and `Wait` that follow from a task's options and a call's arguments."""

    needs: tuple[Need, ...]
    #: The queue of the parking lot in which the call waits.  The cluster calls that its key.
    waiting_queue: str
    ordered: bool
    grace_ms: int
    route: str = ""
    group: str = ""
    #: The path of the second need, if that is the lock or the permit of the call's old key (`old_key.py`).
    old_path: str = ""

    @property
    def has_rate(self) -> bool:
        return any(need.kind == RATE for need in self.needs)

    @property
    def has_one_need(self) -> bool:
        """The needs of the key and of the old key count as one."""
        return len([need for need in self.needs if need.path != self.old_path]) == 1

    def with_old_path(self, path: str) -> Demand:
        """Return a demand that needs as much at this path as at that of its own key.  It waits in the same queue."""
        own, *others = self.needs
        # Old workers put the calls of this key into another group, and all of them keep one order at the lock.
        old = replace(own, path=path, ignores_group=own.kind == LOCK)
        return replace_fields(self, needs=(own, old, *others), old_path=path)

    def needs_to_find_copy(self) -> tuple[Need, ...]:
        """Return the needs for `checks_label`, which sees only the first one.  A copy in an old worker has only the old permit."""
        if not self.old_path or self.needs[0].kind != PERMITS:
            return self.needs
        own, old, *others = self.needs
        return old, own, *others


def demand_of(
    options: GuardOptions, name: str, key: str, limit: int | None, uses: Sequence[Use], route: str, *, rate: float
) -> Demand:
    """Return the needs of a call, and the queue in which it waits for them.

    `name`, `key`, `limit`, `rate` (starts a second): those of the task and its call.  `route`: the broker's queue.
    """
    path = options.rules.gate_path(name, key)
    own = _own_need(options, path, limit)
    own_rate = None
    if rate:
        own_rate = rate_need(rate_path(name, key), rate, options.rules.starts_at_once)
    tenant = _tenant_of(options, key, limit, rate, uses)
    needs = _in_claim_order(own, own_rate, uses, tenant)
    group = tenant.group
    route_id = _digest(route)

    # With a lock of its own, all calls of the key wait in one queue.  An ordered queue has one turn at a time, and waits a minute
    # for a late one.  If the options promise an order and the task has no shared limits, it waits a day (ADR 115).
    if own is not None and own.limit == 1:
        grace_ms = GRACE_MS_DEFAULT
        if options.rules.keeps_order and not uses:
            grace_ms = GRACE_MS_MAX
        if len(needs) == 1:
            route_id = ""
        return Demand(needs, waiting_queue=waiting_queue_of(path), ordered=True, grace_ms=grace_ms, route=route_id, group=group)

    # Otherwise, calls with the same needs and route share a queue.  At a shared lock, it is one ordered queue for all tasks.
    paths = [need.path for need in needs]
    first_path = paths[0] if paths else path
    if any(need.kind == LOCK for need in needs):
        queue = waiting_queue_of(first_path, _digest(route, "", *paths))
        return Demand(needs, waiting_queue=queue, ordered=True, grace_ms=GRACE_MS_DEFAULT, route=route_id, group=group)

    # Without a lock, each task has its own queue.
    queue = waiting_queue_of(first_path, _digest(route, name, *paths))
    return Demand(needs, waiting_queue=queue, ordered=False, grace_ms=_UNORDERED_GRACE_MS, route=route_id, group=group)


def _own_need(options: GuardOptions, path: str, limit: int | None) -> Need | None:
    """Return the permit or the lock of the call's own key."""
    if limit is not None:
        return Need(PERMITS, path, amount=1, limit=int(limit))
    if options.rules.locks:
        return Need(LOCK, path)
    return None


def _in_claim_order(own: Need | None, own_rate: Need | None, uses: Sequence[Use], tenant: _Tenant) -> tuple[Need, ...]:
    ranked = []
    if own is not None:
        ranked.append((_OWN_LIMIT, own))
    if own_rate is not None:
        ranked.append((_KEYED_RATE, own_rate))
    for use in uses:
        ranked.extend(_needs_of(use, tenant))
    ranked.sort(key=lambda each: (each[0], each[1].path))
    return tuple(need for _, need in ranked)


def _tenant_of(options: GuardOptions, key: str, limit: int | None, rate: float, uses: Sequence[Use]) -> _Tenant:
    """Return the key that stands for the call's tenant: the one with the highest limit, and among those with the highest rate."""
    candidates = []
    has_key = bool(options.key) or options.rules.key_names != ()
    is_limited = bool(limit or rate)
    can_have_backlog = is_limited or options.rules.keeps_order
    if has_key and can_have_backlog:
        candidates.append(_Tenant(limit=limit or 1, rate=rate, group=_digest(key)))
    for use in uses:
        if use.key is not None:
            candidates.append(_tenant_of_limit(use.limit, use.key))
    return max(candidates, key=attrgetter("limit", "rate"), default=_Tenant(limit=1, rate=0, group=""))


def _tenant_of_limit(limit: Limit, key: str) -> _Tenant:
    rate = starts_a_second(limit.rate_limit)
    if limit.limit == 1:
        rate = max(rate, _RATE_OF_LOCK)
    return _Tenant(limit=limit.limit or 1, rate=rate, group=_digest(key))


def _needs_of(use: Use, tenant: _Tenant) -> list[tuple[int, Need]]:
    """Return the needs of one of the task's `limits`, each with its rank in the order of claims."""
    limit = use.limit
    pauses = pause_paths(limit, use.key)
    is_keyed = use.key is not None
    ranked = []

    if limit.limit is not None:
        size = int(limit.limit)  # it may have another integer type, such as NumPy's
        kind = LOCK if size == 1 else PERMITS
        need = Need(kind, shared_path(limit.name, use.key), amount=use.cost, limit=size, pauses=pauses)
        is_keyed_lock = is_keyed and kind == LOCK
        if is_keyed_lock and tenant.limit == 1:  # at such a lock, only tenants with several permits take turns
            need = replace(need, ignores_group=True)
        rank = _KEYED_LIMIT if is_keyed else _SHARED_LIMIT
        ranked.append((rank, need))

    if rate := starts_a_second(limit.rate_limit):
        need = rate_need(shared_rate_path(limit.name, use.key), rate, burst=limit.burst, amount=use.cost, pauses=pauses)
        if is_keyed:
            rank = _KEYED_RATE
        elif rate < _SLOW_RATE:
            rank = _SLOW_SHARED_RATE
        else:
            rank = _SHARED_RATE
        ranked.append((rank, need))
    return ranked


def _digest(*texts: str) -> str:
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:12]
