"""One singleton task, with duplicates and a kill, under each way to start Celery.  Ways that coord cannot protect are refused.

`ways.py` is the app, `programs.py` has the programs with a worker inside, and `pools.py` the pool classes of users.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
from celery import concurrency
from celery.app.defaults import DEFAULTS
from coord_celery.cluster.paths import lock_path
from coord_celery.pool.shared_state import process_started

from tests.coord_celery.conftest import assert_no_overlap
from tests.coord_celery.processes import children_of, is_running
from tests.coord_celery.publishing.new_task import until_new
from tests.coord_celery.worker.ways import declare_job
from tests.support.waiting import until

HERE = "tests.coord_celery.worker"
OPTIONS = "--concurrency 2 --loglevel info --without-mingle --without-gossip --without-heartbeat"
#: `{files}` is a path without a suffix, and `{name}` a name; each worker has its own.
WORKER = f"celery -A {HERE}.ways worker --hostname {{name}}@localhost {OPTIONS}"
DAEMON = "--pidfile={files}.pid --logfile={files}.out"
BEAT = "--beat --schedule {files}.schedule"
#: Calls at a worker's start wait for its session, however slow the machine is.
CONSTANTS = json.dumps({"cluster.link.SESSION_WAIT_S": 60, "worker.session.SESSION_WAIT_S": 60})


@dataclass(frozen=True)
class Way:
    pool: str
    #: The arguments of `python -m`.
    command: str
    #: Who calls the task first: the "test", the "beat", the running "task" in a process that it starts, or any other place in the
    #: worker's program.
    caller: str = "test"
    environment: dict[str, str] = field(default_factory=dict)
    #: A remote command that the worker gets first.
    control: str | None = None


def worker(pool, options="", caller="test", control=None, **environment):
    if caller not in ("test", "task"):
        environment["WAY_CALLER"] = caller
    return Way(pool, f"{WORKER} --pool {pool} {options}", caller, environment, control)


def custom(pool, class_name, **environment):
    environment["CELERY_CUSTOM_WORKER_POOL"] = f"{HERE}.pools:{class_name}"
    return Way(pool, f"{WORKER} --pool custom", environment=environment)


def multi(pool):
    return Way(pool, f"celery multi start {{name}}@localhost -A {HERE}.ways --pool={pool} --concurrency=2 {DAEMON}")


def program(name, *pools, caller="program", **environment):
    return Way(pools[-1], f"{HERE}.programs {name} {' '.join(pools)}", caller, environment)


POOLS = ("prefork", "solo", "threads", "gevent", "eventlet")
BOTH = ("prefork", "threads")
WAYS = {
    **{pool: worker(pool) for pool in POOLS},
    "spawn-by-setting": worker("prefork", SHOP_START_METHOD="spawn"),
    "spawn-by-billiard": worker("prefork", WAY_START_METHOD="spawn", FORKED_BY_MULTIPROCESSING="1"),
    # With a fork server, Celery may take a process for busy for ever after its first task.  So each process runs only one.
    "forkserver": worker("prefork", "--max-tasks-per-child 1", WAY_START_METHOD="forkserver", FORKED_BY_MULTIPROCESSING="1"),
    "forked-by-multiprocessing": worker("prefork", FORKED_BY_MULTIPROCESSING="1"),
    "max-tasks-per-child": worker("prefork", "--max-tasks-per-child 1"),
    "autoscale": worker("prefork", "--autoscale 3,0"),
    "pool-restart": worker("prefork", control="pool_restart", SHOP_SETTINGS='{"worker_pool_restarts": true}'),
    "subclass-prefork": custom("prefork", "PreforkSubclass"),
    "subclass-threads": custom("threads", "ThreadsSubclass"),
    "subclass-solo": custom("solo", "SoloSubclass"),
    "wrapped-strategy": worker("prefork", WAY_PATCH="wrapped-strategy"),
    **{f"beat-{pool}": worker(pool, BEAT, "beat") for pool in BOTH},
    **{f"beat-of-coord-{pool}": worker(pool, "--beat --scheduler coord", "beat") for pool in BOTH},
    "beat-spawn": worker("prefork", BEAT, "beat", SHOP_START_METHOD="spawn"),
    **{f"detach-{pool}": worker(pool, f"--detach {DAEMON}") for pool in BOTH},
    **{f"multi-{pool}": multi(pool) for pool in BOTH},
    **{f"{name}-{pool}": program(name, pool, caller="test") for name in ("worker_main", "worker_start") for pool in BOTH},
    **{f"thread-{pool}": program("thread", pool) for pool in BOTH},
    **{f"thread-beside-{how}": program("thread", "prefork", WAY_PROCESS=how) for how in ("fork", "executor", "subprocess")},
    "prefork-after-prefork": program("second_worker", "prefork", "prefork"),
    "prefork-after-solo": program("second_worker", "solo", "prefork"),
    "threads-after-prefork": program("second_worker", "prefork", "threads"),
    **{f"in-test-{pool}": program("in_test", pool) for pool in ("prefork", "solo")},
    **{f"{place}-{pool}": worker(pool, caller=place) for place in ("bootstep", "worker_init", "worker_ready") for pool in BOTH},
    "worker_process_init": worker("prefork", caller="worker_process_init"),
    **{
        f"{place}-starts-{how}": worker("prefork", caller=place, WAY_PROCESS=how)
        for place in ("bootstep", "worker_ready")
        for how in ("billiard", "subprocess")
    },
    **{
        f"task-starts-{how}-{pool}": worker(pool, caller="task", WAY_PROCESS=how)
        for pool, kinds in {
            # A pool process is a daemon, so `multiprocessing` starts no children in it.
            "prefork": ("fork", "lasting-fork", "billiard", "subprocess"),
            "solo": ("fork", "multiprocessing", "subprocess"),
            "threads": ("lasting-fork", "billiard", "executor"),
        }.items()
        for how in kinds
    },
}
#: The ways that every build tests.
MORE = {"beat-prefork"}

#: The ways that are refused, each with the word by which the error names the cause.
REFUSED = {
    "other-processes": (custom("custom", "OtherProcesses"), "pool"),
    "other-processes-in-subclass": (custom("custom", "ThreadsWithProcesses"), "pool"),
    "other-processes-acks-late": (custom("custom", "ThreadsWithProcesses", SHOP_SETTINGS='{"task_acks_late": true}'), "pool"),
    "other-tracer": (custom("custom", "OtherTracer"), "pool"),
    "other-tracer-in-subclass": (custom("custom", "SoloWithOtherTracer"), "tracer"),
    **{f"{patch}-{pool}": (worker(pool, WAY_PATCH=patch), "Strategy") for patch in ("strategy", "batches") for pool in BOTH},
}


class Deployment:
    """The workers that a test has started in one way, and all their processes."""

    def __init__(self, shop, way):
        self.shop, self.way, self.job = shop, way, declare_job(shop.app)
        self.lock = shop.client.lock(lock_path("job", 'name="gated"'))
        self.started = []

    def start_worker(self):
        name = f"{self.shop.environment['SHOP_QUEUE']}-{len(self.started)}"
        files = self.shop.directory / name
        command = [sys.executable, "-m", *(word.format(name=name, files=files) for word in self.way.command.split())]
        with files.with_suffix(".out").open("ab") as log:
            options = {"env": self.shop.environment, "cwd": self.shop.directory, "start_new_session": True}
            self.started.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
        return f"{name}@localhost"

    def log(self):
        return "\n".join(path.read_text(errors="replace") for path in sorted(self.shop.directory.glob("*.out")))

    def until(self, condition, what):
        """Wait like `until`, but fail as soon as a worker reports an exception."""

        def check():
            assert "Traceback" not in self.log(), f"an exception before: {what}"
            return condition()

        return until(check, what, poll_s=0.05)

    def runs(self):
        return self.shop.runs_of("gated")

    def calls(self):
        """Return the task ids that each caller in the workers has got."""
        path = self.shop.directory / "calls"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def close(self):
        """Kill the process groups of the commands, and of the daemons that they have started."""
        print(self.log())
        daemons = [int(pid) for path in self.shop.directory.glob("*.pid") for pid in path.read_text().split()]
        roots = [*(process.pid for process in self.started), *daemons]
        family = [pid for root in roots for pid in (root, *children_of(root))]
        for root in roots:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(os.getpgid(root) if root in daemons else root, signal.SIGKILL)
        for process in self.started:
            process.wait()
        self.shop.end_sessions(*(SimpleNamespace(pid=pid) for pid in family))


@pytest.fixture
def deploy(make_shop):
    with contextlib.ExitStack() as stack:

        def deploy(way):
            if "SHOP_START_METHOD" in way.environment and "worker_pool_start_method" not in DEFAULTS:
                pytest.skip("this Celery has no setting for the start method")
            # The lock of a pool process must be free without the end of any session.
            shop = make_shop(ttl="600" if way.pool == "prefork" else "15", SHOP_CONSTANTS=CONSTANTS, **way.environment)
            return stack.enter_context(contextlib.closing(Deployment(shop, way)))

        yield deploy


def start_first_run(deployment):
    """Start a worker, and return the run of the first call."""
    way, control = deployment.way, deployment.shop.app.control
    name = deployment.start_worker()
    if way.control:
        deployment.until(lambda: control.ping([name], timeout=1), "the worker answers")
        assert "ok" in control.broadcast(way.control, destination=[name], reply=True, timeout=60)[0][name]
    if way.caller in ("test", "task"):
        deployment.job.delay("gated", way.environment.get("WAY_PROCESS"))
    return deployment.until(deployment.runs, "the task runs")[0]


def check_duplicates(deployment, first):
    """Check that calls get the id of the running task.  Return the result of a duplicate message, which waits."""
    shop, caller = deployment.shop, deployment.way.caller
    if caller not in ("test", "beat"):
        callers = 1 if caller == "task" else len(deployment.started)
        deployment.until(lambda: len(deployment.calls()) >= callers, "the workers have made their calls")
        (task_id,) = {task_id for ids in deployment.calls() for task_id in ids}
        assert (task_id == first.task_id) == (caller != "task")
        deployment.until(lambda: any(run.end for run in shop.runs_of("short")), "their other task runs")
    assert deployment.job.delay("gated").id == first.task_id
    message = shop.app.send_task("job", ("gated",))
    deployment.until(shop.waiting, "the duplicate message waits")
    assert [run.task_id for run in deployment.runs()] == [first.task_id]
    return message


def kill(deployment, run):
    """SIGKILL only the process of the run.  If that is a worker, its session must expire although its children live on."""
    has_children = bool(children_of(run.pid))
    os.kill(run.pid, signal.SIGKILL)
    if deployment.way.pool != "prefork" and not has_children:
        deployment.shop.end_sessions(run)


def check_lost_lock(deployment):
    """Break the lock of one more run.  Each pool stops the task, and prefork kills its process."""
    shop = deployment.shop
    result = shop.task("guarded").delay("k", shop.gate())
    run = shop.run_of(result.id)
    started = process_started(run.pid)
    shop.lock("guarded", 'name="k"').break_(run.token, "a test", force=True)
    if deployment.way.pool == "prefork":
        until(lambda: not is_running(run.pid, started), "the pool process is killed")
    until(lambda: result.state == "FAILURE", "the task is stopped")
    assert "its lock was taken away" in str(result.result)


@pytest.mark.parametrize("way", [pytest.param(way, marks=pytest.mark.more if way in MORE else pytest.mark.slow) for way in WAYS])
def test_singleton_task_runs_alone_and_again_after_a_kill(deploy, way):
    deployment = deploy(WAYS[way])
    first = start_first_run(deployment)
    holder = deployment.lock.holder()
    assert (holder.owner.label, holder.token) == (first.task_id, first.token)
    if deployment.way.pool != "prefork":
        deployment.start_worker()  # the kill ends the first one
    message = check_duplicates(deployment, first)

    kill(deployment, first)
    until(lambda: deployment.runs()[1:], "the lock is free, and a waiting task runs")
    deployment.shop.open_gate(deployment.shop.directory / "gate")
    token = message.get(timeout=60)

    if deployment.way.caller == "beat":
        known = {run.task_id for run in deployment.runs()}
        until(lambda: any(run.end and run.task_id not in known for run in deployment.runs()), "the beat's next call runs")
    else:
        assert until_new(deployment.job, first.task_id, "gated").get(timeout=60) > token
    runs = deployment.runs()
    assert_no_overlap(runs, killed=[(first.pid, runs[0].seen)])
    if way not in MORE:  # it takes until the next keep-alive
        check_lost_lock(deployment)


@pytest.mark.slow
@pytest.mark.parametrize("way", REFUSED)
def test_task_with_a_lock_never_runs_in_a_worker_that_coord_cannot_protect(deploy, way):
    """Either the worker does not start, or the task fails while plain tasks run."""
    way, cause = REFUSED[way]
    deployment = deploy(way)
    plain, guarded = deployment.shop.task("follow").delay(1), deployment.job.delay("short")
    deployment.start_worker()
    (process,) = deployment.started
    until(lambda: process.poll() is not None or (plain.ready() and guarded.ready()), "the worker ends, or both tasks do")
    assert deployment.shop.runs() == []
    if process.returncode is None:
        assert (plain.state, guarded.state) == ("SUCCESS", "FAILURE")
        errors = [str(guarded.result)]
    else:
        assert process.returncode != 0
        errors = [line for line in deployment.log().splitlines() if "ImproperlyConfigured" in line]
    assert any("coord" in error and cause in error for error in errors), errors


def test_table_has_every_pool_of_celery():
    assert set(concurrency.get_available_pool_names()) - {"processes", "custom"} == set(POOLS)
