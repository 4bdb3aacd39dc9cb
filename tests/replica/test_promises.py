"""A detached session outlasts the promises of the processes that extend it: the machine, with a leader that ends what is due."""

import random

import pytest

from coord_core.health.explain import explain_lock
from coord_core.machine import Machine
from coord_core.machine.base.promises import OWN_PROMISES_MAX, PROMISES_MAX
from coord_core.protocol.commands import HOLD_MS_MAX, Attempt, CloseSession, ExtendDetached, OpenDetached
from coord_core.protocol.elections import ElectionEnter, ElectionResign, ElectionTransfer
from coord_core.protocol.locks import Granted, LockBreak, LockRelease, SessionList
from coord_core.protocol.operations import Cancel
from coord_core.protocol.read_write import ReadWriteRelease
from coord_core.protocol.results import DetachedOpened, Done, Failed
from coord_core.protocol.revocations import Extended
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.reads import Reads
from coord_core.replica.work import Work
from tests.machine.driver import OWNER, Log, Process, code

TTL_MS, LEASE_MS, HOLD_MS = 10_000, 30_000, 600_000
PATH = "/it"

#: How to ask for each kind of resource.  Returns the answer, which has the fencing token or the epoch if it is granted.
ACQUIRE = {
    "lock": lambda process: process.acquire(PATH),
    "permits": lambda process: process.take(limit=1, path=PATH),
    "writer": lambda process: process.ask_to(writes=True, path=PATH),
    "leadership": lambda process: process.call(ElectionEnter(PATH, OWNER, fences=False)).result,
}
each_kind = pytest.mark.parametrize("kind", ACQUIRE)


class Cluster(Log):
    """A handed-off session has a resource, and a rival waits for it.  Cluster time is lease time, too."""

    def __init__(self, kind="lock", version=Machine.VERSION_MAX):
        self.leader = None
        super().__init__(version=version)
        self.fail_over()
        self.kind, self.taker, self.rival = kind, self.take_up(b"taker"), self.open(24 * 3600 * 1000)
        granted = ACQUIRE[kind](self.taker)
        self.session, self.token = self.taker.session, granted.epoch if kind == "leadership" else granted.token
        self.taker.hand_off(HOLD_MS)
        ACQUIRE[kind](self.rival)

    def fail_over(self):
        self.leader = LeaderState(1, self.machine, Reads(Work()), Work(), self.machine.time_ms, self.time_ms)

    def apply(self, command):
        applied = super().apply(command)
        if applied.effects is not None:
            for session in applied.effects.leased:
                self.leader.leased(session, self.time_ms)
            for session in applied.effects.revoked:
                self.leader.revoked(session, self.time_ms)
            for session in applied.effects.closed:
                self.leader.closed(session)
        return applied

    def due(self):
        """Return what the leader proposes now."""
        self.leader.check_expiries(self.time_ms, self.time_ms)
        return self.leader.own_commands(self.time_ms, 0)

    def run(self, duration_ms):
        self.wait(duration_ms)
        self.leader.ticked()
        for command in self.due():
            self.apply(command)

    def extend(self, actor=b"a", lease_ms=LEASE_MS, hold_ms=0):
        return self.apply(ExtendDetached(self.session, PATH, self.token, actor, hold_ms, lease_ms)).result

    def end(self, actor=b"a"):
        return self.extend(actor, 0)

    def end_all(self, within_ms):
        self.apply(ExtendDetached(self.session, PATH, self.token, b"", 0, 0, within_ms, final=True))

    def take_away(self, way):
        if way == "kill":
            self.apply(CloseSession(self.session, gently=True))
        elif self.kind == "lock":
            self.rival.call(LockBreak(PATH, self.token, "it hangs", OWNER, waits=True))
        else:
            self.rival.call(ElectionTransfer(PATH, self.token, 0))

    def rival_has_it(self):
        return self.session_state(self.rival.session).holdings > 0

    def passes_on_after(self, duration_ms):
        """Return whether the rival gets the resource after this time, and not before."""
        self.run(duration_ms - 1)
        is_early = self.rival_has_it()
        self.run(300)
        return not is_early and self.rival_has_it()

    session_state = Log.session


@each_kind
def test_extension_keeps_the_session_for_its_hold_and_never_shortens_it(kind):
    cluster = Cluster(kind)
    cluster.run(HOLD_MS - 1)
    assert cluster.extend(hold_ms=HOLD_MS) == Extended(LEASE_MS)
    assert cluster.extend(b"b", 1_000, 1_000) == Extended(1_000)
    assert cluster.passes_on_after(HOLD_MS)


