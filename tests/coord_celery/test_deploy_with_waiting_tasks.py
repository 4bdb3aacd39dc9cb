"""A rolling deploy from the previous release, while tasks wait.

Workers of both releases exclude each other, and run each other's waiting tasks.
"""

import contextlib
import itertools
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
from coord_celery.cluster.paths import app_path, lock_path, permits_path, task_ids_of

from tests.coord_celery.earlier_release import environment_of
from tests.coord_celery.processes import children_of
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, released
from tests.support.dev_cluster import is_running, read_json_lines
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

APP = Path(__file__).with_name("deployed_limits.py")
TASKS = ("book", "pay", "load", "sync", "pull", "fetch", "push", "ping", "tick")
SINGLETONS = TASKS[:5]
#: The tasks that share a lock or a limit, and how many of them may run at a time.
LIMITS = {**{(name,): 1 for name in (*SINGLETONS, "push")}, ("fetch",): 2, ("pull", "push"): 2, ("ping",): 3}
RATE = 4


class Deploy:
    """The workers and publishers of both releases, "old" and "new", for one shop."""

    def __init__(self, shop, old):
        self.shop, self._paths = shop, {"old": old.path, "new": ROOT}
        self.lot = shop.client.parking(app_path("deployed", "waiting"))
        #: The result of each call, by its text.
        self.results = {}
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def worker(self, release, *options):
        log = self.shop.directory / f"{release}-{next(self._numbers)}.log"
        command = [sys.executable, "-m", "celery", "-A", APP.stem, "worker", "-n", log.stem, "-l", "info"]
        command += ["--without-mingle", "--without-gossip", *(options or ("-c", "1"))]
        environment = environment_of(self.shop, self._paths[release])
        with (
            log.open("wb") as file,
            subprocess.Popen(command, env=environment, cwd=log.parent, stdout=file, stderr=file) as process,
        ):
            try:
                until(lambda: " ready." in log.read_text(), "the worker is ready")
                yield SimpleNamespace(process=process, log=log)
            except BaseException:
                process.kill()
                raise
            process.terminate()

    @contextlib.contextmanager
    def dispatcher(self, release):
        """Run a worker that gets no tasks, and is the first to ask for the dispatcher's lock."""
        with self.worker(release, "-c", "1", "-Q", f"idle-{self.shop.app.conf.task_default_queue}"):
            until(self.shop.client.lock(app_path("deployed", "porter")).locked, "it is the dispatcher")
            yield

    def publish(self, release, batch, *names):
        """Make three calls of each task.  Return the result of a plain task that follows them."""
        command, environment = [sys.executable, APP, batch, *names], environment_of(self.shop, self._paths[release])
        ids = json.loads(subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout)
        self.results |= {text: self.shop.app.AsyncResult(each) for text, each in ids.items()}
        return self.results.pop("marker")

    @contextlib.contextmanager
    def all_limits_held(self):
        client = self.shop.client
        with contextlib.ExitStack() as held:
            for path in (*(lock_path(name, "*") for name in SINGLETONS if name != "pull"), "/repository"):
                held.enter_context(client.lock(path, label="running"))
            for path, limit in ((permits_path("fetch", "*"), 2), ("/crm", 2), ("/api", 3)):
                for _ in range(limit):
                    held.enter_context(client.semaphore(path, limit, label="running"))
            yield

    def lines(self, *names):
        return [line for line in read_json_lines(Path(self.shop.environment["SHOP_LOG"])) if line["task"] in (names or TASKS)]

    def starts(self, *names):
        return [line for line in self.lines(*names) if line["event"] == "start"]

    def ran(self, *names):
        return [line["text"] for line in self.starts(*names)]

    def release_of(self, line):
        return "old" if Path(line["plugin"]).is_relative_to(self._paths["old"]) else "new"

    def parked(self):
        """Return the ids of the tasks that wait in the cluster."""
        status = self.lot.info()
        pieces = [piece for key in (status.keys if status else ()) for piece in self.lot.waiting(key.key)]
        return {task_id for piece in pieces for task_id in task_ids_of(piece.id)}

    def wait_served(self):
        """Wait until each call has ended, and no task has a turn that would hold up its key for more than a minute."""
        until(lambda: all(result.ready() for result in self.results.values()), "each call has ended", timeout_s=180, poll_s=0.2)
        until(lambda: not ((status := self.lot.info()) and status.keys), "no task waits or has a turn")

    def assert_promises(self):
        ran = self.ran()
        assert [text for text, times in Counter(ran).items() if times > 1] == []
        for text, result in self.results.items():
            # A call of `load` or `sync` may take over another one's result.  An old worker ends a call of `sync` with None instead.
            instead = {"load": self.ran("load"), "sync": [None, *self.ran("sync")]}.get(text.split()[0], [])
            assert (text in ran and result.result == text) or result.result in instead, (text, result.state, result.result)
        for names, limit in LIMITS.items():
            running = itertools.accumulate(1 if line["event"] == "start" else -1 for line in self.lines(*names))
            assert max(running, default=0) <= limit, names


@pytest.fixture
def old(tmp_path):
    return released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery")


