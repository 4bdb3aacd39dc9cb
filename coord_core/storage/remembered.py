"""The file `remembered`: what a node knows about the logs of all members, besides its own log (`replica.health.log_check`).

The file only helps to detect errors and safety does not depend on it, so it is not synced: after a loss of power, an older version
of it may be there, or none.  A missing or damaged file only means that the node knows less.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from coord_core.raft.constants import NO_INDEX
from coord_core.system.atomic_file import replacing
from coord_core.types import LogIndex, NodeId, Term

REMEMBERED = "remembered"

#: The start of a term: the index of its first entry, the term, and a fingerprint.  The fingerprint's low half is the CRC-32 of the
#: term's first non-empty data, and its high half is the CRC-32 of the term's nonce entry.  A half is 0 until it is known.
TermStart = tuple[LogIndex, Term, int]


class Remembered(msgspec.Struct, frozen=True):
    #: The start of each term in the committed log, in order and without gaps.  The last term lasts at least to the index `until`.
    terms: tuple[TermStart, ...] = ()
    #: The last entry that this node has stored and applied.  It may be later than the commit index on the disk.
    until: LogIndex = NO_INDEX
    #: By member: the last committed entry that it has acknowledged.
    acknowledged: dict[NodeId, LogIndex] = {}


NOTHING_REMEMBERED = Remembered()


def read_remembered(data_dir: Path) -> Remembered:
    """Return the content of the file; an empty one if it is missing or damaged."""
    try:
        return msgspec.json.decode((data_dir / REMEMBERED).read_bytes(), type=Remembered)
    except OSError, msgspec.MsgspecError:
        return NOTHING_REMEMBERED


def write_remembered(data_dir: Path, remembered: Remembered) -> None:
    """Replace the file.  Errors of the disk are ignored: it may be full."""
    with suppress(OSError), replacing(data_dir / REMEMBERED, durable=False) as file:
        file.write(msgspec.json.encode(remembered))
