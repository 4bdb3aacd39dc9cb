"""Workers and nodes of the previous release run workflows together with today's."""

import contextlib
import itertools
import subprocess
import sys
from types import SimpleNamespace

import pytest
from celery import chord
from coord_celery import singleton_workflow

from coord_core.machine import VERSION_MAX
from tests.coord_celery.earlier_release import environment_of
from tests.coord_celery.workflows.step_log import assert_calls_do_not_overlap, log_of, started, step, wait_free
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, released
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

HOUR_S = 3600


@pytest.fixture
def old(tmp_path):
    return released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery")


@pytest.fixture
def old_nodes(old, tmp_path):
    with Nodes(3, tmp_path, network="proxy") as nodes:
        nodes.commands = {name: old.node() for name in nodes.names}
        nodes.start_all()
        yield nodes


def queue_of(shop, name):
    return f"{name}-{shop.app.conf.task_default_queue}"


@contextlib.contextmanager
def worker(shop, release, name, *queues):
    """Run a worker that logs to `name`.log, for the queue of that name and further ones."""
    options = ["-c", "2", "-n", name, "-Q", ",".join([queue_of(shop, name), *queues]), "-I", "workflows.pipeline"]
    command = [sys.executable, "-m", "celery", "-A", "deployed", "worker", "--without-mingle", "--without-gossip", *options]
    with (
        (shop.directory / f"{name}.log").open("wb") as log,
        subprocess.Popen(command, env=environment_of(shop, release), cwd=shop.directory, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def test_steps_of_one_call_run_on_workers_of_both_releases(shop, old):
    def on(name, call, **how):
        return step(shop, call, **how).set(queue=queue_of(shop, name))

    def call(name, canvas, hold):
        return singleton_workflow(canvas, "nightly", hold=hold).apply_async(queue=queue_of(shop, name))

    with worker(shop, old.path, "old"), worker(shop, ROOT, "new"):
        gate = shop.gate()
        results = [call("new", chord([on("old", 0, gate=gate), on("new", 0, gate=gate)], on("old", 0)), 20)]
        began = started(shop, 0, 2)[-1]["at"]
        # These calls start only if the one before has released the lock: its `hold` is an hour.
        for number, (first, last) in enumerate(itertools.product(("old", "new"), repeat=2), 1):
            canvas = on("old", number) | on("new", number).set(countdown=1) | on(last, number).set(countdown=1)
            results.append(call(first, canvas, HOUR_S))
        until(lambda: log_of(shop, call=0)[-1]["at"] > began + 25e9, "both steps have run for longer than hold")
        shop.open_gate(gate)
        assert [result.get(timeout=120) for result in results] == [0, 1, 2, 3, 4]
        wait_free(shop)
    assert shop.client.lock("/nightly").closure() is None
    assert_calls_do_not_overlap(shop)


def test_workflow_runs_while_the_nodes_and_then_the_workers_are_upgraded(old, old_nodes, make_shop):
    nodes = old_nodes
    shop = make_shop(cluster=SimpleNamespace(url=nodes.url().partition("?")[0]), url=nodes.url())
    default, gate = shop.app.conf.task_default_queue, shop.gate()
    with worker(shop, old.path, "old", default) as old_worker, worker(shop, ROOT, "early"):
        first = singleton_workflow(step(shop, "long", gate=gate) | step(shop, "last"), "nightly", hold=60).delay()
        started(shop, "long")
        queue = queue_of(shop, "early")
        early = singleton_workflow(step(shop, "early").set(queue=queue), "other").apply_async(queue=queue)
        assert early.get(timeout=120) == "early"  # a new worker on old nodes
        second = singleton_workflow(step(shop, "next"), "nightly").delay()
        until(lambda: second.state == "WAITING", "the next call waits")
        for name in nodes.names:
            nodes.stop(name)
            nodes.wait_leader(nodes.rest(name))
            del nodes.commands[name]
            nodes.start(name)
            nodes.wait_caught_up()
        until(lambda: {one and one.machine_version for one in nodes.status().values()} == {VERSION_MAX}, "the new version")
        old_worker.terminate()
        with worker(shop, ROOT, "new", default) as new_worker:
            shop.open_gate(gate)
            assert (first.get(timeout=120), second.get(timeout=120)) == ("last", "next")
            wait_free(shop)
    ends = [line for line in log_of(shop, event="end") if line["call"] != "early"]
    assert [line["call"] for line in ends] == ["long", "last", "next"]
    assert (ends[0]["worker"], ends[2]["worker"]) == (old_worker.pid, new_worker.pid)
    assert ends[0]["token"] == ends[1]["token"] < ends[2]["token"]
