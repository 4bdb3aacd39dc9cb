"""Consumer groups of topics: their positions, and the consumers that may move them.

Rules:
- A commit moves the position forward only, unless it seeks.  The position is never beyond the end of the topic.
- One attachment can *claim* a group.  Then no other client moves its position, until the claim is released or taken over, or its
  attachment ends.  The committed position stays, because it belongs to the topic.
- A claim has a token, the index of its entry.  So tokens rise during the life of a group.  A commit that names a token
  counts only while that claim lasts.
- Messages that were deleted before the group read them are *missed*.  They are counted when the position passes them.
"""

from collections.abc import MutableMapping, Sequence
from typing import Any, Protocol

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import TOPIC_GROUPS_MAX
from coord_core.machine.base.context import Context, LogRange
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.sessions import Attachment
from coord_core.protocol.base import Owner
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.topics import (
    GROUP_NAME_BYTES_MAX,
    Claimed,
    ClaimRefused,
    Committed,
    ConsumerLeft,
    GroupCursor,
    TopicClaim,
    TopicCommit,
    TopicGroupDelete,
    TopicRelease,
)
from coord_core.protocol.unions import Result
from coord_core.types import AttachmentId, RequestNumber, TopicNumber

_DONE = Done()


class ConsumerClaim:
    __slots__ = ("attachment", "group", "owner", "path", "request", "since_ms", "token")

    def __init__(self, path: str, group: str, attachment: Attachment, request: RequestNumber, owner: Owner) -> None:
        self.path = path
        self.group = group
        self.attachment = attachment
        self.request = request
        self.owner = owner
        self.token = 0
        #: The cluster time at which the current consumer got exclusive use of the group.
        self.since_ms = 0


class ConsumerGroup:
    __slots__ = ("claim", "committed", "missed")

    def __init__(self) -> None:
        #: The offset of the next record for the group.  None: no commit yet.
        self.committed: int | None = None
        self.claim: ConsumerClaim | None = None
        #: The number of messages before the group's position that were deleted before the group read them.
        self.missed = 0


class ConsumerClaimRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    attachment: AttachmentId
    request: RequestNumber
    owner: Owner
    token: int
    since_ms: int


class Consumable(Protocol):
    """Something that groups consume: a topic, or the deliveries of a parking lot."""

    number: TopicNumber
    groups: dict[str, ConsumerGroup]

    @property
    def kept(self) -> LogRange: ...


class ConsumerGroupRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A consumer group in a snapshot."""

    name: str
    committed: int | None
    claim: ConsumerClaimRow | None
    missed: int = 0


class ConsumerGroups:
    """The operations on groups.  The caller passes the topic or lot."""

    __slots__ = ("_claims", "_entry", "_sessions", "_streams", "stream_kind")

    def __init__(self, context: Context, kind: str) -> None:
        self._entry = context.entry
        self._sessions = context.sessions
        self._streams = context.streams
        #: The kind of the streams that notify clients when a consumer leaves.
        self.stream_kind = f"{kind}-consumer"
        # For each client process: the consumer groups of which it has exclusive use, by fencing token.
        self._claims: dict[AttachmentId, MutableMapping[int, ConsumerClaim]] = {}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def commit(self, attachment: Attachment, topic: Consumable, operation: TopicCommit, earliest: int = 0) -> Result:
        """Move the position.  `earliest`: the first offset that is not deleted."""
        group = self._find_unclaimed(attachment, topic, operation.group)
        if isinstance(group, Failed):
            return group
        if operation.token and _token_of(group, attachment) != operation.token:
            return _claim_ended(operation.group)
        if not 0 <= operation.offset <= topic.kept.end:
            return failures.invalid("offset", f"must be between 0 and {topic.kept.end}, where the topic ends")
        if group is None:
            group = topic.groups[operation.group] = ConsumerGroup()
        if operation.seek or group.committed is None:
            group.committed = max(operation.offset, earliest)
        elif operation.offset > group.committed:
            deleted = max(0, min(operation.offset, earliest) - group.committed)
            group.missed += deleted if operation.missed is None else max(0, min(deleted, operation.missed))
            group.committed = operation.offset
        return Committed(group.committed)

    def claim(self, attachment: Attachment, request: RequestNumber, topic: Consumable, operation: TopicClaim) -> Result:
        failure = failures.check_owner(operation.owner)
        if failure is not None:
            return failure
        group = self._find_group(topic, operation.group)
        if isinstance(group, Failed):
            return group
        former = None if group is None else group.claim
        if former is not None and former.attachment is attachment:
            return Claimed(former.token, None if group is None else group.committed, topic.number)
        if former is not None and former.attachment.alive and not operation.takeover:
            return ClaimRefused(former.owner, self._entry.age_ms(former.since_ms))
        if group is None:
            group = topic.groups[operation.group] = ConsumerGroup()
        if former is not None:
            self._unindex_claim(former)
        claim = ConsumerClaim(operation.path, operation.group, attachment, request, operation.owner)
        claim.token, claim.since_ms = self._entry.index, self._entry.time_ms
        self._add_claim(group, claim)
        return Claimed(claim.token, group.committed, topic.number)

    def release(self, attachment: Attachment, topic: Consumable, operation: TopicRelease) -> Result:
        group = topic.groups.get(operation.group)
        if group is not None and group.claim is not None and group.claim.attachment is attachment:
            self._end_claim(topic, group.claim)
        elif operation.token:
            return _claim_ended(operation.group)
        return _DONE

    def delete(self, attachment: Attachment, topic: Consumable, operation: TopicGroupDelete) -> Result:
        group = self._find_unclaimed(attachment, topic, operation.group)
        if isinstance(group, Failed):
            return group
        if group is not None:
            if group.claim is not None:
                self._unindex_claim(group.claim)
            del topic.groups[operation.group]
        return _DONE

    # --- claim lifecycle ----------------------------------------------------------------------------------------------------------

    def topic_deleted(self, topic: Consumable) -> None:
        for group in topic.groups.values():
            if group.claim is not None:
                self._unindex_claim(group.claim)

    def of_attachment(self, attachment: Attachment) -> list[ConsumerClaim]:
        """Return the claims of an attachment, in the order in which it made them."""
        claims = self._claims.get(attachment.id, {})
        return [claims[token] for token in sorted(claims)]

    def count(self, attachment: Attachment) -> int:
        return len(self._claims.get(attachment.id, ()))

    def some(self, attachment: Attachment) -> list[ConsumerClaim]:
        """Return as many claims of an ended attachment as the entry may end."""
        return some(self._claims.get(attachment.id, {}), self._entry.work_left)

    def end(self, topic: Consumable, claim: ConsumerClaim) -> None:
        """End a claim whose attachment has ended, or that was cancelled."""
        self._entry.effects.work += 1
        self._end_claim(topic, claim)

    def _end_claim(self, topic: Consumable, claim: ConsumerClaim) -> None:
        group = topic.groups[claim.group]
        group.claim = None
        self._unindex_claim(claim)
        if group.committed is None:
            # A group without a committed offset has no state to keep.
            del topic.groups[claim.group]
        self.consumer_left(claim.path)

    def consumer_left(self, path: str) -> None:
        """Notify the clients that wait for the consumer to leave."""
        if self._streams.by_name:
            self._streams.emit((self.stream_kind, path), ConsumerLeft())

    def _add_claim(self, group: ConsumerGroup, claim: ConsumerClaim) -> None:
        group.claim = claim
        put(self._claims, claim.attachment.id, claim.token, claim)

    def _unindex_claim(self, claim: ConsumerClaim) -> None:
        take(self._claims, claim.attachment.id, claim.token)

    def _find_unclaimed(self, attachment: Attachment, topic: Consumable, name: str) -> ConsumerGroup | Failed | None:
        """Return the group if this attachment may change it.  None: it doesn't exist, and can be created."""
        group = self._find_group(topic, name)
        claim = group.claim if isinstance(group, ConsumerGroup) else None
        if claim is not None and claim.attachment is not attachment and claim.attachment.alive:
            owner = claim.owner
            message = f"group {name} is claimed by process {owner.pid} on {owner.host}"
            return failures.refuse(errors.NotHolder, message, group=name, host=owner.host, pid=owner.pid)
        return group

    @staticmethod
    def _find_group(topic: Consumable, name: str) -> ConsumerGroup | Failed | None:
        group = topic.groups.get(name)
        return _check_new_group(topic, name) if group is None else group

    # --- snapshots and queries ----------------------------------------------------------------------------------------------------

    def restore(self, path: str, topic: Consumable, row: ConsumerGroupRow) -> None:
        """Restore a group.  Raises KeyError if the attachment of its claim is missing."""
        group = topic.groups[row.name] = ConsumerGroup()
        group.committed, group.missed = row.committed, row.missed
        if row.claim is not None:
            attachment = self._sessions.attachment(row.claim.attachment)
            claim = ConsumerClaim(path, row.name, attachment, row.claim.request, row.claim.owner)
            claim.token, claim.since_ms = row.claim.token, row.claim.since_ms
            self._add_claim(group, claim)


