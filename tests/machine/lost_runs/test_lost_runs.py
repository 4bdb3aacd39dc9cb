"""The rules of `lost_runs`.  After each entry, a machine that is restored from a snapshot has the same digest and lists."""

import pytest
from msgspec.structs import replace

from coord_core.machine import Machine, tear_down
from coord_core.machine.base.bounds import ENTRY_WORK_MAX, RUNS_CHANGED_MAX
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, AcquireAll, HeldPermits, Need, Retake, Wait
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.lost_runs import (
    NOTE_BYTES_MAX,
    RUNS_MAX,
    SUMMARY_BYTES_MAX,
    TEXT_BYTES_MAX,
    DismissRuns,
    DueRunList,
    EndDoubt,
    KeepRuns,
    LostRun,
    LostRunList,
    RunsChanged,
    SettleRuns,
    Will,
    WithdrawRuns,
)
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX
from coord_core.protocol.operations import Cancel, ReleaseFor
from coord_core.protocol.pending import OUTBOX, OutboxChanged
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.upgrades.optional_fields import without_optional_fields
from coord_core.protocol.upgrades.versions import TABLE
from coord_core.wire.codec import encode
from tests.machine.driver import Log, code
from tests.machine.snapshotting import restored, written

PLACE = "/shop/lost"
THE_LOCK, LIMIT = Need(LOCK, "/l"), Need(PERMITS, "/s", 1, 10_000)


class RestoringLog(Log):
    def apply(self, command):
        before = self.machine.digest()
        snapshot = self.machine.begin_snapshot()
        applied = super().apply(command)
        chunks = snapshot.step(1_000_000)
        self.machine.end_snapshot()
        assert Machine.restore(chunks).digest() == before, "the entry has changed a snapshot that had started"
        copy = restored(written(self.machine))
        assert copy.digest() == self.machine.digest()
        for query in (LostRunList(PLACE), LostRunList(PLACE, subject="key"), DueRunList(PLACE)):
            assert copy.query(query) == self.machine.query(query)
        return applied


@pytest.fixture
def log():
    return RestoringLog()


def job(name, *needs, **fields):
    will = replace(Will(PLACE, name, "key", b"summary", b"note"), **fields)
    return AcquireAll("/lot", "key", name, Owner("host", 7, name), needs or (LIMIT,), will=will)


def start(process, name, *needs, **fields):
    return process.call(job(name, *needs, **fields), low_water=process.last_request).result.token


def succeed(process, name, **fields):
    return process.call(SemaphoreRelease("/s", start(process, name, **fields), succeeded=True))


def die(process):
    process.expire()
    process.log.apply(EndDoubt(process.session))


def lose(log, *names, **fields):
    process = log.open()
    tokens = [start(process, name, **fields) for name in names]
    die(process)
    return tokens


def reported(log, path=PLACE, **fields):
    return [run.will.id for run in log.machine.query(LostRunList(path, **fields)).runs]


def due(log, path=PLACE):
    return [run.will.id for run in log.machine.query(DueRunList(path)).runs]


def is_empty(log):
    return not log.machine._runs.tables.rows()


# --- what leaves a record ---------------------------------------------------------------------------------------------------------


def test_job_leaves_one_record_for_all_its_holds_when_the_doubt_ends(log):
    worker = log.open(7_000)
    subscription = log.open().subscribe(OUTBOX, PLACE)
    token = start(worker.attach(), "a", THE_LOCK, LIMIT)
    log.wait(300)
    assert worker.expire().effects.doubted == [worker.session]
    log.wait(60_000)
    assert (reported(log), due(log), log.machine.doubt_ms(worker.session)) == ([], [], 7_000)

    log.apply(EndDoubt(worker.session))
    will = job("a").will
    run = LostRun(token, will, Owner("host", 7, "a"), "/l", worker.session, "expired", 300, 60_000, is_announced=False)
    assert log.machine.query(DueRunList(PLACE)).runs == (run,)
    assert log.machine.query(LostRunList(PLACE)).runs == (replace(run, will=replace(will, note=b"")),)
    assert [changes for *_, changes in log.read(OUTBOX, PLACE, subscription)] == [(OutboxChanged(),)]
    assert log.machine.doubt_ms(worker.session) is None
    assert log.apply(EndDoubt(worker.session)).effects is None


