"""Access control: roles, and the rights that come with an access token.

`Rights` define what one connection may do.  The server gets them from the access token that a client has presented
(`server.auth.credentials`).

- `entries`: what a name with its access tokens may have.
- `identity`: which node or client a certificate names.
- `approvals`: new nodes that an administrator has approved.
- `logouts`: where consoles record the logins that have ended.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum

__all__ = [
    "CLUSTER_TOKEN",
    "FULL_RIGHTS",
    "LISTED_PROGRAM_TOKEN",
    "OWN_PATHS",
    "ROLES",
    "Rights",
    "Role",
    "admin_advice",
    "covering",
]


class Role(IntEnum):
    """Each role also has the rights of those before it."""

    #: See the health and the metrics of the nodes.
    MONITOR = 1
    #: See locks, values, topics and so on.
    READ = 2
    #: Take locks, write values, publish messages and so on.
    USE = 3
    #: Break locks, end sessions, and trigger the delivery of parked messages.
    OPERATE = 4
    #: This role may also add and remove nodes.
    ADMIN = 5


ROLES = {role.name.lower(): role for role in Role}

#: The name of the cluster's own access tokens: those in `token_file`, and the two of each secret.  No other one has this name.
CLUSTER_TOKEN = "cluster"
#: Lists show a secret's access token for programs under this name, which is not valid for others.
LISTED_PROGRAM_TOKEN = "cluster/programs"

#: Paths below this one belong to the cluster itself, such as `approvals`.  Even reading them needs full rights.
OWN_PATHS = "/.coord"


def admin_advice(token_name: str) -> str:
    """Return the last sentence of a refusal.  Of the cluster's own access tokens, only the one for programs lacks any right."""
    if token_name != CLUSTER_TOKEN:
        return ""
    return ".  This token is for programs: use COORD_ADMIN_URL, which `coord url --admin` prints on a node"


def covering(namespaces: tuple[str, ...]) -> Callable[[str], bool]:
    """Return a function that returns whether a path is in one of the namespaces, and is not one of the cluster's own paths.

    Without namespaces, it accepts all paths but the cluster's own.
    """
    below, own = tuple(f"{each}/" for each in namespaces) or ("/",), f"{OWN_PATHS}/"
    return lambda path: (path.startswith(below) or path in namespaces) and not path.startswith(own) and path != OWN_PATHS


def _covers_everything(path: str) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class Rights:
    """What a connection may do."""

    #: The name of the access token.  Two tokens with the same name belong to the same program, so that a token can be rotated.
    name: str
    role: Role
    #: The paths below which the rights apply, such as `/shop`.  Empty: everywhere.
    namespaces: tuple[str, ...] = ()
    #: Whether the sessions that this connection opens can be used only with an access token of the same name.
    owns_sessions: bool = field(default=True, compare=False)
    #: Whether it may use sessions without an owner, if it has the role `use`.
    uses_ownerless: bool = field(default=True, compare=False)
    #: The hash of the access token, if these rights come from the cluster's state.
    stored_hash: str = field(default="", repr=False, compare=False)
    #: Whether these are full rights, so that nothing needs to be checked.
    are_full: bool = field(init=False, repr=False, compare=False)
    #: Returns whether these rights apply to a path: the path must be in one of the namespaces, and must not be one of the cluster's
    #: own paths.  Full rights apply to every path.
    cover: Callable[[str], bool] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "are_full", self.role is Role.ADMIN and not self.namespaces)
        object.__setattr__(self, "cover", _covers_everything if self.are_full else covering(self.namespaces))


#: The rights of every connection to a cluster that has only its own access token, where all clients can use each other's sessions.
#: The permission checks recognize this object by identity, and return at once.
FULL_RIGHTS = Rights(CLUSTER_TOKEN, Role.ADMIN, owns_sessions=False)
