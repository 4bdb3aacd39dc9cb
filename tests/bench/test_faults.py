"""The tables of faults: their evaluation, and what coord's defaults promise under each fault."""

import os
import socket
import sys
from pathlib import Path

import pytest

import coord_core
from bench.day.journal import Call, Due, DueRan, Ended, Journal, Period, Received, Started, WorkerKilled
from bench.day.release import Release
from bench.faults import outcome, plan
from bench.faults.__main__ import format_kills, format_table, select_rows
from bench.faults.broker import COMMON_ROWS, KILLS, Fault
from bench.faults.cell import Cell, Column
from bench.faults.gateway import Gateway
from bench.faults.rabbitmq_broker import FaultyRabbitMQ
from bench.faults.redis_broker import FaultyRedis
from tests.coord_celery import rabbitmq
from tests.coord_celery.manual import PAGES

CALLS = {call.name: call for call in plan.calls()}
KINDS = {call.name: call.kind for call in plan.calls(fills_workers=True)}
RABBITMQ_PROGRAMS = os.environ.get(rabbitmq.VARIABLE)
#: After a restart, RabbitMQ can keep a delayed message that is due for this long: brokers.md, "Quorum queues".
DEAD_LETTER_RETRY_S = 180

# The reasons for a second run, in the words of brokers.md.
LOST_ACKNOWLEDGEMENT = "its acknowledgement is lost"
RESTORED_WHILE_RUNNING = "When kombu closes a broken connection"


def names(kind):
    return [call.name for call in CALLS.values() if call.kind == kind and not call.countdown_s]


FIRST, SECOND, *_ = names("plain")
COUNTDOWN = next(call for call in CALLS.values() if call.countdown_s)


def sent(name):
    return Call(name, kind=CALLS[name].kind, sent_s=0)


def run(name, start_s, end_s):
    return [Started(name, retries=0, at_s=start_s, worker="a"), Ended(name, start_s=start_s, end_s=end_s)]


def evaluate(*entries, has_limits=True, pending=(), failed=(), beat_stop_s=0, ended=(), hung=()):
    return outcome.evaluate(
        Journal([*entries, Period(outcome.BEAT, start_s=0, end_s=beat_stop_s)]),
        planned=plan.calls(),
        has_limits=has_limits,
        pending=set(pending),
        failed=set(failed),
        ended_processes=set(ended),
        hung_processes=set(hung),
    )


def tick(due_s, *, runs=1):
    return [Due(f"at {due_s}", due_s=due_s), *[DueRan(f"at {due_s}", at_s=due_s)] * runs]


def has_run_twice_after_reconnecting(name, journal, log):
    """Whether the call ran twice, although its first worker already knew of the lost connection when the call arrived."""
    before_loss, *_ = log.partition("Connection to broker lost")
    runs = [run for run in journal.all(Ended) if run.name == name]
    return len(runs) > 1 and before_loss != log and f"[{name}] received" not in before_loss


def reason_for_copy(name, journal, logs_by_worker):
    """Return the manual's reason why a call that has ended runs again, or still has a message.  None if there is no reason."""
    first = next(run for run in journal.all(Ended) if run.name == name)
    [worker] = [start.worker for start in journal.all(Started) if (start.name, start.at_s) == (name, first.start_s)]
    log = logs_by_worker[worker]
    has_lost_connection = "Connection to broker lost" in log
    arrivals = [receipt.at_s for receipt in journal.all(Received) if receipt.name == name]
    has_lock = KINDS[name] in plan.KINDS_WITH_LOCK
    if any(first.start_s < at_s < first.end_s for at_s in arrivals):
        if has_lock:
            return None  # the worker must drop this copy
        return RESTORED_WHILE_RUNNING if has_lost_connection else None
    if has_lock and has_run_twice_after_reconnecting(name, journal, log):
        return None
    was_killed = any(kill.worker == worker for kill in journal.all(WorkerKilled))
    if any([was_killed, has_lost_connection, "Couldn't ack" in log]):
        return LOST_ACKNOWLEDGEMENT
    return None


