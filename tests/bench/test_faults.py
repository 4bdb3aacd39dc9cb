"""The table of faults: its evaluation, and what the settings for production promise under each fault."""

import sys
from pathlib import Path

import kombu
import pytest

import coord_core
from bench.day.journal import Call, Ended, Journal, Received, Started, WorkerKilled
from bench.day.release import Release
from bench.faults import outcome, plan
from bench.faults.__main__ import format_table
from bench.faults.cell import Cell, Column, Fault, celery_settings
from tests.coord_celery.manual import PAGES, production_settings

CALLS = {call.name: call for call in plan.calls()}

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


def evaluate(*entries, has_limits=True, pending=()):
    return outcome.evaluate(Journal(list(entries)), has_limits=has_limits, pending=set(pending), ended_workers=set())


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
    has_lock = CALLS[name].kind in plan.KINDS_WITH_LOCK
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


@pytest.mark.slow
@pytest.mark.skipif(kombu.VERSION < (5, 7), reason="the settings for production need Celery 5.7")
@pytest.mark.parametrize("fault", Fault, ids=lambda fault: fault.name.lower())
def test_calls_and_workers_survive_with_the_settings_for_production(fault, tmp_path):
    this_checkout = Release(python=Path(sys.executable), version=coord_core.__version__)
    cell = Cell(fault, Column.PRODUCTION, release=this_checkout, parent_folder=tmp_path)
    found = cell.run(timeout_s=200)
    assert not found.not_ended
    assert not found.overlapping
    assert not found.ended_workers
    if fault in (Fault.NONE, Fault.KILL, Fault.DEPLOY):
        assert not found.not_sent
    assert len(found.not_sent) < sum(call.at_s > plan.FAULT_AT_S for call in CALLS.values()), "the publisher recovers"
    logs_by_worker = {f"celery@{path.stem}": path.read_text() for path in cell.folder.glob("worker-*.log")}
    for name in found.ran_twice | found.copies_left:
        assert reason_for_copy(name, cell.journal(), logs_by_worker), f"see {name} in {cell.folder}"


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


def test_master_name_is_merged_into_the_transport_options_of_the_manual():
    settings = celery_settings(Column.PRODUCTION, broker_url="sentinel://127.0.0.1")
    recommended = production_settings("Redis")["broker_transport_options"]
    assert settings["broker_transport_options"] == {**recommended, "master_name": "shop"}


def test_table_shows_only_counts_above_zero():
    found = evaluate(*map(sent, CALLS), *run(FIRST, 3, 4))
    assert format_table({(Fault.DEPLOY, Column.PLAIN): found}).splitlines() == [
        "| fault | plain Celery |",
        "|---|---|",
        "| a deploy | not ended: 59, delay: 3 s |",
    ]
