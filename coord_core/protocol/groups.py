"""Membership groups: each member is notified when another one joins, leaves or changes."""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct
from coord_core.types import AttachmentId, MemberId, SessionId

MEMBER_METADATA_BYTES_MAX = 4096


class GroupMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member of a group, as `members` returns it and listeners get it.

        for member in client.group("/workers").members():
            print(member.member, member.owner.host, member.metadata)

    Attributes:
        member: Its number in the group.
        session: The session with which the membership ends.
        attachment: The process in that session.
        owner: Host, process id and label.
        metadata: The bytes that it passed to `join` or `update`.
        since_ms: Milliseconds since it joined.
    """

    member: MemberId
    session: SessionId
    attachment: AttachmentId
    owner: Owner
    metadata: bytes
    since_ms: int

    def __repr__(self) -> str:
        """Without the metadata, which can have a secret, as for a message bus."""
        return f"GroupMember({self.member}, session={self.session}, owner={self.owner}, metadata of {len(self.metadata)} bytes)"


class GroupJoin(OperationStruct, frozen=True, tag=15):
    """Become a member, and subscribe to the group.  Answers `Joined` when the earlier subscribers have acknowledged it."""

    path: str
    metadata: bytes
    owner: Owner
    #: Maximum time for which the response waits until the existing subscribers have seen the join.  0: do not wait.
    announce_ms: int
    #: True if the request comes from a subscription callback of this session, so the response must not wait for that session.
    from_listener: bool = False
    #: Whether the member accepts remote calls (`remote_calls`).
    callable: bool = False


class GroupLeave(OperationStruct, frozen=True, tag=16):
    """Leave the group.  Answers `Done`, also if there is no such member.  `NotHolder` if it belongs to another attachment."""

    path: str
    member: MemberId


class GroupUpdate(OperationStruct, frozen=True, tag=17):
    """Replace a member's metadata.  `NotHolder` if this attachment has no such member.

    Answers `Done`.  If it is announced, answers `Updated` when the subscribers have acknowledged it.
    """

    path: str
    member: MemberId
    metadata: bytes
    #: Maximum time for which the response waits until the subscribers have seen the update.  0: do not wait.
    announce_ms: int = 0
    from_listener: bool = False
    #: If this revision is set, the request changes nothing, and only waits until the subscribers have seen the group's changes up
    #: to it.  This lets a new member join without waiting, accept remote calls, and meanwhile wait for the subscribers to see its
    #: join.
    up_to: int = 0


class GroupRemove(OperationStruct, frozen=True, tag=18):
    """Remove a member, of any session, from its group: for operators.  Answers `Done`, or `NotFound` if there is no such member."""

    path: str
    member: MemberId


class MemberJoined(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    member: GroupMember


class MemberLeft(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    member: MemberId
    #: "left", "closed" (its session or attachment was closed), "expired", or "removed" (by an operator).
    reason: str


class MemberUpdated(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    member: MemberId
    metadata: bytes


class GroupInfo(QueryStruct, frozen=True, tag=11):
    """Answers `GroupState`."""

    path: str


class GroupState(AnswerStruct, frozen=True, tag=111):
    #: The group's members, in the order in which they joined.
    members: tuple[GroupMember, ...]
