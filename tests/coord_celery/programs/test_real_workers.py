"""`coord_kill_programs`: the next holder of a lock meets no program of a run that was cut short, and no other program is killed."""

import json
import os
import signal
import sys
import uuid

import pytest
from coord_celery import Limit, singleton_workflow
from coord_celery.pool.processes import ProcessId
from coord_celery.pool.shared_state import process_started

from coord_core.config.load import _settings_from_environment
from tests.coord_celery.conftest import close_shop, open_shop
from tests.coord_celery.processes import is_running
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = [
    pytest.mark.more,
    pytest.mark.xdist_group("programs"),
    pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc"),
]

DISK = Limit("disk", limit=1).path()


def settings(**changes):
    return json.dumps({"include": ["tests.coord_celery.programs.tasks"], **changes})


class Job:
    """A call whose programs have started."""

    def __init__(self, shop, task, *, is_step=False, **options):
        self.shop = shop
        self.file = shop.directory / uuid.uuid4().hex
        if is_step:
            self.result = singleton_workflow(shop.app.signature(task, (self.file.name,)), DISK).delay()
        else:
            self.result = shop.app.send_task(task, (self.file.name,), **options)
        until(lambda: len(self._pids(".pids")) == 4 and self._pids(".process"), "the programs run")
        self.programs = [ProcessId(pid, process_started(pid)) for pid in self._pids(".pids")]
        (self.pid,) = self._pids(".process")

    def _pids(self, suffix):
        path = self.file.with_suffix(suffix)
        return list(map(int, path.read_text().split())) if path.exists() else []

    def finish(self):
        self.file.with_suffix(".gate").touch()

    def running(self):
        return sum(is_running(*program) for program in self.programs)

    def running_at_release(self):
        lock = self.shop.client.lock(DISK)
        assert lock.acquire(90)
        try:
            return self.running()
        finally:
            lock.release()

    def holder(self):
        return self.shop.client.lock(DISK).holder()


@pytest.fixture
def start():
    jobs = []

    def start(*arguments, **options):
        jobs.append(Job(*arguments, **options))
        return jobs[-1]

    yield start
    for job in jobs:
        job.finish()
        for program in job.programs:
            program.send_signal(signal.SIGKILL)


@pytest.fixture(scope="module")
def shop(tmp_path_factory, redis_socket, cluster):
    """A worker with one pool process, so that each run follows the one before in the same process, unless that has died."""
    broker = f"redis+socket://{redis_socket}"
    shop = open_shop(tmp_path_factory.mktemp("shop"), broker, redis_socket, cluster, SHOP_SETTINGS=settings(coord_eager=True))
    try:
        shop.start_worker("-c", "1")
        yield shop
    finally:
        close_shop(shop)


ENDS = {
    "return": Job.finish,
    "soft limit": lambda job: os.kill(job.pid, signal.SIGUSR1),
    "SIGKILL": lambda job: os.kill(job.pid, signal.SIGKILL),
    "revoke": lambda job: job.result.revoke(terminate=True),
    "break": lambda job: job.shop.client.lock(DISK).break_(job.holder().token, "it hangs"),
    "end of session": lambda job: job.shop.client.end_session(job.holder().session),
}


@pytest.mark.parametrize(
    "task", ["singleton", "stacked", "autoretry", "in_task_group", *map(slow, ["limited", "before_start", "calls_other"])]
)
@pytest.mark.parametrize("end", ["soft limit", "SIGKILL", "revoke", slow("break")])
def test_programs_of_a_run_that_is_cut_short_end_before_its_release(shop, start, task, end):
    job = start(shop, task)
    assert job.running() == 4
    ENDS[end](job)
    assert job.running_at_release() == 0


@pytest.mark.parametrize("end", ["revoke", slow("SIGKILL")])
def test_programs_end_if_the_process_ends_in_a_hook_after_the_body(shop, start, end):
    """A soft time limit is no such case: Celery catches it there, and the task succeeds."""
    job = start(shop, "on_success")
    ENDS[end](job)
    assert job.running_at_release() == 0


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["time_limit", "soft_time_limit"])
def test_programs_end_at_a_time_limit(shop, start, limit):
    assert start(shop, "singleton", **{limit: 10}).running_at_release() == 0


@pytest.mark.parametrize(
    ("task", "end"), [("raises_if_lost", "break"), slow("raises_if_lost", "end of session"), slow("singleton", "end of session")]
)
def test_programs_end_if_an_operator_takes_the_lock(make_shop, start, task, end):
    shop = make_shop(ttl="20", SHOP_SETTINGS=settings())
    shop.start_worker("-c", "1")
    job = start(shop, task)
    ENDS[end](job)
    assert job.running_at_release() == 0


