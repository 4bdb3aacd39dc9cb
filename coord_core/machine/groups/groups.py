"""Membership groups: each member is notified when another one joins, leaves or changes.

Rules:
- A group exists while it has a member.  A member belongs to an attachment and leaves with it, in the same entry.
- Each member is also a subscription with the same number, which ends with it.
- A member can take calls (`remote_calls`).  Its calls are part of the group, and it is notified of them through a stream of its
  own.
- A join is announced: its answer names the earlier subscribers, and waits for them (`protocol.streams`).
"""

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import GROUP_BYTES_MAX, MEMBERS_PER_GROUP_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.names import Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.streams import StreamName
from coord_core.machine.groups.remote_calls import KIND, GroupCalls, RemoteCall, RemoteCallRow, RemoteCalls, check_finish, due_state
from coord_core.machine.groups.remote_calls import rows as call_rows
from coord_core.machine.groups.remote_calls import size as call_size
from coord_core.machine.groups.remote_calls import state as call_states
from coord_core.protocol.base import Owner
from coord_core.protocol.groups import (
    MEMBER_METADATA_BYTES_MAX,
    GroupInfo,
    GroupJoin,
    GroupLeave,
    GroupMember,
    GroupRemove,
    GroupState,
    GroupUpdate,
    MemberJoined,
    MemberLeft,
    MemberUpdated,
)
from coord_core.protocol.locks import HELD_NAMED_MAX, ListedLock
from coord_core.protocol.remote_calls import WorkAwait, WorkBegin, WorkCancel, WorkFinish, WorkState, WorkSubmit
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.streams import ANNOUNCE_WAIT_MS_MAX, Joined, Updated
from coord_core.protocol.unions import Result
from coord_core.types import AttachmentId, LogIndex, MemberId, RequestNumber, SubscriptionId

_DONE = Done()

#: The number of digits of NUMBER_MAX.
_NUMBER_DIGITS_MAX = 16

#: The approximate size of a member, without metadata and owner.
_MEMBER_BYTES = 64


class MemberState:
    __slots__ = ("attachment", "callable", "id", "metadata", "owner", "path", "request", "since_ms", "size")

    def __init__(self, number: MemberId, path: str, attachment: Attachment, request: RequestNumber, owner: Owner) -> None:
        self.id = number
        self.path = path
        self.attachment = attachment
        self.request = request
        self.owner = owner
        self.metadata = b""
        #: The cluster time at which the member joined.
        self.since_ms = 0
        #: The bytes that the member adds to the size of its group.
        self.size = 0
        #: Whether the member accepts remote calls.
        self.callable = False


class Group(Named):
    __slots__ = ("calls", "members", "size")

    kind: ClassVar[str] = "group"

    def __init__(self) -> None:
        #: In join order, which is also the order of their ids.
        self.members: dict[MemberId, MemberState] = {}
        #: The total size of all members, in bytes.
        self.size = 0
        #: The members' remote calls that are unfinished, or whose result has not been fetched yet.
        self.calls = GroupCalls()


class MemberRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member in a snapshot.  The path is its group's."""

    id: MemberId
    attachment: AttachmentId
    request: RequestNumber
    #: The member's host, process and label.  None: the same as those of the client process that joined.
    owner: Owner | None
    metadata: bytes
    since_ms: int
    callable: bool = False


class GroupRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A group in a snapshot."""

    path: str
    #: The members, in the order in which they joined.
    members: list[MemberRow]
    calls: list[RemoteCallRow] = []


_decode = msgspec.msgpack.Decoder(list[GroupRow]).decode


class Groups:
    __slots__ = ("_entry", "_members", "_names", "_remote_calls", "_sessions", "_streams")

    named = Group

    def __init__(self, context: Context) -> None:
        self._remote_calls = RemoteCalls(context)
        self._entry = context.entry
        self._sessions = context.sessions
        self._names = context.names
        self._streams = context.streams
        # The group members of each client process that has any.
        self._members: dict[AttachmentId, MutableMapping[MemberId, MemberState]] = {}

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {
            GroupJoin: self._join_group,
            GroupLeave: self._leave_group,
            GroupUpdate: self._update_member,
            GroupRemove: self._remove_member,
            WorkSubmit: self._submit_call,
            WorkBegin: self._start_call,
            WorkFinish: self._finish_call,
            WorkCancel: self._cancel_call,
            WorkAwait: self._await_result,
        }

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {GroupInfo: self._query_info}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Group.kind: self._current_state, KIND: self._due_calls}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _join_group(self, attachment: Attachment, request: RequestNumber, operation: GroupJoin) -> Result:
        path = operation.path
        failure = _check_join(operation) or self._streams.check_capacity(Group.kind, path)
        if failure is not None:
            return failure
        group = self._names.find(path, Group)
        if isinstance(group, Failed):
            return group
        size = _MEMBER_BYTES + len(operation.metadata) + _owner_bytes(operation.owner)
        failure = _check_capacity(group, size)
        if failure is None and group is None:
            group = Group()
            failure = self._names.bind(path, group)
        if failure is not None or group is None:
            return failure or _DONE
        name = _stream_name(path)
        audience = self._streams.audience(name, attachment.session if operation.from_listener else None)
        answer = self._streams.subscribe(name, attachment)
        if isinstance(answer, Failed):
            self._drop_if_empty(path, group)
            return answer
        member = MemberState(MemberId(self._entry.index), path, attachment, request, operation.owner)
        member.metadata, member.since_ms, member.size = operation.metadata, self._entry.time_ms, size
        member.callable = operation.callable
        self._add_member(group, member)
        self._streams.emit(name, MemberJoined(self._describe_member(member)))
        wait_ms = operation.announce_ms
        return Joined(self._entry.index, wait_ms, audience if wait_ms else (), (), member.id)

    def _leave_group(self, attachment: Attachment, request: RequestNumber, operation: GroupLeave) -> Result:
        member = self._find_own_member(attachment, operation.path, operation.member)
        if isinstance(member, Failed):
            return member
        if member is not None:
            self._drop_member(member, "left")
        return _DONE

    def _remove_member(self, attachment: Attachment, request: RequestNumber, operation: GroupRemove) -> Result:
        group = self._names.find(operation.path, Group)
        if isinstance(group, Failed):
            return group
        member = None if group is None else group.members.get(operation.member)
        if member is None:
            return _member_not_found(operation.path, operation.member)
        self._drop_member(member, "removed")
        return _DONE

    def _update_member(self, attachment: Attachment, request: RequestNumber, operation: GroupUpdate) -> Result:
        member = self._find_own_member(attachment, operation.path, operation.member)
        if isinstance(member, Failed):
            return member
        if member is None:
            return _not_own_member(operation.path, operation.member)
        if operation.up_to:
            return _check_announce_timeout(operation.announce_ms) or self._announce_update(member, operation)
        group, grown = self._group_of(member), len(operation.metadata) - len(member.metadata)
        failure = (
            _check_metadata(operation.metadata) or _check_announce_timeout(operation.announce_ms) or _check_group_size(group, grown)
        )
        if failure is not None:
            return failure
        member.metadata = operation.metadata
        member.size += grown
        group.size += grown
        name, wait_ms = _stream_name(member.path), operation.announce_ms
        self._streams.emit(name, MemberUpdated(member.id, member.metadata))
        if not wait_ms:
            return _DONE
        audience = self._streams.audience(name, attachment.session if operation.from_listener else None)
        return Updated(self._entry.index, wait_ms, audience, ())

    def _announce_update(self, member: MemberState, operation: GroupUpdate) -> Updated:
        name = _stream_name(member.path)
        stream = self._streams.by_name.get(name)
        revision = LogIndex(0 if stream is None else max(0, min(operation.up_to, stream.last)))
        audience = self._streams.audience(name, member.attachment.session if operation.from_listener else None)
        return Updated(revision, operation.announce_ms, tuple(number for number in audience if number < revision), ())

    # --- calls of members: see `remote_calls` ------------------------------------------------------------------------------------

    def _submit_call(self, attachment: Attachment, request: RequestNumber, operation: WorkSubmit) -> Result | None:
        group = self._names.find(operation.path, Group)
        if isinstance(group, Failed):
            return group
        member = None if group is None else group.members.get(operation.member)
        if group is None or member is None or not member.attachment.alive:
            return _member_not_found(operation.path, operation.member)
        if not member.callable:
            return failures.invalid("member", f"{operation.member} of {operation.path} takes no calls")
        return self._remote_calls.submit(attachment, request, operation, group.calls)

    def _start_call(self, attachment: Attachment, request: RequestNumber, operation: WorkBegin) -> Result:
        member = self._find_own_member(attachment, operation.path, operation.member)
        if isinstance(member, Failed):
            return member
        if member is None:
            return _not_own_member(operation.path, operation.member)
        return self._remote_calls.begin(operation, self._group_of(member).calls)

    def _finish_call(self, attachment: Attachment, request: RequestNumber, operation: WorkFinish) -> Result:
        failure = check_finish(operation)
        if failure is not None:
            return failure
        member = self._find_own_member(attachment, operation.path, operation.member)
        if member is None or isinstance(member, Failed):
            return member or _DONE
        return self._remote_calls.finish(operation, self._group_of(member).calls)

    def _cancel_call(self, attachment: Attachment, request: RequestNumber, operation: WorkCancel) -> Result:
        group = self._names.find(operation.path, Group)
        return (
            group
            if isinstance(group, Failed)
            else self._remote_calls.cancel(operation, GroupCalls() if group is None else group.calls)
        )

    def _await_result(self, attachment: Attachment, request: RequestNumber, operation: WorkAwait) -> Result | None:
        group = self._names.find(operation.path, Group)
        if isinstance(group, Failed):
            return group
        return self._remote_calls.wait(attachment, request, operation, GroupCalls() if group is None else group.calls)

    def _due_calls(self, path: str) -> WorkState | Failed:
        group_path, _, number = path.rpartition("@")
        if not (number.isascii() and number.isdecimal() and len(number) <= _NUMBER_DIGITS_MAX):
            return failures.invalid("path", "must be a group's, an @ and the number of a member")
        group = self._names.find(group_path, Group)
        if isinstance(group, Failed):
            return group
        return WorkState(()) if group is None else due_state(group.calls, MemberId(int(number)))

    # --- member lifecycle ---------------------------------------------------------------------------------------------------------

    def _find_own_member(self, attachment: Attachment, path: str, number: MemberId) -> MemberState | Failed | None:
        """Return a member of this attachment.  None: the group has no member with this number."""
        group = self._names.find(path, Group)
        if group is None or isinstance(group, Failed):
            return group
        member = group.members.get(number)
        if member is not None and member.attachment is not attachment:
            return _not_own_member(path, number)
        return member

    def _drop_member(self, member: MemberState, reason: str) -> None:
        group = self._group_of(member)
        del group.members[member.id]
        group.size -= member.size
        take(self._members, member.attachment.id, member.id)
        self._remote_calls.member_ended(member.path, group.calls, member.id, partial(_successors, group))
        self._drop_if_empty(member.path, group)
        self._streams.end(SubscriptionId(member.id))
        self._streams.emit(_stream_name(member.path), MemberLeft(member.id, reason))

    def _drop_if_empty(self, path: str, group: Group) -> None:
        if not group.members:
            self._remote_calls.group_ended(group.calls)
            self._names.get_for_update(path)
            self._names.drop(path)

    def _group_of(self, member: MemberState) -> Group:
        group = self._names.get_for_update(member.path)
        assert type(group) is Group, "a member's group exists as long as the member"
        return group

    def _add_member(self, group: Group, member: MemberState) -> None:
        group.members[member.id] = member
        group.size += member.size
        put(self._members, member.attachment.id, member.id, member)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        reason = _leave_reason(answer)
        # First drop the remote calls that the ended clients made, so that removing members sends no results to them.
        for attachment in ended:
            self._abandon_calls(attachment, answer)
        for attachment in ended:
            members = self._members.get(attachment.id, {})
            for number in sorted(members):
                self._drop_member(members[number], reason)

    def _abandon_calls(self, attachment: Attachment, answer: Result) -> None:
        for path, call in self._remote_calls.submitted(attachment):
            self._abandon_call(path, call, attachment, answer)

    def _abandon_call(self, path: str, call: RemoteCall, attachment: Attachment, answer: Result) -> None:
        group = self._names.get_for_update(path)
        assert type(group) is Group, "a call ends with its group"
        if call.request:
            self._entry.reply(attachment, call.request, answer)
        self._remote_calls.submitter_ended(path, group.calls, call)

    def load(self, attachment: Attachment) -> int:
        return len(self._members.get(attachment.id, ())) + self._remote_calls.count(attachment)

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        for path, call in self._remote_calls.submitted(attachment):
            if call.request:
                self._abandon_call(path, call, attachment, answer)

    def free_some(self, attachment: Attachment) -> None:
        for path, call in self._remote_calls.some(attachment):
            self._entry.effects.work += 1
            self._abandon_call(path, call, attachment, answer=_DONE)
        for member in some(self._members.get(attachment.id, {}), self._entry.work_left):
            self._entry.effects.work += 1
            self._drop_member(member, "closed" if attachment.ended is None else _leave_reason(attachment.ended.answer))
            if self._entry.work_left <= 0:
                return

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End its members and calls: a member is one process."""
        self.attachments_ended([attachment], answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        for member in self._members.get(attachment.id, {}).values():
            if member.request == request:
                attachment.window.settle(request, answer)
                self._drop_member(member, "left")
                return True
        for path, call in self._remote_calls.submitted(attachment):
            if call.request == request:
                if call.is_call:
                    self._abandon_call(path, call, attachment, answer)
                else:
                    self._names.get_for_update(path)
                    self._remote_calls.stop_waiting(call, answer)
                return True
        return False

    def some_paths(self, attachment: Attachment) -> list[str]:
        """Return a few paths that the attachment is a member of."""
        return [each.path for each in some(self._members.get(attachment.id, {}), HELD_NAMED_MAX)]

    def holdings(self, attachment: Attachment) -> int:
        return len(self._members.get(attachment.id, ()))

    def state(self) -> list[Any]:
        return [_group_state(path, group) for path, group in self.all()]

    def row(self, path: str, group: Group) -> tuple[GroupRow, int]:
        row = GroupRow(path, [_member_row(member) for member in group.members.values()], call_rows(group.calls))
        return row, len(path) + group.size + call_size(group.calls)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[GroupRow] = decode(_decode, rows)
        for row in found:
            group = Group()
            for one in row.members:
                self._add_member(group, self._restore_row(row.path, one))
            self._remote_calls.restore(row.path, group.calls, row.calls)
            self._names.restore(row.path, group)
        return len(found)

    def _restore_row(self, path: str, row: MemberRow) -> MemberState:
        attachment = self._sessions.attachment(row.attachment)
        member = MemberState(row.id, path, attachment, row.request, row.owner or attachment.owner)
        member.metadata, member.since_ms, member.callable = row.metadata, row.since_ms, row.callable
        member.size = _MEMBER_BYTES + len(row.metadata) + _owner_bytes(member.owner)
        return member

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, Group]]:
        """Return every group with its path, in order of paths."""
        return self._names.of_type(Group)

    def listed(self, path: str, group: Group) -> ListedLock:
        return ListedLock(path, Group.kind, MEMBERS_PER_GROUP_MAX, len(group.members), None, 0)

    def _query_info(self, query: GroupInfo) -> GroupState | Failed:
        return self._current_state(query.path)

    def _current_state(self, path: str) -> GroupState | Failed:
        group = self._names.find(path, Group)
        if isinstance(group, Failed):
            return group
        return GroupState(() if group is None else tuple(map(self._describe_member, group.members.values())))

    def _describe_member(self, member: MemberState) -> GroupMember:
        attachment, since_ms = member.attachment, self._entry.age_ms(member.since_ms)
        return GroupMember(member.id, attachment.session, attachment.number, member.owner, member.metadata, since_ms)


