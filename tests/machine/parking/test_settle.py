"""`ParkingSettle` commits single deliveries, and leaves others stalled."""

import pytest

from coord_core.protocol.jobs import LOCK, AcquireAll, Need, Wait
from coord_core.protocol.parking import (
    DELIVERIES_SETTLED_MAX,
    GRACE_MS_DEFAULT,
    CallNext,
    Park,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingInfo,
    ParkingSettle,
    PieceName,
    Purge,
)
from tests.machine.driver import OWNER, Log, code

LOT = "/lot"


class Scene:
    """The first pieces of the keys "a" and "b" are delivered, and another one waits behind each.  "a1" is stalled."""

    def __init__(self, *, has_jobs):
        self.log = Log()
        self.consumer, self.program = self.log.open(), self.log.open()
        self.consumer.call(ParkingClaim(LOT, OWNER))
        for key in "ab":
            token = self.program.hold(f"/{key}")
            for id in (f"{key}1", f"{key}2"):
                job = AcquireAll(LOT, key, id, OWNER, (Need(LOCK, f"/{key}"),), ordered=True, wait=Wait(b""))
                self.consumer.call(job if has_jobs else Park(LOT, key, id, b"", f"/{key}"))
            self.program.release(token, f"/{key}")
        self.consumer.call(ParkingSettle(LOT, done=(1,), stalled=(0,)))

    def deliveries(self, start=0):
        return [each.delivery for each in self.log.machine.parking.locate(ParkingFetch(LOT, start))[1]]

    def ids(self, start=0):
        return [delivery.id for delivery in self.deliveries(start)]

    def stalled(self):
        state = self.log.machine.query(ParkingInfo(LOT), self.log.machine.time_ms)
        assert state.stalled == sum(key.stalled for key in state.keys)
        return state.stalled


@pytest.fixture(params=["jobs", "pieces"])
def scene(request):
    return Scene(has_jobs=request.param == "jobs")


def test_stalled_delivery_keeps_its_turn_until_it_is_committed(scene):
    scene.program.call(CallNext(LOT, "a"))
    scene.log.wait(2 * GRACE_MS_DEFAULT)
    scene.log.wait(2 * GRACE_MS_DEFAULT)
    assert (scene.ids(), scene.stalled()) == (["a1", "b2"], 1)
    scene.consumer.call(ParkingSettle(LOT, (0,)))
    scene.program.call(CallNext(LOT, "a"))
    assert (scene.ids(), scene.stalled()) == (["b2", "a2"], 0)


def test_next_consumer_gets_a_stalled_delivery_and_may_commit_it_by_position(scene):
    claimed = scene.program.call(ParkingClaim(LOT, OWNER, takeover=True)).result
    assert scene.ids(claimed.committed or 0) == ["a1"]
    assert code(scene.consumer.call(ParkingSettle(LOT, (0,))).result) == "NotHolder"
    scene.program.call(ParkingCommit(LOT, 1))
    assert (scene.ids(), scene.stalled()) == ([], 0)


def test_stalled_delivery_can_be_purged_and_the_next_one_cannot(scene):
    def purge_first():
        first = scene.deliveries()[0]
        return scene.program.call(Purge(LOT, (PieceName(first.key, first.id, first.ticket),))).result.removed

    assert (purge_first(), scene.ids(), scene.stalled()) == ((True,), ["a2"], 0)
    assert purge_first() == (False,)


def test_repeated_and_unknown_offsets_are_ignored(scene):
    scene.consumer.call(ParkingSettle(LOT, done=(1, 1, 7, -1), stalled=(0, 0, 1, 9)))
    assert (scene.ids(), scene.stalled()) == (["a1"], 1)
    too_many = ParkingSettle(LOT, (0,) * DELIVERIES_SETTLED_MAX, (0,))
    assert code(scene.consumer.call(too_many).result) == "LimitExceeded"
