"""Workers write little while tasks succeed, and operators still learn in time what matters.  The clock is simulated."""

import random
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest
from coord_celery.cluster.paths import app_path
from coord_celery.watching.observer import Observer
from coord_celery.watching.reports import pacing
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.outcomes import Batch, Run, Runs, entry_key, kind_key, time_of
from coord_celery.watching.reports.pacing import PAUSE_S_MAX, Pacer
from coord_celery.watching.reports.reporter import TICK_S
from hypothesis import given
from hypothesis import strategies as st

from coord_core import errors
from tests.coord_celery.watching.reports.values import Values
from tests.support.tiers import more, slow


class Fleet:
    def __init__(self, monkeypatch, workers, *, seed=0, listed=None):
        """`listed`: how many workers the cluster knows, if only some are simulated."""
        self.now, self.random = 1e9, random.Random(seed)
        clock = SimpleNamespace(time=lambda: self.now, monotonic=lambda: self.now)
        monkeypatch.setattr(pacing, "time", clock)
        monkeypatch.setattr("coord_celery.watching.observer.time", clock)
        monkeypatch.setattr(pacing, "SystemRandom", lambda: self.random)
        self.values = Values(listed or workers)
        self.batches = [Batch() for _ in range(workers)]
        self.pacers = [Pacer(batch) for batch in self.batches]

    def run(self, worker, name, outcome="succeeded"):
        self.now += 1e-5
        self.batches[worker].add(kind_key(name), Runs.of_kind(Run(outcome, self.now, worker=f"w{worker}")))
        return self.now

    def wait(self, seconds=TICK_S):
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for batch, pacer in zip(self.batches, self.pacers, strict=True):
                with suppress(errors.Unavailable):
                    if batch:
                        pacer.store(self.values)

    def row(self, name):
        return self.values.rows()[kind_key(name)]


@pytest.mark.parametrize(
    ("workers", "tasks_per_s", "failing", "writes_per_s"),
    [(10, 20, 0, 3.5), (10, 20, 0.02, 4.5), more(100, 100, 0, 11), slow(500, 20, 0, 15), slow(500, 100, 0.02, 20)],
)
def test_healthy_tasks_of_200_kinds_cause_few_writes(monkeypatch, workers, tasks_per_s, failing, writes_per_s):
    fleet, writes = Fleet(monkeypatch, workers), []
    seconds = pacing.round_s(workers)
    for _ in range(round((60 + seconds) / TICK_S)):
        for _ in range(round(tasks_per_s * TICK_S)):
            outcome = "failed" if fleet.random.random() < failing else "succeeded"
            fleet.run(fleet.random.randrange(workers), str(fleet.random.randrange(200)), outcome)
        fleet.wait()
        writes.append(fleet.values.writes)
    assert (writes[-1] - writes[round(60 / TICK_S) - 1]) / seconds <= writes_per_s


@pytest.mark.parametrize(("listed", "success_s"), [(4, 60), (30, 60), (500, 300), (1_000, 300)])
@pytest.mark.parametrize("seed", [0, *map(more, range(1, 6))])
def test_each_outcome_is_stored_in_time_and_counted_once(monkeypatch, seed, listed, success_s):
    fleet = Fleet(monkeypatch, 4, seed=seed, listed=listed)
    prompt_s = 2 * (PAUSE_S_MAX + TICK_S)  # the failure is stored, and then another worker polls
    counts, last, promised = Counter(), {}, []
    for tick in range(600):
        for _ in range(fleet.random.randrange(4) if tick < 400 else 0):
            name = str(int(fleet.random.expovariate(0.2)))
            (outcome,) = fleet.random.choices(["succeeded", "failed", "skipped"], [90, 2, 8])
            at = fleet.run(fleet.random.randrange(4), name, outcome)
            counts[name, outcome] += 1
            if outcome == "failed":
                promised.append((at + PAUSE_S_MAX, name, "failure", at))
            elif outcome == "succeeded":
                promised.append((at + success_s, name, "success", at))
            if outcome != "skipped":
                is_recovery = last.get(name, (0, 0))[0] == "failed" and outcome == "succeeded"
                last[name] = outcome, at
                if is_recovery:
                    promised.append((at + prompt_s, name, "success", at))
        fleet.values.faults = fleet.random.choices([None, "conflict", "outage"], [18, 1, 1])
        fleet.wait()
        for _, name, field, at in (each for each in promised if each[0] < fleet.now + TICK_S):
            assert time_of(getattr(fleet.row(name), field)) >= at, (name, field, fleet.now - at)
        promised = [each for each in promised if each[0] >= fleet.now + TICK_S]
    fleet.wait(pacing.round_s(listed))
    assert {(name, outcome): fleet.row(name).counts[outcome] for name, outcome in counts} == counts


