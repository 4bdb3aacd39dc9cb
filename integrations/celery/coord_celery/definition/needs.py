"""What a call needs to start, and with which other calls it waits for that (ADR 95)."""

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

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

# The order in which a task claims its needs.  What many share comes last, so that it is idle for the shortest time.
_OWN_LIMIT, _KEYED_LIMIT, _KEYED_RATE, _SLOW_SHARED_RATE, _SHARED_LIMIT, _SHARED_RATE = range(6)


class Use(NamedTuple):
    """One of a task's `limits`, with the key and the cost of a call."""

    limit: Limit
    key: str | None
    cost: int = 1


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


def demand_of(options: GuardOptions, name: str, key: str, limit: int | None, uses: Sequence[Use], route: str) -> Demand:
    """`name`, `key`, `limit`: those of the task and its call.  `route`: the broker's queue."""
    path, rate = options._gate_path(name, key), options._starts_a_second
    own = Need(PERMITS, path, 1, int(limit)) if limit is not None else Need(LOCK, path) if options._locks else None
    ranked = [(_OWN_LIMIT, own)] if own else []
    ranked += [(_KEYED_RATE, rate_need(rate_path(name, key), rate, options._starts_at_once))] if rate else []
    ranked += [each for use in uses for each in _needs_of(use)]
    needs = tuple(need for _, need in sorted(ranked, key=lambda each: (each[0], each[1].path)))
    # The widest limit with a key stands for the tenant.
    keyed = [(use.limit.limit or math.inf, shared_path(use.limit.name, use.key)) for use in uses if use.key is not None]
    keyed += [(limit or math.inf, path)] if (limit or rate) and (options.key or options._key_names != ()) else []
    group = max(keyed, default=(0, ""))[1]
    if own is not None and own.limit == 1:
        grace_ms = GRACE_MS_MAX if options._keeps_order and not uses else GRACE_MS_DEFAULT
        return Demand(needs, queue_key(path), True, grace_ms, _digest(route) if len(needs) > 1 else "", group)
    has_lock = any(need.kind == LOCK for need in needs)
    digest = _digest(route, "" if has_lock else name, *(need.path for need in needs))
    grace_ms = GRACE_MS_DEFAULT if has_lock else _UNORDERED_GRACE_MS
    return Demand(needs, queue_key(needs[0].path if needs else path, digest), has_lock, grace_ms, _digest(route), group)


def _needs_of(use: Use) -> list[tuple[int, Need]]:
    limit, pauses, is_keyed = use.limit, use.limit._pause_paths(use.key), use.key is not None
    found = []
    if limit.limit is not None:
        size = int(limit.limit)  # it may be an integer of a library
        need = Need(LOCK if size == 1 else PERMITS, shared_path(limit.name, use.key), use.cost, size, pauses=pauses)
        found.append((_KEYED_LIMIT if is_keyed else _SHARED_LIMIT, need))
    if rate := limit._starts_a_second:
        rank = _KEYED_RATE if is_keyed else _SLOW_SHARED_RATE if rate < _SLOW_RATE else _SHARED_RATE
        found.append((rank, rate_need(shared_rate_path(limit.name, use.key), rate, limit.burst, use.cost, pauses)))
    return found


def _digest(*texts: str) -> str:
    return hashlib.sha256(ascii(texts).encode()).hexdigest()[:12]
