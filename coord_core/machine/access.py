"""The access tokens that the cluster stores, and the credentials that its nodes need (ADR 98).

The table only keeps the expiry of a name.  Nodes compare it with their clocks (`server.auth.credentials`).
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from coord_core.access import ROLES, Rights
from coord_core.access.entries import EXPIRES_MS_MAX, NAMES_MAX, faults_of, without_hashes
from coord_core.errors import InvalidRequest, PermissionDenied
from coord_core.machine.base import failures
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.base.snapshot_format import decode
from coord_core.protocol.access import AccessChanged, AccessEntry, AddAccess, RecordCredentials, RevokeAccess, Sender
from coord_core.protocol.results import Failed
from coord_core.types import LogIndex

#: The kinds of rows in a snapshot: one for each name, and one for the rest.  A table that was never changed has none.
ACCESS_ENTRY: Final = "access-entry"
ACCESS_HEADER: Final = "access-header"

#: The approximate size of a row, without its namespaces.
_ROW_BYTES: Final = 200


class RecordedCredentials(msgspec.Struct, frozen=True, array_like=True, gc=False):
    #: The entry that has recorded them.
    index: LogIndex = LogIndex(0)
    needed: RecordCredentials = RecordCredentials()


_decode_entries = msgspec.msgpack.Decoder(list[AccessEntry]).decode
_decode_headers = msgspec.msgpack.Decoder(list[tuple[LogIndex, RecordedCredentials]]).decode


class AccessTable:
    __slots__ = ("_by_name", "_entry", "_rights", "credentials", "revision")

    def __init__(self, entry: CurrentEntry) -> None:
        self._entry = entry
        self._by_name: dict[str, AccessEntry] = {}
        # By the hash of each access token.
        self._rights: dict[str, Rights] = {}
        #: The index of the last entry that has changed a name.  0: the cluster has never stored one.
        self.revision = LogIndex(0)
        self.credentials = RecordedCredentials()

    @property
    def by_name(self) -> Mapping[str, AccessEntry]:
        return self._by_name

    def rights_of(self, token_hash: str) -> Rights | None:
        """Return the rights of the access token with this hash, even if it has expired."""
        return self._rights.get(token_hash)

    def are_outdated(self, rights: Rights) -> bool:
        """Whether a connection has got these rights from this table, which has others now, or none."""
        return bool(rights.stored_hash) and self._rights.get(rights.stored_hash) != rights

    # --- commands -----------------------------------------------------------------------------------------------------------------

    def add(self, command: AddAccess) -> AccessChanged | Failed:
        old = self._by_name.get(command.name)
        new = _with_added(old or AccessEntry(command.name, "", (), (), is_imported=command.is_imported), command)
        if (failure := self._check_sender(command.sender) or self._check_entry(new)) is not None:
            return failure
        if old is None and len(self._by_name) >= NAMES_MAX:
            return failures.over_limit("names of access tokens", NAMES_MAX, NAMES_MAX + 1)
        return self._change(command.name, new)

    def revoke(self, command: RevokeAccess) -> AccessChanged | Failed:
        old = self._by_name.get(command.name)
        new = replace(old, hashes=old.hashes[-1:]) if old is not None and command.keeps_newest else None
        if new == old:  # this comes first, because administrators can revoke their own names, and send that twice
            return AccessChanged(self.revision, new and without_hashes(new))
        return self._check_sender(command.sender) or self._change(command.name, new)

    def record_credentials(self, command: RecordCredentials) -> None:
        if command != self.credentials.needed:
            self.credentials = RecordedCredentials(self._entry.index, command)

    def _check_sender(self, sender: Sender) -> Failed | None:
        """The leader has checked the sender, but a revocation may have been in the log already."""
        rights = self._rights.get(sender.stored_hash)
        if not sender.stored_hash or (rights is not None and rights.are_full):
            return None
        return failures.refuse(PermissionDenied, f"the token {sender.name!r} is no longer an administrator's", token=sender.name)

    def _check_entry(self, entry: AccessEntry) -> Failed | None:
        fault = next(faults_of(entry.name, entry.role, entry.namespaces, entry.hashes), "")
        if fault:
            return failures.refuse(InvalidRequest, f"{entry.name[:100]!r} {fault}")
        if not 0 <= entry.expires_ms <= EXPIRES_MS_MAX or entry.has_expired(entry.added_ms):
            return failures.refuse(InvalidRequest, f"{entry.name!r} needs an expiry in the future, or none")
        for rights in map(self._rights.get, entry.hashes):
            if rights is not None and rights.name != entry.name:
                return failures.refuse(InvalidRequest, f"{entry.name!r} has a token of {rights.name!r}: each name needs its own")
        return next(filter(None, map(failures.check_path, entry.namespaces)), None)

    def _change(self, name: str, new: AccessEntry | None) -> AccessChanged:
        if (old := self._by_name.pop(name, None)) is not None:
            for each in old.hashes:
                del self._rights[each]
        if new is not None:
            self._put(new)
        self.revision = self._entry.index
        return AccessChanged(self.revision, new and without_hashes(new))

    def _put(self, entry: AccessEntry) -> None:
        self._by_name[entry.name] = entry
        for each in entry.hashes:
            self._rights[each] = Rights(
                entry.name, ROLES[entry.role], entry.namespaces, uses_ownerless=entry.is_imported, stored_hash=each
            )

    # --- snapshots ----------------------------------------------------------------------------------------------------------------

    def rows(self) -> list[tuple[str, Any, int]]:
        """Return the kind, the content and the approximate size of each row.  Later entries do not change them."""
        if not self.revision and not self.credentials.index:
            return []
        entries = map(self._by_name.__getitem__, sorted(self._by_name))
        rows = [(ACCESS_ENTRY, entry, _ROW_BYTES + sum(map(len, entry.namespaces))) for entry in entries]
        return [(ACCESS_HEADER, (self.revision, self.credentials), _ROW_BYTES), *rows]

    def restore_entries(self, rows: msgspec.Raw) -> int:
        found: list[AccessEntry] = decode(_decode_entries, rows)
        for entry in found:
            self._put(entry)
        return len(found)

    def restore_header(self, rows: msgspec.Raw) -> int:
        found: list[tuple[LogIndex, RecordedCredentials]] = decode(_decode_headers, rows)
        for row in found:
            self.revision, self.credentials = row
        return len(found)


def _with_added(old: AccessEntry, command: AddAccess) -> AccessEntry:
    sender = command.sender
    kept = () if old.has_expired(sender.time_ms) else old.hashes
    given = {"role": command.role, "namespaces": command.namespaces, "expires_ms": command.expires_ms}
    return replace(
        old,
        hashes=tuple(dict.fromkeys((*kept, *command.hashes))),
        added_ms=sender.time_ms,
        added_by=sender.name,
        **{field: value for field, value in given.items() if value is not None},
    )