@pytest.mark.parametrize(("gently", "how"), [(False, "closed"), (True, "dismissed")])
def test_record_says_how_the_session_has_ended(log, gently, how):
    worker = log.open()
    start(worker, "a")
    log.apply(CloseSession(worker.session, gently=gently))
    die(worker)
    assert [run.how for run in log.machine.query(LostRunList(PLACE)).runs] == [how]


def test_released_job_leaves_nothing(log):
    worker = log.open()
    token = start(worker, "a", THE_LOCK, LIMIT)
    worker.give(token)
    worker.call(ReleaseFor(LockRelease("/l", token), "/done", 1_000))
    assert is_empty(log)
    assert worker.expire().effects.doubted == []


def test_job_that_has_released_its_lock_at_its_start_is_lost_with_its_permits(log):
    worker = log.open()
    token = start(worker, "a", THE_LOCK, LIMIT)
    worker.release(token)
    worker.release(token)
    die(worker)
    assert [run.held for run in log.machine.query(LostRunList(PLACE)).runs] == ["/s"]


def test_job_that_has_succeeded_is_not_lost_between_its_releases(log):
    worker = log.open()
    worker.call(LockRelease("/l", start(worker, "a", THE_LOCK, LIMIT), succeeded=True))
    assert is_empty(log)


def test_jobs_without_a_will_a_hold_or_a_grant_leave_nothing(log):
    worker = log.open()
    worker.call(replace(job("a", THE_LOCK), will=None))
    start(worker, "b", Need(RATE, "/r", 1, 1, 1, 100))
    assert worker.call(replace(job("c", THE_LOCK), wait=Wait(b""))).result.is_parked
    assert is_empty(log)


@pytest.mark.parametrize("is_answer_forgotten", [False, True])
def test_cancelled_job_leaves_nothing(log, is_answer_forgotten):
    worker = log.open()
    start(worker, "a")
    start(worker, "b", THE_LOCK, LIMIT)
    worker.call(Cancel(worker.last_request), low_water=worker.last_request if is_answer_forgotten else 0)
    die(worker)
    assert reported(log) == ["a"]


def test_pool_process_that_dies_alone_leaves_nothing(log):
    worker = log.open()
    first, second = worker.attach(), worker.attach()
    start(first, "a")
    start(second, "b")
    first.close_attachment()
    die(worker)
    assert reported(log) == ["b"]


def test_kept_will_outlasts_its_process_until_the_worker_withdraws_it(log):
    worker = log.open()
    handled, unhandled, running = worker.attach(), worker.attach(), worker.attach()
    start(handled, "a")
    start(unhandled, "b")
    start(running, "c")
    assert log.open().call(KeepRuns(PLACE, running.attachment)).result == RunsChanged(0)
    for process in (handled, unhandled):
        assert worker.call(KeepRuns(PLACE, process.attachment)).result == RunsChanged(1)
        process.close_attachment()
    assert worker.call(WithdrawRuns(PLACE, worker.session, handled.attachment)).result == RunsChanged(1)
    die(worker)
    assert sorted(reported(log)) == ["b", "c"]


@pytest.mark.parametrize("is_alive", [True, False])
def test_run_whose_lock_was_broken_is_lost_only_if_it_sends_no_release(log, is_alive):
    worker, operator = log.open(), log.open()
    token = start(worker, "a", THE_LOCK)
    operator.break_lock(token)
    if is_alive:
        assert code(worker.release(token).result) == "NotHolder"
    die(worker)
    assert reported(log) == ([] if is_alive else ["a"])


def test_release_by_another_process_ends_no_will(log):
    worker = log.open()
    log.open().call(LockRelease("/l", start(worker, "a", THE_LOCK), succeeded=True))
    die(worker)
    assert reported(log) == ["a"]


# --- runs that are not lost after all ---------------------------------------------------------------------------------------------


