"""What can be passed to a guard as a fencing token, and the name under which it is compared.

A guard compares numbers of the same name only. The name is the path of the lock or election, unless another is given. It does
not contain the client's namespace: two applications that share a store and use the same path must pass names of their own.
"""

import operator
from dataclasses import dataclass
from typing import Protocol

from coord_core.errors import InvalidRequest, LeadershipLost, LockLost, StaleToken

#: Upper limit of fencing tokens, epochs and revisions.  JSON, JavaScript and Lua use doubles, which are exact up to here.
TOKEN_MAX = 2**53 - 1
#: Maximum size of the name under which a fencing token is stored. It equals the limit for a path.
NAME_BYTES_MAX = 512


class HasToken(Protocol):
    """A grant of a lock or semaphore, or its handle (None: it holds nothing)."""

    @property
    def token(self) -> int | None: ...


class HasEpoch(Protocol):
    """A leadership or candidacy (None: it does not lead)."""

    @property
    def epoch(self) -> int | None: ...


type Holding = HasToken | HasEpoch | int


@dataclass(frozen=True, slots=True)
class Fencing:
    """A token and the name under which it is compared; a `Holding` itself."""

    path: str
    token: int

    @property
    def name(self) -> str:
        return self.path


def fencing_of(holding: Holding, name: str | None = None) -> Fencing:
    """Return the token of what is held and its name: `name`, or the path of what is held.

    Raises `InvalidRequest` (no name, no token), `LockLost` or `LeadershipLost` (a handle that holds nothing).
    """
    token = _token_of(holding)
    found = getattr(holding, "path", None) if name is None else name
    if found is None:
        raise InvalidRequest(
            "a number as token needs a name: pass the path of the lock or election, such as name='/jobs/nightly'", field="name"
        )
    if not isinstance(found, str) or not found or not found.isprintable() or len(found.encode()) > NAME_BYTES_MAX:
        raise InvalidRequest(f"a name must be printable text of 1 to {NAME_BYTES_MAX} bytes, not {found!r}", field="name")
    return Fencing(found, token)


def _token_of(holding: Holding) -> int:
    # `__index__` is checked, so that NumPy integers are accepted too
    if hasattr(type(holding), "__index__") and not isinstance(holding, bool):
        token: int | None = operator.index(holding)  # type: ignore[arg-type]
    elif hasattr(holding, "token"):
        token = holding.token
        if token is None:
            raise LockLost("this handle holds nothing, so it has no token: acquire it first")
    elif hasattr(holding, "epoch"):
        token = holding.epoch
        if token is None:
            raise LeadershipLost("this candidate does not lead, so it has no epoch")
    else:
        raise InvalidRequest(f"pass a grant, a leadership, or a token as a whole number, not {holding!r}", field="token")
    if not isinstance(token, int) or isinstance(token, bool) or not 1 <= token <= TOKEN_MAX:
        raise InvalidRequest(f"a token must be a number from 1 to 2**53 - 1, not {token!r}", field="token")
    return token


def stale(fencing: Fencing, newest: int) -> StaleToken:
    """Return the error for a token that is smaller than one seen before."""
    return StaleToken(
        f"token {fencing.token} of {fencing.name} is stale: a later holder has written with token {newest}; stop",
        name=fencing.name,
        token=fencing.token,
        newest=newest,
    )
