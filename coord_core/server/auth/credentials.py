"""The tokens and certificates of a node: `Credentials`.

They are read from their files at the start, and again when these change (`credential_reloader`).  All other parts of the node ask
for them when they need them, and keep no copy.

A node has a certificate and tokens for each of its secrets, and those of its TLS files and its token file.  These are independent
of each other, and one in common is enough for two nodes, or for a node and a client.

A client's access token is looked up among the cluster's own, then in the access file, and last in the replicated state.
"""

import hmac
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from ssl import SSLContext
from typing import Literal

from coord_core.access import CLUSTER_TOKEN, FULL_RIGHTS, LISTED_PROGRAM_TOKEN, Rights, Role
from coord_core.access.entries import HEX_32, fingerprint, hash_of, show_time
from coord_core.config import ServerConfig, certificate_error
from coord_core.config.access import END, NamedToken, hash_of_entries, is_complete, read_for_node
from coord_core.config.stamps import ONCE, Stamp, stamp_of
from coord_core.errors import AuthenticationFailed, InvalidConfig, Unavailable
from coord_core.protocol.access import BEHIND, IN_CLUSTER, IN_FILE, IN_SETTINGS, AccessEntry, ExpiringTokens, RecordCredentials
from coord_core.protocol.messages import ASKS_FOR_TOKEN
from coord_core.replica.access_view import NO_STATE, AccessView, Freshness
from coord_core.server.auth.tls_contexts import Contexts, FromSecret, accepting, accepting_anybody, dialling, expires
from coord_core.server.auth.token_expiries import TokenExpiries

type _ListenerKind = Literal["for_clients", "for_nodes", "for_all"]

#: The rights of the cluster's access token, if there are others.  A session is normally tied to the access token that opened it.
#: The exception is a session that was opened with the old or the new cluster token during a token rotation.  This exception lets
#: programs switch to tokens of an access file and keep their sessions.
_CLUSTER_TOKEN_RIGHTS = Rights(CLUSTER_TOKEN, Role.ADMIN)
_ROTATING_TOKEN_RIGHTS = Rights(CLUSTER_TOKEN, Role.ADMIN, owns_sessions=False)
#: The rights of a secret's access token for programs.  It has the same name, so a session continues from one token to the other.
_PROGRAM_RIGHTS = Rights(CLUSTER_TOKEN, Role.USE)
_OWNERLESS_PROGRAM_RIGHTS = Rights(CLUSTER_TOKEN, Role.USE, owns_sessions=False)

_NOTHING_STORED = AccessView(NO_STATE.table, Freshness.CURRENT)

_MISSING_TOKEN_MESSAGE = "this cluster needs a token, and none was given"


