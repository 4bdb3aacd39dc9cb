"""A revoked call stays revoked, whatever it has waited for.

The tasks run in the test's process, which is like a worker that has never heard of the revocation, or has forgotten it.
"""

import math
import random
import re
import uuid
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pytest
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.adapter.request import Revoked
from coord_celery.cluster import revoked

from coord_core import DistributedValue, errors
from coord_core.client.jobs import Jobs
from tests.coord_celery.queued import dispatch, lock_of, request_of, run, run_all, take, take_due, tracer_of

KINDS = {
    "singleton": (singleton_task, {}),
    "scope=running": (singleton_task, {"scope": "running"}),
    "scope=queued": (singleton_task, {"scope": "queued"}),
    "skip": (singleton_task, {"on_conflict": "skip"}),
    "replace": (singleton_task, {"on_duplicate": "replace"}),
    "debounce": (singleton_task, {"debounce": 0.001}),
    "shared limit": (singleton_task, {"limits": [Limit("crm", limit=5)]}),
    "limit": (limited_task, {"limit": 1}),
    "rate": (limited_task, {"rate_limit": "1/h"}),
}


@pytest.fixture
def declare_kind(app, ran):
    def declare(decorator, options):
        @decorator(app, name="sync", shared=False, unique_on=("account",), **options)
        def sync(account, text):
            ran.append(text)

        return sync

    return declare


def is_reported_as_revoked(task, message, **delivery):
    """Handle the message, and return whether the worker's main process is asked to end it as revoked."""
    request = request_of(task, message, **delivery)
    outcome = tracer_of(task)(request["id"], request["args"], request["kwargs"], request)
    return outcome.info is not None and isinstance(outcome.info.retval, Revoked)


def after_an_outage(task, message):
    """Return the message with which a worker sends the call back to the broker."""
    with mock.patch.object(Jobs, "acquire", side_effect=errors.Unavailable("no leader")):
        run(task, message)
    return take(task)


def after_its_turn(task, message):
    """Return the message with which a call that has found its lock held comes back."""
    with lock_of(task, 7):
        run(task, message)
    dispatch(task.app)
    return take(task)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("wait", ["countdown", "eta", "retry", "prefetched"])
def test_revoked_call_does_not_run_after_a_worker_has_kept_it(declare_kind, ran, kind, wait):
    """The next call runs at once, so the revoked one has used no rate."""
    sync = declare_kind(*KINDS[kind])
    options = {
        "countdown": {"countdown": 0.01},
        "eta": {"eta": datetime.now(UTC)},
        "retry": {"countdown": 0.01, "retries": 1},
        "prefetched": {},
    }
    result = sync.apply_async((7, "cancelled"), **options[wait])
    message = take_due(sync)
    result.revoke()
    assert is_reported_as_revoked(sync, message, held=4 * 3600 if wait == "prefetched" else 0)
    sync.delay(7, "wanted")
    run_all(sync)
    assert ran == ["wanted"]


@pytest.mark.parametrize("options", [{}, {"scope": "running"}, {"on_conflict": "join"}, {"on_duplicate": "replace"}], ids=str)
@pytest.mark.parametrize("wait", [after_its_turn, after_an_outage])
def test_call_that_is_revoked_on_its_way_back_from_a_wait_does_not_run(app, declare, ran, options, wait):
    sync = declare(**options)
    result = sync.delay(7, "cancelled")
    message = wait(sync, take(sync))
    result.revoke()
    assert is_reported_as_revoked(sync, message)
    assert ran == []


def test_revoked_call_with_an_eta_is_not_skipped_as_a_success(declare):
    """That would start the rest of its chain."""
    sync = declare(scope="running", on_conflict="skip")
    sync.apply_async((7, "cancelled"), countdown=1).revoke()
    with lock_of(sync, 7):
        assert is_reported_as_revoked(sync, take(sync))


@pytest.mark.parametrize(("at_run", "state"), [("retry", "WAITING"), ("fail", "FAILURE")])
@pytest.mark.parametrize("options", [{"countdown": 1}, {"countdown": 1, "retries": 1}], ids=str)
def test_call_that_cannot_be_checked_in_an_outage_names_its_key_and_calls_no_hook(declare, ran, at_run, state, options):
    hooks = {name: lambda *_, name=name: ran.append(name) for name in ("before_start", "on_failure", "after_return")}
    sync = declare(on_unavailable=("raise", at_run), **hooks)
    result = sync.apply_async((7, "body"), **options)
    with mock.patch.object(DistributedValue, "get", side_effect=errors.Unavailable("no leader")):
        run(sync, take(sync))
    key = result.info["key"] if state == "WAITING" else result.result.key
    assert (result.state, key, ran) == (state, "account=7", [])


@pytest.mark.quick(3, more=17)
@pytest.mark.parametrize("seed", range(60))
def test_each_call_that_has_waited_runs_once_unless_it_is_revoked(declare, ran, seed):
    draw = random.Random(seed)
    sync = declare(scope="running", acks_late=draw.random() < 0.5)
    wanted = []
    for number in range(5):
        result = sync.apply_async((7, number), countdown=draw.choice([None, 1]))
        message = take(sync)
        for _ in range(draw.randrange(0 if message.headers["eta"] else 1, 3)):
            message = draw.choice([after_its_turn, after_an_outage])(sync, message)
        is_revoked = draw.random() < 0.5
        if is_revoked:
            result.revoke()
        else:
            wanted.append(number)
        assert is_reported_as_revoked(sync, message) == is_revoked
    assert ran == wanted


def test_id_that_is_given_as_a_uuid_takes_one_place_in_the_record(app, declare):
    declare()
    task_id = uuid.uuid4()
    app.control.revoke(task_id)
    stored = app.coord_link.client().value(revoked.record_path(str(task_id))).get()
    assert len(revoked._split_entries(stored.value)) == 1


def test_manual_states_a_number_of_revocations_that_no_id_is_forgotten_within():
    """An id is forgotten when `_IDS_MAX` later ones have fallen into its bucket."""
    page = (Path(__file__).parents[3] / "integrations/celery/duplicates.md").read_text()
    later = int(re.search(r"([\d,]+)\s+later\s+revocations", page)[1].replace(",", ""))
    share = 1 / revoked._BUCKETS

    def chance_of(count):
        return math.exp(math.log(math.comb(later, count)) + count * math.log(share) + (later - count) * math.log1p(-share))

    chance_in_one_bucket = sum(map(chance_of, range(revoked._IDS_MAX, 5 * revoked._IDS_MAX)))
    assert revoked._BUCKETS * chance_in_one_bucket < 1e-12
