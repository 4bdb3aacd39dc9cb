"""Reads the access file: tokens for clients, each with a name, a role and namespaces.

    [shop-worker]
    role = "use"
    namespaces = ["/shop"]                 # leave it out for all
    hashes = ["5e88...", "9f86..."]        # SHA-256 of the tokens, in hexadecimal

    [anna]
    role = "read"
    hashes = ["2c26..."]
    expires = 2027-06-30T00:00:00Z         # leave it out if the tokens do not expire

    # end

The last hash is that of the newest token.  Tokens are long and random, so a fast hash is enough: nobody can find them by trying.
`coord tokens` writes the file.  Its last line, `END`, shows nodes that a copy is complete.
"""

import hashlib
import json
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from coord_core.access import ROLES, Rights
from coord_core.access.entries import EXPIRES_MS_MAX, NAMES_MAX, faults_of, hash_of
from coord_core.config.text_files import Unreadable, read_protected_text, read_text
from coord_core.config.validation import EXAMPLE_TOKENS
from coord_core.errors import InvalidConfig
from coord_core.protocol.access import AccessEntry

#: The marker on the last line of a complete access file.  It is a TOML comment.
END: Final = "# end"
#: The keys of one entry in the access file.
KEYS: Final = ("role", "namespaces", "hashes", "expires")


@dataclass(frozen=True, slots=True)
class NamedToken:
    """One entry of the access file."""

    rights: Rights
    hashes: tuple[str, ...]
    #: When the entry's access tokens expire; None: never.
    expires: datetime | None = None

    def as_entry(self) -> AccessEntry:
        """Return it in the form that the cluster stores."""
        rights, expires_ms = self.rights, 0 if self.expires is None else max(1, round(self.expires.timestamp() * 1000))
        return AccessEntry(rights.name, rights.role.name.lower(), rights.namespaces, self.hashes, min(expires_ms, EXPIRES_MS_MAX))


def read_access_file(path: Path) -> tuple[NamedToken, ...]:
    """Return the entries of the file.  Raises `InvalidConfig` with all errors."""
    return parse_access(_read(path, read_text), path)


def read_for_node(path: Path) -> tuple[str, tuple[NamedToken, ...]]:
    """Return the text and the entries of the file.  Also raises `InvalidConfig` if it would let strangers in."""
    text = _read(path, read_protected_text)
    entries = parse_access(text, path)
    examples = {hash_of(each) for word in EXAMPLE_TOKENS for each in (word, word.upper())}
    if names := [each.rights.name for each in entries if not examples.isdisjoint(each.hashes)]:
        advice = "revoke it, and make a random one with `coord tokens add`"
        raise _invalid_config_error([f"access_file {path}: [{name}] has the hash of an example token: {advice}" for name in names])
    return text, entries


def _read(path: Path, read: Callable[[Path], str]) -> str:
    try:
        return read(path)
    except Unreadable as error:
        raise _invalid_config_error([f"access_file {path} cannot be read: {error}"]) from error


def is_complete(text: str) -> bool:
    """Return whether the text of an access file ends with the line that shows its end."""
    return text.rstrip().rpartition("\n")[2].strip() == END


def hash_of_entries(entries: Iterable[NamedToken]) -> str:
    """Return a short hash, which is the same for files that differ only in comments, formatting or the order of the entries."""
    rows = sorted(
        [each.rights.name, each.rights.role.name, each.rights.namespaces, each.hashes, each.expires and each.expires.timestamp()]
        for each in entries
    )
    return hashlib.sha256(json.dumps(rows).encode()).hexdigest()[:12]


def parse_access(text: str, path: Path) -> tuple[NamedToken, ...]:
    """Return the entries in the text of the file at `path`.  Raises `InvalidConfig` with all errors."""
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _invalid_config_error([f"access_file {path} cannot be read: {error}"]) from error
    faults: list[str] = []
    if len(table) > NAMES_MAX:
        faults.append(f"access_file {path} has {len(table)} entries, but may have {NAMES_MAX}")
    entries = []
    for name, entry in table.items():
        found = [f"access_file {path}: [{name}] {fault}" for fault in _entry_errors(name, entry)]
        faults += found
        if not found:
            entries.append(_parse_entry(name, entry))
    names: dict[str, str] = {}
    for each in entries:
        for token in each.hashes:
            if (first := names.setdefault(token, each.rights.name)) != each.rights.name:
                faults.append(f"access_file {path}: [{each.rights.name}] has a token of [{first}]: each name needs its own")
    if faults:
        raise _invalid_config_error(faults)
    return tuple(entries)


def _invalid_config_error(faults: list[str]) -> InvalidConfig:
    return InvalidConfig("\n".join(faults), faults=faults)


def _entry_errors(name: str, entry: object) -> Iterator[str]:
    if not isinstance(entry, dict):
        yield "must be a table with role and hashes"
        return
    if unknown := sorted(set(entry) - set(KEYS)):
        yield f"has the unknown key {unknown[0]!r}; known are {', '.join(KEYS)}"
    # An empty list must not mean all namespaces.
    namespaces = (entry["namespaces"] or None) if "namespaces" in entry else ()
    yield from faults_of(name, entry.get("role"), namespaces, entry.get("hashes"))
    if not isinstance(entry.get("expires", datetime.now(UTC)), datetime):
        yield "expires must be a date with a time, such as 2027-06-30T00:00:00Z"


def _parse_entry(name: str, entry: Mapping[str, Any]) -> NamedToken:
    rights = Rights(name, ROLES[entry["role"]], tuple(entry.get("namespaces", ())))
    expires: datetime | None = entry.get("expires")
    if expires is not None and expires.tzinfo is None:
        expires = expires.replace(tzinfo=UTC)
    return NamedToken(rights, tuple(entry["hashes"]), expires)
