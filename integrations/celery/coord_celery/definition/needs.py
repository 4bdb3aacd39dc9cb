"""What a call needs to start, and with which other calls it waits for that (ADR 95)."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from coord_celery.definition.limit import Limit
from coord_celery.definition.options import GuardOptions
from coord_celery.paths import queue_key, rate_path, shared_path, shared_rate_path
from coord_core.client.jobs import rate_need
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, Need
from coord_core.protocol.parking import GRACE_MS_DEFAULT, GRACE_MS_MAX

#: For how long the cluster remembers a late turn that no other task waits for, in milliseconds.
_UNORDERED_GRACE_MS = 600_000
#: A rate below this many starts a second loses little if a task claims it while it waits for a lock.
_SLOW_RATE = 1 / 60
#: In the choice of the tenant, a shared lock counts as this many starts a second.
_RATE_OF_LOCK = 1.0

# The order in which a task claims its needs.  What many share comes last, so that it is idle for the shortest time.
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
    #: It does not name the limit, so a tenant's calls of different tasks are in one group.
    group: str


@dataclass(frozen=True, slots=True)
class Demand:
    """The fields of `AcquireAll` and `Wait` that follow from a task's options and a call's arguments."""

    needs: tuple[Need, ...]
    key: str
    ordered: bool
    grace_ms: int
    route: str = ""
    group: str = ""

    @property
    def has_rate(self) -> bool:
        return any(need.kind == RATE for need in self.needs)


def demand_of(
    options: GuardOptions, name: str, key: str, limit: int | None, uses: Sequence[Use], route: str, *, rate: float
) -> Demand:
    """`name`, `key`, `limit`, `rate` (starts a second): those of the task and its call.  `route`: the broker's queue."""
    path = options._gate_path(name, key)
    own = _own_need(options, path, limit)
    own_rate = None
    if rate:
        own_rate = rate_need(rate_path(name, key), rate, options._starts_at_once)
    tenant = _tenant_of(options, key, limit, rate, uses)
    needs = _in_claim_order(own, own_rate, uses, tenant)
    group = tenant.group
    route_id = _digest(route)

    # With a lock of its own, all calls of the key wait in one queue.
    if own is not None and own.limit == 1:
        grace_ms = GRACE_MS_DEFAULT
        if options._keeps_order and not uses:
            grace_ms = GRACE_MS_MAX
        if len(needs) == 1:
            route_id = ""
        return Demand(needs, key=queue_key(path), ordered=True, grace_ms=grace_ms, route=route_id, group=group)

    # Otherwise, calls with the same needs and route wait together: those of all tasks at a shared lock, and else those of one task.
    paths = [need.path for need in needs]
    first_path = paths[0] if paths else path
    if any(need.kind == LOCK for need in needs):
        queue = queue_key(first_path, _digest(route, "", *paths))
        return Demand(needs, key=queue, ordered=True, grace_ms=GRACE_MS_DEFAULT, route=route_id, group=group)
    queue = queue_key(first_path, _digest(route, name, *paths))
    return Demand(needs, key=queue, ordered=False, grace_ms=_UNORDERED_GRACE_MS, route=route_id, group=group)


def _own_need(options: GuardOptions, path: str, limit: int | None) -> Need | None:
    """Return the permit or the lock of the call's own key."""
    if limit is not None:
        return Need(PERMITS, path, amount=1, limit=int(limit))
    if options._locks:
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
    """Return a call's key with the highest limit above 1, or else with the highest rate."""
    candidates = []
    has_key = options.key or options._key_names != ()
    can_have_backlog = limit or rate or options._keeps_order
    if has_key and can_have_backlog:
        candidates.append(_Tenant(limit=limit or 1, rate=rate, group=_digest(key)))
    for use in uses:
        if use.key is not None:
            candidates.append(_tenant_of_limit(use.limit, use.key))
    return max(candidates, key=attrgetter("limit", "rate"), default=_Tenant(limit=1, rate=0, group=""))


def _tenant_of_limit(limit: Limit, key: str) -> _Tenant:
    rate = limit._starts_a_second
    if limit.limit == 1:
        rate = max(rate, _RATE_OF_LOCK)
    return _Tenant(limit=limit.limit or 1, rate=rate, group=_digest(key))


def _needs_of(use: Use, tenant: _Tenant) -> list[tuple[int, Need]]:
    limit = use.limit
    pauses = use.limit._pause_paths(use.key)
    is_keyed = use.key is not None
    found = []
    if limit.limit is not None:
        size = int(limit.limit)  # it may be an integer of a library
        need = Need(LOCK if size == 1 else PERMITS, shared_path(limit.name, use.key), use.cost, size, pauses=pauses)
        if size == 1 and is_keyed and tenant.limit == 1:  # at a lock with a key, only tenants with permits take turns
            need = replace(need, ignores_group=True)
        found.append((_KEYED_LIMIT if is_keyed else _SHARED_LIMIT, need))
    if rate := limit._starts_a_second:
        rank = _KEYED_RATE if is_keyed else _SLOW_SHARED_RATE if rate < _SLOW_RATE else _SHARED_RATE
        found.append((rank, rate_need(shared_rate_path(limit.name, use.key), rate, limit.burst, use.cost, pauses)))
    return found


def _digest(*texts: str) -> str:
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:12]