def go_through(worker, steps):
    """Take the worker's runs through the first steps of a loss."""
    log = worker.log

    def announce():
        tokens = tuple(run.token for run in log.machine.query(DueRunList(PLACE)).runs)
        log.open().call(SettleRuns(PLACE, announced=tokens))

    for step in (worker.expire, lambda: log.apply(EndDoubt(worker.session)), announce)[:steps]:
        step()


in_each_state = pytest.mark.parametrize("steps", range(4), ids=["running", "in doubt", "lost", "announced"])


@in_each_state
def test_worker_that_is_back_withdraws_its_runs(log, steps):
    old = log.open()
    start(old, "a")
    go_through(old, steps)
    assert log.open().call(WithdrawRuns(PLACE, old.session)).result == RunsChanged(1)
    die(old)
    assert is_empty(log)


@in_each_state
def test_later_grant_with_the_same_id_replaces_the_run(log, steps):
    old, new = log.open(), log.open()
    start(old, "a")
    go_through(old, steps)
    token = start(new, "a")
    die(old)
    assert reported(log) == due(log) == []
    new.give(token)
    assert is_empty(log)


def test_run_that_is_retaken_twice_is_lost_once_with_its_last_session(log):
    first, second, third = log.open(), log.open(), log.open()
    token = start(first, "a")
    log.wait(1_000)
    for lost, new in ((first, second), (second, third)):
        retake = Retake(job("a").owner, (HeldPermits("/s", 1, 2, token),), (lost.session,), will=job("a").will)
        token = new.call(retake).result.token
        new.call(WithdrawRuns(PLACE, lost.session))
        die(lost)
        assert reported(log) == []
    die(third)
    assert [(run.session, run.ran_ms) for run in log.machine.query(LostRunList(PLACE)).runs] == [(third.session, 1_000)]


def test_worker_that_shuts_down_withdraws_the_runs_whose_releases_are_late(log):
    worker = log.open()
    start(worker.attach(), "a")
    assert worker.call(WithdrawRuns(PLACE, worker.session)).result == RunsChanged(1)
    assert worker.close().effects.doubted == []


def test_announcer_withdraws_a_run_that_had_an_outcome(log):
    (token,) = lose(log, "a")
    assert log.open().call(SettleRuns(PLACE, (token,), (token, token))).result == RunsChanged(1)
    assert is_empty(log)


def test_new_cluster_keeps_only_the_runs_that_were_lost(log):
    lose(log, "lost")
    running, doubted = log.open(), log.open()
    start(running, "running")
    start(doubted, "doubted")
    doubted.expire()
    log.machine.forget_wills()
    die(running)
    die(doubted)
    assert reported(log) == ["lost"]


# --- the end of a report ----------------------------------------------------------------------------------------------------------


def test_record_stays_until_it_is_announced_and_its_report_has_ended(log):
    a, b = lose(log, "a", "b")
    client = log.open()
    assert client.call(SettleRuns(PLACE, announced=(a,))).result == RunsChanged(1)
    assert client.call(DismissRuns(PLACE, (b, b))).result == RunsChanged(1)
    assert client.call(SettleRuns(PLACE, announced=(a,))).result == client.call(DismissRuns(PLACE, (b,))).result == RunsChanged(0)
    assert (reported(log), due(log)) == (["a"], ["b"])
    assert log.machine._runs.tables.run(a).will.note == b""

    client.call(SettleRuns(PLACE, announced=(b,)))
    assert client.call(DismissRuns(PLACE, None)).result == RunsChanged(1)
    assert is_empty(log)


@pytest.mark.parametrize("steps", range(3), ids=["running", "in doubt", "lost"])
def test_later_success_ends_the_report_of_its_subject_and_the_run_stays_due(log, steps):
    old = log.open()
    start(old, "a")
    start(old, "other", subject="other")
    go_through(old, steps)
    succeed(log.open(), "b")
    die(old)
    assert (reported(log), due(log)) == (["other"], ["other", "a"])


@pytest.mark.parametrize("is_lost", [True, False])
def test_report_outlasts_a_failure_an_earlier_run_and_a_success_in_another_place(log, is_lost):
    old, new = log.open(), log.open()
    earlier = start(new, "earlier")
    start(old, "a")
    if is_lost:
        die(old)
    new.call(SemaphoreRelease("/s", earlier, succeeded=True))
    new.give(start(new, "failed"))
    succeed(new, "b", place="/shop/other")
    die(old)
    assert reported(log) == ["a"]