@dataclass(frozen=True, slots=True)
class Tokens:
    #: The cluster's access tokens, with their hashes.
    cluster: dict[str, str] = field(repr=False)
    #: The entries of the access file, by the hash of the access token.
    named: dict[str, NamedToken]
    #: The hash of the access file's entries; "none" without an access file.
    access_hash: str
    #: Whether the access file has the end marker, and whether the marker is its last line.
    has_end: bool = False
    is_complete: bool = False
    #: The entries of the access file, in the form that the cluster stores.
    entries: tuple[AccessEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class Login:
    """One way in which this node can connect to another."""

    token: str = field(repr=False)
    #: The TLS context for the connection; None without TLS.
    tls: SSLContext | None
    #: The name that the other node's certificate must have.  Empty: its host.
    server_name: str = ""


class CredentialFiles[T]:
    """Files that belong together, and their content when they were last read."""

    content: T

    def __init__(self, read: Callable[[bool], T], *paths: Path | None) -> None:
        """`read` gets `has_settled` of `load`, and raises `InvalidConfig` if a file cannot be used."""
        self._read = read
        self._paths = tuple(path for path in paths if path is not None)
        #: The error of the last attempt to load changed files; empty if there is none.
        self.problem = ""
        self.load()()

    def stamps(self) -> dict[Path, Stamp]:
        """Return the present stamp of each file."""
        return {path: stamp_of(path) for path in self._paths}

    def load(self, *, has_settled: bool = True) -> Callable[[], None]:
        """Read the files, on any thread, and return a function that stores the result in `content`.  Raises `InvalidConfig`.

        `has_settled`: the files have not changed for long.  Otherwise this may raise `NotSettled`.
        """
        stamps = self.stamps()  # record the state of the files before reading them, so that any later change is noticed
        content = self._read(has_settled)

        def use() -> None:
            self.content, self.seen = content, stamps

        return use


class NotSettled(Exception):
    """A changed file removes something, but may be an incomplete copy: read it again when it has been unchanged for a while."""


class Credentials:
    """The access tokens and certificates of a node.  The constructor raises `InvalidConfig` if a file cannot be used."""

    def __init__(self, config: ServerConfig, stored: Callable[[], AccessView] = lambda: _NOTHING_STORED) -> None:
        self._config = config
        #: Returns the access tokens in the node's state.  So access tokens can be checked only on the node's event loop.
        self.stored = stored
        #: By the hash of an access token: when its last connection or HTTP request ended, in Unix time.
        self.used_ms: dict[str, int] = {}
        # A cache, and the table's revision and the access file's hash from which it was made.
        self._expiries = TokenExpiries((), ())
        self._expiries_key: tuple[int, str] | None = None
        self._piped: dict[str, str] | None = None
        self._contexts: CredentialFiles[Contexts] | None = None
        self._known_tokens: CredentialFiles[Tokens] | None = None
        #: Access tokens and TLS files are loaded separately, so that an unusable certificate does not prevent revoking a token.
        self.token_files = self._known_tokens = CredentialFiles(self._read_tokens, config.token_file, config.access_file)
        self.tls_files = self._contexts = CredentialFiles(self._read_contexts, config.tls.cert, config.tls.key, config.tls.ca)
        self._known_secrets: CredentialFiles[dict[str, FromSecret]] | None = None
        self.secret_files = self._known_secrets = CredentialFiles(self._read_secrets, config.secret_file)
        self.all_files = (self.token_files, self.tls_files, self.secret_files)

    def read(self) -> None:
        """Read all files again.  If one cannot be used, this raises `InvalidConfig`, and changes nothing."""
        for use in [files.load() for files in self.all_files]:
            use()

    def _read_tokens(self, has_settled: bool) -> Tokens:
        config = self._config
        cluster = self._piped or {token: hash_of(token) for token in config.tokens()}
        if config.token_file is not None and stamp_of(config.token_file) == ONCE:
            self._piped = cluster
        found = Tokens(cluster, {}, "none")
        if config.access_file is not None:
            text, entries = read_for_node(config.access_file)
            named = {each: entry for entry in entries for each in entry.hashes}
            has_end = END in [line.strip() for line in text.split("\n")]
            found = Tokens(
                cluster, named, hash_of_entries(entries), has_end, is_complete(text), tuple(each.as_entry() for each in entries)
            )
        if self._known_tokens is not None:
            _check_files_not_truncated(config, self._known_tokens.content, found, has_settled=has_settled)
        return found

    def _read_secrets(self, has_settled: bool) -> dict[str, FromSecret]:
        config, present = self._config, {} if self._known_secrets is None else self._known_secrets.content
        if present and config.secret_file is not None and stamp_of(config.secret_file) == ONCE:
            return present
        found = {secret: present.get(secret) or FromSecret(secret, config) for secret in config.secrets()}
        if not has_settled and not present.keys() <= found.keys():
            raise NotSettled(f"secret_file {config.secret_file} takes a secret away")
        return found

    @property
    def secrets(self) -> list[FromSecret]:
        return [*self.secret_files.content.values()]

    def _read_contexts(self, has_settled: bool) -> Contexts:
        """Also raises `InvalidConfig` if others will refuse a new certificate, but accept the present one."""
        config = self._config
        if not config.tls.enabled:
            return Contexts()
        found = Contexts(
            accepting_anybody(config),
            accepting(config, nodes_only=True),
            accepting(config, nodes_only=False),
            dialling(config),
            expires(config.tls),
            certificate_error(config),
        )
        present = None if self._contexts is None else self._contexts.content
        if found.problem and present is not None and not present.problem and (present.ends or 0) > datetime.now(UTC).timestamp():
            raise InvalidConfig(found.problem, faults=[found.problem])
        if present is not None and not has_settled and not present.authorities() <= found.authorities():
            raise NotSettled(f"tls.ca {config.tls.ca} takes an authority away")
        return found

    @property
    def problem(self) -> str:
        """Why changed files cannot be used; empty if all are used."""
        return "; ".join(files.problem for files in self.all_files if files.problem)

    # --- TLS ----------------------------------------------------------------------------------------------------------------------

    @property
    def for_clients(self) -> SSLContext | None:
        """The TLS context of an address for clients only; None without TLS."""
        return self._default_server_context("for_clients")

    @property
    def for_nodes(self) -> SSLContext | None:
        """The TLS context of an address for nodes only."""
        return self._default_server_context("for_nodes")

    @property
    def for_all(self) -> SSLContext | None:
        """The TLS context of an address for both clients and nodes."""
        return self._default_server_context("for_all")

    def _default_server_context(self, purpose: _ListenerKind) -> SSLContext | None:
        """Return the context for a caller that asks for no secret's certificate: that of the files, or of the first secret."""
        secrets = self.secrets
        contexts = secrets[0].contexts.get() if secrets and not self._config.tls.enabled else self.tls_files.content
        context: SSLContext | None = getattr(contexts, purpose)
        if secrets and context is not None and context.sni_callback is None:
            context.sni_callback = partial(self._select_certificate, purpose)
        return context

    def _select_certificate(self, purpose: _ListenerKind, connection: ssl.SSLObject, name: str | None, _: SSLContext) -> None:
        """SNI callback: present the certificate that the caller asks for, and verify the caller's with the same authority."""
        for secret in self.secrets:
            if secret.server_name == name:
                connection.context = getattr(secret.contexts.get(), purpose)

    def logins(self) -> list[Login]:
        """Return the ways to connect to another node.  While credentials are rotated, that node accepts only some of them."""
        found = [Login(each.derived.node_token, each.contexts.get().to_nodes, each.server_name) for each in self.secrets]
        if self._config.tls.enabled or not found:
            found += [Login(token, self.to_nodes) for token in self.tokens or ("",)]
        return found

    @property
    def to_nodes(self) -> SSLContext | None:
        """The TLS context for connections to other nodes, with the certificate from the TLS files."""
        return self.tls_files.content.to_nodes

    @property
    def certificate_ends(self) -> float | None:
        """When the certificate in the node's files expires, in Unix time; None: it has none.  Others renew themselves."""
        return self.tls_files.content.ends

    # --- access tokens ------------------------------------------------------------------------------------------------------------

    @property
    def nodes_need_names(self) -> bool:
        return self._config.nodes_need_names

    @property
    def need_token(self) -> bool:
        return bool(self._tokens.cluster or self._tokens.named or self.secrets)

    @property
    def tokens(self) -> tuple[str, ...]:
        """The cluster's tokens, without those of secrets."""
        return tuple(self._tokens.cluster)

    @property
    def access_hash(self) -> str:
        """Short hash of the access file in use; "none" without one."""
        return self._tokens.access_hash

    @property
    def piped_token(self) -> str:
        return next(iter(self._piped or ()), "")

    @property
    def _tokens(self) -> Tokens:
        return self.token_files.content

    @property
    def _own_hashes(self) -> tuple[str, ...]:
        """The hashes of the cluster's own access tokens with all rights, the newest last: a token file has it first."""
        return (*reversed(self._tokens.cluster.values()), *(each.token_hash for each in self.secrets))

    @property
    def _program_hashes(self) -> tuple[str, ...]:
        return tuple(each.program_token_hash for each in self.secrets)

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """Of the cluster's own access tokens."""
        return tuple(sorted(map(fingerprint, self._own_hashes)))

    def entries(self) -> Iterator[tuple[AccessEntry, str]]:
        """Yield all names that this node knows, each with its source."""
        if own := self._own_hashes:
            yield AccessEntry(CLUSTER_TOKEN, "admin", (), own), IN_SETTINGS
        if of_programs := self._program_hashes:
            yield AccessEntry(LISTED_PROGRAM_TOKEN, "use", (), of_programs), IN_SETTINGS
        yield from ((entry, IN_CLUSTER) for entry in self.stored().table.by_name.values())
        yield from ((entry, IN_FILE) for entry in self._tokens.entries)

    def expiring_tokens(self, viewer: Rights | None = None) -> ExpiringTokens | None:
        """Return the access tokens in their last days.  Without `viewer`, the result has no names."""
        return self._current_expiries().expiring(unix_ms(), viewer)

    def expiries_by_role(self) -> dict[str, int]:
        return self._current_expiries().earliest_by_role(unix_ms())

    def _current_expiries(self) -> TokenExpiries:
        table, freshness = self.stored()
        if freshness is Freshness.BEHIND or not self.need_token:
            table = NO_STATE.table  # this node does not use its table
        key = (table.revision, self.access_hash)
        if key != self._expiries_key:
            self._expiries = TokenExpiries(table.by_name.values(), self._tokens.entries)
            self._expiries_key = key
        return self._expiries

    def needed_by_successor(self) -> RecordCredentials:
        """Return what another node needs to accept the programs that this one accepts."""
        table, now_ms = self.stored().table, unix_ms()
        in_file = (each for entry in self._tokens.entries if not entry.has_expired(now_ms) for each in entry.hashes)
        return RecordCredentials(self.fingerprints, needs_access_file=not all(map(table.rights_of, in_file)))

    def record_use(self, token_hash: str) -> None:
        """Remember that a client has used an access token that this node had accepted."""
        if self.need_token:
            self.used_ms[token_hash] = unix_ms()

    def check_node(self, shown: str) -> None:
        """Raise `AuthenticationFailed` if this is not the cluster's token, which nodes need."""
        of_nodes = [*self._tokens.cluster.values(), *(each.node_token_hash for each in self.secrets)]
        if of_nodes and not _matches_any_hash(hash_of(shown), of_nodes):
            if _matches_any_hash(hash_of(shown), [*self._program_hashes, *(each.token_hash for each in self.secrets)]):
                raise AuthenticationFailed("this token is from a URL for clients, but a node needs the secret", wrong_token=True)
            entry = self._tokens.named.get(hash_of(shown))
            if entry is None:
                raise _authentication_error(shown)
            name = entry.rights.name
            why = f"the token {name!r} is for clients, but a node needs the cluster's token (token_file)"
            raise AuthenticationFailed(why, wrong_token=True, token=name)

    def rights_of(self, shown: str) -> Rights:
        """Return what a client with this token may do.  Raises `AuthenticationFailed` or `Unavailable`."""
        rights = self.rights_by_hash(hash_of(shown), may_be_stored=bool(HEX_32.fullmatch(shown)))
        if rights is None:
            raise (
                AuthenticationFailed(_MISSING_TOKEN_MESSAGE, only_asks=True)
                if shown == ASKS_FOR_TOKEN
                else _authentication_error(shown)
            )
        return rights

    def rights_by_hash(self, shown: str, *, may_be_stored: bool = False) -> Rights | None:
        """Return the rights of the access token with this hash; None if there is no such token.

        Raises `AuthenticationFailed` if it has expired, and `Unavailable` if this node cannot know.  `may_be_stored`: the token
        has the form of those that the cluster stores.
        """
        if not self.need_token:
            return FULL_RIGHTS
        if _matches_any_hash(shown, [*self._own_hashes, *(each.node_token_hash for each in self.secrets)]):
            return self._admin_rights()
        if _matches_any_hash(shown, [*self._program_hashes]):
            return _PROGRAM_RIGHTS if self._admin_rights().owns_sessions else _OWNERLESS_PROGRAM_RIGHTS
        table, freshness = self.stored()
        if (named := self._tokens.named.get(shown)) is not None:
            _check_not_expired(named.as_entry())
            return named.rights
        if (rights := table.rights_of(shown)) is not None:
            if freshness is Freshness.BEHIND:
                raise Unavailable(BEHIND)
            _check_not_expired(table.by_name[rights.name])
            return rights
        if may_be_stored and freshness is not Freshness.CURRENT:
            if self._config.has_engine:
                raise Unavailable("this node cannot check the token yet: its database may be down, or the token is wrong or new")
            why = "it has no leader" if freshness is Freshness.LEADERLESS else "it is not up to date"
            raise Unavailable(f"this node does not know the token, which is wrong or new: {why}")
        return None

    def _admin_rights(self) -> Rights:
        if self._config.access_file is None:
            return _CLUSTER_TOKEN_RIGHTS if self.stored().table.revision else FULL_RIGHTS
        return _CLUSTER_TOKEN_RIGHTS if len(self._own_hashes) == 1 else _ROTATING_TOKEN_RIGHTS


def unix_ms() -> int:
    return time.time_ns() // 1_000_000


def _check_not_expired(entry: AccessEntry) -> None:
    if entry.has_expired(unix_ms()):
        why = f"the token {entry.name!r} expired on {show_time(entry.expires_ms)}"
        raise AuthenticationFailed(why, wrong_token=True, token=entry.name)


def _matches_any_hash(shown: str, hashes: list[str]) -> bool:
    """Compare in constant time, so that the duration does not show how much of a hash was right."""
    return sum(hmac.compare_digest(shown, each) for each in hashes) > 0


def _check_files_not_truncated(config: ServerConfig, present: Tokens, found: Tokens, *, has_settled: bool) -> None:
    """Raise `InvalidConfig` if a file seems to be an incomplete copy, which would disconnect programs.

    A truncated file can look like a complete one with fewer tokens.  So a file that removes a token must have the end marker of an
    access file, or stay unchanged for a while.
    """
    file, problem = config.access_file, ""
    if any(old != new and old.startswith(new) for old in present.cluster for new in found.cluster):
        problem = f"token_file {config.token_file} has only the beginning of the present token: copy it again"
    elif present.has_end and not found.has_end:
        problem = f"access_file {file} is cut off, because its last line, {END!r}, is missing: copy it again, or add this line"
    elif present.named and not found.named and not found.is_complete:
        problem = f"access_file {file} has no tokens: copy it again, or write the line {END!r} into it to revoke all tokens"
    if problem:
        raise InvalidConfig(problem, faults=[problem])
    if has_settled:
        return
    if not present.cluster.keys() <= found.cluster.keys():
        raise NotSettled(f"token_file {config.token_file} takes a token away")
    if not found.is_complete and any(_is_removed_or_changed(entry, found.named.get(each)) for each, entry in present.named.items()):
        raise NotSettled(f"access_file {file} changes present tokens, and does not end with the line {END!r}")


def _is_removed_or_changed(present: NamedToken, found: NamedToken | None) -> bool:
    """Return whether an access token was removed, or its rights have changed."""
    return found is None or (found.rights, found.expires) != (present.rights, present.expires)


def _authentication_error(shown: str) -> AuthenticationFailed:
    return (
        AuthenticationFailed("the token was refused", wrong_token=True) if shown else AuthenticationFailed(_MISSING_TOKEN_MESSAGE)
    )
