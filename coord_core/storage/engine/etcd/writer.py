"""Writes batches to an etcd: the transactions of the owner.

Each transaction compares first, and changes something only if all of this is true:

- The key `owner` was last changed when this node took the storage.  So a former owner changes nothing.
- The last row of the log that this owner knows is there, and none follows it.  So nothing that was lost is overwritten.  And a
  request that arrives late, after another attempt succeeded, changes nothing.

If not, the row that the batch adds may be there: then an earlier attempt succeeded, and only its response was lost.  So a batch can
be written again after any error.

A batch adds one row to the log, whatever else it has.  Usually it is one transaction.  If it is too large for that, the last one
has the row, Raft's state, the published snapshot and the removal of the log before it.  What the earlier ones have written means
nothing without that row, so a batch that ends early has no effect:

- Parts of entries: no row refers to them.  The next row with this number overwrites or ignores them, and they are deleted with it.
- Chunks: no snapshot refers to them.  The next owner deletes them.
- Records of topics: only entries that are durable already have any, and a record never changes.  The next owner finds them in the
  topic, and does not store them again when it applies those entries.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from coord_core.errors import Fenced, LostTail, StorageFailed
from coord_core.storage.api import Batch
from coord_core.storage.engine.etcd import keys as values
from coord_core.storage.engine.etcd.client import EtcdLink, Part, TxnResponse, delete, exists, is_at, is_empty, put, read
from coord_core.storage.engine.etcd.keys import Keys, numbers
from coord_core.storage.engine.etcd.reader import EtcdReader
from coord_core.storage.engine.etcd.records import EtcdRecords
from coord_core.storage.engine.loading import LoadedCluster, log_index
from coord_core.storage.engine.rows import EngineLogEnd, EngineLogRow, seal
from coord_core.storage.snapshot_row import seal_snapshot
from coord_core.storage.snapshots import Publish, Staging
from coord_core.storage.validation import entries_problem, snapshot_problem
from coord_core.types import LogIndex

#: Limits of a request.  An etcd takes 1.5 MiB and 128 operations by default.
REQUEST_BYTES_MAX = 5 << 18
OPERATIONS_MAX = 100
#: Entries with more bytes are split into parts of this size.
PART_BYTES = 1 << 20
_FENCED_MESSAGE = "another node has taken over the storage in the etcd"
#: Approximate size of an operation without its value.
_KEY_BYTES = 128
#: Number of row keys that are read at a time, to find where a snapshot trims the log.
_TRIM_SCAN_ROWS = 1000


class _Operation(NamedTuple):
    size: int
    part: Part


class StagedSize(NamedTuple):
    """The chunks of a snapshot that is not published yet."""

    chunks: int = 0
    size: int = 0


class EtcdWriter:
    """Writes the owner's batches during one epoch."""

    def __init__(self, link: EtcdLink, keys: Keys, epoch: int, loaded: LoadedCluster) -> None:
        restored = loaded.restored
        self._link, self._keys, self._epoch, self._first_link = link, keys, epoch, loaded.first_link
        self._reader = EtcdReader(link, keys)
        #: The log starts after this index.
        self._log_index = log_index(restored)
        self._snapshot_index = restored.metadata.index
        #: The end of the log: its last row that is durably stored.
        self.end = loaded.end
        self._records = EtcdRecords(keys, dict(restored.held), restored.records_index)
        self._staged: dict[Staging, StagedSize] = {}
        #: Staged snapshots that still must be deleted.
        self.leftovers = [*loaded.leftovers]
        #: Rows of records that were added after the last `clean_up`.
        self.added_rows = 0

    def confirm(self) -> None:
        """The read barrier: return if this node owns the storage after the call.

        A plain read, because some versions of etcd refuse every transaction when the quota is used up.  Whether the etcd has lost
        writes is checked with each new connection (`health`).
        """
        found = self._link.range(self._keys.owner, keys_only=True).kvs
        if [each.mod_revision for each in found] != [self._epoch]:
            raise Fenced(_FENCED_MESSAGE)

    def write(self, batch: Batch, also: Sequence[Part] = ()) -> int:
        """Write the batch, and return its size.  After `Unavailable`, call it again with the same batch.

        `also`: further changes, in the transaction with the row.
        """
        self._records.begin(batch)
        staged = self._staged_sizes_after(batch)
        self._validate_batch(batch, staged)
        row = self._make_log_row(batch)
        before, last = self._batch_operations(batch, row)
        last += [_Operation(_KEY_BYTES, part) for part in also]
        for operations in _split_into_requests(before, last):
            answer = self._link.txn(self._ownership_comparisons(), operations, self._reads_on_failed_comparison())
            if not answer.succeeded:
                if not self._is_row_written(answer, row):
                    raise self._error_for_failed_txn(answer)
                break
        self.end = EngineLogEnd.of(row)
        if batch.publish is not None:
            self._log_index, self._snapshot_index = batch.publish.log_index, batch.publish.info.metadata.index
            staged.pop(batch.publish.staging, None)
        self._staged = {staging: found for staging, found in staged.items() if staging not in batch.discard}
        self.leftovers += batch.discard
        self.added_rows += len(self._records.new_rows)
        self._records.committed(batch.trims)
        return sum(operation.size for operation in (*before, *last))

    # --- the comparisons ---------------------------------------------------------------------------------------------------------

    def _ownership_comparisons(self) -> list[Part]:
        seq, keys = self.end.seq, self._keys
        return [
            is_at(keys.owner, self._epoch),
            exists(keys.rows_from(seq), keys.rows_from(seq + 1)),
            is_empty(keys.rows_from(seq + 1), keys.log_end),
        ]

    def _reads_on_failed_comparison(self) -> list[Part]:
        """Return the reads that show why a comparison failed."""
        keys = self._keys
        return [read(keys.owner, keys_only=True), read(keys.rows_from(self.end.seq), keys.log_end, limit=2)]

    def _is_row_written(self, answer: TxnResponse, row: EngineLogRow) -> bool:
        """Return whether the row is there already, and this node still owns the storage."""
        found = [values.read_log_value(each.value)[1] for each in answer.found(1)]
        return self._is_still_owner(answer) and any((each.seq, each.chain) == (row.seq, row.chain) for each in found)

    def _is_still_owner(self, answer: TxnResponse) -> bool:
        return [each.mod_revision for each in answer.found(0)] == [self._epoch]

    def _error_for_failed_txn(self, answer: TxnResponse) -> Fenced | LostTail:
        if not self._is_still_owner(answer):
            return Fenced(_FENCED_MESSAGE)
        return LostTail("the etcd has lost acknowledged writes")

    # --- writing a batch ----------------------------------------------------------------------------------------------------------

    def _staged_sizes_after(self, batch: Batch) -> dict[Staging, StagedSize]:
        staged = dict(self._staged)
        for chunk in batch.stage:
            chunks, size = staged.get(chunk.staging, StagedSize())
            staged[chunk.staging] = StagedSize(chunks + 1, size + len(chunk.data))
        return staged

    def _validate_batch(self, batch: Batch, staged: dict[Staging, StagedSize]) -> None:
        """Refuse a batch that does not fit the log.  Consensus never writes one."""
        problem, publish = self._records.trim_problem(batch), batch.publish
        snapshot_index, last_index = self._snapshot_index, self.end.last_index
        if publish is not None:
            found = staged.get(publish.staging, StagedSize())
            problem = problem or snapshot_problem(publish, *found, self._log_index, last_index)
            snapshot_index = publish.info.metadata.index
            last_index = publish.log_index if publish.replaces_log else last_index
        if batch.entries:
            problem = problem or entries_problem(batch, snapshot_index, last_index)
        if problem is not None:
            raise StorageFailed(f"the batch does not fit: {problem}")

    def _make_log_row(self, batch: Batch) -> EngineLogRow:
        """Return the row that the batch adds."""
        entries, publish, end = batch.entries, batch.publish, self.end
        state, records_index = batch.hard_state or end.hard_state, self._records.new_index
        if entries:
            data = msgspec.msgpack.encode(list(entries))
            return seal(end, self._epoch, state, records_index, entries[0].index, entries[-1].index, data)
        last = publish.log_index if publish is not None and publish.replaces_log else end.last_index
        return seal(end, self._epoch, state, records_index, last + 1, last, b"")

    def _batch_operations(self, batch: Batch, row: EngineLogRow) -> tuple[list[_Operation], list[_Operation]]:
        """Return the operations that may be written before the row, and those that must be in its transaction."""
        keys = self._keys
        parts = [row.data[at : at + PART_BYTES] for at in range(0, len(row.data), PART_BYTES)] if len(row.data) > PART_BYTES else []
        before = [_put_operation(keys.part(row.seq, number), part) for number, part in enumerate(parts)]
        before += [
            _put_operation(keys.chunk(each.staging, each.seq), values.data_value(each.crc, each.data)) for each in batch.stage
        ]
        before += [_put_operation(keys.record(each), values.data_value(each.crc, each.data)) for each in self._records.new_rows]
        last = [_put_operation(keys.row(row), values.log_value(row, len(parts)))]
        if batch.publish is not None:
            last += self._publish_snapshot_operations(batch.publish, row)
        return before, last

    def _publish_snapshot_operations(self, publish: Publish, new: EngineLogRow) -> Iterator[_Operation]:
        """Yield the operations that publish a snapshot and delete the log rows that it replaces."""
        keys = self._keys
        seq = new.seq if publish.replaces_log else self._first_row_to_keep(publish.log_index, new)
        link = self._chain_hash_before(seq)
        yield _put_operation(keys.snapshot, values.snapshot_value(seal_snapshot(publish, LogIndex(seq - 1), link)))
        yield _Operation(_KEY_BYTES, delete(keys.rows_from(0), keys.rows_from(seq)))
        yield _Operation(_KEY_BYTES, delete(keys.part(0), keys.part(seq)))

    def _first_row_to_keep(self, trimmed: LogIndex, new: EngineLogRow) -> int:
        """Return the number of the last row that starts at or before the entry after `trimmed`.

        All later entries are in this row and those after it.
        """
        if new.first_index <= trimmed + 1:
            return new.seq
        end = new.seq
        while True:
            window = self._keys.rows_from(max(end - _TRIM_SCAN_ROWS, 0)), self._keys.rows_from(end)
            found = [numbers(each.key) for each in self._reader.scan(*window, keys_only=True, page=_TRIM_SCAN_ROWS)]
            for seq, first_index in reversed(found):
                if first_index <= trimmed + 1:
                    return seq
            if not found:
                raise LostTail("the etcd has lost the log before the snapshot")
            end = found[0][0]

    def _chain_hash_before(self, seq: int) -> bytes:
        """Return the hash chain link of the row before `seq`, which may be deleted already."""
        if seq == self.end.seq + 1:
            return self.end.chain
        row = next(self._reader.rows(seq - 1, page=1), None)
        if row is not None and row.seq == seq - 1:
            return row.chain
        value = self._reader.get(self._keys.snapshot)
        return self._first_link if value is None else values.read_snapshot_value(value).chain

    # --- cleaning up -------------------------------------------------------------------------------------------------------------

    @property
    def has_leftovers(self) -> bool:
        """Whether `clean_up` has something to do."""
        return bool(self.leftovers) or self._records.has_trims

    def clean_up(self, rows: int) -> None:
        """Delete a snapshot that is not needed any more, and up to `rows` rows of records."""
        self._records.begin()
        operations = self._records.clean_up(self._reader, rows)
        if self.leftovers:
            operations.append(delete(self._keys.chunk(self.leftovers[0]), self._keys.chunk(self.leftovers[0] + 1)))
        answer = self._link.txn(
            self._ownership_comparisons(),
            operations or [read(self._keys.owner, keys_only=True)],
            self._reads_on_failed_comparison(),
        )
        if not answer.succeeded:
            raise self._error_for_failed_txn(answer)
        del self.leftovers[:1]
        self.added_rows = 0
        self._records.committed(())


def _put_operation(key: bytes, value: bytes) -> _Operation:
    return _Operation(len(value) + _KEY_BYTES, put(key, value))


def _split_into_requests(before: list[_Operation], last: list[_Operation]) -> Iterator[list[Part]]:
    """Split the operations into requests.  The final request contains all of `last`."""
    taken: list[Part] = []
    size, room = 0, REQUEST_BYTES_MAX - sum(each.size for each in last)
    for operation in before:
        if taken and (size + operation.size > REQUEST_BYTES_MAX or len(taken) == OPERATIONS_MAX):
            yield taken
            taken, size = [], 0
        taken.append(operation.part)
        size += operation.size
    if taken and (size > room or len(taken) + len(last) > OPERATIONS_MAX):
        yield taken
        taken = []
    yield taken + [each.part for each in last]