def check_cell(broker, folder, *, timeout_s=180):
    this_checkout = Release(python=Path(sys.executable), version=coord_core.__version__)
    cell = Cell(broker, Column.COORD, release=this_checkout, parent_folder=folder)
    found = cell.run(timeout_s=timeout_s)
    assert not found.overlapping
    assert not found.hung_processes
    assert outcome.BEAT not in found.ended_processes
    if broker.fault is not Fault.READONLY:  # Celery ends each worker that gets this error
        assert not found.ended_processes
    assert bool(found.failed) == (broker.fault is Fault.KILL_EARLY_ACK)
    if broker.fault is Fault.KILL_EARLY_ACK:
        assert not found.guarded_without_outcome
    elif len(found.ended_processes) < plan.WORKERS:
        # As in plain Celery, Redis keeps the plain tasks of a lost connection until its visibility timeout.
        assert all(isinstance(broker, FaultyRedis) and plan.is_plain(name) for name in found.not_ended)
    if broker.fault in COMMON_ROWS:
        assert not found.not_sent
    if broker.fault in COMMON_ROWS.keys() - set(KILLS):
        assert not found.not_ended
        assert not found.due_never_ran
    if broker.fault in (Fault.NONE, Fault.ALARM):
        assert not found.due_ran_twice
    assert len(found.not_sent) < sum(call.at_s > plan.FAULT_AT_S for call in CALLS.values()), "the publisher recovers"
    if broker.fault is Fault.IDLE:
        assert not found.ran_twice
    stopped = {run.name for run in cell.journal().all(Ended) if run.has_failed}
    assert [KINDS[name] for name in stopped] == (["singleton"] if broker.fault is Fault.OUTAGE else [])
    logs_by_worker = {f"celery@{path.stem}": path.read_text() for path in cell.folder.glob("worker-*.log")}
    for name in (found.ran_twice | found.copies_left) & KINDS.keys() - stopped:
        assert reason_for_copy(name, cell.journal(), logs_by_worker), f"see {name} in {cell.folder}"


@pytest.mark.slow
@pytest.mark.parametrize("fault", FaultyRedis.rows, ids=lambda fault: fault.name.lower())
def test_calls_and_workers_survive_with_the_defaults(fault, tmp_path):
    check_cell(FaultyRedis(fault), tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not RABBITMQ_PROGRAMS, reason="run `python3 -m scripts.engines rabbitmq`")
@pytest.mark.parametrize("fault", FaultyRabbitMQ.rows, ids=lambda fault: fault.name.lower())
def test_calls_and_workers_survive_on_rabbitmq_4_with_the_defaults(fault, tmp_path):
    """A classic queue is down while its node is, so that row has a quorum queue."""
    broker = FaultyRabbitMQ(fault, programs=Path(RABBITMQ_PROGRAMS), has_quorum_queue=fault is Fault.NODE_KILLED)
    check_cell(broker, tmp_path, timeout_s=180 + DEAD_LETTER_RETRY_S)


@pytest.mark.parametrize("reason", [LOST_ACKNOWLEDGEMENT, RESTORED_WHILE_RUNNING])
def test_manual_names_the_reason_for_a_second_run(reason):
    assert reason in " ".join((PAGES / "brokers.md").read_text().split())


@pytest.mark.parametrize(
    ("kind", "copy_at_s", "log", "reason"),
    [
        ("plain", 2, "Connection to broker lost", RESTORED_WHILE_RUNNING),
        ("limit_3", 2, "Connection to broker lost", None),
        ("limit_3", 4, "Couldn't ack", LOST_ACKNOWLEDGEMENT),
        ("limit_3", 4, "Connection to broker lost", None),
        ("plain", 2, "", None),
        ("plain", 4, "", None),
    ],
)
def test_reason_for_a_second_run_needs_evidence(kind, copy_at_s, log, reason):
    name = names(kind)[0]
    journal = Journal([*run(name, 1, 3), Received(name, worker="b", at_s=copy_at_s), *run(name, 5, 7)])
    assert reason_for_copy(name, journal, {"a": log}) == reason