def test_no_success_ends_the_report_of_a_run_without_a_subject(log):
    lose(log, "a", subject="")
    succeed(log.open(), "b", subject="")
    assert reported(log) == ["a"]


# --- places and pages -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["/bank/lost", "/shopping", "/shop-2/lost", "/shop0", "/sho"])
def test_requests_see_and_change_nothing_outside_their_path(log, place):
    old, client = log.open(), log.open()
    token = start(old, "a", place=place)
    die(old)
    for operation in (
        WithdrawRuns("/shop", old.session),
        SettleRuns("/shop", (token,), (token,)),
        DismissRuns("/shop", (token,)),
        DismissRuns("/shop", None),
    ):
        assert client.call(operation).result == RunsChanged(0)
    succeed(client, "a", place="/shop")
    assert reported(log, "/shop") == reported(log, "/shop", after=("", 0)) == due(log, "/shop") == []
    assert reported(log, "/shop", subject="key", after=(place, 1_000)) == []
    assert reported(log, place) == due(log, place) == ["a"]


def test_operators_and_announcers_cannot_touch_a_run_that_is_not_lost(log):
    worker, client = log.open(), log.open()
    token = start(worker, "a")
    worker.expire()
    for operation in (SettleRuns(PLACE, (token,), (token,)), DismissRuns(PLACE, (token,)), DismissRuns(PLACE, None)):
        assert client.call(operation).result == RunsChanged(0)
    die(worker)
    assert reported(log) == ["a"]


@pytest.mark.parametrize(("path", "subject", "expected"), [("/shop", "", "dcba"), (PLACE, "", "cba"), (PLACE, "key", "ba")])
def test_pages_list_each_run_once_with_the_total(log, path, subject, expected):
    lose(log, "a", "b")
    lose(log, "c", subject="key2")
    lose(log, "d", place="/shop")
    after = None
    for name in expected:
        page = log.machine.query(LostRunList(path, after, subject, runs_max=1))
        (run,) = page.runs
        assert (run.will.id, page.total, page.has_more) == (name, len(expected), name != "a")
        after = run.will.place, run.token


