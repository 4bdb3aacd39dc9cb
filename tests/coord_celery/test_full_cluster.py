"""A cluster that has no room for values drops no retry, sends what `on_unavailable` says to send, and is reported by `why`.

The node runs in the test's process, with its limits lowered to what it holds.
"""

import asyncio
import json
import random
import uuid
from unittest import mock

import pytest
from celery import Celery, states
from coord_celery import init_app, limited_task, singleton_task
from coord_celery.beat.scheduler import Scheduler
from coord_celery.beat.sharded_map import ShardedMap
from coord_celery.commands.queue import keys_of
from coord_celery.testing import without_servers
from coord_celery.throttled_log import ThrottledLog

from coord_core import DistributedValue, errors
from coord_core.config import StorageConfig
from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import dispatch, lock_of, run, run_all, run_next, send_pending, take_due
from tests.server.conftest import nodes
from tests.support.access_cluster import Cluster
from tests.support.small_disk import MIB, SmallDisk
from tests.support.waiting import until

__all__ = ["nodes"]

SEND = ("send", "retry")
RESERVING_OPTIONS = [
    {},
    {"scope": "queued"},
    {"until": "start"},
    {"rerun_if_dirty": True},
    {"on_duplicate": "replace"},
    {"on_duplicate": "raise"},
    {"debounce": 0.001},
]


@pytest.fixture
def app():
    app = init_app(Celery("app", set_as_current=False))
    app.conf.update(task_default_queue=uuid.uuid4().hex, coord_session_ttl=3600)
    with without_servers(app):
        yield app


@pytest.fixture(params=["VALUES_MAX", "VALUES_BYTES_MAX"])
def fill(request, app, monkeypatch):
    """Return a function that uses up the cluster's room for values, and returns the paths that it has written."""
    monkeypatch.setattr(f"coord_core.machine.values.values.{request.param}", {"VALUES_MAX": 20}.get(request.param, 20_000))

    def fill():
        paths, size = [], 8192
        while size:
            path = f"/another-project/{uuid.uuid4().hex}"
            try:
                app.coord_link.client().value(path).set(bytes(size))
            except errors.LimitExceeded:
                size //= 2
            else:
                paths.append(path)
        return paths

    return fill


def declare_flaky(app, ran, fill, **options):
    """Declare a task whose first attempt fills the cluster, and fails."""

    @singleton_task(app, name="charge", shared=False, bind=True, **options)
    def charge(self, order):
        ran.append(self.request.retries)
        if self.request.retries:
            return "charged"
        fill()
        if "autoretry_for" in options:
            raise ValueError(order)
        raise self.retry(countdown=1)

    return charge


@pytest.mark.parametrize("options", [*RESERVING_OPTIONS, {"autoretry_for": (ValueError,)}], ids=str)
def test_retry_is_sent_and_runs(app, ran, fill, options):
    charge = declare_flaky(app, ran, fill, **options)
    result = charge.delay(7)
    run(charge, take_due(charge))
    assert result.state == states.RETRY
    run_next(charge)
    assert (ran, result.get(timeout=60)) == ([0, 1], "charged")


@pytest.mark.parametrize("error", [errors.PermissionDenied, errors.AuthenticationFailed, errors.WrongType])
def test_retry_is_sent_whatever_the_cluster_refuses(declare, ran, error):
    sync = declare()
    with mock.patch("coord_celery.publishing.publish.reserve", side_effect=error("refused")):
        sync.apply_async((7, "retry"), retries=1)
        with pytest.raises(error):
            sync.delay(7, "new")
    run_next(sync)
    assert ran == ["retry"]


@pytest.mark.parametrize("options", RESERVING_OPTIONS, ids=str)
@pytest.mark.parametrize("at_once", [False, True], ids=["delay", "delay_many"])
def test_calls_with_send_are_sent_and_run(declare, ran, fill, options, at_once):
    sync = declare(on_unavailable=SEND, **options)
    fill()
    calls = [(7, "first"), (8, "second")]
    results = sync.delay_many(calls) if at_once else [sync.delay(*call) for call in calls]
    run_all(sync)
    assert [result.get(timeout=60) for result in results] == ran == ["first", "second"]