def test_extension_defeats_an_expiry_that_is_already_in_the_log():
    cluster = Cluster()
    cluster.wait(HOLD_MS)
    (expiry,) = cluster.due()
    cluster.extend(lease_ms=0, hold_ms=5_000)
    cluster.apply(expiry)
    assert cluster.passes_on_after(5_000)


#: What a process can do that takes the session over, as release 0.4.0 does to renew it.
LEAVE = {
    "hands off briefly": lambda process: process.hand_off(1),
    "dies": lambda process: process.expire(process.attachment),
    "closes": Process.exit,
    "closes its attachment": Process.close_attachment,
}


@each_kind
@pytest.mark.parametrize("way", LEAVE)
@pytest.mark.parametrize("is_attended", [False, True])
def test_process_that_takes_the_session_over_frees_nothing_before_the_promises_end(kind, way, is_attended):
    cluster = Cluster(kind)
    if not is_attended:
        cluster.extend()
    process = cluster.take_up(b"next", ttl_ms=500)
    cluster.extend(lease_ms=LEASE_MS if is_attended else 1)
    LEAVE[way](process)
    assert cluster.passes_on_after(LEASE_MS)


@pytest.mark.parametrize(("way", "goes_on"), [("dies", True), ("hands off briefly", True), ("closes", False)])
def test_only_a_close_stops_the_other_processes(way, goes_on):
    cluster = Cluster()
    cluster.extend()
    LEAVE[way](cluster.take_up(b"next"))
    assert (cluster.extend() == Extended(LEASE_MS)) is goes_on


def test_released_lock_stays_closed_until_the_promises_end():
    cluster = Cluster()
    cluster.extend()
    process = cluster.take_up(b"next")
    assert process.acquire(PATH) == Granted(cluster.token)
    process.release(cluster.token, PATH)
    process.exit()
    assert cluster.machine.session(cluster.session) is None
    assert cluster.passes_on_after(LEASE_MS)


def give_back(cluster, process, how):
    """Let the process that has the session ask for the resource again, and then give it back."""
    answer = ACQUIRE[cluster.kind](process)
    operation = {
        "lock": LockRelease(PATH, cluster.token),
        "permits": SemaphoreRelease(PATH, cluster.token),
        "writer": ReadWriteRelease(PATH, cluster.token),
        "leadership": ElectionResign(PATH, getattr(answer, "candidate", 0)),
    }[cluster.kind]
    return process.call(operation if how == "release" else Cancel(process.last_request)).result


@each_kind
@pytest.mark.parametrize("how", ["release", "cancel"])
def test_resource_that_is_given_back_passes_on_when_the_promises_have_ended(kind, how):
    cluster = Cluster(kind)
    cluster.extend()
    process = cluster.take_up(b"next")
    assert give_back(cluster, process, how) == Done()
    assert cluster.extend() != Extended(LEASE_MS)
    process.hand_off(HOLD_MS)
    cluster.machine = restored(cluster.machine)
    cluster.fail_over()
    assert cluster.passes_on_after(LEASE_MS)
    assert cluster.kind != "leadership" or not cluster.election(PATH).candidates


def test_leader_that_resigns_because_of_a_transfer_does_not_speak_for_the_other_processes():
    cluster = Cluster("leadership")
    cluster.extend()
    process = cluster.take_up(b"next")
    entered = ACQUIRE["leadership"](process)
    cluster.take_away("transfer")
    process.call(ElectionResign(PATH, entered.candidate))
    assert cluster.passes_on_after(LEASE_MS)
    assert not cluster.election(PATH).candidates


@pytest.mark.parametrize("kind", ["lock", "permits", "leadership"])
def test_later_attempt_waits_for_the_promises_of_the_earlier_one(kind):
    cluster = Cluster(kind)
    cluster.extend()
    later = cluster.take_up(b"retry", attempt=2, ttl_ms=HOLD_MS)
    ACQUIRE[kind](later)
    assert code(cluster.extend()) == "Superseded"
    cluster.run(LEASE_MS - 1)
    assert cluster.session_state(cluster.session).holdings == 1
    cluster.run(1)
    assert cluster.machine.session(cluster.session) is None


STOP_FIRST = [(kind, "kill") for kind in ACQUIRE] + [("lock", "break"), ("leadership", "transfer")]