def test_page_of_the_largest_wills_fits_into_a_frame():
    log = Log(check_every=1_000)
    text = "\N{ROCKET}" * (TEXT_BYTES_MAX // 4 - 1)
    worker = log.open()
    for number in range(RUNS_MAX):
        start(worker, "a", id=f"{text}{number}", subject=text, summary=bytes(SUMMARY_BYTES_MAX), note=bytes(NOTE_BYTES_MAX))
    die(worker)
    for query in (LostRunList(PLACE), DueRunList(PLACE)):
        page = log.machine.query(query)
        assert page.runs
        assert len(encode(page)) < CLIENT_FRAME_BYTES_MAX // 2


# --- bounds -----------------------------------------------------------------------------------------------------------------------


def test_thousands_of_runs_of_one_session_take_several_bounded_entries():
    log = Log(check_every=100_000)
    worker, count = log.open(), ENTRY_WORK_MAX + 100
    for number in range(count):
        start(worker, str(number))
    assert worker.expire().work <= ENTRY_WORK_MAX + 10
    assert log.semaphore().taken, "the session is freed in slices"

    while log.machine.doubt_ms(worker.session) is not None:
        copy = restored(written(log.machine))
        applied = log.apply(EndDoubt(worker.session))
        copy.apply(*log.entries[-1])
        assert copy.digest() == log.machine.digest()
        assert applied.work <= RUNS_CHANGED_MAX
        assert log.machine.doubt_ms(worker.session) == (0 if applied.effects.doubted else None)
    assert log.machine.query(DueRunList(PLACE)).total == count

    client, part = log.open(), RunsChanged(RUNS_CHANGED_MAX, has_more=True)
    assert succeed(client, "later").work <= RUNS_CHANGED_MAX
    assert client.call(DismissRuns(PLACE, None)).result == part
    assert client.call(WithdrawRuns(PLACE, worker.session)).result == part
    assert log.machine.query(DueRunList(PLACE)).total == count - RUNS_CHANGED_MAX
    tables = log.machine._runs.tables
    while tear_down(log.machine, 100):
        pass
    assert not any((tables.rows(), tables.by_id, tables.lost_by_session, tables.due, tables.reported, tables.by_subject))


@pytest.mark.parametrize(("bound", "value"), [("RUNS_KEPT_MAX", 3), ("RUNS_BYTES_MAX", 3_600)])
def test_oldest_announced_run_makes_room_and_without_one_a_job_starts_without_its_will(log, monkeypatch, bound, value):
    monkeypatch.setattr(f"coord_core.machine.lost_runs.tables.{bound}", value)
    large = {"summary": bytes(1_000)}
    _, b, c = lose(log, "a", "b", "c", **large)
    log.open().call(SettleRuns(PLACE, announced=(c, b)))
    lose(log, "d", **large)
    assert reported(log) == ["d", "c", "a"]
    lose(log, "e", "f", **large)
    assert reported(log) == due(log) == ["e", "d", "a"]
    assert log.machine.query(LostRunList(PLACE)).is_full


def test_wills_of_a_session_are_bounded(log, monkeypatch):
    monkeypatch.setattr("coord_core.machine.lost_runs.tables.WILLS_PER_SESSION_MAX", 2)
    lose(log, "a", "b", "c")
    assert reported(log) == ["b", "a"]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"id": ""}, "InvalidRequest"),
        ({"id": "a" * (TEXT_BYTES_MAX + 1)}, "InvalidRequest"),
        ({"subject": "a" * (TEXT_BYTES_MAX + 1)}, "InvalidRequest"),
        ({"place": "lost"}, "InvalidRequest"),
        ({"summary": bytes(SUMMARY_BYTES_MAX + 1)}, "LimitExceeded"),
        ({"note": bytes(NOTE_BYTES_MAX + 1)}, "LimitExceeded"),
    ],
)
def test_job_with_an_invalid_will_is_refused(log, fields, expected):
    worker, invalid = log.open(), job("a", **fields)
    assert code(worker.call(invalid).result) == expected
    assert code(worker.call(Retake(invalid.owner, (HeldPermits("/s", 1, 2, 1),), (), will=invalid.will)).result) == expected
    assert not log.semaphore().holders


def test_invalid_operations_are_refused(log):
    client, many = log.open(), tuple(range(RUNS_MAX + 1))
    assert code(client.call(WithdrawRuns("", client.session)).result) == "InvalidRequest"
    assert code(client.call(DismissRuns("", None)).result) == "InvalidRequest"
    assert (
        code(client.call(DismissRuns(PLACE, many)).result) == code(client.call(SettleRuns(PLACE, many)).result) == "LimitExceeded"
    )
    assert code(log.machine.query(LostRunList(""))) == code(log.machine.query(DueRunList(""))) == "InvalidRequest"


# --- upgrades ---------------------------------------------------------------------------------------------------------------------


def test_version_6_ignores_wills():
    log = Log(version=6)
    lose(log, "a")
    assert is_empty(log)


def test_requests_of_a_run_need_no_version_7():
    release = SemaphoreRelease("/s", 1, succeeded=True)
    for operation in (job("a"), LockRelease("/l", 1, succeeded=True), release, ReleaseFor(release, "/done", 1)):
        assert TABLE.needed_by(operation) == 7
        assert TABLE.needed_by(without_optional_fields(operation)) <= 6


def test_list_says_that_runs_are_in_doubt_until_they_are_lost_or_repeated(log):
    first, second = log.open(), log.open()
    start(first, "a")
    start(second, "b", subject="other")
    assert not log.machine.query(LostRunList(PLACE)).has_doubts
    first.expire()
    assert log.machine.query(LostRunList(PLACE)).has_doubts
    assert not log.machine.query(LostRunList("/other")).has_doubts
    succeed(log.open(), "again")
    assert not log.machine.query(LostRunList(PLACE)).has_doubts
    die(second)
    assert not log.machine.query(LostRunList(PLACE)).has_doubts
