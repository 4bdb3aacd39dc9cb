"""Writes the state as of one index, while the machine applies further entries.

To write a million locks takes most of a second, longer than an election timeout.  So it is done in slices.  If something is about
to change before it was written, it is written first.  So each row has the state at the snapshot's index.  To list everything at
once would take too long as well, so that is done in parts too.  These rules make the snapshot correct, whatever is created or
removed in the meantime:

- A resource that changes was looked up with `Names.find` or `Names.get_for_update` in the same entry.  These call `before_change`.
- Code that changes an attachment or its window, ends one, or finishes the cleanup of an ended one calls `before_attachment` first
  (`Machine._apply_client_request`, `Machine._before_change`, `CurrentEntry.reply`, `Revocations`, `SessionCleanup`).
- Everything that was written has the snapshot's number.  Resources that were created later also get it (`Names.bind`), and later
  attachments are recognized by their own number.  So a part skips what is too new, and what was removed was written before.
- Records of streams, rows of access tokens, last runs and lost runs don't change.  They are listed when the snapshot starts.
- Sessions don't change either, they only end.  They are listed when the snapshot starts.

The sections have an order (see `snapshot_format`).  A row that is written before its section is kept until then.

Nothing here reads a clock: a slice is a number of items, and the caller decides how long it may take.
"""

from typing import Any

from coord_core.machine.base.names import Named, Names
from coord_core.machine.base.resources import ResourceRegistry
from coord_core.machine.base.sessions import SESSION, Attachment, Sessions
from coord_core.machine.base.snapshot_format import ChunkWriter
from coord_core.machine.base.streams import RECORD, Streams, record_row
from coord_core.types import LogIndex

#: A buffered snapshot row: the name of its type, its contents, and its approximate size in bytes.
type _Row = tuple[str, Any, int]

#: For the work limit of a snapshot step, a row counts as one item plus one per _ITEM_BYTES, because rows with wait queues or cached
#: responses can be large.
_ITEM_BYTES = 256

#: Listing this many names takes as long as writing one.
_NAMES_LISTED_PER_ITEM = 64

#: The order of a snapshot's sections.
_SESSIONS, _ATTACHMENTS, _NAMES, _RECORDS, _END = range(5)