@given(st.lists(st.tuples(st.sampled_from(["succeeded", "failed"]), st.integers(1, 99)), max_size=5), st.randoms())
def test_success_after_the_last_failure_is_news_in_whatever_order_runs_were_stored(earlier, order):
    start, runs, stored = 2**36, [*earlier, ("failed", 100)], Runs()
    order.shuffle(runs)
    for outcome, at in runs:
        stored = stored.merged(Runs.of_kind(Run(outcome, start + at)))
    assert pacing.is_news(stored, Runs.of_kind(Run("succeeded", start + 101)))


@pytest.fixture
def fleet(monkeypatch):
    """Three workers whose rounds never come, after the first success of "sync"."""
    monkeypatch.setattr(pacing, "ROUND_S", 1e9)
    fleet = Fleet(monkeypatch, 3)
    first = fleet.run(0, "sync")
    fleet.wait()
    assert fleet.row("sync").success.at == first
    return fleet


@pytest.mark.parametrize("worker", [0, 1])
@pytest.mark.parametrize("outcome", ["failed", "expired"])
def test_failure_and_only_the_first_success_after_it_are_stored_at_once(fleet, outcome, worker):
    failed = fleet.run(0, "sync", outcome)
    fleet.wait()
    assert fleet.row("sync").failure.at == failed
    recovered = fleet.run(worker, "sync")
    fleet.wait()
    fleet.run(worker, "sync")
    fleet.wait()
    assert fleet.row("sync").success.at == recovered


@pytest.mark.parametrize("headers", [{"coord_entry": "often"}, {"celery_beat_task": True}, {}])
def test_success_of_a_periodic_task_is_stored_at_once(fleet, headers):
    observer = Observer(fleet.batches[0], Activity(lambda: 1), "w0", has_texts=False)
    for task_id in "ab":
        observer.observe("sync", {"id": task_id, **headers}).ended(None, None)
        fleet.wait()
    assert (fleet.row("sync").success.task_id == "b") == bool(headers)
    if "coord_entry" in headers:
        assert fleet.values.rows()[entry_key("", "often")].success.task_id == "b"


def test_late_successes_do_not_hide_that_a_task_now_always_fails(fleet):
    for worker in list(range(3)) * 60:
        fleet.run(worker, "sync")
    for worker in (0, 1, 1):
        fleet.run(worker, "sync", "failed")
        fleet.wait()
    fleet.batches[2].store(fleet.values)
    assert (fleet.row("sync").recent, fleet.row("sync").counts["succeeded"]) == ("s" * 47 + "fff", 181)


def test_successes_of_other_workers_count_when_a_task_fails_often(fleet):
    for outcome in ["failed", "succeeded"] * 3:
        fleet.run(0, "sync", outcome)
    for _ in range(40):
        fleet.run(1, "sync")
    fleet.wait()
    assert fleet.row("sync").recent == "sfsfsfs" + "s" * 40


def test_start_of_the_rounds_does_not_use_the_apps_random_numbers():
    """If the app seeds them, all its workers would write the same shard at the same time."""
    state = random.getstate()
    Pacer(Batch())
    assert random.getstate() == state


def test_workers_of_all_apps_in_the_namespace_share_the_rounds(app, monkeypatch):
    client, counted = app.coord_link.client(), []
    monkeypatch.setattr(pacing, "round_s", lambda workers: counted.append(workers) or 50)
    members = [client.group(app_path(name, "workers")).join(b"", 0) for name in ("shop", "shop", "mail")]
    Pacer(Batch()).store(client)
    assert counted == [len(members)]
