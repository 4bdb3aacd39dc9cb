"""Frees what ended sessions held, in several entries if it is too much for one.

Freeing half a million locks takes seconds.  A leader that is busy for so long loses its leadership, and clients lose their locks.
So a session that has more than ENTRY_WORK_MAX ends in two steps:

- In its own entry, the session ends: the cluster refuses its requests, its fences are void, and it is granted nothing more.
- Later entries free what it held and waited for: a bounded part every SLICE_EVERY_MS of cluster time.  The leader proposes Ticks so
  that there are such entries.

Rules:
- All waits end before anything is freed.  In both steps, the attachments that ended first come first.
- Operations and queries treat everything that is not freed yet as held.  A place in a queue doesn't count: a grant skips waiters
  that have ended (`Claims._next_live_waiter`), and a leader that has ended leaves when a candidate enters
  (`Elections._entered_response`).
- Each part is done after the entry's command.  So an entry never takes back what its command granted.
- Cluster time alone decides when the next part is due: there is one in the first entry of each SLICE_EVERY_MS.
"""

from collections import deque
from collections.abc import Sequence

from coord_core.machine.base.bounds import ENTRY_WORK_MAX, PENDING_CHANGE_WORK, SLICE_EVERY_MS
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.base.request_window import RequestWindow
from coord_core.machine.base.resources import IncrementalCleanup, ResourceRegistry
from coord_core.machine.base.sessions import Attachment, Ended, Sessions
from coord_core.machine.base.versions import VERSION_SLICED
from coord_core.protocol.results import Failed

#: Checking all resource types for one client process takes as long as freeing this many items.
_WORK_PER_ATTACHMENT = 5


class SessionCleanup:
    __slots__ = ("_ended", "_entry", "_registry", "_slice", "_waiting")

    def __init__(self, entry: CurrentEntry, sessions: Sessions, registry: ResourceRegistry) -> None:
        self._entry = entry
        self._registry = registry
        self._ended = sessions.ended
        # The ended client processes whose waiting requests are not answered yet.
        self._waiting: deque[Attachment] = deque()
        # The number of the last SLICE_EVERY_MS interval in which a cleanup step was due.
        self._slice = 0

    def end(self, ended: Sequence[Attachment], answer: Failed) -> None:
        """Free what these attachments held, at once or in the next entries.  They have just ended together."""
        registry = self._registry
        load = sum(map(registry.load, ended))
        keys_woken_max = min(load, len(self._entry.awaited_locks.callbacks))  # a pending call may wait for each lock
        if self._entry.version < VERSION_SLICED or load + PENDING_CHANGE_WORK * keys_woken_max <= ENTRY_WORK_MAX:
            self._entry.effects.effort += load
            registry.attachments_ended(ended, answer)
            return
        if not self._ended:
            self._slice = self._entry.time_ms // SLICE_EVERY_MS
        for attachment in ended:
            self._defer_cleanup(attachment, answer)
        for resource in registry.resources:
            if not isinstance(resource, IncrementalCleanup):
                resource.attachments_ended(ended, answer)
        self._entry.has_more = True

    def run_step(self) -> bool:
        """Do the next part if it is due; return whether anything is left."""
        now = self._entry.time_ms // SLICE_EVERY_MS
        if self._ended and now > self._slice:
            self._slice = now
            self._end_waits()
            self._free_holdings()
        return bool(self._ended)

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the next part is due.  None: nothing is left."""
        return (self._slice + 1) * SLICE_EVERY_MS if self._ended else None

    def restored(self) -> None:
        """Sort the ended attachments, after all attachments were restored from a snapshot."""
        left = sorted(self._ended.values(), key=_ended_sort_key)
        self._ended.clear()
        self._ended.update((attachment.id, attachment) for attachment in left)
        self._waiting.extend(attachment for attachment in left if attachment.ended is not None and attachment.ended.waits)
        self._slice = self._entry.time_ms // SLICE_EVERY_MS
        self._entry.has_more = bool(left)

    def _defer_cleanup(self, attachment: Attachment, answer: Failed) -> None:
        attachment.ended = Ended(self._entry.index, self._entry.time_ms, answer)
        attachment.window = RequestWindow()  # drop the cached responses: an ended client's requests are not answered again
        if attachment.detached is not None:
            # The leases of the processes that this detached session has replaced count from now.
            attachment.detached.start_former_leases(self._entry.time_ms)
        if self._registry.load(attachment):
            self._ended[attachment.id] = attachment
            self._waiting.append(attachment)

    def _end_waits(self) -> None:
        while self._waiting and self._entry.work_left > 0:
            attachment = self._waiting.popleft()
            assert attachment.ended is not None
            self._before_change(attachment)
            attachment.ended.waits = False
            self._registry.end_waits(attachment, attachment.ended.answer)

    def _free_holdings(self) -> None:
        while self._ended and self._entry.work_left > 0:
            attachment = next(iter(self._ended.values()))
            for resource in self._registry.sliced:
                if self._entry.work_left > 0:
                    resource.free_some(attachment)
            if not self._registry.load(attachment):
                self._before_change(attachment)
                del self._ended[attachment.id]

    def _before_change(self, attachment: Attachment) -> None:
        self._entry.effects.work += _WORK_PER_ATTACHMENT
        if self._entry.snapshot is not None:
            self._entry.snapshot.before_attachment(attachment)


def _ended_sort_key(attachment: Attachment) -> tuple[int, int]:
    """Sort key: attachments that end in the same entry are ordered by their numbers."""
    assert attachment.ended is not None
    return attachment.ended.index, attachment.number
