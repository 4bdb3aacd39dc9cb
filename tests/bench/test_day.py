"""The evaluation of a day's journal finds each fault, and none in a healthy day."""

import pytest

from bench.day import evaluation
from bench.day.headlines import read_page
from bench.day.journal import JOURNAL, Call, Ended, Journal, Look, Period, Received, Started, Totals, WorkerKilled, append
from bench.day.plan import Plan
from bench.day.report import print_report


def call(name, sent_s=0, **fields):
    return Call(name, kind="plain", sent_s=sent_s, **fields)


def run(name, start_s, end_s, *, retries=0, has_failed=False):
    return [Started(name, retries=retries, at_s=start_s), Ended(name, start_s=start_s, end_s=end_s, has_failed=has_failed)]


def totals(*, title="1.0", waiting=()):
    return Totals(title=title, last_call_s=90, at_s=100, log_entries=6, written_bytes=8000, load=1, waiting=frozenset(waiting))


def day(*entries, waiting=()):
    return Journal([*entries, totals(waiting=waiting)])


def test_call_without_a_success_is_lost():
    calls = map(call, ["fine", "vanished", "killed", "failed"])
    journal = day(*calls, *run("fine", 1, 2), Started("killed", retries=0, at_s=1), *run("failed", 1, 2, has_failed=True))
    assert evaluation.lost(journal) == {"vanished", "killed", "failed"}


@pytest.mark.parametrize(("sent_s", "lock", "found"), [(2, "x", set()), (4, "x", {"b"}), (2, "y", {"b"})])
def test_skipped_singleton_call_is_lost_unless_it_was_a_duplicate(sent_s, lock, found):
    calls = [Call("a", kind="singleton", sent_s=0, lock="x"), Call("b", kind="singleton", sent_s=sent_s, lock=lock)]
    assert evaluation.lost(day(*calls, *run("a", 1, 3))) == found


def test_call_that_still_waits_is_not_lost_and_its_wait_counts():
    journal = day(call("waits", sent_s=30), call("sent while draining", sent_s=99), waiting=["waits"])
    assert evaluation.lost(journal) == set()
    assert [wait.length_s for wait in evaluation.waits(journal, kind="plain")] == [70]


@pytest.mark.parametrize(
    ("has_failed", "retries", "found"), [(False, 0, {"a"}), (False, 1, {"a"}), (True, 0, {"a"}), (True, 1, set())]
)
def test_second_run_is_doubled_unless_it_retries_a_failure(has_failed, retries, found):
    journal = day(call("a"), *run("a", 1, 2, has_failed=has_failed), *run("a", 3, 4, retries=retries))
    assert evaluation.doubled(journal) == found


@pytest.mark.parametrize(("permits", "found"), [(1, {"b", "c", "d"}), (2, {"c"}), (3, set())])
def test_run_beyond_the_permits_of_its_lock_overlaps(permits, found):
    calls = [call(name, lock="x", permits=permits) for name in "abcde"]
    journal = day(*calls, *run("b", 2, 4), *run("c", 3, 5), *run("d", 6, 7), *run("a", 1, 9), *run("e", 9, 10))
    assert evaluation.overlapping(journal) == found


def killed_run(name):
    """A run from second 1 until its worker is killed at second 5."""
    return [Received(name, "w1", 1), Started(name, retries=0, at_s=1, worker="w1"), WorkerKilled("w1", at_s=5)]


def test_killed_run_that_is_repeated_is_no_fault_but_is_reported(tmp_path, capsys):
    for entry in (call("a", lock="x"), *killed_run("a"), *run("a", 65, 66), totals()):
        append(entry, tmp_path / JOURNAL)
    print_report([tmp_path])
    printed = capsys.readouterr().out
    for fault in ("lost", "doubled", "overlapping"):
        assert f"| calls {fault} | 0 |" in printed
    assert "| longest delay of the killed worker's tasks | 60.00 s (of 1; 1 running) |" in printed
    assert "killed with their worker: a" in printed


def test_killed_run_that_is_not_repeated_is_lost():
    journal = day(call("a"), *killed_run("a"))
    assert evaluation.lost(journal) == {"a"}
    assert evaluation.delays_after_kill(journal) == {"a": 95}


@pytest.mark.parametrize(("start_s", "found"), [(4, {"b"}), (6, set())])
def test_killed_run_has_its_lock_until_the_kill(start_s, found):
    journal = day(call("a", lock="x"), call("b", lock="x"), *killed_run("a"), *run("b", start_s, 7))
    assert evaluation.overlapping(journal) == found


@pytest.mark.parametrize("other", [Ended("a", start_s=1, end_s=2), Started("a", retries=0, at_s=2, worker="w2")])
def test_kill_excuses_no_run_that_had_ended_or_was_on_another_worker(other):
    assert evaluation.doubled(day(call("a"), *killed_run("a"), other, *run("a", 65, 66))) == {"a"}


