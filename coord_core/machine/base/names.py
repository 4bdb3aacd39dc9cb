"""Paths, and the resources that are bound to them.

Rule: a name is bound exactly while its resource has something to remember (a holder, a waiter, data).  A resource binds its name
with its first use and drops it with its last, so names made from task arguments don't pile up.  A name that is bound again never
repeats a token, because tokens are log indexes.

Before a resource changes, the caller looks it up here with `find` or `get_for_update`.  So a running snapshot has written it first
(see `snapshot`).

The table is in shards, chosen by a checksum of the path.  A single dict of a million names would stop the node for 65 ms when it
grows, and take 25 ms to list.  The checksum is the same in every process, unlike Python's hash of a string.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar
from zlib import crc32

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NAMES_BYTES_MAX, NAMES_MAX
from coord_core.machine.base.capacity import Capacity
from coord_core.machine.base.sorted_list import SortedList
from coord_core.protocol.base import PATH_BYTES_MAX, Fence
from coord_core.protocol.locks import LISTED_KINDS
from coord_core.protocol.results import Failed
from coord_core.types import FencingToken

if TYPE_CHECKING:
    from coord_core.machine.base.sessions import Attachment
    from coord_core.machine.base.snapshot import Snapshot


#: When NEW_MAX names are unsorted, the oldest NEW_SORTED of them move to the sorted list, in less than a millisecond.  A listing
#: sorts all names.
NEW_MAX, NEW_SORTED = 1_000, 100


class NameIndex:
    """Names in order, for listings.

    A short-lived name, such as that of a briefly held lock, costs almost nothing.
    """

    __slots__ = ("_sorted", "_unsorted")

    def __init__(self) -> None:
        self._sorted: SortedList[str] = SortedList()
        #: Names that are not in `_sorted` yet, the oldest first.
        self._unsorted: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self._sorted) + len(self._unsorted)

    def add(self, name: str) -> None:
        self._unsorted[name] = None
        if len(self._unsorted) >= NEW_MAX:
            self._move_to_sorted(NEW_SORTED)

    def remove(self, name: str) -> None:
        """Remove a name.  It must be there."""
        if name in self._unsorted:
            del self._unsorted[name]
        else:
            self._sorted.remove(name)

    def since(self, start: str) -> Iterator[str]:
        """Yield the names from `start` on.  Nothing may be added or removed during the iteration."""
        self._move_to_sorted(len(self._unsorted))
        return self._sorted.since(start)

    def free_some(self, limit: int) -> int:
        """Remove some names, and return their number."""
        self._move_to_sorted(len(self._unsorted))
        return len(self._sorted.pop_some(limit)) if self._sorted else 0

    def _move_to_sorted(self, count: int) -> None:
        for name in list(islice(self._unsorted, count)):
            del self._unsorted[name]
            self._sorted.add(name)


class NameCount:
    """Takes the place of a `NameIndex` for names that are never listed: it only counts them."""

    __slots__ = ("_count",)

    def __init__(self) -> None:
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, name: str) -> None:
        self._count += 1

    def remove(self, name: str) -> None:
        self._count -= 1


type HeldTokens = tuple[FencingToken, ...] | dict[FencingToken, Any]


class Named:
    """Base of all resources that a path can be bound to, such as `locks.Lock` and `values.Value`."""

    __slots__ = ("written",)

    #: The number of the last snapshot that need not write this resource any more: that snapshot has written it, or started before
    #: the resource was created.
    written: int

    #: The name of the resource type in error messages, and in the detail `type` of WrongType.
    kind: ClassVar[str]

    @property
    def tokens(self) -> HeldTokens:
        """The tokens of the current holders, the newest last.  Includes ended sessions that are not freed yet."""
        return ()

    def holder_under(self, token: FencingToken) -> Attachment | None:
        """Return the attachment that holds it with this token.  It may have ended, and not be freed yet."""
        return None


#: The number of shards of the name table: a power of two.  At NAMES_MAX, a shard has 32,000 names.  Listing them or growing the
#: shard takes at most two milliseconds.
_SHARDS = 64
_SHARD_MASK = _SHARDS - 1


def _shard_and_size(name: str) -> tuple[int, int]:
    """Return the shard of a name, and its length in bytes."""
    encoded = name.encode()
    return crc32(encoded) & _SHARD_MASK, len(encoded)


#: A cached variant for paths that are about to change: an acquire and its release look up the same path four times.  The cache
#: keeps the paths in memory, so pass only paths of bounded length.
_cached_shard_and_size = lru_cache(maxsize=1_024)(_shard_and_size)


class Names:
    __slots__ = ("_bytes", "_count", "_shards", "by_kind", "contended", "snapshot")

    def __init__(self) -> None:
        self._shards: tuple[dict[str, Named], ...] = tuple({} for _ in range(_SHARDS))
        # The number of paths in use, and their total size in bytes.
        self._count = 0
        self._bytes = 0
        #: An index of names for each kind that can be listed, and a counter for each other kind that has been used.
        self.by_kind: dict[str, NameIndex | NameCount] = defaultdict(NameCount, {kind: NameIndex() for kind in LISTED_KINDS})
        #: The names of locks, semaphores and so on that have waiters.  `claims` adds and removes them.
        self.contended = NameIndex()
        #: The snapshot that is being written, if any.
        self.snapshot: Snapshot | None = None

    def __len__(self) -> int:
        return self._count

    def find[N: Named](self, path: str, kind: type[N]) -> N | Failed | None:
        """Return the resource.  None: the name is free.  `Failed`: the path is invalid, or bound to another type."""
        if len(path) > PATH_BYTES_MAX:
            return failures.check_path(path)
        try:
            shard, size = _cached_shard_and_size(path)
        except UnicodeEncodeError:
            return failures.check_path(path)
        resource = self._shards[shard].get(path)
        if resource is None:
            # Validate only unused paths: a path in use was validated when its resource was created.
            return None if size <= PATH_BYTES_MAX and path.startswith("/") else failures.check_path(path)
        if self.snapshot is not None:
            self.snapshot.before_change(path, resource)
        if type(resource) is not kind:
            return failures.wrong_type(path, resource.kind)
        return resource

    def get_for_update(self, path: str) -> Named:
        """Return the resource at a bound path.  Call this before each change, so that a running snapshot saves it first."""
        resource = self._shards[_cached_shard_and_size(path)[0]][path]
        if self.snapshot is not None:
            self.snapshot.before_change(path, resource)
        return resource

    def look_up(self, name: str) -> Named | None:
        """Return the resource at a name, without preparing a change.  Also works for internal names, which are no paths."""
        return self._shards[_shard_and_size(name)[0]].get(name)

    def check(self, fence: Fence) -> Failed | None:
        """Return the failure if the fence's path is not held with its token in this entry."""
        failure = failures.check_path(fence.path)
        if failure is not None:
            return failure
        resource = self.look_up(fence.path)
        tokens = () if resource is None else resource.tokens
        holder = None if resource is None else resource.holder_under(fence.token)
        if holder is not None and holder.alive:
            return None
        newest = next(reversed(tokens), 0)
        now = f"now under {newest}" if newest else "nobody holds it"
        if newest == fence.token:
            now = "the session that held it has ended"
        message = f"{fence.path} is not held under token {fence.token}: {now}"
        return failures.refuse(errors.StaleToken, message, name=fence.path, token=fence.token, newest=newest)

    def is_held(self, path: str) -> bool:
        """Whether the path is bound to a resource that is held."""
        resource = self.look_up(path)
        return resource is not None and bool(resource.tokens)

    def will_change(self, name: str, resource: Named) -> None:
        """Prepare a change of a resource that was not looked up with `find` or `get_for_update`."""
        if self.snapshot is not None:
            self.snapshot.before_change(name, resource)

    def bind(self, path: str, resource: Named) -> Failed | None:
        """Bind a path, which is free and valid.  Return the failure if a limit is reached."""
        shard, size = _cached_shard_and_size(path)
        if self._count >= NAMES_MAX or self._bytes + size > NAMES_BYTES_MAX:
            return self.check_capacity(1, size)
        resource.written = 0 if self.snapshot is None else self.snapshot.number
        self._shards[shard][path] = resource
        self.by_kind[resource.kind].add(path)
        self._count += 1
        self._bytes += size
        return None

    def check_capacity(self, count: int, size: int) -> Failed | None:
        """Return the failure if this many names with this many bytes cannot be bound."""
        if self._count + count > NAMES_MAX:
            return failures.over_limit("names in use", NAMES_MAX, self._count + count)
        if self._bytes + size > NAMES_BYTES_MAX:
            return failures.over_limit("bytes of all names in use", NAMES_BYTES_MAX, self._bytes + size)
        return None

    def capacities(self) -> dict[str, Capacity]:
        return {"paths": Capacity(self._count, NAMES_MAX), "path_bytes": Capacity(self._bytes, NAMES_BYTES_MAX)}

    def add(self, name: str, resource: Named) -> None:
        """Bind a name without checking limits."""
        self.restore(name, resource)
        resource.written = 0 if self.snapshot is None else self.snapshot.number

    def drop(self, path: str) -> None:
        """Free a path."""
        shard, size = _cached_shard_and_size(path)
        resource = self._shards[shard].pop(path)
        self.by_kind[resource.kind].remove(path)
        self._count -= 1
        self._bytes -= size

    def restore(self, path: str, resource: Named) -> None:
        """Bind a path from a snapshot, without checking limits."""
        shard, size = _shard_and_size(path)
        resource.written = 0
        self._shards[shard][path] = resource
        self.by_kind[resource.kind].add(path)
        self._count += 1
        self._bytes += size

    # --- all names ---------------------------------------------------------------------------------------------------------------

    def shards(self) -> tuple[dict[str, Named], ...]:
        """Return all tables of names.  Read-only."""
        return self._shards

    def in_order(self, kind: str, start: str) -> Iterator[str]:
        """Yield the names of a kind of LISTED_KINDS in order, from `start` on.  Nothing may change during the iteration."""
        names = self.by_kind.get(kind)
        return names.since(start) if isinstance(names, NameIndex) else iter(())

    def of_type[N: Named](self, kind: type[N]) -> list[tuple[str, N]]:
        """Return the resources of a type with their paths, in order of paths."""
        if not self.by_kind.get(kind.kind):
            return []
        shards = filter(None, self._shards)
        return sorted((path, resource) for shard in shards for path, resource in shard.items() if type(resource) is kind)
