"""The fields that a request can do without.

They are left out while the machine version lacks them, by the leader if its release can.
"""

from msgspec.structs import replace

from coord_core.protocol.commands import CloseSession
from coord_core.protocol.jobs import AcquireAll, Wait
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.topics import TopicAppend, TopicCommit, TopicCreate, TopicPublish, TopicRelease
from coord_core.protocol.unions import Call
from coord_core.protocol.values import ValueSet


def without_optional_fields[T](record: T) -> T:
    """Return a request or an operation with the defaults in these fields."""
    match record:
        case Call():
            return replace(record, operation=without_optional_fields(record.operation))
        case CloseSession():
            return replace(record, by_operator=False)
        case ReleaseFor():
            return replace(record, release=without_optional_fields(record.release))
        case LockRelease():
            return replace(record, served=None, succeeded=False)
        case SemaphoreRelease():
            return replace(record, succeeded=False)
        case AcquireAll():
            return replace(record, called=(), in_order=False, will=None, wait=without_optional_fields(record.wait))
        case Wait():
            return replace(record, title="")
        case TopicCommit() | TopicRelease():
            return replace(record, token=0)
        case ValueSet():
            return replace(record, unless_exist=())
        case TopicCreate() | TopicPublish() | TopicAppend():
            return replace(record, chooses_age=False)
    return record