def test_delay_after_a_kill_leaves_out_countdowns_and_calls_that_wait_in_the_cluster():
    before = [Received("prefetched", "w1", 1), Received("countdown", "w1", 1, due_s=50), Received("parked", "w1", 1)]
    after = [Received(name, "w2", 65, is_redelivered=True) for name in ("prefetched", "countdown")]
    runs = [*run("prefetched", 66, 67), *run("countdown", 66, 67), Received("parked", "w2", 80), *run("parked", 80, 81)]
    journal = day(*before, WorkerKilled("w1", at_s=5), *after, *runs)
    assert evaluation.delays_after_kill(journal) == {"prefetched": 61, "countdown": 16}


def test_runs_without_a_common_lock_do_not_overlap():
    runs = [entry for name in "abcd" for entry in run(name, 1, 2)]
    assert evaluation.overlapping(day(call("a", lock="x"), call("b", lock="y"), call("c"), call("d"), *runs)) == set()


def test_workflow_shares_its_lock_among_its_steps_and_keeps_it_between_them():
    steps = [call(name, lock="x", workflow=name[0]) for name in ("a1", "a2", "a3", "b1")]
    journal = day(*steps, *run("a1", 1, 2), *run("a2", 1, 2), *run("b1", 3, 4), *run("a3", 5, 6))
    assert evaluation.overlapping(journal) == {"b1"}


@pytest.mark.parametrize(("worker", "found"), [("w1", {"push"}), ("w2", set())])
def test_call_that_overtakes_is_out_of_order(worker, found):
    calls = [call("commit", lock="x"), call("push", lock="x"), call("other", lock="y")]
    receipts = [Received("commit", "w1", 1), Received("push", worker, 2), Received("other", "w1", 2), Received("commit", "w1", 5)]
    journal = day(*calls, *receipts, *run("other", 2, 3), *run("push", 3, 4), *run("commit", 5, 6))
    assert evaluation.out_of_received_order(journal, kind="plain") == found
    assert evaluation.out_of_sent_order(journal, kind="plain") == {"push"}


def test_late_retry_is_not_out_of_order():
    runs = [*run("a", 1, 2, has_failed=True), *run("b", 2, 3), *run("a", 4, 5, retries=1)]
    assert evaluation.out_of_sent_order(day(call("a", lock="x"), call("b", lock="x"), *runs), kind="plain") == set()


def test_rate_counts_only_the_time_with_a_backlog():
    entries = []
    for start_s in [*range(10, 20), 20, 25, 30]:
        entries += [call(str(start_s), sent_s=10), *run(str(start_s), start_s, start_s)]
    assert evaluation.starts_per_s(day(*entries), kind="plain") == 0.6
    assert evaluation.starts_per_s(day(*entries), kind="plain", within=[Period("rush", 20, 60)]) == 0.2


def test_looks_count_apart_in_a_deploy_and_its_margin_but_not_in_a_rush():
    before, during, in_margin, after = (Look(at_s, "good", "") for at_s in (9, 10, 21, 20 + evaluation.MARGIN_S))
    journal = day(before, during, in_margin, after, Period("deploy", 10, 20), Period("rush", 0, 100))
    assert evaluation.split_looks(journal) == ([before, after], [during, in_margin])


@pytest.mark.parametrize(("level", "is_green"), [("good", True), ("notice", False), ("warning", False)])
def test_headline_is_judged_by_its_colour(level, is_green):
    page = f"""<section class="headline {level}"><h1><a href="/">Tom &amp;\n Jerry</a></h1></section>
        <li> <svg class="icon notice"></svg> <div><a href="/">Tasks wait</a></div></li>
        <li> <svg class="icon warning"></svg> <div><a href="/">Tasks fail</a> Advice</div></li>
        <li> <svg class="icon error"></svg> <div><b>n1 is down</b> Advice</div></li>"""
    look = read_page(page, at_s=0)
    assert (look.is_green, look.headline, look.warnings) == (is_green, "Tom & Jerry", ("Tasks fail", "n1 is down"))


def test_page_without_a_headline_is_not_green():
    assert not read_page("<h1>Log in</h1>", at_s=0).is_green


def test_each_release_gets_the_same_calls():
    assert Plan(minutes=0.5).calls() == Plan(minutes=0.5).calls()


def test_report_has_a_column_for_each_day_and_counts_headlines(tmp_path, capsys):
    days = {"old": run("a", 1, 2), "new": [Look(1, "notice", "3 tasks wait"), Look(2, "notice", "1,200 tasks wait")]}
    for title, entries in days.items():
        (tmp_path / title).mkdir()
        for entry in (call("a"), *entries, totals(title=title)):
            append(entry, tmp_path / title / JOURNAL)
    print_report([tmp_path / title for title in days])
    printed = capsys.readouterr().out
    assert "| | old | new |" in printed
    assert "| calls lost | 0 | 1 |" in printed
    assert "2  notice: N tasks wait" in printed
