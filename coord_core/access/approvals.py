"""Approvals of new nodes: `coord members add` writes them, and the leader reads them when a node asks to join.

An approval is a value with a TTL.  So it is replicated, and it ends by itself.  There is a fixed number of paths for approvals.

An approval allows one admission.  A member's id is the index of the entry that added it, and a value's version is the index of the
entry that wrote it.  So an approval is used up if the member with its name has a greater id than its version.
"""

from typing import Final

import msgspec

from coord_core.access import OWN_PATHS

#: Maximum number of nodes that can be approved at the same time.
APPROVALS_MAX: Final = 16
APPROVAL_PATHS: Final = tuple(f"{OWN_PATHS}/approvals/{number}" for number in range(APPROVALS_MAX))


class Approval(msgspec.Struct, frozen=True):
    """The content of such a value, as JSON."""

    #: The name of the approved node.
    name: str
    #: When the approval expires, in Unix time.  For display only: the approval really ends when the TTL of the stored value
    #: expires.
    ends: float


encode = msgspec.json.Encoder().encode
_decoder = msgspec.json.Decoder(Approval)


def decode(value: bytes) -> Approval | None:
    """Return the approval; None if there is none: the value does not exist, or something else has written it."""
    try:
        return _decoder.decode(value)
    except msgspec.DecodeError, RecursionError:  # This also catches ValidationError, a subclass of DecodeError.
        return None
