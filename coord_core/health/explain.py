"""Explains in one sentence who holds a lock and who waits for it.

Durations come from the cluster.  Times of day are calculated from them with this machine's clock.
"""

import time
from typing import TYPE_CHECKING, Any

from coord_core.text import plural, show_duration

if TYPE_CHECKING:
    from coord_core.protocol.barriers import BarrierState
    from coord_core.protocol.base import Owner
    from coord_core.protocol.locks import LastHolder, LockClosure, LockParty, LockState
    from coord_core.protocol.read_write import ReadWriteParty, ReadWriteState
    from coord_core.protocol.semaphores import SemaphoreParty, SemaphoreState

    #: The state of a lock of any kind, and one of its holders or waiters.
    type AnyLockState = LockState | SemaphoreState | ReadWriteState | BarrierState
    type AnyParty = LockParty | SemaphoreParty | ReadWriteParty


#: The text for each value of `LastHolder.how`.
_END_REASON_TEXTS = {
    "released": "it released the lock",
    "cancelled": "it cancelled its request just as the lock was granted",
    "closed": "its process left a shared session, or the program or an operator closed its session",
    "expired": "its session expired: it was not renewed in time, or was ended while no process had it",
    "dismissed": "an operator ended its session",
    "broken": "an operator broke the lock",
    "replaced": "a later attempt of the same job took the lock",
}

#: The text for each value of `ParkedKey.reason`.
WAIT_REASONS = {
    "full": "no room",
    "rate": "rate limit",
    "paused": "paused",
    "route": "slow to reach a worker",
    "turn": "others go first",
}


def owner_text(owner: Owner) -> str:
    """Return `host:pid label` for tables and JSON; without a pid for a program that uses HTTP."""
    process = f"{owner.host}:{owner.pid}" if owner.pid else owner.host
    return process + (f" {owner.label}" if owner.label else "")


def process_text(owner: Owner) -> str:
    """Return `pid 4711 on host`.  A program that uses HTTP has no pid here, and its host is the address of its request."""
    return f"pid {owner.pid} on {owner.host}" if owner.pid else f"over HTTP from {owner.host}"


def owner_in_sentence(owner: Owner, *facts: str) -> str:
    """Return `label (pid 4711 on host, FACTS)` for a sentence; without a label, `pid 4711 on host (FACTS)`."""
    process = process_text(owner)
    if not owner.label:
        return process + (f" ({', '.join(facts)})" if facts else "")
    return f"{owner.label} ({', '.join([process, *facts])})"


def shown_metadata(metadata: bytes) -> bytes:
    """Return what people may see of the metadata of a group's member.

    For a process on a message bus, return its addresses instead, because the metadata has its secret.
    """
    from coord_core.protocol.bus import station_of

    station = station_of(metadata)
    if station is None:
        return metadata
    return f"{station.endpoint} takes {', '.join(station.consumers) or 'nothing'}".encode()


def kind_of(state: AnyLockState) -> str:
    """Return the kind of lock.  The types are not imported here, to keep commands fast."""
    kinds = {"closed": "lock", "limit": "semaphore", "parties": "barrier"}
    return next((kind for field, kind in kinds.items() if hasattr(state, field)), "read-write lock")


def is_free(state: Any) -> bool:
    """Return whether nobody holds the lock of any kind, or waits at the barrier."""
    match kind_of(state):
        case "lock":
            return state.holder is None and state.closed is None
        case "semaphore":
            return state.limit is None
        case "barrier":
            return not state.parties
    return not state.holders


def explain(name: str, state: Any, lease_left_ms: int | None) -> str:
    """Explain the state of a lock of any kind.

    `lease_left_ms`: time left on the lease of the (oldest) holder's session, if known.
    """
    match kind_of(state):
        case "lock":
            return explain_lock(name, state, lease_left_ms)
        case "semaphore":
            return explain_semaphore(name, state, lease_left_ms)
        case "barrier":
            return explain_barrier(name, state)
    return explain_read_write(name, state, lease_left_ms)


def explain_lock(name: str, state: LockState, lease_left_ms: int | None) -> str:
    """Explain the state of a lock.  `lease_left_ms`: time left on the lease of the holder's session, if known."""
    if state.closed is not None:
        return f"{name} is {_describe_closure(state.closed)}; {_describe_waiters(state)}."
    if state.holder is None:
        return f"{name} is free: nobody holds it."
    holder = f"held by {_describe_holder_or_waiter(state.holder)}{_describe_lease(lease_left_ms)}"
    sentences = [f"{name} is {holder}; {_describe_waiters(state)}."]
    if state.handed_off:
        sentences.append("That process has handed its session off, so the work may go on in other processes.")
    if state.promised_ms:
        sentences.append(f"Other processes may rely on it for another {show_duration(state.promised_ms / 1000)}.")
    if state.breaking is not None:
        by = owner_in_sentence(state.breaking.by)
        sentences.append(f'An operator has asked the holder to stop: "{state.breaking.reason}".  The request came from {by}.')
    if state.dismissed:
        sentences.append("The session is being ended, and the cluster waits for its work to stop.")
    return "  ".join(sentences)


def explain_pause(left_s: float) -> str:
    until = f"until {_format_time_of_day(left_s)} (for another {show_duration(left_s)})"
    return f"Celery tasks with this limit are paused {until}.  Other programs can still take it."


def explain_last_holder(last: LastHolder) -> str:
    """Describe who held a lock last, from when to when, and how that ended."""
    holder = owner_in_sentence(last.owner, f"session {last.session}", f"token {last.token}")
    start = _format_time_of_day(-(last.ago_ms + last.held_ms) / 1000)
    return f"The previous holder was {holder}, from {start} to {_describe_since(last.ago_ms)}.  Then {how_it_ended(last)}."


