"""Lists locks and sessions in pages, so that no response is large and none takes long.

One page scans a bounded number of names, and has the cursor of the next page.
"""

from bisect import bisect_right
from collections.abc import Mapping
from heapq import merge
from itertools import islice

from coord_core.access import covering
from coord_core.machine.base import failures
from coord_core.machine.base.detached_state import DetachedState
from coord_core.machine.base.names import Named, Names
from coord_core.machine.base.resources import Lister, ResourceRegistry
from coord_core.machine.base.sessions import Session, Sessions
from coord_core.protocol.locks import (
    BY_NAME,
    CONTENDED,
    LISTED_KINDS,
    ROWS_MAX,
    ListCursor,
    ListedDetached,
    ListedLock,
    ListedSession,
    LockList,
    LockRows,
    SessionList,
    SessionRows,
)
from coord_core.protocol.results import Failed

#: Maximum number of names that one page of a listing scans.  Each takes about a microsecond.
IN_ORDER_MAX = 5_000


def list_locks(names: Names, listed: Mapping[type[Named], Lister], query: LockList) -> LockRows | Failed:
    unknown = sorted(set(query.kinds).difference(LISTED_KINDS))
    if unknown:
        return failures.invalid("kinds", f"{unknown[0][:40]!r} is not one of {', '.join(LISTED_KINDS)}")
    cursor = ListCursor(BY_NAME) if query.after == ListCursor() else query.after
    if cursor.shard not in (BY_NAME, CONTENDED):
        return failures.invalid("after", "is not the cursor of an earlier page; start the listing again")
    return _list_page(names, listed, query, cursor)


def _list_page(names: Names, listed: Mapping[type[Named], Lister], query: LockList, cursor: ListCursor) -> LockRows:
    order, last = cursor.shard, cursor.after
    start = max(query.prefix, f"{last}\0")  # Appending a NUL character gives the smallest string that is greater than `last`.
    if order == CONTENDED:
        found = names.contended.since(start)
    else:
        found = merge(*(names.in_order(kind, start) for kind in set(query.kinds)))
    is_visible = None if query.namespaces is None else covering(query.namespaces)
    limit, rows = max(1, min(query.rows_max, ROWS_MAX)), list[ListedLock]()
    for looked_at, path in enumerate(found):
        if not path.startswith(query.prefix):
            break
        if len(rows) >= limit or looked_at > IN_ORDER_MAX:
            return LockRows(tuple(rows), ListCursor(order, last))
        last = path
        if is_visible is not None and not is_visible(path):
            continue
        resource = names.look_up(path)
        if resource is not None and resource.kind in query.kinds:
            rows.append(listed[type(resource)](path, resource))
    return LockRows(tuple(rows), None)


def list_sessions(sessions: Sessions, registry: ResourceRegistry, query: SessionList, time_ms: int) -> SessionRows:
    limit = max(1, min(query.rows_max, ROWS_MAX))
    numbers = sorted(sessions.ids())  # The ids are in order already, so sorting them is fast.
    begin = bisect_right(numbers, query.after)
    later = filter(None, map(sessions.get, numbers[begin:]))
    if query.token_name:
        later = filter(lambda session: session.token_name == query.token_name, later)
    found = list(islice(later, limit + 1))
    return SessionRows(tuple(_describe_session(session, registry, time_ms) for session in found[:limit]), len(found) > limit)


def _describe_session(session: Session, registry: ResourceRegistry, time_ms: int) -> ListedSession:
    attachments = session.attachments
    owner = next((attachment.owner for attachment in attachments.values()), None)
    holdings = sum(registry.holdings(attachment) for attachment in attachments.values())
    detached = next((_describe_detached(it.detached, time_ms) for it in attachments.values() if it.detached is not None), None)
    promised_ms = max((it.detached.promises.end_ms() for it in attachments.values() if it.detached is not None), default=0)
    lease_ms = promised_ms - time_ms if promised_ms > time_ms else None  # the leader adds the lease of the session's own process
    return ListedSession(session.id, owner, len(attachments), holdings, session.ttl_ms, lease_ms, detached, session.token_name)


def _describe_detached(detached: DetachedState, time_ms: int) -> ListedDetached:
    until_ms, attempt = detached.held_until_ms, detached.attempt
    held_ms = None if until_ms is None else max(0, until_ms - time_ms)
    return ListedDetached(detached.name, attempt.number, attempt.instance, detached.superseded, held_ms)
