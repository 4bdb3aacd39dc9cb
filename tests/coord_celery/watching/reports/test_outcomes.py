"""The cluster keeps the last success and failure of each kind of task, however the workers' batches interleave."""

import time
import uuid
from collections import Counter
from types import SimpleNamespace

import pytest
from celery.exceptions import Ignore, NotRegistered, Reject, Retry
from coord_celery.events.details import Details
from coord_celery.watching.observer import Observer
from coord_celery.watching.reports import outcomes
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.outcomes import Batch, Run, Runs, Shard, entry_key, kind_key, shard_path
from coord_celery.worker.membership import Freeze
from hypothesis import given
from hypothesis import strategies as st

from coord_core import errors
from tests.coord_celery.watching.reports.values import Values

runs = st.tuples(st.sampled_from("abc"), st.sampled_from(["succeeded", "failed", "expired", "retried"]), st.integers(1, 99))
steps = st.tuples(st.integers(0, 2), runs | st.sampled_from([None, "conflict", "outage"]))


@given(st.lists(st.tuples(st.sampled_from(["succeeded", "succeeded", "failed", "retried"]), st.integers(0, 9)), max_size=60))
def test_success_that_is_added_in_place_counts_like_a_merged_one(story):
    quick, merging = Batch(), Batch()
    for at, (outcome, took) in enumerate(story, start=1):
        run = Run(outcome, at, took=took)
        merging.add(kind_key("a"), Runs.of_kind(run))
        if outcome == "succeeded":
            quick.add_success("a", run)
        else:
            quick.add(kind_key("a"), Runs.of_kind(run))
    assert quick._rows == merging._rows


@given(st.lists(steps, max_size=40))
def test_no_outcome_is_lost_or_counted_twice(story):
    values, batches, added = Values(), [Batch() for _ in range(3)], []
    for worker, step in story:
        if isinstance(step, tuple):
            added.append(step)
            batches[worker].add(kind_key(step[0]), Runs.of_kind(Run(*step[1:])))
            continue
        values.faults = [step]
        try:
            batches[worker].store(values)
        except errors.Unavailable:
            assert batches[worker]
    values.faults = []
    for batch in batches:
        batch.store(values)
    assert values.rows().keys() == {kind_key(name) for name, _, _ in added}
    for key, row in values.rows().items():
        own = [(outcome, at) for name, outcome, at in added if kind_key(name) == key]
        assert row.counts == Counter(outcome for outcome, _ in own)
        for run, wanted in ((row.success, ["succeeded"]), (row.failure, ["failed", "expired"])):
            assert (run and run.at) == max((at for outcome, at in own if outcome in wanted), default=None)


def test_batch_writes_each_shard_once_however_many_tasks_have_run():
    values, batch = Values(), Batch()
    for number in range(5_000):
        batch.add(kind_key(f"task {number % 500}"), Runs.of_kind(Run("succeeded", number + 1)))
    batch.store(values)
    assert (values.writes, len(values.rows())) == (outcomes.SHARDS, 500)


def test_full_shard_drops_its_oldest_rows_and_says_since_when_it_is_complete(monkeypatch):
    monkeypatch.setattr(outcomes, "SHARD_BYTES_MAX", 2_000)
    content = Shard({f"task {at}": Runs.of_kind(Run("failed", at)) for at in range(1, 100)}).encode()
    shard = Shard.decode(content)
    assert len(content) <= 2_000
    assert shard.rows.keys() == {f"task {at}" for at in range(int(shard.since) + 1, 100)}


def test_damaged_shard_is_replaced(app):
    client, batch = app.coord_link.client(), Batch()
    value = client.value(shard_path(kind_key("a")))
    value.set(b'{"rows": {"task a": {"longest": -1}}}')
    batch.add(kind_key("a"), Runs.of_kind(Run("failed", 1)))
    batch.store(client)
    assert Shard.decode(value.get().value).rows[kind_key("a")].counts == {"failed": 1}


BEAT = {"coord_entry": "nightly", "coord_schedule": "/beat", "coord_due": "2027-01-31T04:00:00+00:00"}


def observed(*messages, has_texts=True):
    """Return the stored rows after messages: each is a name, its headers, and the arguments of `ended`."""
    values, batch = Values(), Batch()
    observer = Observer(batch, Activity(lambda: 1), "w1", has_texts=has_texts)
    for name, headers, *end in messages:
        observation = observer.observe(name, {"id": str(uuid.uuid4()), **headers})
        observation.started()
        observation.ended(*end)
        observation.ended(RuntimeError("Celery reports some ends twice"), None)
    batch.store(values)
    return values.rows()