def how_it_ended(last: LastHolder) -> str:
    if last.opened_by is None:
        return _describe_end_of_hold(last)
    by = owner_in_sentence(last.opened_by)
    return (
        f'{_describe_end_of_hold(last)}.  An operator opened the closed lock with {by}, and gave the reason "{last.opened_reason}"'
    )


def _describe_end_of_hold(last: LastHolder) -> str:
    if last.how == "closed" and not last.owner.pid:  # Over HTTP, a release closes the session.
        return "it gave back its lease, or an operator closed its session"
    if last.broken_by is not None:
        return f'an operator broke the lock with {owner_in_sentence(last.broken_by)}, and gave the reason "{last.reason}"'
    return _END_REASON_TEXTS.get(last.how, f"it ended ({last.how})")


def explain_semaphore(name: str, state: SemaphoreState, lease_left_ms: int | None) -> str:
    """Explain the state of a semaphore.  `lease_left_ms`: time left on the oldest holder's lease, if known."""
    if state.limit is None:
        return f"{name} is free: nobody holds it."
    taken = f"{name} has {state.taken} of {plural(state.limit, 'permit')} taken" + (" (the limit is fixed)" if state.set else "")
    waiting = _describe_waiters(state)
    if not state.holders:
        return f"{taken}; {waiting}."
    return f"{taken}, the oldest by {_describe_holder_or_waiter(state.holders[0])}{_describe_lease(lease_left_ms)}; {waiting}."


def explain_read_write(name: str, state: ReadWriteState, lease_left_ms: int | None) -> str:
    """Explain the state of a read-write lock.  `lease_left_ms`: time left on the oldest holder's lease, if known."""
    if not state.holders:
        return f"{name} is free: nobody reads or writes."
    first = f"{_describe_holder_or_waiter(state.holders[0])}{_describe_lease(lease_left_ms)}"
    how = f"being written by {first}" if state.holders[0].writes else f"being read by {state.holders_total}, the oldest is {first}"
    waiting = _describe_waiters(state)
    return f"{name} is {how}; {waiting}{', to write' if state.waiters and state.waiters[0].writes else ''}."


def explain_barrier(name: str, state: BarrierState) -> str:
    if not state.parties:
        return f"{name} is free: nobody waits at it."
    missing = state.parties - state.waiters_total
    waiters = _describe_waiters(state)
    return f"{name} opens when {missing} more of {state.parties} {'has' if missing == 1 else 'have'} arrived; {waiters}."


def _describe_holder_or_waiter(party: LockParty | SemaphoreParty | ReadWriteParty) -> str:
    owner = owner_in_sentence(party.owner, f"session {party.session}", f"token {party.token}")
    return f"{owner} since {_describe_since(party.since_ms)}"


def _describe_closure(closed: LockClosure) -> str:
    left_s = max(0, closed.left_ms) / 1000
    holder = owner_in_sentence(closed.owner, f"token {closed.token}")
    until = f"closed until {_format_time_of_day(left_s)} (for another {show_duration(left_s)}): {holder}"
    if closed.reason == "quarantine":
        return f"{until} released it with this quarantine"
    if closed.reason == "replaced":
        return f"{until} does not hold it, but another process of its session may still assume that it does"
    return f"{until} ended without releasing it, and had asked for this delay"


def _describe_waiters(state: AnyLockState) -> str:
    total, first, has_parked = state.waiters_total, state.waiters, getattr(state, "has_parked", False)
    if not total:
        return "parked work waits for it" if has_parked else "nobody waits"
    told = f", the first is {owner_in_sentence(first[0].owner)} since {_describe_since(first[0].since_ms)}" if first else ""
    return f"{plural(total, 'waits', 'wait')}{told}{', and parked work waits, too' if has_parked else ''}"


def _describe_lease(left_ms: int | None) -> str:
    return "" if left_ms is None else f", its lease has {show_duration(left_ms / 1000)} left"


def _describe_since(since_ms: int) -> str:
    return f"{_format_time_of_day(-since_ms / 1000)} ({show_duration(since_ms / 1000)} ago)"


def _format_time_of_day(from_now_s: float) -> str:
    """Return a time of day and its zone, with the date if it is not today."""
    then, now = time.localtime(time.time() + from_now_s), time.localtime()
    return time.strftime("%H:%M:%S %Z" if then[:3] == now[:3] else "%Y-%m-%d %H:%M:%S %Z", then)


def what_frees(state: Any, lease_left_ms: int | None) -> str:
    """Describe what would free the lock for the next waiter; empty if it is free.

    `lease_left_ms`: time left on the lease of the (oldest) holder's session, if known.
    """
    if is_free(state):
        return ""
    kind = kind_of(state)
    if kind == "barrier":
        return "It opens when enough others have arrived."
    if kind == "lock" and state.holder is None:
        return "It opens by itself when this time is over, or at once if you open it."
    if kind == "lock" and (state.breaking or state.dismissed):
        return "It is free when its holder has stopped, or when its lease has ended."
    what = "A permit is free" if kind == "semaphore" else "It is free"
    whose = "a holder has released one" if kind == "semaphore" else "its holder has released it"
    if lease_left_ms is None:
        return f"{what} when {whose}."
    left = show_duration(lease_left_ms / 1000)
    or_else = "break the lock" if kind == "lock" else "end its session"
    holder = state.holder if kind == "lock" else next(iter(state.holders), None)
    keeps = "A holder that hangs keeps it: stop its process"
    if holder is not None and not holder.owner.pid:
        keeps = "A program that renews its lease over HTTP keeps it: stop it"
    ends = f"If the holder has died, its lease ends in {left}, and the next one gets it then."
    return f"{what} when {whose}.  {ends}  {keeps}, or {or_else}."
