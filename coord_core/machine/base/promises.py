"""The promises of a detached session: until when each process that has extended it may rely on one of its grants.

Rules:
- A promise ends at its time, or when its own process says that it has stopped.  No process ends that of another one, unless it says
  that all have stopped.
- A *sealed* grant gets no more promises, and those that it has are not extended.
- Promises are in cluster time, which never runs faster than real time.  A process counts from the moment when it sent the command,
  which is before the entry's timestamp.  So it stops relying on the grant before its promise ends.
"""

from collections.abc import Callable, Sequence

from coord_core.types import FencingToken

#: This many promises of a session belong to a single process.  Further processes share one for each grant, which ends at its time.
OWN_PROMISES_MAX = 128
#: Maximum number of promises of a session, with the shared ones.
PROMISES_MAX = 256

#: The id that stands for all processes.
EVERYONE = b""

#: A promise in a snapshot: the path and the token of the grant, the id of the process, and when the promise ends.  0: the
#: row stands for the seal of that grant.
PromiseRow = tuple[str, FencingToken, bytes, int]


class Promises:
    __slots__ = ("_sealed", "_until_ms")

    def __init__(self, rows: Sequence[PromiseRow] = ()) -> None:
        self._until_ms = {(path, token, actor): until_ms for path, token, actor, until_ms in rows if until_ms}
        self._sealed = frozenset((path, token) for path, token, _, until_ms in rows if not until_ms)

    def __len__(self) -> int:
        return len(self._until_ms) + len(self._sealed)

    def end_ms(self, token: int = 0) -> int:
        """Return when the last promise for a fencing token ends; for the token 0, the last of all.  0: there is none."""
        return max((until_ms for (_, of, _), until_ms in self._until_ms.items() if token in (0, of)), default=0)

    def add(self, path: str, token: FencingToken, actor: bytes, until_ms: int) -> bool:
        """Let the promise of a process last until `until_ms`, or longer if it does.  Return False if there are too many."""
        key = path, token, actor
        if key not in self._until_ms and len(self) >= OWN_PROMISES_MAX:
            key = path, token, EVERYONE
        if key not in self._until_ms and len(self) >= PROMISES_MAX:
            return False
        self._until_ms[key] = max(until_ms, self._until_ms.get(key, 0))
        return True

    def end(self, path: str, token: FencingToken, actor: bytes, by_ms: int) -> None:
        """Let the promise of a process, or those of `EVERYONE`, end at `by_ms` at the latest.  0: now."""
        for key in [key for key in self._until_ms if key[:2] == (path, token) and actor in (EVERYONE, key[2])]:
            if by_ms:
                self._until_ms[key] = min(by_ms, self._until_ms[key])
            else:
                del self._until_ms[key]

    def seal(self, path: str, token: FencingToken) -> None:
        """Seal a grant.  If there are too many, do nothing: that can only delay the next holder."""
        if len(self._sealed) < PROMISES_MAX:
            self._sealed |= {(path, token)}

    def is_sealed(self, path: str, token: FencingToken) -> bool:
        return (path, token) in self._sealed

    def prune(self, time_ms: int, is_held: Callable[[str, FencingToken], bool]) -> None:
        """Forget the promises that have ended, and all about grants that the session no longer has."""
        held = {grant for grant in self._sealed | {key[:2] for key in self._until_ms} if is_held(*grant)}
        self._until_ms = {key: until_ms for key, until_ms in self._until_ms.items() if until_ms > time_ms and key[:2] in held}
        self._sealed &= held

    def rows(self) -> tuple[PromiseRow, ...]:
        seals = [(path, token, EVERYONE, 0) for path, token in self._sealed]
        return tuple(sorted([*seals, *((*key, until_ms) for key, until_ms in self._until_ms.items())]))
