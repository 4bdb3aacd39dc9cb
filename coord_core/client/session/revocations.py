"""Tracks the locks and leaderships that the cluster has revoked in the current session (`protocol.revocations`).  Pure.

The answer to a keep-alive can overtake the grant or the record of the election that it revokes.  So a revocation is kept for as
long as one of these can still arrive.
"""

from collections.abc import Hashable, Iterable

from coord_core.protocol.revocations import Revocation
from coord_core.types import CandidateId, FencingToken, LogIndex

#: The path of a grant, and its fencing token.
type GrantKey = tuple[str, FencingToken]


class Revocations:
    def __init__(self) -> None:
        #: The index of the last revocation that was processed.  Each keep-alive includes it.
        self.acknowledged = LogIndex(0)
        #: The latest revocation of each path.
        self.latest: dict[str, Revocation] = {}
        #: Revoked grants that the application has not released yet.
        self.grants: dict[GrantKey, Revocation] = {}
        #: The candidates of this process that have not resigned, with the paths of their elections.
        self.candidates: dict[CandidateId, str] = {}

    def find(self, path: str, token: int) -> Revocation | None:
        """Return the revocation of a grant or an epoch; None if there is none."""
        latest = self.latest.get(path)
        return self.grants.get((path, FencingToken(token))) or (latest if latest is not None and token <= latest.token else None)

    def add(self, revocations: Iterable[Revocation], held: dict[GrantKey, Hashable | None]) -> None:
        """Process revocations, and take their grants out of `held`."""
        for revocation in revocations:
            self.acknowledged = max(self.acknowledged, revocation.index)
            latest = self.latest.get(revocation.path)
            if latest is None or latest.token <= revocation.token:
                self.latest[revocation.path] = revocation
        for key in [key for key in held if key[0] in self.latest]:
            self.check(key, held)

    def check(self, key: GrantKey, held: dict[GrantKey, Hashable | None]) -> None:
        """Take a grant out of `held` if it is revoked."""
        revocation = self.find(*key)
        if revocation is not None:
            self.grants[key] = revocation
            del held[key]

    def prune(self, requested: Iterable[str]) -> None:
        """Forget revocations for which no grant can arrive any more.  `requested`: the paths of calls that have no answer yet."""
        in_use = {*requested, *self.candidates.values()}
        self.latest = {path: revocation for path, revocation in self.latest.items() if path in in_use}
