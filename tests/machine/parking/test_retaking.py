"""The rules of `retaking`."""

import pytest
from msgspec.structs import replace

from coord_core.machine import Machine
from coord_core.machine.base.bounds import ENTRY_WORK_MAX
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseSession, OpenSession
from coord_core.protocol.jobs import (
    LOST_SESSIONS_MAX,
    NEEDS_MAX,
    PERMITS,
    AcquireAll,
    AllGranted,
    Blocked,
    HeldPermits,
    Need,
    Pause,
    Retake,
    Wait,
)
from coord_core.protocol.locks import LockAcquire, LockBreak
from coord_core.protocol.semaphores import SemaphoreSetLimit
from tests.machine.driver import OWNER, Log, Process, code

NEED = Need(PERMITS, "/s", 1, 2, pauses=("/pause",))


def job(name, **fields):
    return AcquireAll("/lot", "key", name, Owner("host", 7, name), (NEED,), **{"own_lock": f"/own/{name}", **fields})


def start(process, name, **fields):
    """Start a job, and return the request that takes its permits again."""
    started = job(name, **fields)
    token = process.call(started).result.token
    return Retake(started.owner, (HeldPermits("/s", 1, 2, token),), (process.session,), started.own_lock)


def holders(log):
    return sorted((holder.owner.label, holder.session) for holder in log.semaphore().holders)


def turns(log):
    return len(log.machine.parking.lots["/lot"].queues["key"].called)


@pytest.fixture
def log():
    return Log()


def test_holds_move_to_the_new_session_and_nobody_gets_in_between(log):
    lost, new, other = log.open(), log.open(), log.open()
    retakes = [start(lost, name) for name in "ab"]
    assert other.call(job("parked", wait=Wait(b""))).result.is_parked
    assert other.take() is None
    log.wait(5_000)

    tokens = [new.call(retake).result.token for retake in retakes]
    assert holders(log) == [("a", new.session), ("b", new.session)]
    assert {holder.since_ms for holder in log.semaphore().holders} == {5_000}
    assert (log.lock("/own/a").holder.session, log.lock("/own/a").holder.token) == (new.session, tokens[0])
    assert log.session(lost.session).holdings == 0

    log.apply(CloseSession(lost.session))
    assert (log.semaphore().taken, log.semaphore().waiters_total, turns(log)) == (2, 1, 0)
    new.give(tokens[0])
    assert log.semaphore().waiters_total == 0


def test_no_job_starts_or_gets_a_turn_until_the_semaphore_is_below_its_limit(log):
    lost, new, other = log.open(), log.open(), log.open()
    retakes = [start(lost, name) for name in "ab"]
    log.apply(CloseSession(lost.session))
    tokens = [other.call(job(name)).result.token for name in "cd"]
    assert other.call(job("parked", wait=Wait(b""))).result.is_parked

    for retake in retakes:
        assert isinstance(new.call(retake).result, AllGranted)
    assert [(row.taken, row.limit) for row in log.listed() if row.path == "/s"] == [(4, 2)]
    for token in tokens:
        other.give(token)
        assert other.call(job("new", overtakes=True)).result.reason == "full"
        assert turns(log) == 0
    log.apply(CloseSession(new.session))
    assert turns(log) == 1


def test_pause_and_limit_of_an_operator_do_not_refuse_it_and_stay(log):
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    log.apply(CloseSession(lost.session))
    new.call(Pause("/pause", 60_000))
    new.call(SemaphoreSetLimit("/s", 0))
    assert isinstance(new.call(retake).result, AllGranted)
    assert (log.semaphore().taken, log.semaphore().limit) == (1, 0)


def test_semaphore_that_has_gone_gets_the_limit_of_the_job(log):
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    log.apply(CloseSession(lost.session))
    new.call(retake)
    assert (log.semaphore().taken, log.semaphore().limit) == (1, 2)


def test_hold_of_an_unanswered_retake_is_no_copy_and_ends_with_its_session(log):
    first, second, third = log.open(), log.open(), log.open()
    retake = replace(start(first, "a"), checks_label=True)
    second.call(retake)
    assert isinstance(third.call(replace(retake, lost=(first.session, second.session))).result, AllGranted)
    log.apply(CloseSession(second.session))
    assert holders(log) == [("a", third.session)]
    assert log.lock("/own/a").holder.session == third.session


def test_holds_of_a_session_that_is_freed_in_several_entries_are_taken_over():
    log = Log(check_every=1_000_000)
    lost, new = log.open(), log.open()
    for number in range(ENTRY_WORK_MAX + 1):
        lost.call(LockAcquire(f"/l/{number}", 0, OWNER), lost.last_request)
    retake = start(lost, "a")
    log.check_every = 1
    log.apply(CloseSession(lost.session))
    assert isinstance(new.call(retake).result, AllGranted)
    while log.session(new.session).holdings != len(log.listed()):
        log.wait(1_000)
    assert holders(log) == [("a", new.session)]


