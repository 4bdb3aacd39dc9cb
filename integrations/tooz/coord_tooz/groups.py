"""tooz's groups as groups of coord.

A group of coord exists while it has members. One of tooz exists from `create_group` to `delete_group`. So a value, the registry,
has the names of all groups that exist.
"""

import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from tooz import coordination

from coord_core import Client, JoinedMember, SessionState, errors
from coord_core.protocol.groups import GroupMember
from coord_tooz.names import GROUPS, decode_id, encode_id, group_path

logger = logging.getLogger("coord.tooz")


@dataclass(frozen=True, slots=True)
class _Membership:
    member: JoinedMember
    #: The session in which the member joined.  The membership ends with it.
    session: int | None
    capabilities: bytes


class ToozGroups:
    """The groups of a coordinator, which joins them as the member `label`."""

    def __init__(self, client: Client, label: str, timeout_s: float = 10.0) -> None:
        self._client = client
        self._label = label
        self._timeout_s = timeout_s
        self._registry = client.value(GROUPS)
        self._memberships: dict[bytes, _Membership] = {}

    # --- the registry of groups ---------------------------------------------------------------------------------------------------

    def ids(self) -> list[bytes]:
        names, _ = self._read_registry()
        return [decode_id(name) for name in sorted(names)]

    def create(self, group_id: bytes) -> None:
        """Raises `GroupAlreadyExist`."""

        def add(names: set[str]) -> None:
            if encode_id(group_id) in names:
                raise coordination.GroupAlreadyExist(group_id)
            names.add(encode_id(group_id))

        self._update_registry(add)

    def delete(self, group_id: bytes) -> None:
        """Raises `GroupNotCreated`, `GroupNotEmpty`."""

        def remove(names: set[str]) -> None:
            if encode_id(group_id) not in names:
                raise coordination.GroupNotCreated(group_id)
            names.remove(encode_id(group_id))

        if self.members(group_id):
            raise coordination.GroupNotEmpty(group_id)
        self._update_registry(remove)
        # Check again for a concurrent join.  A process reads the list of groups after it has joined.  So either that process sees
        # the deletion, or this check sees the new member.
        if self._client.group(group_path(group_id)).members():
            with suppress(coordination.GroupAlreadyExist):
                self.create(group_id)
            raise coordination.GroupNotEmpty(group_id)

    def _read_registry(self) -> tuple[set[str], int]:
        """Return the names of all groups, and the version of the value that has them."""
        found = self._registry.get()
        return (set(), 0) if found is None else (set(json.loads(found.value)), found.version)

    def _update_registry(self, change: Callable[[set[str]], None]) -> None:
        """Apply `change` to the names; again if another process has changed them meanwhile, for at most the URL's `timeout`."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            names, version = self._read_registry()
            change(names)
            if self._registry.compare_and_set(version, json.dumps(sorted(names)).encode()) is not None:
                return
            if time.monotonic() > deadline:
                raise errors.Busy(
                    "other processes keep creating or deleting groups; nothing was changed, try again", limit="timeout"
                )

    # --- members -----------------------------------------------------------------------------------------------------------------

    def members(self, group_id: bytes) -> dict[bytes, GroupMember]:
        """Return the members by their ids. Raises `GroupNotCreated`."""
        members = self._client.group(group_path(group_id)).members()
        names, _ = self._read_registry()
        if encode_id(group_id) not in names:
            raise coordination.GroupNotCreated(group_id)
        # For each id, the first member counts; others with that id have joined at the same time, and are about to leave.
        return {decode_id(member.owner.label): member for member in reversed(members)}

    def member(self, group_id: bytes, member_id: bytes) -> GroupMember:
        """Raises `GroupNotCreated`, `MemberNotJoined`."""
        found = self.members(group_id).get(member_id)
        if found is None:
            raise coordination.MemberNotJoined(group_id, member_id)
        return found

    def join(self, group_id: bytes, capabilities: bytes) -> None:
        """Raises `GroupNotCreated`, `MemberAlreadyExist`."""
        joined = self._client.group(group_path(group_id)).join(capabilities, timeout=0, rejoin=False)
        try:
            if self.member(group_id, decode_id(self._label)).member != joined.member:
                raise coordination.MemberAlreadyExist(group_id, decode_id(self._label))
        except BaseException:
            joined.leave()
            raise
        self._memberships[group_id] = _Membership(joined, self._client.session.session_id, capabilities)

    def leave(self, group_id: bytes) -> None:
        """End the membership, even if another process with the same member id has joined. Raises as `member`."""
        membership = self._memberships.pop(group_id, None)
        if membership is not None and membership.member.is_member_locally():
            membership.member.leave()
            return
        found = self.member(group_id, decode_id(self._label))
        with suppress(errors.NotFound):
            self._client.group(group_path(group_id)).remove(found)

    def update(self, group_id: bytes, capabilities: bytes) -> None:
        """Raises `MemberNotJoined`."""
        membership = self._memberships.get(group_id)
        try:
            if membership is None:
                raise errors.NotHolder("not joined")
            membership.member.update(capabilities)
        except errors.NotHolder:
            raise coordination.MemberNotJoined(group_id, decode_id(self._label)) from None
        self._memberships[group_id] = _Membership(membership.member, membership.session, capabilities)

    def renew(self) -> list[bytes]:
        """Join the groups again that this process has left because its session was lost; return their ids."""
        renewed = []
        for group_id, membership in list(self._memberships.items()):
            if membership.member.is_member_locally():
                continue
            session = self._client.session
            if session.state is SessionState.CONNECTED and session.session_id == membership.session:
                del self._memberships[group_id]  # Another process has ended the membership.
                continue
            try:
                self.join(group_id, membership.capabilities)
            except (coordination.GroupNotCreated, coordination.MemberAlreadyExist) as error:
                del self._memberships[group_id]
                logger.warning("the session was lost, and this member cannot join again: %s", error)
            except errors.CoordError as error:
                logger.warning("the session was lost; joining %s again later: %s", group_path(group_id), error.message)
            else:
                renewed.append(group_id)
        return renewed
