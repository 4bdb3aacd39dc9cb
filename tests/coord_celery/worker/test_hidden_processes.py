"""A worker that cannot see its pool processes runs nothing there that needs a lock.

Each worker has its own /proc, in a private mount namespace.  It stays root, so that it can read this Python, but may not trace
other processes.  `--gid` then hides its forks, as `--uid` does.
"""

import contextlib
import os
import signal
import subprocess
import sys

import pytest
from celery.app.defaults import DEFAULTS
from celery.exceptions import ImproperlyConfigured
from coord_celery import singleton_workflow

from tests.coord_celery.conftest import assert_no_overlap
from tests.support.waiting import until

pytestmark = [pytest.mark.more, pytest.mark.needs("unshare", "setpriv")]

OTHER_GROUP = ("--gid", "65534")

#: An app that has only the shop's plain tasks.
PLAIN_APP = """
from coord_celery.tasks.task import GuardedTask
from coord_celery.tasks.own import OwnTask
from tests.coord_celery.shop import app

for task in list(app.tasks.values()):
    if isinstance(task, GuardedTask) and not isinstance(task, OwnTask):
        app.tasks.unregister(task.name)
"""


def with_hidepid(level):
    mount = f'mount -t proc -o hidepid={level},gid=54321 proc /proc && exec "$@"'
    return ["unshare", "--mount", "sh", "-c", mount, "-", "setpriv", "--bounding-set=-sys_ptrace", "--inh-caps=-sys_ptrace"]


@pytest.fixture
def start_worker(shop):
    """Return a function that starts a worker, and returns its exit code and its log when it is ready or has ended."""
    if subprocess.run([*with_hidepid(2), "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not mount /proc")
    (shop.directory / "plain.py").write_text(PLAIN_APP)
    log = shop.directory / "hidden.log"
    workers = []

    def start(*options, app="tests.coord_celery.shop", hidepid=2, **variables):
        command = [*with_hidepid(hidepid), sys.executable, "-m", "celery", "-A", app, "worker", "-c", "2", "-l", "info"]
        command += ["--without-mingle", "--without-gossip", *options]
        env = {**shop.environment, "C_FORCE_ROOT": "1", **variables}
        with log.open("wb") as file:
            worker = subprocess.Popen(command, stdout=file, stderr=file, env=env, cwd=shop.directory, start_new_session=True)
        workers.append(worker)
        until(lambda: worker.poll() is not None or " ready." in log.read_text(), "the worker is ready or has ended")
        return worker.returncode, log.read_text()

    yield start
    for worker in workers:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        print(log.read_text())
    shop.end_sessions(*workers)


@pytest.mark.parametrize(("hidepid", "options"), [(2, ()), (1, ("--autoscale", "2,0"))])
def test_worker_with_singleton_tasks_does_not_start_if_its_pool_is_hidden(start_worker, hidepid, options):
    exit_code, log = start_worker(*OTHER_GROUP, *options, hidepid=hidepid)
    assert exit_code == 1
    assert any("ImproperlyConfigured" in line and "hidepid" in line for line in log.splitlines())


@pytest.mark.parametrize(
    ("options", "variables"),
    [((), {}), ((*OTHER_GROUP, "--pool", "threads"), {}), (OTHER_GROUP, {"SHOP_START_METHOD": "spawn"})],
    ids=["same-group", "threads", "spawn"],
)
def test_worker_that_sees_its_tasks_runs_them_in_turn_despite_hidepid(shop, start_worker, options, variables):
    if variables and "worker_pool_start_method" not in DEFAULTS:
        pytest.skip("this Celery has no setting for the start method")
    exit_code, _ = start_worker(*options, **variables)
    assert exit_code is None
    first = shop.task("in_turn").delay("k", gate := shop.gate())
    shop.run_of(first.id)
    second = shop.task("in_turn").delay("k")
    shop.wait_parked(second)
    shop.open_gate(gate)
    assert second.get(timeout=60)
    assert_no_overlap(shop.runs())


@pytest.mark.parametrize("hidden", ["start", "step"])
def test_hidden_pool_runs_plain_tasks_and_fails_workflows(shop, start_worker, hidden):
    queue = f"{shop.environment['SHOP_QUEUE']}-hidden"
    exit_code, _ = start_worker(*OTHER_GROUP, "-Q", queue, app="plain")
    assert exit_code is None
    follow = shop.task("follow")
    assert follow.apply_async((1,), queue=queue).get(timeout=60) == ["followed", 1]

    workflow = singleton_workflow(follow.s(1) | follow.s().set(queue=queue) | follow.s(), "nightly")
    shop.start_worker("-c", "1")
    if hidden == "start":
        workflow.set(queue=queue)
    with pytest.raises(ImproperlyConfigured, match="hidepid"):
        workflow.delay().get(timeout=60)
    until(lambda: not shop.client.lock("/nightly").locked(), "the workflow's lock is free")
