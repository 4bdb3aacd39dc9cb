"""`ParkedScan` lists the waiting pieces of a lot, and `Purge` removes those that no consumer can have."""

import pytest

from coord_core.protocol.jobs import LOCK, NEEDS_MAX, AcquireAll, Need, Wait
from coord_core.protocol.parking import (
    MESSAGE_BYTES_MAX,
    PIECES_PURGED_MAX,
    Park,
    ParkedScan,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingRelease,
    PieceName,
    Purge,
    ScanCursor,
)
from tests.machine.driver import OWNER, Log, code

LOT = "/lot"
A, B = Need(LOCK, "/a"), Need(LOCK, "/b")


class Scene:
    """The lot's consumer, and a program that holds both locks.  The first letter of a job's id is its key."""

    def __init__(self):
        self.log = Log()
        self.worker, self.program = self.log.open(), self.log.open()
        self.worker.call(ParkingClaim(LOT, OWNER))
        self._tokens = {need: self.program.hold(need.path) for need in (A, B)}

    def park(self, ids, *needs, **fields):
        for id in ids.split():
            assert self.worker.call(AcquireAll(LOT, id[0], id, OWNER, needs, wait=Wait(b"message"), **fields)).result.is_parked

    def release(self, *needs):
        for need in needs:
            self.program.release(self._tokens[need], need.path)

    def turns(self):
        """Commit the new deliveries, and return their ids."""
        fetched, stored = self.log.machine.parking.locate(ParkingFetch(LOT, 0))
        self.worker.call(ParkingCommit(LOT, fetched.end))
        return " ".join(each.delivery.id for each in stored)


@pytest.fixture
def scene():
    return Scene()


def scan(scene, after):
    page, stored = scene.log.machine.parking.locate(ParkedScan(LOT, after))
    return [PieceName(each.delivery.key, each.delivery.id, each.delivery.ticket) for each in stored], page.next


def pages(scene):
    found, after = [], ScanCursor()
    while after is not None:
        names, after = scan(scene, after)
        found.append(names)
    return found


def purge(scene, names):
    return scene.program.call(Purge(LOT, tuple(names))).result


def test_scan_lists_each_piece_once_even_if_their_tickets_are_equal(scene):
    ids = [f"a{number}" for number in range(150)]
    scene.park(" ".join(ids), A, turn="forgotten")
    scene.worker.call(Park(LOT, "old", "piece", b"", B.path))
    assert [[name.id for name in page] for page in pages(scene)] == [ids[:100], [*ids[100:], "piece"]]


def test_scan_continues_after_a_piece_that_is_gone(scene):
    scene.park(" ".join(f"a{number}" for number in range(101)), A)
    names, after = scan(scene, ScanCursor())
    purge(scene, names)
    assert [name.id for name in scan(scene, after)[0]] == ["a100"]


def test_page_has_a_bound_on_its_bytes(scene):
    for number in range(8):
        scene.worker.call(Park(LOT, "old", str(number), bytes(MESSAGE_BYTES_MAX), B.path))
    sizes = [len(page) for page in pages(scene)]
    assert sum(sizes) == 8
    assert max(sizes) <= 4


def test_page_has_a_bound_on_keys_without_waiting_pieces(scene, monkeypatch):
    monkeypatch.setattr("coord_core.machine.parking.parking_queries.PIECES_NAMED_MAX", 2)
    for key in "abc":
        scene.worker.call(Park(LOT, key, "called", b"", f"/free/{key}"))
    scene.park("d1", A)
    assert [[name.id for name in page] for page in pages(scene)] == [[], ["d1"]]


def test_jobs_that_are_not_named_go_on(scene):
    scene.park("a1 a2 a3", A, ordered=True)
    ((first, second, _),) = pages(scene)
    assert purge(scene, [first, second, first]).removed == (True, True, False)
    scene.release(A)
    assert scene.turns() == "a3"


@pytest.mark.parametrize(
    ("has_consumer", "is_sent", "is_removed"), [(True, False, False), (False, True, False), (False, False, True)]
)
def test_turn_is_removed_only_if_no_consumer_can_have_it(scene, has_consumer, is_sent, is_removed):
    scene.park("a1", A)
    scene.worker.call(Park(LOT, "old", "piece", b"", B.path))
    (names,) = pages(scene)
    scene.release(A, B)
    if is_sent:
        scene.turns()
    if not has_consumer:
        scene.worker.call(ParkingRelease(LOT))
    assert purge(scene, names).removed == (is_removed, is_removed)
    assert (LOT in scene.log.machine.parking.lots) != is_removed


def test_later_job_with_the_same_id_stays(scene):
    scene.park("a1", A)
    (names,) = pages(scene)
    purge(scene, names)
    scene.park("a1", A)
    assert purge(scene, names).removed == (False,)


def test_one_entry_does_a_bounded_amount_of_work(scene):
    needs = [Need(LOCK, f"/more/{number}") for number in range(NEEDS_MAX - 1)]
    scene.park(" ".join(f"a{number}" for number in range(20)), A, *needs)
    (names,) = pages(scene)
    assert code(purge(scene, names[:1] * (PIECES_PURGED_MAX + 1))) == "LimitExceeded"
    assert 0 < len(purge(scene, names).removed) < 20
