"""The contract of `coord_core.storage.api`, checked for every implementation."""

from collections.abc import Callable
from itertools import islice
from threading import Thread

import pytest

from coord_core.errors import StorageFailed
from coord_core.raft.messages import Entry, EntryKind, HardState
from coord_core.storage.api import Batch
from coord_core.types import LogIndex, NodeId, Term
from tests.simulator.disks.memory_storage import MemoryStorage
from tests.storage.backends import Place
from tests.storage.sample_data import BOOTSTRAP, INITIAL_HARD_STATE, content, entries, random_batches, state
from tests.support.tiers import slow


def test_loading_an_empty_storage_returns_none(place: Place) -> None:
    """On None, the server forms or joins a cluster; any other result would invent a node."""
    assert place.storage.load() is None
    assert place.restart().load() is None


def test_formed_storage_loads_the_bootstrap_term_and_commit_index(formed_place: Place) -> None:
    """A founder starts from the bootstrap snapshot: its hard state cannot be behind that snapshot's term and index."""
    for _ in range(2):
        restored = formed_place.storage.load()
        assert restored is not None
        assert restored.bootstrap == BOOTSTRAP
        assert restored.hard_state == INITIAL_HARD_STATE
        assert list(restored.entries) == []
        assert formed_place.storage.last_index() == 1
        formed_place.restart()


def test_storage_cannot_be_bootstrapped_twice(formed_place: Place) -> None:
    """Forming it twice would give one directory two identities.  The refusal leaves the existing node unchanged."""
    with pytest.raises(StorageFailed, match=r"(cluster|formed) already"):
        formed_place.storage.form(BOOTSTRAP)
    formed_place.storage.write(Batch(entries(2, 1)))
    with pytest.raises(StorageFailed, match=r"(cluster|formed) already"):
        formed_place.restart().form(BOOTSTRAP)
    assert content(formed_place.storage) == (INITIAL_HARD_STATE, entries(2, 1))


def test_writes_survive_a_restart(formed_place: Place) -> None:
    """Rule 2: every write that returned is in what `load` finds."""
    storage = formed_place.storage
    storage.write(Batch(entries(2, 3), state(2, voted_for=3, commit=1)))
    storage.write(Batch(entries(5, 1)))
    storage.write(Batch((), state(2, voted_for=3, commit=4)))
    assert storage.last_index() == 5
    reopened = formed_place.restart()
    assert content(reopened) == (state(2, voted_for=3, commit=4), entries(2, 4))
    assert reopened.last_index() == 5


def test_an_entry_keeps_every_field(formed_place: Place) -> None:
    """Kind and bytes are opaque here and must come back as they went in, empty bytes and large numbers too."""
    large = 2**53 - 1
    written = [
        Entry(LogIndex(2), Term(1), int(EntryKind.COMMAND), b""),
        Entry(LogIndex(3), Term(large), int(EntryKind.CONFIGURATION), bytes(range(256))),
    ]
    hard_state = HardState(Term(large), NodeId(large), LogIndex(large))
    formed_place.storage.write(Batch(written, hard_state))
    assert content(formed_place.restart()) == (hard_state, written)


@pytest.mark.parametrize("first", range(2, 15), ids=lambda first: f"from {first}")
def test_entries_at_or_below_the_last_index_replace_the_rest_of_the_log(formed_place: Place, first: int) -> None:
    """Raft 5.3: a follower's conflicting entries are removed, whether the cut is inside a batch, between two, or before all."""
    for start, count in ((2, 4), (6, 1), (7, 5), (12, 2)):
        formed_place.storage.write(Batch(entries(start, count)))
    formed_place.storage.write(Batch(entries(first, 2, term=2)))
    expected = entries(2, first - 2) + entries(first, 2, term=2)
    assert content(formed_place.storage) == (INITIAL_HARD_STATE, expected)
    formed_place.storage.write(Batch(entries(first + 2, 1, term=2)))
    assert content(formed_place.restart()) == (INITIAL_HARD_STATE, expected + entries(first + 2, 1, term=2))


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 8))])
def test_random_writes_leave_the_expected_content(formed_place: Place, seed: int) -> None:
    """Appends, replacements and hard states in any order, with restarts between them."""
    for step, (batch, expected) in enumerate(islice(random_batches(seed), 60)):
        formed_place.storage.write(batch)
        if step % 15 == 14:
            assert content(formed_place.restart()) == expected, f"seed {seed}, step {step}"
    assert content(formed_place.storage) == expected, f"seed {seed}"
    assert formed_place.storage.last_index() == 1 + len(expected[1])