@pytest.mark.parametrize(
    ("dispatcher", "runners", "broker_url"),
    [("old", "new", "redis"), ("new", "old", "redis"), ("new", "old new", "redis"), ("old", "old new", "rabbitmq")],
    indirect=["broker_url"],
)
def test_workers_run_the_waiting_tasks_of_both_releases(shop, old, dispatcher, runners):
    deploy, runners = Deploy(shop, old), runners.split()
    with deploy.dispatcher(dispatcher), contextlib.ExitStack() as workers:
        with deploy.all_limits_held():
            for release in ("old", "new"):
                with deploy.worker(release):
                    deploy.publish(release, release, *TASKS).get(timeout=90)
            assert deploy.ran() == deploy.ran("tick")
            for release in runners:
                workers.enter_context(deploy.worker(release, "-c", "3"))
            began = time.time()
        deploy.wait_served()
        assert deploy.ran("book") == [f"book {release} {number}" for release in ("old", "new") for number in (1, 2, 3)]
        assert deploy.ran("sync")
        # The waiting tasks of these calls mix with each other, and with new calls.
        for release in ("new", "old"):
            deploy.publish(release, f"later-{release}", *TASKS)
        deploy.wait_served()
    deploy.assert_promises()
    assert {deploy.release_of(line) for line in deploy.starts() if line["at"] > began} <= set(runners)
    # No call of `ping` could start before `began`, and a slow machine only makes its line later.
    assert all(line["at"] - began >= number / RATE - 0.01 for number, line in enumerate(deploy.starts("ping")))


@pytest.mark.parametrize("dies", [False, True], ids=["ends", "dies"])
@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_copy_and_later_calls_wait_for_a_run_of_the_other_release(shop, old, redis_client, first, second, dies):
    deploy, gate = Deploy(shop, old), shop.gate()
    with deploy.worker(first, "-c", "2", "--prefetch-multiplier", "1") as busy:  # it takes no third message
        deploy.results = {f"{name} runs": shop.app.send_task(name, (f"{name} runs", gate)) for name in ("pay", "load")}
        until(lambda: len(deploy.starts()) == 2, "both tasks run")
        with deploy.worker(second):
            running = {result.id for result in deploy.results.values()}
            with shop.app.connection_for_write() as connection:
                for tag, entry in redis_client.hgetall("unacked").items():
                    if json.loads(entry)[0]["headers"].get("id") in running:
                        connection.default_channel.qos.restore_by_tag(tag)
            deploy.publish(second, "later", "pay", "load")
            until(lambda: deploy.parked() == {result.id for result in deploy.results.values()}, "the copies and the calls wait")
            assert len(deploy.starts()) == 2
            if dies:
                family = children_of(busy.process.pid)
                busy.process.kill()
                until(lambda: not any(map(is_running, family)), "the worker's processes end with it")
                Path(shop.environment["SHOP_LOG"]).unlink()  # these runs do not count
                shop.end_sessions(busy.process)
            shop.open_gate(gate)
            deploy.wait_served()
    deploy.assert_promises()
    assert [text for text in deploy.ran("pay") if "later" in text] == ["pay later 1", "pay later 2", "pay later 3"]
    assert dies or deploy.ran("load") == ["load runs"]


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_calls_behind_a_revoked_task_of_the_other_release_run_or_fail(shop, old, first, second):
    deploy = Deploy(shop, old)
    with contextlib.ExitStack() as workers:
        with deploy.all_limits_held():
            with deploy.worker(first):
                deploy.publish(first, first, "sync").get(timeout=90)
            name = f"celery@{workers.enter_context(deploy.worker(second)).log.stem}"
            waiting = deploy.results.pop(f"sync {first} 1")
            until(lambda: shop.app.control.revoke(waiting.id, destination=[name], reply=True, timeout=5), "the worker knows it")
        deploy.wait_served()
        if first == "old":
            until(deploy.starts, "the spare runs")
    assert waiting.state == "REVOKED"
    if first == "old":
        assert deploy.ran() == ["sync old 3"]
    else:  # the calls have joined the revoked task, and an old worker gives them its outcome
        assert [result.state for result in deploy.results.values()] == ["FAILURE", "FAILURE"]


@pytest.fixture
def old_node(old, tmp_path):
    with Nodes(1, tmp_path, network="proxy") as nodes:
        nodes.commands = {"n1": old.node()}
        nodes.start_all()
        yield nodes


def test_tasks_that_wait_in_an_old_node_run_after_its_upgrade(old, old_node, make_shop):
    nodes = old_node
    shop = make_shop(cluster=SimpleNamespace(url=nodes.url().partition("?")[0]), url=nodes.url())
    deploy, names = Deploy(shop, old), [name for name in TASKS if name != "tick"]
    with contextlib.ExitStack() as workers:
        with deploy.all_limits_held():
            with deploy.worker("old"):
                deploy.publish("old", "old", *names).get(timeout=90)
            workers.enter_context(deploy.worker("new"))
            deploy.publish("new", "new", *names).get(timeout=90)
            nodes.stop("n1")
            del nodes.commands["n1"]
            nodes.start("n1")
            assert deploy.ran() == []
        deploy.wait_served()
    deploy.assert_promises()