def rows(topic: Consumable) -> list[ConsumerGroupRow]:
    return [ConsumerGroupRow(name, group.committed, _claim_row(group.claim), group.missed) for name, group in topic.groups.items()]


def state(topic: Consumable) -> list[Any]:
    """Return plain data that is equal for equal states, whatever the order in which the groups were created."""
    return sorted((row.name, row.committed, msgspec.to_builtins(row.claim), row.missed) for row in rows(topic))


def describe(topic: Consumable) -> tuple[GroupCursor, ...]:
    """Return a description of each group, by name."""
    return tuple(_describe_group(topic, name, topic.groups[name]) for name in sorted(topic.groups))


def _describe_group(topic: Consumable, name: str, group: ConsumerGroup) -> GroupCursor:
    earliest, end = topic.kept.earliest, topic.kept.end
    lag = end - max(group.committed or 0, earliest)
    missed = group.missed + (0 if group.committed is None else max(0, earliest - group.committed))
    return GroupCursor(name, group.committed, lag, None if group.claim is None else group.claim.owner, missed)


def _token_of(group: ConsumerGroup | None, attachment: Attachment) -> int | None:
    if group is None or group.claim is None or group.claim.attachment is not attachment:
        return None
    return group.claim.token


def _claim_ended(name: str) -> Failed:
    message = f"this process has lost the group {name}: subscribe or claim it again, and read from its position"
    return failures.refuse(errors.NotHolder, message, group=name)


def _claim_row(claim: ConsumerClaim | None) -> ConsumerClaimRow | None:
    return None if claim is None else ConsumerClaimRow(claim.attachment.id, claim.request, claim.owner, claim.token, claim.since_ms)


def _check_new_group(topic: Consumable, name: str) -> Failed | None:
    length = failures.utf8_length(name)
    if not 1 <= length <= GROUP_NAME_BYTES_MAX:
        return failures.invalid("group", f"must be 1 to {GROUP_NAME_BYTES_MAX} bytes of UTF-8")
    if len(topic.groups) >= TOPIC_GROUPS_MAX:
        return failures.over_limit("consumer groups of a topic", TOPIC_GROUPS_MAX, len(topic.groups) + 1)
    return None


def claims_of(ended: Sequence[Attachment], groups: ConsumerGroups) -> list[ConsumerClaim]:
    """Return the claims of all ended attachments, in order."""
    return [claim for attachment in ended for claim in groups.of_attachment(attachment)]
