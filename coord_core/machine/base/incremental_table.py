"""A hash table that grows in small steps, so that it never stops the node.

A plain dict of a million items takes 65 ms to grow.  If one owner can have that many items, its dict becomes an
`IncrementalTable` at INCREMENTAL_AT items.  Below, a plain dict is faster and smaller.  The table never becomes a dict again.
"""

from collections.abc import Iterator, MutableMapping

#: A dict of this size grows in well under a millisecond.
INCREMENTAL_AT = 8_192

_SHARDS = 256
_SHARD_MASK = _SHARDS - 1
#: 2**_RUN_BITS consecutive keys share a shard, because items that were created together are used together.
_RUN_BITS = 11


class IncrementalTable[K: int, V](MutableMapping[K, V]):
    """Works like a dict, but has no particular order."""

    __slots__ = ("_count", "_shards")

    def __init__(self, items: dict[K, V]) -> None:
        self._shards: tuple[dict[K, V], ...] = tuple({} for _ in range(_SHARDS))
        self._count = 0
        self.update(items)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        for part in self._shards:
            yield from part

    def __contains__(self, key: object) -> bool:
        return isinstance(key, int) and key in self._shards[key >> _RUN_BITS & _SHARD_MASK]

    def __getitem__(self, key: K) -> V:
        return self._shards[key >> _RUN_BITS & _SHARD_MASK][key]

    def __setitem__(self, key: K, value: V) -> None:
        part = self._shards[key >> _RUN_BITS & _SHARD_MASK]
        self._count -= len(part)
        part[key] = value
        self._count += len(part)

    def __delitem__(self, key: K) -> None:
        del self._shards[key >> _RUN_BITS & _SHARD_MASK][key]
        self._count -= 1

    def first(self, limit: int) -> list[V]:
        """Return up to `limit` items, in the order of `some`."""
        found: list[V] = []
        for part in self._shards:
            if part:
                found += [part[key] for key in sorted(part)[: limit - len(found)]]
                if len(found) >= limit:
                    break
        return found

    def popitem(self) -> tuple[K, V]:
        """Remove and return any item.  Raises KeyError if the table is empty."""
        for part in self._shards:
            if part:
                self._count -= 1
                return part.popitem()
        raise KeyError("the table is empty")


def put[OwnerKey, K: int, V](tables: dict[OwnerKey, MutableMapping[K, V]], owner: OwnerKey, key: K, item: V) -> None:
    """Add an item to its owner's table, and create the table if necessary."""
    items = tables.get(owner)
    if items is None:
        tables[owner] = {key: item}
        return
    items[key] = item
    if len(items) == INCREMENTAL_AT:
        tables[owner] = incremental(items)


def take[OwnerKey, K: int, V](tables: dict[OwnerKey, MutableMapping[K, V]], owner: OwnerKey, key: K) -> None:
    """Remove an item from its owner's table, and the table if it is empty."""
    items = tables[owner]
    del items[key]
    if not items:
        del tables[owner]


def some[K: int, V](items: MutableMapping[K, V], limit: int) -> list[V]:
    """Return up to `limit` items, in an order that depends only on their keys.

    The type of the table must not change the order: it depends on earlier sizes, which a restored machine does not know.
    """
    if limit <= 0:
        return []
    if isinstance(items, IncrementalTable):
        return items.first(limit)
    return [items[key] for key in sorted(items, key=_shard_order)[:limit]]


def _shard_order(key: int) -> tuple[int, int]:
    return key >> _RUN_BITS & _SHARD_MASK, key


def incremental[K: int, V](items: MutableMapping[K, V]) -> MutableMapping[K, V]:
    """Return an `IncrementalTable` with the same items."""
    return IncrementalTable(items) if isinstance(items, dict) else items