@pytest.mark.parametrize(("kind", "way"), STOP_FIRST)
@pytest.mark.parametrize("fails_over", [False, True])
def test_operator_waits_for_the_last_promise_which_is_not_extended(kind, way, fails_over):
    cluster = Cluster(kind)
    cluster.extend(b"a", 2 * LEASE_MS)
    cluster.extend(b"b")
    cluster.take_away(way)
    if fails_over:
        cluster.fail_over()
    refused = cluster.extend(b"b", HOLD_MS)
    assert code(refused) == "NotHolder" if way == "kill" else (refused.lease_ms, refused.revocation.token) == (0, cluster.token)
    cluster.end(b"a")  # this process does not speak for the other one
    assert cluster.passes_on_after(LEASE_MS)


@pytest.mark.parametrize(("kind", "way"), STOP_FIRST)
def test_operator_waits_one_ttl_for_work_without_a_promise(kind, way):
    cluster = Cluster(kind)
    cluster.take_away(way)
    assert cluster.passes_on_after(TTL_MS)


@pytest.mark.parametrize(("kind", "way"), STOP_FIRST)
def test_operator_waits_no_longer_once_all_processes_have_stopped(kind, way):
    cluster = Cluster(kind)
    cluster.extend(b"a", HOLD_MS)
    cluster.extend(b"b", HOLD_MS)
    cluster.take_away(way)
    cluster.run(2 * TTL_MS)
    cluster.end(b"")
    cluster.run(300)
    assert cluster.rival_has_it()


@each_kind
@pytest.mark.parametrize(("lease_ms", "waits_ms"), [(HOLD_MS, 5_000), (1_000, 1_000)])
def test_final_end_gives_the_work_time_to_stop_and_nobody_extends_it(kind, lease_ms, waits_ms):
    cluster = Cluster(kind)
    cluster.extend(lease_ms=lease_ms)
    cluster.end_all(5_000)
    digest, cluster.machine = cluster.machine.digest(), restored(cluster.machine)
    assert cluster.machine.digest() == digest
    cluster.fail_over()
    assert [code(cluster.extend(b"a")), code(cluster.extend(b"keeper", 0, HOLD_MS))] == ["NotHolder"] * 2
    cluster.take_up(b"next").exit()
    assert cluster.passes_on_after(waits_ms)


@each_kind
def test_final_end_without_promises_does_not_delay_a_close(kind):
    cluster = Cluster(kind)
    cluster.end_all(5_000)
    cluster.take_up(b"next").exit()
    assert cluster.rival_has_it()


@pytest.mark.parametrize("is_asked", [False, True])
def test_process_that_steps_down_does_not_speak_for_those_with_a_promise(is_asked):
    """A client reports by itself that it has stopped, as soon as it learns of a transfer."""
    cluster = Cluster("leadership")
    cluster.extend()
    process = cluster.take_up(b"next")
    if is_asked:
        cluster.take_away("transfer")
    process.call(ElectionTransfer(PATH, cluster.token, 0, force=is_asked))
    assert cluster.extend().revocation is not None
    assert cluster.passes_on_after(LEASE_MS)


def test_explanation_of_a_lock_says_what_the_operator_waits_for():
    cluster = Cluster()
    cluster.extend()
    cluster.take_away("kill")
    said = explain_lock(PATH, cluster.lock(PATH), None)
    assert all(words in said for words in ("has handed its session off", "for another 30 s", "is being ended")), said


def test_before_version_5_an_operator_ends_a_handed_off_session_at_once():
    cluster = Cluster(version=4)
    cluster.take_away("kill")
    assert cluster.rival_has_it()


@each_kind
def test_forced_close_waits_for_no_promise(kind):
    cluster = Cluster(kind)
    cluster.extend()
    cluster.apply(CloseSession(cluster.session))
    assert cluster.rival_has_it()
    assert code(cluster.extend()) == "SessionExpired"


def test_lock_that_was_broken_is_not_extended_even_after_the_notice_has_gone():
    cluster = Cluster()
    cluster.rival.break_lock(cluster.token, path=PATH)
    assert cluster.extend().revocation.broken.reason == "it hangs"
    cluster.run(TTL_MS)
    assert code(cluster.extend()) == "NotHolder"


def test_break_of_one_lock_does_not_stop_the_work_under_another():
    cluster = Cluster()
    process = cluster.take_up(b"next")
    other = ExtendDetached(cluster.session, "/other", process.hold("/other"), b"a", 0, HOLD_MS)
    process.hand_off()
    cluster.take_away("break")
    assert cluster.apply(other).result == Extended(HOLD_MS)
    assert cluster.passes_on_after(TTL_MS)