@pytest.mark.parametrize(
    ("error", "details", "counts", "of_entry"),
    [
        (None, None, {"succeeded": 1}, "succeeded"),
        (OSError("\udc80"), None, {"failed": 1}, "failed"),
        (Retry(exc=OSError()), None, {"retried": 1}, "retried"),
        (Reject(requeue=False), None, {"failed": 1}, "failed"),
        (Reject(requeue=True), None, None, "waiting"),
        (Ignore(), None, {"ignored": 1}, "succeeded"),
        (Ignore(), Details(not_run=True, comes_again=True), None, "waiting"),
        (Ignore(), Details(not_run=True), None, "started"),
        (None, Details(not_run=True), {"skipped": 1}, "skipped"),
    ],
)
def test_each_end_counts_once_for_its_kind_and_its_entry(error, details, counts, of_entry):
    rows = observed(("sync", BEAT, error, details))
    assert getattr(rows.get(kind_key("sync")), "counts", None) == counts
    runs = rows[entry_key("/beat", "nightly")]
    assert ((runs.success or runs.failure or runs.other).outcome, runs.latest.due) == (of_entry, 1_801_368_000)


def test_countdown_of_an_entry_is_stored_but_not_that_of_a_retry():
    for headers, delay in (({"retries": 0}, 900), ({"retries": 1}, 0), ({"coord_attempt": 1}, 0)):
        rows = observed(("sync", BEAT | {"eta": "2027-01-31T04:15:00+00:00"} | headers, None, None))
        assert rows[entry_key("/beat", "nightly")].success.delay == delay


def test_text_of_an_exception_starts_with_its_type_whatever_its_repr():
    assert observed(("sync", {}, NotRegistered("sync"), None))[kind_key("sync")].failure.detail.startswith("NotRegistered")


def test_text_of_an_exception_is_stored_only_with_an_events_topic():
    rows = observed(("sync", {}, OSError("password=4711"), None), has_texts=False)
    assert rows[kind_key("sync")].failure.detail == "OSError"


@pytest.mark.parametrize(("error", "outcome"), [(None, "succeeded"), (OSError(), "failed")])
def test_workflow_succeeds_with_its_last_step_and_fails_with_any(error, outcome):
    call = f'{{"id": "call", "started": {time.time()}, "coord_entry": "nightly", "coord_schedule": "/beat"}}'
    step = {"stamps": {"coord_workflow": "run 1 1 600 /nightly", "coord_call": call}}
    messages = [("coord.workflow", BEAT | {"id": "call"}, Ignore(), None), ("load", step, error, None)]
    assert (observed(*messages[:1])[entry_key("/beat", "nightly")].latest.outcome) == "started"
    rows = observed(*messages, *(messages[1:] if error else [("report", step | {"id": "call"}, None, None)]))
    assert rows[kind_key("coord.workflow")].counts == {outcome: 1}
    entry = rows[entry_key("/beat", "nightly")]
    assert (entry.success or entry.failure).outcome == outcome


@pytest.mark.parametrize("odd", [None, 7, "x", "[]", '{"id": 1}', '{"id": [], "started": "x"}', [], "0001-01-01T00:00:00+14:00"])
def test_odd_headers_fail_no_task(odd):
    headers = {
        "coord_entry": odd or "e",
        "coord_due": odd,
        "coord_schedule": odd,
        "stamps": {"coord_workflow": "r", "coord_call": odd},
    }
    assert observed(("sync", headers, None, None))[kind_key("sync")].counts == {"succeeded": 1}


@pytest.mark.parametrize(("started_at", "has_started_since", "task"), [(984, False, "spin"), (984, True, "spin"), (100, False, "")])
def test_freeze_names_only_a_task_that_has_started_just_before(monkeypatch, started_at, has_started_since, task):
    now, activity = [started_at], Activity(lambda: 1)
    monkeypatch.setattr("coord_celery.watching.reports.activity.time", SimpleNamespace(time=lambda: now[0]))
    activity.started("spin")
    now[0] = 1_000
    if has_started_since:
        activity.started("next")
    activity.woke(15)
    assert activity.sample()["freeze"] == Freeze(1_000, 15, task)
