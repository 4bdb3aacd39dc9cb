"""How much of a cluster-wide limit is in use, for monitoring."""

from typing import NamedTuple


class Capacity(NamedTuple):
    used: int
    #: A request that would raise `used` above this gets `LimitExceeded`.
    limit: int