@pytest.mark.parametrize("own_lock", ["/own/a", ""], ids=["by its lock", "by its label"])
def test_job_whose_copy_runs_gets_nothing(log, own_lock):
    lost, new, other = log.open(), log.open(), log.open()
    retake = replace(start(lost, "a", own_lock=own_lock), checks_label=not own_lock)
    log.apply(CloseSession(lost.session))
    start(other, "a", own_lock=own_lock)
    assert new.call(retake).result.reason == "copy"
    assert holders(log) == [("a", other.session)]


def test_holder_with_the_same_label_is_no_copy_unless_the_job_says_so(log):
    lost, new, other = log.open(), log.open(), log.open()
    retake = start(lost, "a", own_lock="")
    start(other, "a", own_lock="")
    new.call(retake)
    assert holders(log) == [("a", new.session), ("a", other.session)]


def test_job_gets_nothing_beside_the_holder_of_a_lock(log):
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    log.apply(CloseSession(lost.session))
    log.open().hold("/s")
    assert new.call(retake).result == Blocked("full", "/s")
    assert log.session(new.session).holdings == 0


@pytest.mark.parametrize("action", ["ends the session", "breaks the lock"])
def test_job_gets_nothing_while_an_operator_waits_for_it_to_stop(log, action):
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    if action == "ends the session":
        log.apply(CloseSession(lost.session, gently=True))
    else:
        new.call(LockBreak("/own/a", retake.permits[0].token, "it hangs", OWNER, waits=True))
    assert new.call(retake).result.reason == "revoked"
    assert holders(log) == [("a", lost.session)]


def test_permits_of_other_sessions_and_other_jobs_stay(log):
    other, new = log.open(), log.open()
    retake = start(other, "a", own_lock="")
    new.call(replace(retake, lost=()))
    new.call(replace(retake, owner=Owner("host", 7, "b")))
    assert holders(log) == [("a", other.session), ("a", new.session), ("b", new.session)]


def test_session_of_another_access_token_is_refused(log):
    opened = log.apply(OpenSession(10_000, OWNER, "other")).result
    retake = start(Process(log, opened.session, opened.attachment), "a")
    assert code(log.open().call(retake).result) == "InvalidRequest"
    assert holders(log) == [("a", opened.session)]


def test_cancel_releases_all(log):
    lost, new = log.open(), log.open()
    new.call(start(lost, "a"))
    new.cancel(new.last_request)
    assert log.listed() == ()


def test_restored_machine_has_the_permits_above_the_limit(log):
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    log.apply(CloseSession(lost.session))
    new.taken(2)
    new.call(retake)
    snapshot, chunks = log.machine.begin_snapshot(), []
    while not snapshot.done:
        chunks += snapshot.step(1_000)
    assert Machine.restore(chunks).digest() == log.machine.digest()


HELD = HeldPermits("/s", 1, 2, 5)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"permits": ()}, "InvalidRequest"),
        ({"permits": (HELD, HELD)}, "InvalidRequest"),
        ({"own_lock": "/s"}, "InvalidRequest"),
        ({"own_lock": "no path"}, "InvalidRequest"),
        ({"permits": (replace(HELD, amount=3),)}, "InvalidRequest"),
        ({"permits": (HELD, replace(HELD, path="/value"))}, "WrongType"),
        ({"own_lock": "/value"}, "WrongType"),
        ({"permits": tuple(replace(HELD, path=f"/{number}") for number in range(NEEDS_MAX + 1))}, "LimitExceeded"),
        ({"lost": (5,) * (LOST_SESSIONS_MAX + 1)}, "LimitExceeded"),
    ],
)
def test_invalid_request_takes_nothing(log, fields, expected):
    process = log.open()
    process.set("/value", b"")
    assert code(process.call(replace(Retake(OWNER, (HELD,), ()), **fields)).result) == expected
    assert log.listed() == ()


def test_number_of_holders_is_bounded(log, monkeypatch):
    monkeypatch.setattr("coord_core.machine.parking.retaking.HOLDERS_MAX", 3)
    lost, new = log.open(), log.open()
    retake = start(lost, "a")
    *_, last = (new.call(Retake(OWNER, (HELD,), ())).result for _ in range(3))
    assert (code(last), log.semaphore().holders_total) == ("LimitExceeded", 3)
    assert isinstance(new.call(retake).result, AllGranted)
