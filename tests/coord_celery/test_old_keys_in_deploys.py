"""The previous release has other keys, and its workers run beside today's.  `running/test_old_keys.py` has the rules."""

import contextlib
import itertools
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from coord_celery.cluster.paths import app_path, lot_path
from coord_celery.worker.membership import WorkerInfo

from tests.coord_celery.earlier_release import environment_of
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, released
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

HERE = Path(__file__).parent
PASSWORD = "it's hunter2"

#: The tasks of `deployed_keys.py` that run each call, those whose calls share runs, and those that need machine version 7.
DISTINCT, SHARED, PENDING = ("each", "named", "one", "two"), ("default", "rerun", "join"), ("debounce", "replace")


@pytest.fixture
def old(tmp_path):
    return released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery").path


def test_call_takes_the_lock_that_the_previous_release_takes(shop, cluster, old):
    def locks_in(release):
        url = f"{cluster.url.rstrip('/')}/{shop.environment['SHOP_NAMESPACE']}?timeout=60s"
        return json.loads(
            subprocess.check_output([sys.executable, HERE / "keyed_calls.py", url], env=environment_of(shop, release))
        )

    old_locks, new_locks = locks_in(old), locks_in(ROOT)
    assert {len(locks) for locks in (*old_locks, *new_locks)} == {1}
    assert old_locks != new_locks

    shop.client.group(app_path("keyed", "workers")).join(msgspec.json.encode(WorkerInfo("id", "old")))
    assert locks_in(ROOT) == [sorted({*before, *after}) for before, after in zip(old_locks, new_locks, strict=True)]


class Deploy(contextlib.ExitStack):
    """The workers and publishers of `deployed_keys.py`."""

    def __init__(self, shop):
        super().__init__()
        self.shop = shop
        self.stop_file = shop.directory / "stop"

    def start(self, release, name, *words):
        output = self.enter_context((self.shop.directory / f"{name}.out").open("wb"))
        environment = environment_of(self.shop, release)
        process = self.enter_context(subprocess.Popen([sys.executable, *words], env=environment, stdout=output))
        self.callback(process.kill)
        return process

    def start_worker(self, release, name, *pool):
        queues = f"{self.shop.environment['SHOP_QUEUE']},{self.queue_of(name)}"
        options = [*pool, "-n", f"{name}@host", "-Q", queues, "-l", "info", "-f", self.shop.directory / f"{name}.log"]
        options += ["--without-mingle", "--without-gossip"]
        return self.start(release, name, "-m", "celery", "-q", "-A", "deployed_keys", "worker", *options)

    def worker(self, release, name):
        process = self.start_worker(release, name, "-c", "3")
        self.wait_for_runs(name)
        return process

    def publisher(self, release, name, tasks):
        return self.start(release, name, HERE / "deployed_keys.py", "until", self.stop_file, *tasks)

    def publish_gated(self, release, name, tasks, gate):
        assert self.start(release, name, HERE / "deployed_keys.py", "gated", gate, *tasks).wait(120) == 0
        return self.calls_of(name)

    def calls_of(self, *publishers):
        return [call for name in publishers for call in read_json_lines(self.shop.directory / f"{name}.out")]

    def wait_until_served(self, calls):
        results = [self.shop.app.AsyncResult(call["id"]) for call in calls]
        until(lambda: all(result.ready() for result in results), "each call has a result", timeout_s=120, poll_s=0.5)
        assert {result.state for result in results} == {"SUCCESS"}
        starts = Counter(line["id"] for line in self.starts())
        assert {starts[call["id"]] for call in calls if call["task"] in DISTINCT} == {1}
        assert max(starts[call["id"]] for call in calls if call["task"] in SHARED) == 1

        client = self.shop.client
        until(lambda: not client.parking(lot_path("deployed")).info(0).pieces, "no task waits")
        until(lambda: not client.list_locks("/celery/singleton/").rows, "no task runs")
        assert not [row.path for row in client.list_locks("/celery/singleton/", kinds=("value",)).rows if "/queued" in row.path]

    def members(self):
        return self.shop.client.group(app_path("deployed", "workers")).members()

    def queue_of(self, worker):
        return f"{self.shop.environment['SHOP_QUEUE']}-{worker}"

    def send_long(self, worker, gate):
        return self.shop.app.send_task("long", ("anna", PASSWORD, gate), queue=self.queue_of(worker))

    def events(self):
        log = Path(self.shop.environment["SHOP_LOG"])
        return sorted(read_json_lines(log), key=lambda line: line["at"]) if log.exists() else []

    def starts(self):
        return [line for line in self.events() if line["event"] == "start"]

    def wait_for_runs(self, worker, count=25):
        runs = lambda: sum(line["worker"] == f"{worker}@host" for line in self.starts())  # noqa: E731
        wanted = runs() + count
        until(lambda: runs() >= wanted, f"{worker} runs tasks", timeout_s=120, poll_s=0.2)

    def most_at_once(self, task):
        steps = [1 if line["event"] == "start" else -1 for line in self.events() if line["task"] == task]
        return max(itertools.accumulate(steps))