def test_duplicate_of_a_call_that_was_queued_in_time_is_still_dropped(declare, fill):
    sync = declare(on_unavailable=SEND)
    first = sync.delay(7)
    fill()
    assert sync.delay(7).id == first.id


def test_equal_calls_are_sent_by_default_and_make_one_run(declare, ran, fill):
    sync = declare()
    fill()
    results = [sync.delay(7, text) for text in ("first", "second")]
    run_next(sync), run_next(sync)
    assert (ran, [result.get(timeout=60) for result in results]) == (["first"], ["first"] * 2)


@pytest.mark.parametrize("options", [{"on_duplicate": "raise"}, {"on_unavailable": ("raise", "retry")}], ids=str)
def test_other_calls_raise_until_there_is_room(app, declare, ran, fill, options):
    sync = declare(**options)
    paths = fill()
    with pytest.raises(errors.LimitExceeded) as raised:
        sync.delay(7, "refused")
    assert raised.value.details["limit"]
    assert "sync was not sent, because the cluster is full" in str(raised.value)

    for path in paths:
        app.coord_link.client().value(path).delete()
    sync.delay(7, "sent")
    run_next(sync)
    assert ran == ["sent"]


@pytest.mark.parametrize("options", [{"on_duplicate": "replace"}, {"debounce": 0.001}], ids=str)
def test_newest_call_runs_without_room_for_values(app, declare, ran, fill, options):
    sync = declare(**options)
    fill()
    older = sync.delay(7, "old")
    send_pending(app)
    newer = sync.delay(7, "new")
    run_all(sync)
    assert (ran, older.state, newer.result) == (["new"], states.SUCCESS, "new")


def test_calls_still_wait_for_their_limit_and_run(app, ran, fill):
    @limited_task(app, name="export", shared=False, limit=1)
    def export():
        ran.append("exported")

    fill()
    with app.coord_link.client().semaphore(export.limited.rules.gate_path("export", "*"), 1):
        export.delay()
        run_next(export)
    dispatch(app)
    run_next(export)
    assert (ran, app.coord_link.client().list_locks("/celery/limited/", kinds=("semaphore",)).rows) == (["exported"], ())


def test_revoke_warns_that_it_is_not_recorded(declare, fill, caplog):
    result = declare().apply_async((7,), countdown=600)
    fill()
    result.revoke()
    assert "can run after a deploy, because the cluster is full" in caplog.text


@pytest.mark.more
def test_beat_without_room_for_its_progress_says_so_once_and_goes_on_later(app, declare, monkeypatch, caplog):
    declare()
    app.conf.beat_schedule = {"often": {"task": "sync", "schedule": 0.1, "args": (7,)}}
    monkeypatch.setattr("coord_celery.beat.plan.RETRY_MS", 10)
    monkeypatch.setattr("coord_celery.beat.plan._throttled_log", ThrottledLog())
    monkeypatch.setattr("coord_celery.throttled_log.INTERVAL_S", 3600)
    beat = Scheduler(app)

    def tick_until(condition, what):
        until(lambda: beat.tick() is not None and condition(), what)

    try:
        tick_until(lambda: beat._plan is not None, "the beat leads")
        caplog.clear()
        with mock.patch.object(ShardedMap, "write", side_effect=errors.LimitExceeded("no room")) as write:
            tick_until(lambda: write.call_count > 30, "it tries again and again")
        (line,) = [message for message in caplog.messages if message.startswith("beat:")]
        assert "due tasks wait, because the cluster has no room" in line
        tick_until(lambda: keys_of(app), "the task is sent")
    finally:
        beat.close()


