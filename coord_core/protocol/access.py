"""The access tokens that the cluster stores, and what a node reports about all that it accepts."""

import msgspec

from coord_core.protocol.base import CommandStruct, ResultStruct
from coord_core.types import LogIndex


class AccessEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A name with its access tokens and their rights.  Times are Unix times."""

    name: str
    role: str
    #: Empty: all.
    namespaces: tuple[str, ...]
    #: The SHA-256 of each access token in hexadecimal, the newest last.  Clients get only fingerprints (`access.entries`).
    hashes: tuple[str, ...]
    #: 0: never.
    expires_ms: int = 0
    #: When the name last got an access token, and the name of the one that added it.
    added_ms: int = 0
    added_by: str = ""
    #: Whether the name comes from an access file.
    is_imported: bool = False

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


class Sender(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The sender of a change, which is an administrator.  The leader fills this in, and ignores what the client has sent."""

    #: The name of the administrator's access token, and its hash if the cluster stores it.
    name: str = ""
    stored_hash: str = ""
    #: The leader's Unix time.
    time_ms: int = 0


class AddAccess(CommandStruct, frozen=True, tag=23):
    """Add access tokens to a name.  If it has expired, they replace its old ones.  Answers `AccessChanged`.  Idempotent."""

    name: str
    hashes: tuple[str, ...]
    #: As in `AccessEntry`.  None keeps what the name has.
    role: str | None = None
    namespaces: tuple[str, ...] | None = None
    expires_ms: int | None = None
    is_imported: bool = False
    sender: Sender = Sender()


class RevokeAccess(CommandStruct, frozen=True, tag=24):
    """Remove a name with its access tokens.  Answers `AccessChanged`, also if there is no such name."""

    name: str
    #: Keep the name, with only its newest access token.
    keeps_newest: bool = False
    sender: Sender = Sender()


AccessChange = AddAccess | RevokeAccess


class AccessChanged(ResultStruct, frozen=True, tag=71):
    #: A node whose `AccessPage.revision` is at least this has the change.
    revision: LogIndex
    #: What the name has now.
    entry: AccessEntry | None


class RecordCredentials(CommandStruct, frozen=True, tag=25):
    """Proposed by the owner of a shared storage: what a node needs to take its place without locking programs out."""

    #: Of the cluster's own access tokens, one of which a node must have.  Empty: the owner asks for none.
    fingerprints: tuple[str, ...] = ()
    #: Whether the owner's access file has valid access tokens that the cluster does not store.
    needs_access_file: bool = False


#: The message with which a node refuses stored access tokens while it lacks a change of them.
BEHIND = "this node is behind its leader, so it cannot check the token"

#: The values of `ListedAccess.source`: the replicated state, the node's access file, and its secret or token file.
IN_CLUSTER, IN_FILE, IN_SETTINGS = "cluster", "file", "settings"

#: The roles that are meant for people, whose access tokens should expire.
ROLES_OF_PEOPLE = ("read", "operate", "admin")


class ListedAccess(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A name that one node knows."""

    entry: AccessEntry
    source: str
    #: For each of the entry's access tokens: its open connections to this node, and the Unix time of its last use there (0: not
    #: since the node has started).
    connections: tuple[int, ...]
    used_ms: tuple[int, ...]


class TokenExpiry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    role: str
    #: As in `ListedAccess`.
    source: str
    expires_ms: int


class ExpiringTokens(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The names whose access tokens expire soon, or have just expired."""

    #: The first few that the client may see.
    named: tuple[TokenExpiry, ...]
    #: The number of the others, and their first expiry (0 if there is none).
    unnamed: int
    first_unnamed_ms: int


class AccessPage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Names that one node knows, in their order."""

    #: The index of the last change of the stored access tokens that the node has applied.
    revision: LogIndex
    #: Whether the node asks clients for an access token at all.
    needs_token: bool
    rows: tuple[ListedAccess, ...]
    #: The name with which the next page starts.  Empty: this is the last one.
    next_name: str = ""