def test_session_is_extended_only_for_its_own_grant():
    cluster = Cluster()
    stranger = cluster.take_up(b"stranger", name="other job")
    assert code(cluster.apply(ExtendDetached(stranger.session, PATH, cluster.token, b"a", 1, 1)).result) == "NotHolder"
    assert code(cluster.apply(ExtendDetached(cluster.rival.session, PATH, cluster.token, b"a", 1, 1)).result) == "InvalidRequest"


@pytest.mark.parametrize(
    "fields", [{"actor": b""}, {"actor": b"x" * 17}, {"lease_ms": -1}, {"lease_ms": HOLD_MS_MAX + 1}, {"hold_ms": HOLD_MS_MAX + 1}]
)
def test_invalid_extension_is_refused(fields):
    assert code(Cluster().extend(**fields)) == "InvalidRequest"


def test_database_that_can_lose_writes_limits_the_promise_but_not_the_hold():
    log = Log()
    opened = log.apply(OpenDetached("job", Attempt(1), TTL_MS, OWNER, b"a", lease_ms_max=5_000)).result
    process = Process(log, opened.session, opened.attachment)
    token = process.hold()
    process.hand_off(1)
    assert log.apply(ExtendDetached(process.session, "/l", token, b"a", 0, HOLD_MS)).result == Extended(5_000)
    (row,) = log.machine.query(SessionList()).rows
    assert (row.lease_left_ms, row.detached.held_ms) == (5_000, HOLD_MS)


def test_processes_beyond_the_bound_share_a_promise_that_none_of_them_can_end():
    cluster = Cluster()
    actors = [b"%d" % number for number in range(OWN_PROMISES_MAX + 10)]
    assert all(cluster.extend(actor) == Extended(LEASE_MS) for actor in actors)
    for actor in actors:
        cluster.end(actor)
    cluster.take_away("kill")
    assert cluster.passes_on_after(LEASE_MS)


def test_promises_for_too_many_grants_are_refused():
    log = Log(check_every=1_000)
    process = log.take_up(b"a")
    paths = [f"/{number}" for number in range(PROMISES_MAX + 1)]
    *granted, last = [log.apply(ExtendDetached(process.session, path, process.hold(path), b"a", 0, 1)).result for path in paths]
    assert set(granted) == {Extended(1)}
    assert code(last) == "LimitExceeded"


def restored(machine):
    snapshot, chunks = machine.begin_snapshot(), []
    while not snapshot.done:
        chunks += snapshot.step(1_000)
    machine.end_snapshot()
    return Machine.restore(chunks)


@each_kind
def test_rival_never_gets_a_resource_on_which_a_process_may_rely(kind):
    """Generated sequences of all that processes, operators and leaders do without force.  In the end, the rival gets it."""
    for seed in range(40):
        draw, cluster, relies_until = random.Random(seed), Cluster(kind), {}
        cluster.check_every = 10
        process = None
        for step in range(60):
            actor = draw.choice((b"a", b"b", b"c"))
            match draw.choices(range(10), (12, 3, 4, 4, 8, 0.5, 0.5, 1, 1, 0.3))[0]:
                case 0:
                    answer = cluster.extend(actor, draw.choice((1_000, LEASE_MS)), draw.choice((0, 60_000)))
                    if not isinstance(answer, Failed):
                        relies_until[actor] = max(relies_until.get(actor, 0), cluster.time_ms + answer.lease_ms)
                case 1:
                    relies_until.pop(actor, None)
                    cluster.end(actor)
                case 2:
                    opened = cluster.try_take_up(b"%d" % step, ttl_ms=500)
                    process = Process(cluster, opened.session, opened.attachment) if type(opened) is DetachedOpened else process
                case 3 if process is not None and draw.random() < 0.15:
                    give_back(cluster, process, draw.choice(("release", "cancel")))
                case 3 if process is not None:
                    LEAVE[draw.choices(list(LEAVE), (8, 4, 1, 1))[0]](process)
                case 4:
                    cluster.run(draw.choice((1, 900, 11_000)))
                case 5:
                    cluster.take_away("kill")
                case 6 if kind in ("lock", "leadership"):
                    cluster.take_away("revoke")
                case 7:
                    cluster.fail_over()
                case 8:
                    digest, cluster.machine = cluster.machine.digest(), restored(cluster.machine)
                    assert cluster.machine.digest() == digest
                    cluster.fail_over()
                case 9:
                    cluster.try_take_up(b"retry", attempt=2)
            assert not (cluster.rival_has_it() and max(relies_until.values(), default=0) > cluster.time_ms), (seed, step)
        if process is not None:
            LEAVE["dies"](process)
        for _ in range(3):
            cluster.run(HOLD_MS)
        assert cluster.rival_has_it(), seed