def test_only_a_call_that_was_sent_must_end():
    found = evaluate(sent(FIRST))
    assert found.not_ended == {FIRST}
    assert found.not_sent == CALLS.keys() - {FIRST}


def test_pending_message_is_a_copy_only_if_its_call_has_ended():
    found = evaluate(sent(FIRST), sent(SECOND), *run(FIRST, 1, 2), pending=[FIRST, SECOND])
    assert (found.copies_left, found.not_ended) == ({FIRST}, {SECOND})


def test_killed_run_counts_as_a_delay_and_not_as_a_run():
    killed = [sent(FIRST), Started(FIRST, retries=0, at_s=1, worker="b"), WorkerKilled("b", at_s=2)]
    found = evaluate(*killed, *run(FIRST, 60, 61))
    assert (found.ran_twice, found.delay_s_max) == (set(), 60)
    assert not outcome.running(Journal(killed))


def test_delay_excludes_the_countdown_and_a_second_run():
    name, due_s = COUNTDOWN.name, COUNTDOWN.countdown_s
    assert evaluate(sent(name), *run(name, due_s + 2, due_s + 3), *run(name, 90, 91)).delay_s_max == 2


@pytest.mark.parametrize("has_limits", [False, True])
@pytest.mark.parametrize(("kind", "overlaps"), [("singleton", 1), ("limit_3", 1), ("plain", 0), ("rate", 0)])
def test_simultaneous_runs_of_one_call_count_alike_in_all_columns(kind, overlaps, has_limits):
    name = names(kind)[0]
    found = evaluate(*run(name, 1, 3), *run(name, 2, 4), has_limits=has_limits)
    assert (found.ran_twice, len(found.overlapping)) == ({name}, overlaps)


@pytest.mark.parametrize(("kind", "permits"), plan.PERMITS.items())
def test_run_above_a_limit_overlaps_only_with_coord(kind, permits):
    runs = [entry for name in names(kind)[: permits + 1] for entry in run(name, 1, 2)]
    assert len(evaluate(*runs).overlapping) == 1
    assert not evaluate(*runs, has_limits=False).overlapping


def test_calls_are_counted_by_their_state():
    journal = Journal([sent(FIRST), sent(SECOND), sent(COUNTDOWN.name), Started(FIRST, retries=0, at_s=0)])
    assert outcome.count_states(journal, now_s=1) == {"running": 1, "waiting": 1, "counting down": 1}


def test_due_time_runs_twice_or_never():
    found = evaluate(*tick(0), *tick(2, runs=3), *tick(4, runs=0), *tick(6), beat_stop_s=7)
    assert (found.due_ran_twice, found.due_never_ran, found.due_skipped) == ({"at 2"}, {"at 4"}, 0)


def test_due_time_that_sigterm_may_have_interrupted_need_not_run():
    assert not evaluate(*tick(0), *tick(2, runs=0), beat_stop_s=2.1).due_never_ran


@pytest.mark.parametrize(
    ("due_times", "beat_stop_s", "skipped"),
    [([0, 2.1, 4.3], 6.4, 0), ([0, 2, 2, 2, 4], 5, 0), ([0, 2, 10], 11, 3), ([0, 2], 10, 3)],
    ids=["drift", "retries", "late beat", "dead beat"],
)
def test_gaps_between_due_times_count_as_skipped(due_times, beat_stop_s, skipped):
    entries = [entry for due_s in due_times for entry in tick(due_s)]
    assert evaluate(*entries, beat_stop_s=beat_stop_s).due_skipped == skipped


def test_pending_message_of_a_due_time_that_ran_is_a_copy():
    assert evaluate(*tick(0), *tick(2, runs=0), pending=["at 0", "at 2"]).copies_left == {"at 0"}


