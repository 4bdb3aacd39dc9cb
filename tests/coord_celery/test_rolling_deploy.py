"""Messages and waiting tasks of the previous release run with today's workers, and the other way round."""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from coord_celery.cluster.paths import lock_path, permits_path
from coord_celery.pending.dispatcher import POLL_INTERVAL_S
from coord_celery.pending.probes import LOST_S

from tests.coord_celery.earlier_release import APP, environment_of
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, released
from tests.support.dev_cluster import read_json_lines
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more


def publish(shop, release, *words):
    ids = subprocess.check_output([sys.executable, APP, *words], env=environment_of(shop, release))
    return [shop.app.AsyncResult(each) for each in json.loads(ids)]


@contextlib.contextmanager
def worker(shop, release, *options):
    options += ("-c", "1", "--without-mingle", "--without-gossip")
    command = [sys.executable, "-m", "celery", "-q", "-A", "deployed", "worker", *options]
    with subprocess.Popen(command, env=environment_of(shop, release), cwd=shop.directory) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.parametrize(
    ("direction", "broker_url"),
    [("upgrade", "redis"), slow("downgrade", "rabbitmq"), slow("upgrade", "rabbitmq"), slow("downgrade", "redis")],
    indirect=["broker_url"],
)
def test_tasks_of_one_release_run_with_the_workers_of_the_other(shop, old, direction):
    before, after = (old, ROOT) if direction == "upgrade" else (ROOT, old)
    with contextlib.ExitStack() as held:
        for name in ("book", "sync", "render"):
            held.enter_context(shop.client.lock(lock_path(name, "*"), label="running"))
        held.enter_context(shop.client.semaphore(permits_path("fetch", "*"), 1, label="running"))
        results = publish(shop, before, "waits")
        with worker(shop, before):
            until(lambda: results[-1].state == "WAITING", "the worker has parked all tasks")
        results += publish(shop, before, "queued")
    # Only today's workers send the replaceable calls that the cluster keeps.
    kept = [results[at] for at in (5, 6, 13, 14)] if direction == "downgrade" else []
    with worker(shop, after):
        for result in results:
            if result not in kept:
                result.get(timeout=90)
    log = Path(shop.environment["SHOP_LOG"])
    assert {run["plugin"] for run in read_json_lines(log)} == {str(after / "integrations/celery/coord_celery/__init__.py")}
    if kept:
        with worker(shop, ROOT):
            assert [result.get(timeout=90) for result in kept] == [None, None, None, "queued 2"]
    runs = list(read_json_lines(log))
    ran = {name: [run["text"] for run in runs if run["task"] == name] for name in ("book", "sync", "render", "fetch")}
    assert ran["book"] == [f"{when} {number}" for when in ("waits", "queued") for number in (1, 2, 3)]
    assert sorted(ran["fetch"]) == ["queued", "queued step", "waits", "waits step"]
    assert ran["render"] == ["queued 2"]
    assert ran["sync"][0] == "waits 1"


@pytest.fixture
def old(tmp_path):
    return released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery").path


def runs_by_task(shop, release):
    runs = read_json_lines(Path(shop.environment["SHOP_LOG"]))
    assert {run["plugin"] for run in runs} == {str(release / "integrations/celery/coord_celery/__init__.py")}
    return {name: sorted(run["text"] for run in runs if run["task"] == name) for name in {run["task"] for run in runs}}


NEWEST, FIRST = ["a 3", "b 3"], ["a 1", "b 1"]


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True)
def test_only_the_newest_calls_that_the_previous_release_has_queued_run(shop, old):
    results = publish(shop, old, "often", "rebuild", "save", "index")
    with worker(shop, ROOT):
        values = [result.get(timeout=90) for result in results]
    assert runs_by_task(shop, ROOT) == {"rebuild": NEWEST, "save": NEWEST, "index": FIRST}
    assert values[:12] == [None, None, "a 3", None, None, "b 3", *["a 3"] * 3, *["b 3"] * 3]


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True)
def test_pending_calls_run_once_on_a_worker_of_the_previous_release(shop, old):
    """Such a worker knows no tickets.  Today's worker only dispatches, from another queue."""
    received = Path(shop.environment["SHOP_LOG"] + ".received")
    results = publish(shop, ROOT, "often", "rebuild", "save", "index")
    with worker(shop, ROOT, "-n", "new", "-Q", f"{shop.environment['SHOP_QUEUE']}-other"), worker(shop, old):
        for result in results:
            result.get(timeout=90)
        time.sleep(LOST_S + 3 * POLL_INTERVAL_S)
    runs = runs_by_task(shop, old)
    assert len(read_json_lines(received)) == sum(map(len, runs.values())), "no call is sent again"
    assert (runs["save"], runs["index"]) == (NEWEST, FIRST)
    assert runs["rebuild"] == sorted(FIRST + NEWEST), "the old worker cannot know that the first calls are replaced"


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", ["redis"], indirect=True)
def test_only_pending_calls_are_refused_while_the_machine_version_is_held(make_shop):
    with Nodes(1, flags=("--hold-version", "6"), network="proxy") as nodes:
        nodes.start_all()
        shop = make_shop(url=nodes.url(timeout="60s"))
        results = publish(shop, ROOT, "often", "index")
        with worker(shop, ROOT):
            assert [result.get(timeout=90) for result in results] == [*["a 1"] * 3, *["b 1"] * 3]
        for name in ("save", "rebuild"):
            refused = subprocess.run(
                [sys.executable, APP, "often", name], env=environment_of(shop, ROOT), capture_output=True, text=True, check=False
            )
            error = refused.stderr.splitlines()[-1]
            assert "CoordUnavailable: coord is unavailable" in error
            assert f"{name} was not sent: PutCall needs version 7" in error
            assert "hold_version" in error
    assert runs_by_task(shop, ROOT) == {"index": FIRST}