@pytest.fixture
def nodes(version):
    with Nodes(1, flags=("--hold-version", "6") if version == 6 else (), network="proxy") as nodes:
        nodes.start_all()
        yield nodes


@pytest.mark.parametrize(("broker_url", "version"), [("redis", 7), ("redis", 6), ("rabbitmq", 7)], indirect=["broker_url"])
def test_rolling_upgrade_under_load_has_no_overlap_and_loses_no_call(nodes, make_shop, old, version):
    shop = make_shop(cluster=SimpleNamespace(url=nodes.url().partition("?")[0]), url=nodes.url(timeout="60s"))
    tasks = (*DISTINCT, *SHARED, *PENDING)
    with Deploy(shop) as deploy:
        publishers = [deploy.publisher(old, "old-calls", tasks)]
        old_workers = [deploy.worker(old, "old1"), deploy.worker(old, "old2")]
        publishers.append(deploy.publisher(ROOT, "new-calls", tasks if version == 7 else (*DISTINCT, *SHARED)))
        deploy.worker(ROOT, "new1")
        deploy.wait_for_runs("new1", 60)
        old_workers[0].terminate()

        # The last old worker shuts down with a long task, and a worker that starts now gets a call with the same key.
        gate = shop.gate()
        long_calls = [deploy.send_long("old2", gate)]
        until(lambda: any(line["task"] == "long" for line in deploy.starts()), "the long task runs")
        old_workers[1].terminate()
        long_calls.append(deploy.send_long("new2", gate))
        deploy.worker(ROOT, "new2")
        shop.open_gate(gate)
        for worker in old_workers:
            worker.wait(120)

        for name in ("new1", "new2"):
            until(lambda name=name: "no worker has coord 0.9" in (shop.directory / f"{name}.log").read_text(), "it is noticed")
        deploy.wait_for_runs("new1")
        assert not [row.path for row in shop.client.list_locks("/celery/").rows if "hunter2" in row.path]

        deploy.stop_file.touch()
        assert [publisher.wait(120) for publisher in publishers] == [0, 0]
        calls = deploy.calls_of("old-calls", "new-calls")
        deploy.wait_until_served([*calls, *({"task": "long", "id": result.id} for result in long_calls)])

    assert {task: deploy.most_at_once(task) for task in (*tasks, "long")} == {**dict.fromkeys((*tasks, "long"), 1), "two": 2}
    last_ends = {line["task"]: line["at"] for line in deploy.events()}
    assert [call for call in calls if call["at"] > last_ends[call["task"]] + 1] == []
    for name in ("new1", "new2"):
        assert "hunter2" not in (shop.directory / f"{name}.log").read_text()


@pytest.mark.parametrize("direction", ["upgrade", "downgrade"])
def test_queued_and_waiting_calls_run_after_the_last_worker_of_their_release(shop, old, direction):
    before, after = (old, ROOT) if direction == "upgrade" else (ROOT, old)
    tasks = (*DISTINCT, *SHARED, *(PENDING if direction == "upgrade" else ()))
    gate, threads = shop.gate(), ("-P", "threads", "-c", "16")
    with Deploy(shop) as deploy:
        calls = deploy.publish_gated(before, "first-calls", tasks, gate)
        worker = deploy.start_worker(before, "before", *threads)
        until(lambda: {line["task"] for line in deploy.starts()} == set(tasks), "each task runs")
        calls += deploy.publish_gated(before, "waiting-calls", tasks, gate)
        until(lambda: shop.client.parking(lot_path("deployed")).info(0).pieces >= 25, "the calls wait")
        worker.terminate()
        until(lambda: all(WorkerInfo.decode(each.metadata).is_stopping for each in deploy.members()), "the worker shuts down")
        shop.open_gate(gate)
        worker.wait(120)

        calls += deploy.publish_gated(before, "queued-calls", tasks, gate)
        deploy.start_worker(after, "after", *threads)
        deploy.wait_until_served(calls)
    assert {task: deploy.most_at_once(task) for task in tasks} == {**dict.fromkeys(tasks, 1), "two": 2}
    assert {line["task"] for line in deploy.starts() if line["worker"] == "after@host"} == set(tasks)