class Snapshot:
    """A running snapshot.  `Machine.begin_snapshot` creates it.  Call `step` until it is `done`, or abandon it."""

    def __init__(
        self,
        number: int,
        index: LogIndex,
        writer: ChunkWriter,
        sessions: Sessions,
        names: Names,
        registry: ResourceRegistry,
        streams: Streams,
    ) -> None:
        #: The snapshot's sequence number.  Unique within this state machine, even among snapshots at the same log index.
        self.number = number
        self.index = index
        self._registry = registry
        self._writer = writer
        self._section = _SESSIONS
        # All sessions that existed when the snapshot started, and how many of them the snapshot's current section has processed.
        self._sessions = list(sessions)
        self._sessions_done = 0
        # The current session's client processes that are still to be written, in reverse order.  Initially: the ended ones that are
        # not cleaned up yet.
        self._attachments: list[Attachment] = list(sessions.ended.values())
        # The current shard of names, its remaining paths, and the remaining shards in reverse order.
        self._shard: dict[str, Named] = {}
        self._paths: list[str] = []
        self._shards = list(reversed(names.shards()))
        # All stream records at the start of the snapshot, in reverse order.
        self._records = streams.records()
        self._records.reverse()
        # Rows that were captured out of order, before their object changed.  They wait here until their section is written.
        self._early: dict[int, list[_Row]] = {_SESSIONS: [], _ATTACHMENTS: [], _NAMES: [], _RECORDS: []}
        self._early_bytes = 0
        self._unchanging: list[_Row] = []
        #: True when `step` has returned all chunks of the snapshot.
        self.done = False

    @property
    def pending_bytes(self) -> int:
        """The approximate number of written bytes that `step` has not returned yet.  Changes add to it, even without `step`."""
        return self._writer.pending_bytes + self._early_bytes

    def add_rows(self, rows: list[_Row]) -> None:
        """Before the first step: add rows that never change, to be written among the resources."""
        self._unchanging = rows

    def step(self, budget: int) -> list[bytes]:
        """Write about `budget` more items; return the chunks that are full, and at the end also the last one."""
        while budget > 0 and not self.done:
            if self._section == _END:
                self._writer.finish()
                self.done = True
            elif self._early[self._section]:
                budget -= self._write_buffered_row()
            elif self._section == _SESSIONS:
                budget -= self._write_session()
            elif self._section == _ATTACHMENTS:
                budget -= self._write_attachment()
            elif self._unchanging:
                budget -= self._add_row(_NAMES, self._unchanging.pop())
            elif self._section == _NAMES:
                budget -= self._write_names(budget)
            else:
                budget -= self._write_record()
        return self._writer.take(rest=self.done)

    # --- copy on write ------------------------------------------------------------------------------------------------------------

    def before_attachment(self, attachment: Attachment) -> None:
        """Write an attachment before its window changes or it ends."""
        if attachment.written != self.number and attachment.id <= self.index:
            attachment.written = self.number
            self._add_row(_ATTACHMENTS, attachment.row())

    def before_change(self, path: str, resource: Named) -> None:
        """Write a resource before it changes or its name is dropped."""
        if resource.written != self.number:
            resource.written = self.number
            self._add_row(_NAMES, self._registry.row(path, resource))

    # --- sections ----------------------------------------------------------------------------------------------------------------

    def _write_session(self) -> int:
        if self._sessions_done == len(self._sessions):
            return self._next_section()
        session = self._sessions[self._sessions_done]
        self._sessions_done += 1
        return self._add_row(_SESSIONS, (SESSION, *session.row()))

    def _write_attachment(self) -> int:
        if not self._attachments:
            return self._list_attachments()
        attachment = self._attachments.pop()
        if attachment.written == self.number or attachment.id > self.index:
            return 1
        attachment.written = self.number
        return self._add_row(_ATTACHMENTS, attachment.row())

    def _list_attachments(self) -> int:
        if self._sessions_done == len(self._sessions):
            self._sessions = []
            return self._next_section()
        # For a session that has ended, this list is empty: the snapshot wrote the session's client processes just before the
        # session ended.
        self._attachments = list(reversed(self._sessions[self._sessions_done].attachments.values()))
        self._sessions_done += 1
        return 1

    def _write_names(self, budget: int) -> int:
        """Write names of the current shard, in one loop: there can be a million, and most rows are small."""
        if not self._paths:
            return self._list_names()
        paths, find, number = self._paths, self._shard.get, self.number
        resources, add, spent = self._registry.by_kind, self._writer.add, 0
        while paths and spent < budget:
            path = paths.pop()
            resource = find(path)
            spent += 1
            if resource is None or resource.written == number:
                # Skip it: a resource that was removed or changed during the snapshot was written just before that change.
                continue
            resource.written = number
            kind = resource.kind
            row, size = resources[kind].row(path, resource)
            add(kind, row, size)
            spent += size // _ITEM_BYTES
        return spent

    def _list_names(self) -> int:
        while self._shards and not self._paths:
            self._shard = self._shards.pop()
            self._paths = list(self._shard)
        if not self._paths:
            return self._next_section()
        return 1 + len(self._paths) // _NAMES_LISTED_PER_ITEM

    def _write_record(self) -> int:
        if not self._records:
            return self._next_section()
        return self._add_row(_RECORDS, (RECORD, *record_row(self._records.pop())))

    def _write_buffered_row(self) -> int:
        row = self._early[self._section].pop()
        self._early_bytes -= row[2]
        return self._add_row(self._section, row)

    def _next_section(self) -> int:
        self._writer.end_section()
        self._section += 1
        self._sessions_done = 0
        return 1

    def _add_row(self, section: int, row: _Row) -> int:
        size = row[2]
        if section == self._section:
            self._writer.add(*row)
        else:
            self._early[section].append(row)
            self._early_bytes += size
        return 1 + size // _ITEM_BYTES