def test_beat_is_not_counted_as_a_worker():
    problems = evaluate(*map(sent, CALLS), ended=["a", "beat"], hung=["b"]).problems()
    assert (problems["workers ended"], problems["beat ended"], problems["workers hung"]) == ({"a"}, {"beat"}, {"b"})


def test_additional_long_runs_fill_all_processes_and_rename_no_call():
    calls = plan.calls(fills_workers=True)
    assert calls[: len(CALLS)] == plan.calls()
    assert sum(call.duration_s > 12 for call in calls) == plan.WORKERS * plan.PROCESSES_PER_WORKER


@pytest.mark.parametrize(
    ("brokers", "faults", "rows"),
    [
        ([], ["restart", "alarm"], [("redis", Fault.RESTART), ("rabbitmq4", Fault.ALARM)]),
        (["rabbitmq4"], ["restart"], [("rabbitmq4", Fault.RESTART)]),
        (["redis", "rabbitmq4"], ["none", "none"], [("redis", Fault.NONE), ("rabbitmq4", Fault.NONE)]),
        (["redis"], [], [("redis", fault) for fault in FaultyRedis.rows]),
    ],
    ids=["first table", "other table", "both tables", "whole table"],
)
def test_options_select_rows(brokers, faults, rows):
    assert select_rows(brokers, faults) == rows


def test_each_fault_has_a_row_and_is_refused_for_another_table():
    assert {fault for _, fault in select_rows([], [])} == set(Fault)
    with pytest.raises(ValueError, match="the table for redis has no fault alarm"):
        select_rows(["redis"], ["alarm"])


def test_open_connection_stays_with_its_server_when_the_gateway_gets_another_target():
    with (
        socket.create_server(("127.0.0.1", 0)) as old,
        socket.create_server(("127.0.0.1", 0)) as new,
        Gateway(old.getsockname()[1]) as gateway,
        socket.create_connection(gateway.server_address) as client,
        old.accept()[0] as accepted,
    ):
        gateway.target_port = new.getsockname()[1]
        client.sendall(b"a")
        assert accepted.recv(1) == b"a"
        with socket.create_connection(gateway.server_address):
            new.accept()[0].close()


def test_client_notices_a_dropped_connection_only_at_its_next_request():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Gateway(server.getsockname()[1], idle_s_max=0.01) as gateway,
        socket.create_connection(gateway.server_address) as client,
        server.accept()[0] as accepted,
    ):
        assert accepted.recv(1) == b""
        with pytest.raises(BlockingIOError):
            client.recv(1, socket.MSG_DONTWAIT)
        client.sendall(b"a")
        assert client.recv(1) == b""


def test_stopped_run_counts_as_a_second_run_and_as_a_delay():
    stopped = [Started(FIRST, retries=0, at_s=1), Ended(FIRST, start_s=1, end_s=14, has_failed=True)]
    assert evaluate(sent(FIRST), *stopped).not_ended == {FIRST}
    found = evaluate(sent(FIRST), *stopped, *run(FIRST, 50, 70))
    assert (found.not_ended, found.ran_twice, found.delay_s_max) == (set(), {FIRST}, 50)


def test_guarded_call_has_an_outcome_if_it_has_succeeded_or_failed():
    succeeded, failed, silent = names("singleton")[:3]
    found = evaluate(*map(sent, (FIRST, succeeded, failed, silent)), *run(succeeded, 3, 4), failed=[failed])
    assert (found.not_ended, found.failed) == ({FIRST, silent}, {failed})
    lines = format_kills({(Fault.KILL, Column.COORD): found}, labels=COMMON_ROWS)
    assert lines == ["a worker is killed: 1 singleton or limited calls without an outcome"]


def test_table_shows_only_counts_above_zero():
    found = evaluate(*map(sent, CALLS), *run(FIRST, 3, 4))
    assert format_table({(Fault.DEPLOY, Column.PLAIN): found}, labels=COMMON_ROWS).splitlines() == [
        "| fault | plain Celery |",
        "|---|---|",
        "| a deploy | not ended: 59 (11 plain), delay: 3 s (plain: 3 s) |",
    ]
