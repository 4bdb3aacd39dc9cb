"""The rules for a name with its access tokens, which are the same in the cluster's state and in an access file.

The state machine applies them, so a change needs a new machine version.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import replace

from coord_core.access import CLUSTER_TOKEN, ROLES
from coord_core.protocol.access import AccessEntry

#: Maximum number of names in the cluster's state, and in one access file.
NAMES_MAX: Final = 10_000
#: Maximum number of valid access tokens with the same name: the one in use, and others during a rotation.
HASHES_MAX: Final = 4
#: Maximum number of namespaces per token name.  To filter a list of 20,000 resource names, each name is compared with each
#: namespace, and that must not take much longer than 20 ms.
NAMESPACES_MAX: Final = 20
#: The end of the year 9999, which is the last that `datetime` has.
EXPIRES_MS_MAX: Final = 253_402_300_799_000
#: An access token that expires within this time is reported.  The alert `CoordTokenExpires` has the same time.
EXPIRES_SOON_MS: Final = 14 * 86_400_000
#: 32 bytes in hexadecimal: a hash, or an access token that a command of coord has made.
HEX_32: Final = re.compile(r"[0-9a-f]{64}")

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
#: Maximum number of names in `to_review`.
_REVIEWED_MAX: Final = 50


def hash_of(token: str) -> str:
    """Return the hash of an access token.  Tokens are long and random, so a fast hash is enough."""
    return hashlib.sha256(token.encode()).hexdigest()


def fingerprint(token_hash: str) -> str:
    """Return enough of a hash to tell a few access tokens apart, but too little to find a weak one by trying."""
    return token_hash[:6]


def without_hashes(entry: AccessEntry) -> AccessEntry:
    return replace(entry, hashes=tuple(map(fingerprint, entry.hashes)))


def fault_of_name(name: str) -> str:
    """Return what is wrong with a name, as the rest of a sentence about it; empty if it is valid."""
    if _NAME.fullmatch(name) and name != CLUSTER_TOKEN:
        return ""
    return f"is not a valid name: use 1 to 64 letters, digits, dots, dashes or underscores, and not {CLUSTER_TOKEN!r}"


def faults_of(name: str, role: object, namespaces: object, hashes: object) -> Iterator[str]:
    """Yield what is wrong with an entry, as the rest of a sentence about its name."""
    if fault := fault_of_name(name):
        yield fault
    if not isinstance(role, str) or role not in ROLES:
        yield f"needs a role: {', '.join(ROLES)}"
    if isinstance(namespaces, list | tuple) and len(namespaces) > NAMESPACES_MAX:
        yield f"has {len(namespaces)} namespaces, but may have {NAMESPACES_MAX}: use a path above them, or further tokens"
    elif not isinstance(namespaces, list | tuple) or not all(map(_is_namespace, namespaces)):
        yield "namespaces must be a list of paths such as /shop; leave it out for all namespaces"
    if not isinstance(hashes, list | tuple) or not all(isinstance(each, str) and HEX_32.fullmatch(each) for each in hashes):
        yield "needs hashes, a list of SHA-256 hashes in hexadecimal"
    elif not 0 < len(hashes) <= HASHES_MAX:
        yield f"has {len(hashes)} hashes, but must have 1 to {HASHES_MAX}"
    elif hash_of("") in hashes:
        yield "has the hash of an empty text, so clients without a token would be accepted"


def _is_namespace(path: object) -> bool:
    return isinstance(path, str) and path.startswith("/") and len(path) > 1 and not path.endswith("/") and "//" not in path


def describe(entry: AccessEntry) -> str:
    """Return a sentence about a name and its rights."""
    count, where = len(entry.hashes), ", ".join(entry.namespaces) or "all namespaces"
    until = f", until {show_time(entry.expires_ms)}" if entry.expires_ms else ""
    return f"{entry.name} has {count} token{'s'[: count > 1]} with the role {entry.role} in {where}{until}"


def to_review(entries: Iterable[AccessEntry], why: str) -> list[str]:
    """Return lines that ask an administrator to review stored access tokens, the latest first; none if there is none."""
    found = sorted(entries, key=lambda entry: (-entry.added_ms, entry.name))
    lines = [f"  {describe(each)}; added {show_time(each.added_ms)} by {each.added_by}" for each in found[:_REVIEWED_MAX]]
    if len(found) > _REVIEWED_MAX:
        lines.append(f"  and {len(found) - _REVIEWED_MAX} more: see `coord access ls`")
    return lines and [f"{why}.  Review them; `coord access revoke NAME` removes one:", *lines]


def show_time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M} UTC"
