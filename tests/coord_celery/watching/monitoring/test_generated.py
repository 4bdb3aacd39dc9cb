"""After random calls, kills and restarts of real workers, the console shows each task in the state that it really has.

The real states come from the log of the tasks' bodies, from the processes that were killed, and from the result backend.  The
console sees none of these.
"""

import os
import random
import re
import signal
from collections import Counter

import pytest

from tests.coord_celery.watching.monitoring.conftest import end, last_lines, states_in
from tests.coord_celery.watching.monitoring.tasks import KINDS
from tests.support.waiting import until

STEPS = 45
#: From outside, a task in the broker's queue cannot be distinguished from one that a worker has prefetched.
PENDING = {"queued", "waiting", "retrying"}
RESERVING = ("single", "unlocked")


class Story:
    def __init__(self, monitored_shop, console, seed):
        self.monitored_shop, self.console, self.random = monitored_shop, console, random.Random(seed)
        #: `calls` maps a task id to the task's kind and key.
        self.calls = {}
        self.duplicates = Counter()
        #: By process id: the state of the task that was running in the killed process.
        self.killed = {}
        self.workers = []

    def start_worker(self):
        self.workers.append(
            self.monitored_shop.start_worker("-c", "3", "-P", self.random.choice(["prefork", "prefork", "threads"]))
        )

    def call(self):
        kind, key = self.random.choice(list(KINDS)), self.random.randrange(2)
        task_id = self.monitored_shop.app.tasks[f"monitored.{kind}"].delay(key).id
        self.duplicates[task_id] += task_id in self.calls
        self.calls[task_id] = kind, key

    def end_task(self):
        if running := self.running():
            task_id = self.random.choice(sorted(running))
            end(self.monitored_shop, task_id, self.random.choice(["succeeded", "succeeded", "failed", "retrying", "ignored"]))
            until(lambda: last_lines(self.monitored_shop)[task_id] != running[task_id], "the task ends")

    def kill_worker(self):
        self.check()  # events that a killed worker has not recorded are lost
        worker = self.workers.pop(self.random.randrange(len(self.workers)))
        self.killed |= {pid: "lost" for pid in (worker.pid, *(pid for pid, _ in worker.family())) if pid not in self.killed}
        worker.kill()
        self.check()
        self.start_worker()

    def kill_process(self):
        self.check()
        if pids := sorted({line["pid"] for line in self.running().values()} - {worker.pid for worker in self.workers}):
            pid = self.random.choice(pids)
            self.killed[pid] = "failed"
            os.kill(pid, signal.SIGKILL)

    def running(self):
        lines = last_lines(self.monitored_shop).items()
        return {id: line for id, line in lines if line["event"] == "running" and line["pid"] not in self.killed}

    def truth(self):
        """Return the states that each task may be shown in.  None: it is in no list."""
        lines, found = last_lines(self.monitored_shop), {}
        for task_id, (kind, _) in self.calls.items():
            line, stored = lines.get(task_id), self.monitored_shop.app.AsyncResult(task_id).state
            is_orphan = line is not None and line["event"] == "running" and self.killed.get(line["pid"]) == "lost"
            if is_orphan and kind == "late":
                found[task_id] = {"queued"}
            elif is_orphan and stored == "FAILURE":
                found[task_id] = {"lost", "failed"}  # a later run with its key ends the report
            elif line is not None and line["event"] != "retrying":
                found[task_id] = {self.killed.get(line["pid"], "running") if line["event"] == "running" else line["event"]}
            elif stored == "SUCCESS":
                found[task_id] = {"skipped"}
            else:
                # If a message at the broker has reserved no key, the cluster does not know of its task.
                found[task_id] = PENDING | ({None} if line is None and stored == "PENDING" and kind not in RESERVING else set())
        return found

    def check(self):
        """Wait until the page shows the real states twice in a row."""
        seen = []

        def is_true():
            page = self.console.get("/work/tasks")
            shown, truth = states_in(page), self.truth()
            counted = {state: int(number) for number, state in re.findall(r">(\d+)</b> (\w+)</a>", page.html)}
            assert counted == Counter(shown.values())
            running = Counter(self.calls[id] for id, state in shown.items() if state == "running")
            assert all(number == 1 for (kind, _), number in running.items() if kind in ("single", "in_turn", "skipping"))
            assert shown.keys() <= self.calls.keys()
            wrong = {id: (self.calls[id], shown.get(id), states) for id, states in truth.items() if shown.get(id) not in states}
            seen.append((wrong, shown))
            return not wrong and seen[-2:] == [(wrong, shown)] * 2

        try:
            until(is_true, "the page is true", poll_s=0.15)
        except AssertionError as error:
            raise AssertionError(f"{error}: {seen[-1:]}") from error


@pytest.mark.search
@pytest.mark.parametrize("monitored_shop", ["5"], ids=["short TTL"], indirect=True)
@pytest.mark.parametrize("seed", range(12))
def test_each_task_is_shown_in_its_real_state(monitored_shop, console, consoles, cluster, seed):
    story = Story(monitored_shop, console, seed)
    story.start_worker()
    story.start_worker()
    kills = {STEPS // 3: story.kill_worker, STEPS // 2: story.kill_process, STEPS * 4 // 5: story.kill_worker}
    for step in range(STEPS):
        kills.get(step, story.random.choice([story.call, story.call, story.end_task]))()
        if step % 5 == 0:
            story.check()
    for _ in range(8):
        story.end_task()
    story.check()
    # A console that starts now, and sees all namespaces, shows the same states.
    other, project = consoles(cluster.url), f"project=/{monitored_shop.environment['SHOP_NAMESPACE']}"
    story.check()
    assert "lost" in story.killed.values()
    for task_id, number in (+story.duplicates).items():
        until(
            lambda id=task_id, number=number: f"stood for{number} call" in console.get(f"/work/task?id={id}").text, "its duplicates"
        )
    until(lambda: other.states(project) == console.states(), "both consoles agree", poll_s=0.2)