@pytest.mark.quick(2, more=10)
@pytest.mark.parametrize("seed", range(40))
def test_call_either_raises_or_its_work_is_done_whenever_the_cluster_fills_up(app, ran, fill, seed):
    """Each call has its own key, and retries twice."""
    draw = random.Random(seed)
    options = {**draw.choice(RESERVING_OPTIONS), "on_unavailable": draw.choice([SEND, ("raise", "retry")])}

    @singleton_task(app, name="charge", shared=False, bind=True, **options)
    def charge(self, order):
        if draw.random() < 0.3:
            fill()
        if self.request.retries < 2:
            raise self.retry(countdown=1)
        ran.append(order)

    accepted = []
    for order in range(6):
        try:
            result = charge.delay(order)
        except errors.LimitExceeded:
            assert options["on_unavailable"] != SEND
            continue
        accepted.append(order)
        for _ in range(3):
            run(charge, take_due(charge))
        assert (result.state, lock_of(charge, order).holder()) == (states.SUCCESS, None)
    assert ran == accepted


# --- celery coord why ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def _long_status_timeout(monkeypatch):
    monkeypatch.setattr("coord_core.client.blocking.client.Client.status.__defaults__", (60,))


def test_why_adds_a_notice_to_the_other_problems_if_its_write_is_not_answered(app):
    others = invoke(app, "why")[1].splitlines()
    with mock.patch.object(DistributedValue, "set", side_effect=errors.OutcomeUnknown(errors.UNANSWERED_TEXT)):
        lines = invoke(app, "why")[1].splitlines()
    notice = "notice: It is not known whether the cluster is full. A test write has failed: the cluster did not answer in time."
    assert sorted(lines) == sorted([*others, notice])


def test_why_reports_a_full_cluster_until_there_is_room(app, fill):
    paths = fill()
    code, output = invoke(app, "why", "--json")
    problem = json.loads(output.splitlines()[0])
    assert (code, problem["level"], problem["kind"]) == (1, "error", "cluster_full")
    assert "values" in problem["advice"]

    for path in paths:
        app.coord_link.client().value(path).delete()
    code, output = invoke(app, "why")
    assert (code, "full" in output) == (0, False)


def test_why_reports_a_cluster_that_has_no_room_for_paths(app, monkeypatch):
    monkeypatch.setattr("coord_core.machine.base.names.NAMES_MAX", 0)
    code, output = invoke(app, "why")
    assert (code, output.startswith("error: The cluster is full")) == (1, True)


@pytest.mark.more
@pytest.mark.usefixtures("_long_status_timeout")
def test_why_with_a_token_that_may_only_read_writes_nothing_and_says_so(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path)
    app = init_app(Celery("app", broker="memory://", set_as_current=False))
    app.conf.coord_url = f"{cluster.url('read', '/shop')}&timeout=60s"
    monkeypatch.setattr("coord_celery.watching.monitoring.monitor.problems_of", lambda *_: [])  # such as the missing worker
    monkeypatch.setattr(DistributedValue, "set", mock.Mock(side_effect=AssertionError("it has written")))
    try:
        code, output = invoke(app, "why", "--fail-on", "notice")
    finally:
        app.coord_link.close()
        cluster.stop()
    assert code == 0, output
    assert "whether the cluster is full" in output.partition("not checked:")[2]


@pytest.mark.more
@pytest.mark.usefixtures("_long_status_timeout")
async def test_why_reports_a_cluster_whose_disk_is_low(nodes, tmp_path):
    disk = SmallDisk(tmp_path / "n1", 200 * MIB, is_real=False)
    (node,) = await nodes.cluster("n1", storage=StorageConfig(quota_bytes=disk.size), open_storage=None)
    app = init_app(Celery("app", broker="memory://", set_as_current=False))
    app.conf.coord_url = f"coord://{node.client_address}?timeout=60s"

    def why():
        disk.fill(20 * MIB)
        until(lambda: (leader := app.coord_link.client().status().leader) and leader.refuses, "the node refuses commands")
        try:
            return invoke(app, "why")
        finally:
            disk.clear()
            app.coord_link.close()

    code, output = await asyncio.to_thread(why)
    assert (code, output.startswith("error: The cluster refuses"), "disk" in output) == (1, True, True), output
