"""`SortedList` behaves like a plain sorted list, and its blocks stay short."""

from random import Random

import pytest

from coord_core.machine.base import sorted_list
from coord_core.machine.base.sorted_list import SortedList


@pytest.mark.quick(1, more=1)
@pytest.mark.parametrize("seed", range(5))
def test_sorted_list_behaves_like_a_plain_sorted_list(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_list, "_BLOCK_MAX", 4)
    draw = Random(seed)
    items, plain = SortedList[tuple[int, int, object]](), dict[tuple[int, int], object]()
    for _ in range(2_000):
        key = draw.randrange(9), draw.randrange(30)
        if key in plain:
            del plain[key]
            items.remove(key)
        else:
            plain[key] = object()
            items.add((*key, plain[key]))
        since = (draw.randrange(9),) if draw.random() < 0.5 else (draw.randrange(9), draw.randrange(30))
        assert list(items.since(since)) == [(*key, plain[key]) for key in sorted(plain) if key >= since]
        assert len(items) == len(plain) == len(list(items.since()))
        assert all(0 < len(block) <= 4 for block in items.blocks)
    while items:
        for *key, thing in items.pop_some(3):
            assert plain.pop((key[0], key[1])) is thing
    assert not plain
    assert list(items.since()) == []
