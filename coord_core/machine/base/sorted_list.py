"""A sorted list that never stops the node: adding or removing an item takes microseconds, whatever the length.

The items are in blocks.  In a plain list of 200,000 items, an insertion in the middle moves half of them.  A heap cannot remove
items from its middle.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Any

#: A larger block is split in two, so that shifting a block's items takes far less time than applying an entry.
_BLOCK_MAX = 1_024

#: An item is a name, or a tuple of a key and one object.  Keys are unique, so these objects are never compared.
Key = tuple[Any, ...] | str


_last_item = itemgetter(-1)


class SortedList[T: Key]:
    __slots__ = ("_count", "blocks")

    def __init__(self) -> None:
        #: All items in order.  No block is empty.
        self.blocks: list[list[T]] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, item: T) -> None:
        at = bisect_left(self.blocks, item, key=_last_item)
        if at == len(self.blocks):
            if at:
                at -= 1
            else:
                self.blocks.append([])
        block = self.blocks[at]
        insort(block, item)
        self._count += 1
        if len(block) > _BLOCK_MAX:
            self.blocks.insert(at + 1, block[_BLOCK_MAX // 2 :])
            del block[_BLOCK_MAX // 2 :]

    def remove(self, key: Key) -> None:
        """Remove the item with this key.  It must exist."""
        at = bisect_left(self.blocks, key, key=_last_item)
        block = self.blocks[at]
        del block[bisect_left(block, key)]
        self._count -= 1
        if not block:
            del self.blocks[at]

    def pop_some(self, limit: int) -> list[T]:
        """Remove and return up to `limit` of the last items."""
        block = self.blocks[-1]
        items = block[-limit:]
        del block[-limit:]
        self._count -= len(items)
        if not block:
            del self.blocks[-1]
        return items

    def count(self, start: Key, end: Key) -> int:
        """Return the number of items from one key to before another one.  The keys may be prefixes."""
        return self._count_before(end) - self._count_before(start)

    def _count_before(self, key: Key) -> int:
        at = bisect_left(self.blocks, key, key=_last_item)
        in_block = bisect_left(self.blocks[at], key) if at < len(self.blocks) else 0
        return sum(map(len, islice(self.blocks, at))) + in_block

    def since(self, key: Key = ()) -> Iterator[T]:
        """Yield the items from a key on.  The key may be a prefix.  The list must not change during the iteration."""
        at = bisect_left(self.blocks, key, key=_last_item)
        begin = bisect_left(self.blocks[at], key) if at < len(self.blocks) else 0
        for block in islice(self.blocks, at, None):
            yield from islice(block, begin, None)
            begin = 0
