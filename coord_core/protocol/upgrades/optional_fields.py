"""The fields that only save work.  A client leaves them out for a cluster whose machine version lacks them."""

from msgspec.structs import replace

from coord_core.protocol.jobs import AcquireAll
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.unions import Call


def without_optional_fields[T](record: T) -> T:
    """Return a request or an operation with the defaults in these fields."""
    match record:
        case Call():
            return replace(record, operation=without_optional_fields(record.operation))
        case ReleaseFor():
            return replace(record, release=without_optional_fields(record.release))
        case LockRelease():
            return replace(record, served=None)
        case AcquireAll():
            return replace(record, called=())
    return record