@pytest.mark.parametrize(
    ("task", "end", "left"),
    [
        ("plain", "soft limit", 0),
        ("plain", "SIGKILL", 0),
        ("plain", "revoke", 0),
        ("plain", "return", 4),
        slow("plain", "break", 0),
    ],
)
def test_programs_of_a_plain_step_that_is_cut_short_end_before_the_workflow_releases_its_lock(shop, start, task, end, left):
    job = start(shop, task, is_step=True)
    ENDS[end](job)
    assert job.running_at_release() == left


def test_programs_of_a_plain_step_end_if_it_is_retried_after_a_time_limit(shop, start):
    job = start(shop, "plain_autoretry", is_step=True)
    ENDS["soft limit"](job)
    until(lambda: job.running() == 0, "the programs end")
    shop.client.lock(DISK).break_(job.holder().token, "its retry is due tomorrow", force=True)


def test_programs_of_a_run_without_a_lock_end_too(shop, start):
    job = start(shop, "rate")
    ENDS["SIGKILL"](job)
    until(lambda: job.running() == 0, "the programs end")


@pytest.mark.parametrize("end_of_next", ["soft limit", "SIGKILL"])
def test_programs_of_other_ends_survive_even_if_a_later_run_is_cut_short(shop, start, end_of_next):
    cases = [(task, "return") for task in ("singleton", "fails", "stacked", "calls_other", "calls_in_handler", "plain")]
    cases += [(task, "soft limit") for task in ("catches", "catches_and_fails", "class_catches", "plain")]
    earlier = {}
    for task, end in cases:
        job = earlier[task, end] = start(shop, task)
        ENDS[end](job)
    last = start(shop, "singleton")
    ENDS[end_of_next](last)
    assert last.running_at_release() == 0
    assert {case: (job.pid, job.running()) for case, job in earlier.items()} == dict.fromkeys(cases, (last.pid, 4))


def test_only_a_run_has_a_mark_and_a_node_ignores_it(shop):
    in_run = shop.app.send_task("variables").get(60)
    afterwards = shop.app.send_task("plain_variables").get(60)
    assert in_run.keys() - afterwards.keys() == {"_COORD_CELERY_SERIES", "_COORD_CELERY_RUN"}
    assert list(_settings_from_environment(in_run, [])) == []


@pytest.mark.parametrize("start_method", ["fork", slow("spawn")])
def test_programs_of_other_pool_processes_and_of_killed_plain_tasks_survive(make_shop, start, start_method):
    shop = make_shop(SHOP_SETTINGS=settings(), SHOP_START_METHOD=start_method)
    shop.start_worker("-c", "3")
    job, neighbour, plain = (start(shop, task) for task in ("singleton", "neighbour", "plain"))
    ENDS["SIGKILL"](plain)
    ENDS["SIGKILL"](job)
    assert (job.running_at_release(), neighbour.running(), plain.running()) == (0, 4, 4)


@pytest.mark.parametrize(
    ("task", "signum"),
    [
        ("singleton", signal.SIGQUIT),
        slow("singleton", signal.SIGKILL),
        slow("ignores_if_lost", signal.SIGKILL),
        slow("singleton", signal.SIGSTOP),
        slow("raises_if_lost", signal.SIGSTOP),
    ],
)
def test_programs_end_if_the_main_process_is_shut_down_killed_or_frozen(make_shop, start, task, signum):
    shop = make_shop(ttl="15", margin="5", SHOP_SETTINGS=settings())
    worker = shop.start_worker("-c", "1")
    job = start(shop, task)
    worker.process.send_signal(signum)
    assert job.running_at_release() == 0


def test_programs_survive_if_the_setting_is_off(make_shop, start):
    shop = make_shop(SHOP_SETTINGS=settings(coord_kill_programs=False))
    shop.start_worker("-c", "1")
    for end in ("soft limit", "SIGKILL"):
        job = start(shop, "singleton")
        ENDS[end](job)
        assert job.running_at_release() == 4


@pytest.mark.parametrize("setting", [None, slow(True)])
def test_other_pool_sets_no_mark_and_warns_only_of_an_explicit_setting(make_shop, setting):
    threads = make_shop(SHOP_SETTINGS=settings(coord_kill_programs=setting))
    worker = threads.start_worker("-P", "threads")
    assert ("coord_kill_programs has no effect" in worker.log.read_text()) == bool(setting)
    assert "_COORD_CELERY_RUN" not in threads.app.send_task("variables").get(60)