def _stream_name(path: str) -> StreamName:
    return Group.kind, path


def _successors(group: Group) -> Iterator[MemberId]:
    """Yield the members that can take over the calls of another one, in order."""
    return (it.id for it in group.members.values() if it.callable and it.attachment.alive)


def _leave_reason(answer: Failed) -> str:
    return "expired" if answer.code == errors.SessionExpired.__name__ else "closed"


def _check_join(operation: GroupJoin) -> Failed | None:
    failure = failures.check_owner(operation.owner) or _check_metadata(operation.metadata)
    return failure or _check_announce_timeout(operation.announce_ms)


def _check_announce_timeout(announce_ms: int) -> Failed | None:
    if not 0 <= announce_ms <= ANNOUNCE_WAIT_MS_MAX:
        return failures.invalid("announce_ms", f"must be between 0 and {ANNOUNCE_WAIT_MS_MAX} ms")
    return None


def _check_metadata(metadata: bytes) -> Failed | None:
    if len(metadata) > MEMBER_METADATA_BYTES_MAX:
        return failures.over_limit("bytes of a member's metadata", MEMBER_METADATA_BYTES_MAX, len(metadata))
    return None


def _check_capacity(group: Group | None, size: int) -> Failed | None:
    if group is None:
        return None
    if len(group.members) >= MEMBERS_PER_GROUP_MAX:
        return failures.over_limit("members of a group", MEMBERS_PER_GROUP_MAX, len(group.members) + 1)
    return _check_group_size(group, size)


