"""Converts writes to rows of the table `log`, and back.

A row has the entries of one batch (see `storage.log_rows`), and Raft's persistent state after them.  Its link of the hash chain
covers all columns and the row before it.  So two databases whose last rows have the same link have the same content.
"""

from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct
from typing import Any, NamedTuple

from coord_core.raft.constants import NO_INDEX
from coord_core.raft.messages import Entry, HardState
from coord_core.storage import log_rows
from coord_core.storage.api import Bootstrap
from coord_core.storage.integrity import CHAIN_SIZE, first_link, founding_crc, seal_row
from coord_core.storage.validation import initial_hard_state
from coord_core.types import LogIndex, NodeId, Term

#: Version of the encoding inside the rows.  Raise it when the encoding changes, because the tables' schema does not reveal such a
#: change.
FORMAT = 1

_ROW_HEADER = Struct(">QQQQQQ")


class EngineLogRow(NamedTuple):
    """A row of the table `log`.  The fields are in the order of the columns."""

    #: The row number: from 1, without gaps.
    seq: int
    #: The takeover counter of the active node that wrote the row.
    epoch: int
    term: Term
    voted_for: NodeId
    commit_index: LogIndex
    records_index: LogIndex
    first_index: LogIndex
    last_index: LogIndex
    crc: int
    chain: bytes
    data: bytes

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.voted_for, self.commit_index)


class EngineLogEnd(NamedTuple):
    """The last row, without its entries."""

    seq: int
    chain: bytes
    last_index: LogIndex
    hard_state: HardState
    records_index: LogIndex

    @classmethod
    def of(cls, row: EngineLogRow) -> EngineLogEnd:
        return cls(row.seq, row.chain, row.last_index, row.hard_state, row.records_index)


def founding_row(bootstrap: Bootstrap, data: bytes) -> dict[str, Any]:
    """Return the row of the bootstrap configuration.  `data`: its encoding."""
    cluster_id = bootstrap.identity.cluster_id
    return {"id": 1, "format": FORMAT, "cluster_id": cluster_id, "data": data, "crc": founding_crc(data)}


def empty_log(bootstrap: Bootstrap, founding: bytes) -> EngineLogEnd:
    """Return the end of the log before its first row.  `founding`: the encoded configuration."""
    return EngineLogEnd(0, first_link(founding), bootstrap.snapshot.index, initial_hard_state(bootstrap), NO_INDEX)


def pack(end: EngineLogEnd, epoch: int, entries: Sequence[Entry], state: HardState, records_index: LogIndex) -> list[EngineLogRow]:
    """Return the rows of a batch that follows `end`: one at least, several if it is very large."""
    rows: list[EngineLogRow] = []
    for first, last, data in log_rows.encode(entries) if entries else [(end.last_index + 1, end.last_index, b"")]:
        rows.append(seal(rows[-1] if rows else end, epoch, state, records_index, first, last, data))
    return rows


def seal(
    before: EngineLogEnd | EngineLogRow, epoch: int, state: HardState, records_index: LogIndex, first: int, last: int, data: bytes
) -> EngineLogRow:
    """Return the row after `before`, with the encoded entries from `first` to `last`."""
    stamp = (before.seq + 1, epoch, state.term, state.voted_for, state.commit, records_index)
    crc, chain = seal_row(_next_chain_link(before.chain, stamp), first, last, data)
    return EngineLogRow(*stamp, LogIndex(first), LogIndex(last), crc, chain, data)


def unpack(row: EngineLogRow, previous_link: bytes) -> list[Entry]:
    """Return the entries of a row.  Raises `DamagedRow` if it is not exactly the one written after `previous_link`."""
    return log_rows.unpack(log_rows.LogRow._make(row[6:]), _next_chain_link(previous_link, row[:6]))


def _next_chain_link(previous: bytes, stamp: tuple[int, ...]) -> bytes:
    return blake2b(previous + _ROW_HEADER.pack(*stamp), digest_size=CHAIN_SIZE).digest()
