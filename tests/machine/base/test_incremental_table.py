"""`IncrementalTable` behaves like a dict."""

from random import Random

import pytest

from coord_core.machine import Machine
from coord_core.machine.base import incremental_table
from coord_core.machine.base.incremental_table import IncrementalTable, incremental
from coord_core.types import LogIndex
from tests.machine.snapshotting import restored, written
from tests.machine.traffic import Traffic
from tests.simulator.invariants import check


@pytest.mark.parametrize("seed", range(5))
def test_incremental_table_behaves_like_a_dict(seed: int) -> None:
    """Except for the order."""
    draw = Random(seed)
    plain = {draw.randrange(2_000): draw.random() for _ in range(500)}
    table = IncrementalTable(plain)
    for _ in range(2_000):
        key = draw.randrange(2_000)
        if draw.random() < 0.5:
            plain[key] = table[key] = draw.random()
        elif key in plain:
            del plain[key], table[key]
        assert (key in table) == (key in plain)
        assert table.get(key) == plain.get(key)
        assert len(table) == len(plain)
    assert dict(table) == plain
    while table:
        key, value = table.popitem()
        assert plain.pop(key) == value
    assert not plain
    for gone in (lambda: table.popitem(), lambda: table[1]):
        with pytest.raises(KeyError):
            gone()


def test_dict_is_converted_to_an_incremental_table_only_once() -> None:
    """A table may reach the threshold again and again."""
    table = incremental({1: 2})
    assert isinstance(table, IncrementalTable)
    assert incremental(table) is table


@pytest.mark.quick(1, more=3)
@pytest.mark.parametrize("seed", range(10))
def test_machine_behaves_the_same_with_incremental_tables(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One of two machines uses incremental tables from two claims on.  Responses, states and snapshots must be equal."""
    traffic, machine, other = Traffic(seed), Machine(), Machine()
    for index in range(1, 500):
        time_ms, command = traffic.next()
        applied = machine.apply(LogIndex(index), time_ms, command)
        with monkeypatch.context() as patched:
            patched.setattr(incremental_table, "INCREMENTAL_AT", 2)
            assert other.apply(LogIndex(index), time_ms, command) == applied
        traffic.deliver_responses(command, applied)
        if index % 5 == 0:
            check(other)
    assert machine.digest() == other.digest() == restored(written(other)).digest()