def _check_group_size(group: Group, grown: int) -> Failed | None:
    if grown > 0 and group.size + grown > GROUP_BYTES_MAX:
        return failures.over_limit("bytes of a group's members", GROUP_BYTES_MAX, group.size + grown)
    return None


def _member_not_found(path: str, number: MemberId) -> Failed:
    return failures.refuse(errors.NotFound, f"{path} has no member {number}", path=path, member=number)


def _not_own_member(path: str, number: MemberId) -> Failed:
    message = f"this process has no member {number} in {path}"
    return failures.refuse(errors.NotHolder, message, path=path, member=number)


def _owner_bytes(owner: Owner) -> int:
    return failures.utf8_length(owner.host) + failures.utf8_length(owner.label)


def _group_state(path: str, group: Group) -> tuple[Any, ...]:
    state = (path, group.size, [_member_state(member) for member in group.members.values()])
    return (*state, call_states(group.calls)) if group.calls.by_id else state


def _member_state(member: MemberState) -> tuple[Any, ...]:
    owner = msgspec.structs.astuple(member.owner)
    state = (member.id, member.attachment.id, member.request, owner, member.metadata, member.since_ms)
    return (*state, True) if member.callable else state


def _member_row(member: MemberState) -> MemberRow:
    owner = None if member.owner == member.attachment.owner else member.owner
    return MemberRow(member.id, member.attachment.id, member.request, owner, member.metadata, member.since_ms, member.callable)
