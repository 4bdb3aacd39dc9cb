"""Messages and waiting tasks of the previous release run with today's workers, and the other way round."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path

import pytest
from coord_celery.cluster.paths import lock_path, permits_path

from tests.coord_celery.earlier_release import APP, environment_of
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, released
from tests.support.dev_cluster import read_json_lines
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more


def publish(shop, release, when):
    ids = subprocess.run([sys.executable, APP, when], env=environment_of(shop, release), check=True, stdout=subprocess.PIPE).stdout
    return [shop.app.AsyncResult(each) for each in json.loads(ids)]


@contextlib.contextmanager
def worker(shop, release):
    options = ("-c", "1", "--without-mingle", "--without-gossip")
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
def test_tasks_of_one_release_run_with_the_workers_of_the_other(shop, tmp_path, direction):
    old = released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery").path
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