def test_an_empty_batch_changes_nothing(formed_place: Place) -> None:
    """The node may have nothing to persist; that is not a transaction."""
    formed_place.storage.write(Batch())
    assert content(formed_place.restart()) == (INITIAL_HARD_STATE, [])


def test_batch_larger_than_a_log_row_is_stored_whole(formed_place: Place) -> None:
    """The batch has more entries and bytes than a log row may have, and is truncated afterwards."""
    many = entries(2, 9000) + entries(9002, 5, size=700_000) + entries(9007, 1, size=3_000_000)
    formed_place.storage.write(Batch(many))
    assert content(formed_place.restart()) == (INITIAL_HARD_STATE, many)
    formed_place.storage.write(Batch(entries(5000, 1, term=2)))
    assert content(formed_place.restart()) == (INITIAL_HARD_STATE, many[:4998] + entries(5000, 1, term=2))


INVALID_BATCHES = {
    "gap": entries(5, 1),
    "below the snapshot": entries(1, 3),
    "not contiguous": [*entries(4, 1), *entries(6, 1)],
}


@pytest.mark.parametrize("name", INVALID_BATCHES)
def test_entries_with_invalid_indexes_make_all_later_storage_calls_fail(formed_place: Place, name: str) -> None:
    """Rule 4: consensus never writes such entries, so its state cannot be trusted any more; nothing of the batch is stored."""
    formed_place.storage.write(Batch(entries(2, 2)))
    with pytest.raises(StorageFailed) as first:
        formed_place.storage.write(Batch(INVALID_BATCHES[name], state(9)))
    for call in (formed_place.storage.load, formed_place.storage.last_index, lambda: formed_place.storage.write(Batch())):
        with pytest.raises(StorageFailed) as again:
            call()
        assert again.value is first.value
    assert content(formed_place.restart()) == (INITIAL_HARD_STATE, entries(2, 2))


def test_writing_before_the_node_is_formed_is_refused(place: Place) -> None:
    """There is no log yet that entries could follow."""
    with pytest.raises(StorageFailed):
        place.storage.last_index()
    with pytest.raises(StorageFailed):
        place.storage.write(Batch(entries(2, 1)))


def test_a_closed_storage_refuses_everything(formed_place: Place) -> None:
    """A late call of a stopped node must not write; closing twice is harmless."""
    formed_place.storage.close()
    formed_place.storage.close()
    calls: tuple[Callable[[], object], ...] = (
        formed_place.storage.load,
        formed_place.storage.last_index,
        lambda: formed_place.storage.form(BOOTSTRAP),
        lambda: formed_place.storage.write(Batch(entries(2, 1))),
    )
    for call in calls:
        with pytest.raises(StorageFailed, match="closed"):
            call()


def test_another_thread_than_the_one_that_opened_it_may_write(formed_place: Place) -> None:
    """Rule 3: the node opens its storage, the writer thread uses it."""
    writer = Thread(target=formed_place.storage.write, args=(Batch(entries(2, 1)),))
    writer.start()
    writer.join()
    assert content(formed_place.storage) == (INITIAL_HARD_STATE, entries(2, 1))


def test_what_was_loaded_does_not_change_with_later_writes(formed_place: Place) -> None:
    """The node keeps working on the list it was given."""
    formed_place.storage.write(Batch(entries(2, 2)))
    restored = formed_place.storage.load()
    formed_place.storage.write(Batch(entries(2, 1, term=2)))
    assert restored is not None
    assert list(restored.entries) == entries(2, 2)


def test_clone_of_a_memory_storage_is_independent() -> None:
    """The simulator keeps clones as the disks of crashed nodes."""
    storage = MemoryStorage()
    storage.form(BOOTSTRAP)
    storage.write(Batch(entries(2, 3)))
    clone = storage.clone()
    storage.write(Batch(entries(3, 1, term=2), state(2)))
    clone.write(Batch(entries(5, 1)))
    assert content(storage) == (state(2), entries(2, 1) + entries(3, 1, term=2))
    assert content(clone) == (INITIAL_HARD_STATE, entries(2, 4))
