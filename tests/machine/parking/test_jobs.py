"""The rules of `admission` and `scheduler`, one example each.  `test_job_promises` tests what they achieve together."""

import gc
from typing import Any

import pytest
from msgspec.structs import replace

from coord_core.machine import tear_down
from coord_core.machine.base.bounds import COLLECT_MS_MIN, DELAYED_MS_MAX, DURATION_MS_MAX, KEYS_RECHECKED_MAX, TURNS_ENDED_MAX
from coord_core.protocol.base import Owner
from coord_core.protocol.jobs import (
    LABELS_MAX,
    LOCK,
    NEEDS_MAX,
    PERMITS,
    RATE,
    AcquireAll,
    AllGranted,
    Blocked,
    Expire,
    Expired,
    Need,
    Pause,
    Paused,
    PauseInfo,
    PauseState,
    Recheck,
    Rechecked,
    Wait,
)
from coord_core.protocol.limiters import RATE_PER_MS_MAX, RATE_PERMITS_MAX
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.operations import AcquireFor, Cancel
from coord_core.protocol.parking import CalledNext, CallNext, Park, ParkingClaim, ParkingCommit, ParkingFetch, ParkingInfo, Unpark
from coord_core.protocol.results import NotGranted
from coord_core.protocol.semaphores import SemaphoreSetLimit
from tests.machine.driver import OWNER, Log, code

LOT = "/lot"
A, B, C = (Need(LOCK, path) for path in ("/a", "/b", "/c"))
#: One permit, and two permits, of a semaphore with two.
ONE, TWO = (Need(PERMITS, "/s", amount, 2, pauses=("/pause",)) for amount in (1, 2))
#: One start a second.
SECOND = Need(RATE, "/r", 1, 1, 1, 1_000, ("/pause",))
WAIT = Wait(b"message", grace_ms=60_000)


class Scene:
    """A worker, which is also the lot's consumer, and a program that holds locks.  The first letter of a job's id is its key."""

    def __init__(self) -> None:
        self.log = Log()
        self.worker, self.program = self.log.open(), self.log.open()
        self.worker.call(ParkingClaim(LOT, OWNER))
        self.jobs: dict[str, AcquireAll] = {}
        self._tokens: dict[str, int] = {}

    def ask(self, name: str, *needs: Need, **fields: Any) -> Any:
        self.jobs[name] = replace(AcquireAll(LOT, name[0], name, OWNER, needs, wait=WAIT), **fields)
        return self.worker.call(self.jobs[name]).result

    def park(self, names: str, *needs: Need, **fields: Any) -> None:
        for name in names.split():
            assert self.ask(name, *needs, **fields).is_parked

    def come_back(self, name: str, **fields: Any) -> Any:
        return self.worker.call(replace(self.jobs[name], turn=name[0], **fields)).result

    def run(self, name: str) -> None:
        """Start a job that has a turn, and end it."""
        assert isinstance(self.come_back(name), AllGranted)
        self.worker.cancel(self.worker.last_request)

    def turns(self) -> str:
        """Commit the new deliveries, and return their ids."""
        fetched, stored = self.log.machine.parking.locate(ParkingFetch(LOT, 0))
        self.worker.call(ParkingCommit(LOT, fetched.end))
        return " ".join(each.delivery.id + "!" * each.delivery.expired for each in stored)

    def turns_after(self, duration_ms: int) -> str:
        self.log.wait(duration_ms)
        return self.turns()

    def hold(self, *needs: Need) -> None:
        for need in needs:
            self._tokens[need.path] = self.program.hold(need.path) if need.kind == LOCK else self.program.taken(need.amount)

    def release(self, *needs: Need) -> None:
        for need in needs:
            (self.program.release if need.kind == LOCK else self.program.give)(self._tokens.pop(need.path), need.path)

    def keys(self) -> dict[str, Any]:
        return {key.key: key for key in self.log.machine.query(ParkingInfo(LOT)).keys}


@pytest.fixture
def scene() -> Scene:
    return Scene()


# --- one command -----------------------------------------------------------------------------------------------------------------


def test_grant_takes_all_needs_and_deletes_the_reservation(scene: Scene) -> None:
    version = scene.program.set("/queued", b"").version
    granted = scene.ask("a1", A, ONE, SECOND, own_lock="/own", queued=("/queued", version))
    log = scene.log
    assert granted == AllGranted(log.index, 0)
    assert log.lock("/a").holder.token == log.lock("/own").holder.token == log.semaphore().holders[0].token == granted.token
    assert (log.limiter().level, log.value("/queued").version) == (0, 0)


OBSTACLES = {
    "held lock": (lambda scene: scene.hold(A), "full", "/a"),
    "closed lock": (lambda scene: (scene.program.hold("/a", delay_ms=9_000), scene.program.expire()), "full", "/a"),
    "too few permits": (lambda scene: scene.hold(ONE), "full", "/s"),
    "limit of an operator": (lambda scene: scene.program.call(SemaphoreSetLimit("/s", 1)), "full", "/s"),
    "lock at the path of the limit": (lambda scene: scene.program.hold("/s"), "full", "/s"),
    "empty bucket": (lambda scene: scene.program.spend(1, (1, 1_000, 1)), "rate", "/r"),
    "pause": (lambda scene: scene.program.call(Pause("/pause", 9_000)), "paused", "/pause"),
    "claim": (lambda scene: scene.ask("b1", A, wait=replace(WAIT, replace=True)), "parked", "/a"),
    "mark": (lambda scene: scene.program.set("/done", b""), "done", ""),
    "copy": (lambda scene: scene.program.hold("/own"), "copy", "/own"),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_blocked_job_takes_nothing_and_learns_what_is_in_the_way(scene: Scene, obstacle: str) -> None:
    make, reason, path = OBSTACLES[obstacle]
    make(scene)
    version, level = scene.worker.set("/queued", b"").version, scene.log.limiter()
    holdings = scene.log.session(scene.worker.session).holdings
    blocked = scene.ask("a1", A, TWO, SECOND, done="/done", own_lock="/own", queued=("/queued", version))
    assert isinstance(blocked, Blocked)
    assert (blocked.reason, blocked.path, blocked.is_parked) == (reason, path, reason not in ("done", "copy"))
    assert scene.log.session(scene.worker.session).holdings == holdings
    assert (scene.log.limiter(), scene.log.value("/queued").version) == (level, version)
    if reason in ("full", "rate", "paused"):
        assert (scene.keys()["a"].reason, scene.keys()["a"].gate) == (reason, path)


def test_holder_with_the_same_label_is_a_copy(scene: Scene) -> None:
    owner = Owner("host", 1, "task 1")
    scene.ask("a1", ONE, owner=owner)
    assert scene.ask("a1", ONE, owner=owner, checks_label=True) == Blocked("copy", "/s", owner)
    assert isinstance(scene.ask("a2", ONE, checks_label=True), AllGranted)


@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_cancel_releases_all_needs_but_no_rate(scene: Scene, is_acknowledged: bool) -> None:
    scene.ask("a1", SECOND, A, ONE, B, own_lock="/own")
    request = scene.worker.last_request
    scene.worker.call(Cancel(request), low_water=request * is_acknowledged)
    assert not scene.log.listed()
    assert scene.log.limiter().burst == 1
    assert is_acknowledged or scene.worker.send(request, scene.jobs["a1"]).result == NotGranted("cancelled")


def test_full_queue_refuses_a_new_job_unless_it_waits_for_a_time(scene: Scene) -> None:
    wait = replace(WAIT, waiting_max=1)
    scene.hold(A)
    scene.ask("x1", SECOND)
    scene.park("a1", A, wait=wait)
    scene.park("b1 b2", SECOND, wait=wait)
    assert scene.ask("a2", A, wait=wait) == Blocked("full", "/a", OWNER, waiting=1)


INVALID = {
    "a path twice": {"needs": (A, A)},
    "the path of the lot": {"needs": (Need(LOCK, LOT),)},
    "no path": {"needs": (Need(LOCK, "a"),)},
    "no path of a pause": {"needs": (Need(LOCK, "/a", pauses=("route:a",)),)},
    "no path of the own lock": {"own_lock": "\ud800"},
    "no path of the mark": {"done": "done"},
    "another kind": {"needs": (Need("barrier", "/a"),)},
    "two of a lock": {"needs": (replace(A, amount=2),)},
    "more than the limit": {"needs": (replace(ONE, amount=3),)},
    "more than the burst": {"needs": (replace(SECOND, amount=2),)},
    "no rate": {"needs": (replace(SECOND, permits=0),)},
    "nothing to wait for": {"needs": ()},
    "no key": {"key": ""},
    "long route": {"route": "x" * 513},
    "long group": {"wait": replace(WAIT, group="x" * 513)},
    "long label": {"wait": replace(WAIT, label="x" * 513)},
    "no claim": {"wait": replace(WAIT, claim_ms=0)},
    "long wait": {"wait": replace(WAIT, wait_ms=DURATION_MS_MAX + 1)},
}
REFUSED = {
    **{name: (fields, "InvalidRequest") for name, fields in INVALID.items()},
    "many needs": ({"needs": tuple(Need(LOCK, f"/{number}") for number in range(NEEDS_MAX + 1))}, "LimitExceeded"),
    "many pauses": ({"needs": (replace(A, pauses=("/1", "/2", "/3")),)}, "LimitExceeded"),
    "a value as a lock": ({"needs": (A, Need(LOCK, "/value"))}, "WrongType"),
    "a value as the lot": ({"path": "/value"}, "WrongType"),
    "a key of pieces": ({"key": "pieces"}, "InvalidRequest"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_malformed_job_is_refused_and_changes_nothing(scene: Scene, name: str) -> None:
    fields, expected = REFUSED[name]
    scene.program.set("/value", b"")
    scene.program.call(Park(LOT, "pieces", "id", b"", "/gate"))
    before = scene.log.machine.names_by_kind()
    assert code(scene.ask("a1", A, **fields)) == expected
    assert scene.log.machine.names_by_kind() == before


@pytest.mark.parametrize(
    "bound", ["parking.admission.NEEDS_BYTES_MAX", "parking.parking_tables.PIECES_MAX", "base.names.NAMES_MAX"]
)
def test_job_that_exceeds_a_bound_is_not_parked(scene: Scene, bound: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scene.hold(A)
    monkeypatch.setattr(f"coord_core.machine.{bound}", 0)
    assert code(scene.ask("a1", A)) == "LimitExceeded"
    assert not scene.keys()


def test_detached_session_is_refused(scene: Scene) -> None:
    assert code(scene.log.take_up(b"actor").call(AcquireAll(LOT, "a", "a1", OWNER, (A,))).result) == "InvalidRequest"


# --- who is next -----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("group", "expected"), [("", "a1 b1 c1 d1 a2 a3"), ("tenant", "a1 d1 b1 c1 a2 a3")])
def test_keys_take_turns_and_a_group_has_one_place(scene: Scene, group: str, expected: str) -> None:
    scene.hold(TWO)
    scene.park("a1 a2 a3 b1 c1", TWO, wait=replace(WAIT, group=group))
    scene.park("d1", TWO)
    scene.release(TWO)
    for name in expected.split():
        assert scene.turns() == name
        scene.run(name)


def test_heavy_job_is_overtaken_neither_in_its_line_nor_by_new_jobs(scene: Scene) -> None:
    scene.hold(ONE)
    scene.park("a1", TWO)
    scene.park("b1", ONE)
    assert scene.turns() == ""
    scene.release(ONE)
    assert scene.turns() == "a1"


def test_job_that_waits_for_one_need_holds_up_nobody_at_its_others(scene: Scene) -> None:
    scene.hold(B)
    scene.park("a1", A, B)
    assert isinstance(scene.ask("b1", A), AllGranted)


def alternate(scene: Scene) -> None:
    """Let a job that waits for B move to the line of A and back, so that it collects."""
    scene.hold(A)
    scene.release(B)
    scene.hold(B)
    scene.release(A)


def test_job_that_has_moved_twice_claims_its_earlier_needs_for_a_limited_time(scene: Scene) -> None:
    scene.hold(B)
    scene.park("a1", A, B)
    alternate(scene)
    assert scene.ask("b1", A, overtakes=True).reason == "parked"
    assert scene.turns_after(COLLECT_MS_MIN - 1) == ""
    assert scene.turns_after(1) == "b1"


def test_only_one_job_moves_between_the_lines_of_the_same_needs(scene: Scene) -> None:
    scene.hold(B)
    scene.park("a1 b1 c1", ONE, B)
    scene.hold(TWO)
    scene.release(B)
    scene.hold(B)
    scene.release(TWO)
    assert {(key.reason, key.gate) for key in scene.keys().values()} == {("full", "/b")}
    assert isinstance(scene.ask("d1", ONE), AllGranted), "one of the two permits is claimed"
    scene.release(B)
    for name in ("a1", "b1", "c1"):
        assert scene.turns() == name
        scene.run(name)


def test_waiting_job_expires_and_the_next_one_follows(scene: Scene) -> None:
    scene.hold(ONE)
    scene.park("a1", TWO, wait=replace(WAIT, wait_ms=100))
    scene.park("b1", ONE)
    assert scene.turns_after(100) == "a1! b1"
    assert list(scene.keys()) == ["b"]


def test_expire_ends_the_wait_of_the_jobs_with_a_label_under_any_key(scene: Scene) -> None:
    scene.hold(ONE, A)
    scene.park("a1", TWO, wait=replace(WAIT, label="x", wait_ms=100))
    scene.park("b1", ONE, wait=replace(WAIT, label="xx"))
    scene.park("c1", A)
    scene.park("c2", A, wait=replace(WAIT, label="x"))
    assert scene.worker.call(Expire("/another", ("x",))).result == Expired(0)
    assert scene.worker.call(Expire(LOT, ("", "x", "y"))).result == Expired(2)
    assert scene.turns_after(100) == "a1! c2! b1"
    assert scene.worker.call(Expire(LOT, ("x", "xx"))).result == Expired(0), "b1 is on its way to a worker"


def test_expire_is_bounded(scene: Scene) -> None:
    scene.hold(A)
    scene.park(" ".join(f"a{number}" for number in range(TURNS_ENDED_MAX + 1)), A, wait=replace(WAIT, label="x"))
    assert code(scene.worker.call(Expire(LOT, ("x",) * (LABELS_MAX + 1))).result) == "LimitExceeded"
    assert [scene.worker.call(Expire(LOT, ("x",))).result.count for _ in range(3)] == [TURNS_ENDED_MAX, 1, 0]


def test_job_that_is_parked_twice_waits_once(scene: Scene) -> None:
    scene.hold(A)
    scene.park("a1 a2 a1", A)
    scene.park("a1", A, wait=replace(WAIT, replace=True))
    assert scene.keys()["a"].waiting == 2
    scene.release(A)
    assert scene.turns() == "a1"


# --- turns -----------------------------------------------------------------------------------------------------------------------


def give_turns(scene: Scene, names: str, **fields: Any) -> str:
    """Park jobs that need one of two permits, and free both.  Return the turns."""
    scene.hold(TWO)
    scene.park(names, ONE, **fields)
    scene.release(TWO)
    return scene.turns()


def test_turn_claims_its_room_for_two_seconds(scene: Scene) -> None:
    assert give_turns(scene, "a1 a2 a3") == "a1 a2"
    assert scene.turns_after(1_999) == ""
    assert scene.turns_after(1) == "a3"
    assert isinstance(scene.come_back("a1"), AllGranted), "a late job takes the room that is really free"


ENDS_OF_A_TURN = {
    "start": lambda scene: scene.run("a1"),
    "unpark": lambda scene: scene.worker.call(Unpark(LOT, "a", "a1")),
    "done": lambda scene: (scene.program.set("/done", b""), scene.come_back("a1", done="/done")),
    "another key": lambda scene: (scene.hold(B), scene.come_back("a1", key="b", needs=(B,))),
    "another key, where it waits": lambda scene: (scene.hold(B), [scene.ask("a1", B, key="b", turn=turn) for turn in ("", "a")]),
    "release 0.4": lambda scene: scene.worker.call(AcquireFor(LockAcquire("/b", 0, OWNER), "/done")),
    "operator": lambda scene: scene.worker.call(CallNext(LOT, "a")),
    "grace": lambda scene: (scene.log.wait(2_000), scene.log.wait(WAIT.grace_ms)),
}


@pytest.mark.parametrize("end", ENDS_OF_A_TURN)
def test_ordered_queue_has_one_turn_at_a_time(scene: Scene, end: str) -> None:
    assert give_turns(scene, "a1 a2", ordered=True, route="queue", wait=replace(WAIT, done="/done")) == "a1"
    assert scene.ask("a3", ONE, ordered=True).is_parked
    assert scene.turns_after(1_000) == ""
    ENDS_OF_A_TURN[end](scene)
    assert scene.turns() == "a2"


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_job_that_finds_no_room_keeps_its_place(scene: Scene, is_forgotten: bool) -> None:
    give_turns(scene, "a1 a2", ordered=True)
    scene.hold(TWO)
    if is_forgotten:
        assert scene.worker.call(CallNext(LOT, "a")).result == CalledNext(1, 0)
    assert scene.come_back("a1").is_parked
    scene.release(TWO)
    assert scene.turns() == "a1"


def test_job_that_has_come_back_twice_in_vain_gets_a_firm_claim_for_two_trips(scene: Scene) -> None:
    scene.park("a1", A, wait=replace(WAIT, replace=True))
    for _ in range(2):
        assert scene.turns() == "a1"
        scene.log.wait(5_000)
        scene.hold(A)
        scene.come_back("a1", wait=WAIT)
        scene.release(A)
    scene.log.wait(9_999)
    assert scene.ask("b1", A, turn="b", wait=None).reason == "parked"
    scene.log.wait(1)
    assert isinstance(scene.ask("b1", A, turn="b", wait=None), AllGranted)


def test_route_with_late_turns_gets_none_until_all_are_back(scene: Scene) -> None:
    assert give_turns(scene, "a1 a2 a3 a4", route="slow") == "a1 a2"
    assert scene.turns_after(2_000) == ""
    assert scene.keys()["a"].reason == "route"
    for name, route in (("b1", "other"), ("a5", "slow")):
        assert isinstance(scene.ask(name, ONE, route=route), AllGranted), "what a worker has received uses the room"
        scene.worker.cancel(scene.worker.last_request)
    scene.run("a1")
    assert scene.turns() == ""
    scene.run("a2")
    assert scene.turns() == "a3 a4"


def test_silent_route_is_tried_after_longer_and_longer_pauses_until_a_turn_is_on_time(scene: Scene) -> None:
    give_turns(scene, " ".join(f"a{number}" for number in range(10)), route="slow", wait=replace(WAIT, grace_ms=600_000))
    for number, pause_ms in enumerate((2_000, 4_000, 8_000, 16_000, 30_000, 30_000), 2):
        assert scene.turns_after(2_000) == scene.turns_after(pause_ms - 1) == ""
        assert scene.turns_after(1) == f"a{number}"
    scene.run("a7")
    assert scene.turns() == "a8 a9"


def test_turns_come_at_the_pace_of_the_rate_and_an_early_job_is_charged_as_of_its_start(scene: Scene) -> None:
    scene.ask("a0", SECOND)
    scene.park("a1 a2", SECOND)
    assert (scene.turns_after(949), scene.turns_after(1)) == ("", "a1")
    assert scene.come_back("a1").delay_ms == 50
    assert (scene.turns_after(999), scene.turns_after(1)) == ("", "a2")


def test_job_that_waits_for_one_rate_is_charged_to_the_other_as_of_its_start(scene: Scene) -> None:
    other = replace(SECOND, path="/other")
    scene.ask("a0", SECOND)
    scene.log.wait(700)
    assert scene.ask("a1", SECOND, other, turn="a").delay_ms == 300
    for wait_ms, starts in ((1_299, False), (1, True)):
        scene.log.wait(wait_ms)
        assert isinstance(scene.ask("b1", other, wait=None), AllGranted) == starts


@pytest.mark.parametrize(("early_ms", "starts"), [(300, True), (301, False)])
def test_job_with_a_turn_may_be_300_ms_early(scene: Scene, early_ms: int, starts: bool) -> None:
    scene.ask("a0", SECOND)
    scene.log.wait(1_000 - early_ms)
    assert isinstance(scene.ask("a1", SECOND, turn="a"), AllGranted) == starts


# --- pauses ----------------------------------------------------------------------------------------------------------------------


def test_later_end_of_two_pauses_counts_and_a_pause_can_be_ended(scene: Scene) -> None:
    assert [scene.program.call(Pause("/pause", pause_ms)).result for pause_ms in (500, 100, 900)] == [Paused(500)] * 2 + [
        Paused(900)
    ]
    scene.park("a1", ONE)
    assert scene.log.machine.query(PauseInfo("/pause"), scene.log.time_ms + 100) == PauseState(800)
    assert [scene.program.call(Pause("/pause", None)).result.left_ms > 0 for _ in range(2)] == [True, False]
    assert scene.turns() == "a1"


def test_pause_stops_a_job_that_has_its_turn_already(scene: Scene) -> None:
    give_turns(scene, "a1")
    scene.program.call(Pause("/pause", 500))
    assert scene.come_back("a1") == Blocked("paused", "/pause", is_parked=True)
    assert scene.turns_after(500) == "a1"


def test_bucket_has_one_permit_when_a_pause_ends(scene: Scene) -> None:
    scene.program.call(Pause("/pause", 60_000, keep_ms=10_000))
    scene.log.wait(60_000)
    assert [isinstance(scene.ask(name, replace(SECOND, limit=10)), AllGranted) for name in ("a1", "a2")] == [True, False]


# --- deploys and older workers ---------------------------------------------------------------------------------------------------

FASTER = {
    "job": lambda scene: scene.ask("b1", replace(SECOND, permits=100), wait=None),
    "program": lambda scene: scene.program.spend(1, (100, 1_000, 1)),
}


@pytest.mark.parametrize("caller", FASTER)
def test_rate_of_the_latest_caller_applies_to_waiting_jobs(scene: Scene, caller: str) -> None:
    scene.ask("a0", SECOND)
    scene.park("a1", SECOND)
    FASTER[caller](scene)
    assert scene.turns() == "a1"


def test_limit_of_the_latest_caller_applies_to_waiting_jobs(scene: Scene) -> None:
    scene.hold(TWO)
    scene.park("a1 a2", ONE)
    scene.park("a3", replace(ONE, limit=4))
    assert scene.turns() == "a1 a2"


@pytest.mark.parametrize(("needs", "following"), [((A,), ""), ((A, B), ""), ((B,), "a2")])
def test_recheck_goes_on_while_jobs_come_back_without_one_of_their_needs(scene: Scene, needs: tuple, following: str) -> None:
    scene.hold(A, B)
    scene.park("a1 a2 a3", A)
    assert scene.program.call(Recheck(LOT)).result == Rechecked("")
    assert scene.turns() == "a1"
    assert scene.come_back("a1", needs=needs, key="a" if needs == (A,) else "b").is_parked
    assert scene.turns() == following


def test_recheck_goes_on_if_the_key_of_a_job_stays_and_its_need_is_gone(scene: Scene) -> None:
    scene.hold(A, B)
    scene.park("a1 a2", B, A)
    scene.program.call(Recheck(LOT))
    assert scene.turns() == "a1"
    scene.ask("a1", B, turn="a")
    scene.release(B)
    scene.run("a1")
    assert scene.turns() == "a2"


@pytest.mark.parametrize("is_rechecked", [False, True])
@pytest.mark.parametrize("kind", [PERMITS, RATE])
def test_jobs_that_have_become_lighter_do_not_wait_for_their_former_amounts(scene: Scene, kind: str, is_rechecked: bool) -> None:
    light, heavy = (Need(kind, "/x", amount, 4, 1, 3_600_000) for amount in (1, 4))
    scene.hold(*[A] * is_rechecked)
    scene.park("a1 a2 a3 a4 a5 a6", *[A] * is_rechecked, heavy, wait=replace(WAIT, replace=True))
    if is_rechecked:
        scene.program.call(Recheck(LOT))
    for name in ("a1", "a2", "a3", "a4"):
        assert scene.turns() == name
        assert isinstance(scene.come_back(name, needs=(light,), wait=WAIT), AllGranted)
    assert scene.turns() == "a5"
    assert scene.come_back("a5", needs=(light,), wait=WAIT).is_parked
    assert scene.turns() == ""


def test_job_that_has_become_heavier_causes_no_turns(scene: Scene) -> None:
    scene.park("a1", ONE, wait=replace(WAIT, replace=True))
    scene.park("a2", TWO)
    assert scene.turns() == "a1"
    assert isinstance(scene.come_back("a1", needs=(TWO,), wait=WAIT), AllGranted)
    assert scene.turns() == ""


@pytest.mark.parametrize(("fast", "per_ms"), [((1, 10), 60_000), ((RATE_PERMITS_MAX, 1), RATE_PER_MS_MAX)])
def test_early_start_costs_a_slower_rate_no_more_than_its_delay(scene: Scene, fast: tuple, per_ms: int) -> None:
    other = Need(RATE, "/other", 1, 1, 1, 300)
    scene.ask("a1", other)
    assert scene.ask("b1", other, Need(RATE, "/r", 1, 1, *fast), overtakes=True).delay_ms > 0
    scene.park("c1", Need(RATE, "/r", 1, 1, 1, per_ms))
    assert scene.turns_after(per_ms + 300) == "c1"


def test_one_grant_ends_a_bounded_number_of_turns() -> None:
    scene = Scene()
    scene.log.check_every = 1_000
    for number in range(TURNS_ENDED_MAX + 1):
        scene.park(f"a{number}", Need(PERMITS, "/s", 1, 1_000), wait=replace(WAIT, replace=True, done="/done"))
    scene.worker.call(AcquireFor(LockAcquire("/a", 0, OWNER), "/done"))
    assert scene.keys()["a"].called == 1


def test_recheck_handles_the_keys_in_pages() -> None:
    scene = Scene()
    scene.log.check_every = 1_000
    scene.hold(A)
    for number in range(KEYS_RECHECKED_MAX + 10):
        scene.park(f"a{number}", A, key=f"{number:03}")
    after = scene.program.call(Recheck(LOT)).result.after
    assert len(scene.turns().split()) == int(after) + 1 <= KEYS_RECHECKED_MAX
    assert scene.program.call(Recheck(LOT, after)).result == Rechecked("")
    assert len(scene.turns().split()) == KEYS_RECHECKED_MAX + 9 - int(after)


def test_ordered_queue_waits_until_the_pieces_of_its_lock_have_started(scene: Scene) -> None:
    scene.hold(A)
    scene.worker.call(Park(LOT, "/a", "old", b"", "/a"))
    scene.park("a1", A, ordered=True)
    scene.release(A)
    assert scene.turns() == "old"
    assert isinstance(scene.ask("old", A, ordered=True, key="a", turn="/a"), AllGranted)
    scene.worker.cancel(scene.worker.last_request)
    assert scene.turns() == "a1"


def test_ordered_queue_goes_on_when_the_last_piece_of_its_lock_is_removed(scene: Scene) -> None:
    scene.worker.call(Park(LOT, "old key", "old", b"", "/a"))
    scene.park("a1", A, ordered=True)
    assert scene.turns() == "old"
    scene.worker.call(Unpark(LOT, "old key", "old"))
    assert scene.turns() == "a1"


def test_older_worker_does_not_overtake_jobs(scene: Scene) -> None:
    scene.park("a1", A, wait=replace(WAIT, replace=True))
    assert scene.worker.call(LockAcquire("/a", 0, OWNER, after_parked=True)).result == NotGranted("parked")


# --- teardown --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [1, 200])
def test_replaced_machine_frees_its_jobs_in_small_steps_without_the_garbage_collector(keys: int) -> None:
    scene = Scene()
    scene.log.check_every = 1_000
    scene.hold(ONE)
    for number in range(200):
        wait = Wait(b"", 9_000, replace=True, done="/done", label=str(number))
        scene.ask(f"a{number}", ONE, key=str(number % keys), route="queue", wait=wait)
    jobs = [job for queue in scene.log.machine.parking.lots[LOT].queues.values() for job in queue.pieces.values()]
    freed = []
    counted = type("Counted", (type(jobs[0]),), {"__slots__": (), "__del__": lambda _: freed.append(1)})
    while jobs:
        jobs.pop().__class__ = counted
    gc.disable()
    try:
        has_more = True
        while has_more:
            before, has_more = len(freed), tear_down(scene.log.machine, 10)
            assert len(freed) - before <= 10
    finally:
        gc.enable()
    assert len(freed) == 200


# --- turns that take long --------------------------------------------------------------------------------------------------------


def with_two_turns_for_a_rate(scene: Scene, *needs: Need) -> None:
    """Let the first of them start.  The second, a2, is a second too early then."""
    scene.program.spend(1, (1, 1_000, 1))
    scene.park("a1 a2", *needs, SECOND, route="busy")
    assert [scene.turns_after(1_000) for _ in range(2)] == ["a1", "a2"]
    scene.run("a1")


def test_early_turn_sleeps_without_its_permits(scene: Scene) -> None:
    with_two_turns_for_a_rate(scene, ONE)
    assert scene.come_back("a2", sleep_ms_max=1_000) == Blocked("rate", "/r", sleep_ms=950)
    assert isinstance(scene.ask("b1", TWO), AllGranted)
    scene.worker.cancel(scene.worker.last_request)
    scene.log.wait(950)
    assert scene.come_back("a2").delay_ms == 50


@pytest.mark.parametrize("sleep_ms_max", [0, 999])
def test_early_turn_is_parked_again_if_its_client_cannot_sleep_long_enough(scene: Scene, sleep_ms_max: int) -> None:
    with_two_turns_for_a_rate(scene)
    assert scene.come_back("a2", sleep_ms_max=sleep_ms_max) == Blocked("rate", "/r", is_parked=True)


def test_pause_stops_a_job_that_sleeps(scene: Scene) -> None:
    with_two_turns_for_a_rate(scene)
    sleep_ms = scene.come_back("a2", sleep_ms_max=1_000).sleep_ms
    scene.program.call(Pause("/pause", 9_000))
    scene.log.wait(sleep_ms)
    assert scene.come_back("a2") == Blocked("paused", "/pause", is_parked=True)


def test_delayed_turn_claims_only_its_rate_and_only_until_it_is_late(scene: Scene) -> None:
    hourly = replace(SECOND, per_ms=3_600_000)
    scene.hold(A)
    scene.park("a1", A, hourly, route="busy")
    scene.release(A)
    scene.park("b1", A, route="idle")
    scene.park("c1", hourly, route="idle")
    assert [scene.turns(), scene.turns_after(2_000)] == ["a1", "b1"]
    assert [scene.turns_after(DELAYED_MS_MAX - 1), scene.turns_after(1)] == ["", "c1"]
