"""Measures one round with the release that this Python has, and prints its figures as JSON."""

import argparse
import itertools
import json
import os
import re
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.pending.app import DEBOUNCE_S, SETTINGS, app, counted, debounced, replaced, single, store
from coord_core.system.parent_death import die_with_parent

_BURST = 50
_RUN_S = 0.5
_PROCESSES = 4
_TIMEOUT_S = 300
#: The work for some calls is over when no message has come for this many seconds.
_QUIET_S = 2.0
_IDLE_S = 5.0


def _wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the worker has not finished within {_TIMEOUT_S} s")
        time.sleep(0.02)


def _wait_for_start(key: int, number: int = 0) -> float:
    """Return the time at which a call has started."""
    _wait_until(lambda: store.hexists("started", f"{key} {number}"))
    started: Any = store.hget("started", f"{key} {number}")
    return float(started)


def _wait_until_quiet() -> None:
    messages = -1
    while messages != (messages := counted("messages")):
        time.sleep(_QUIET_S)


def _counts() -> dict[str, float]:
    with urllib.request.urlopen(SETTINGS["metrics"]) as answer:
        found = re.search(r"(?m)^coord_raft_commit_index (\S+)$", answer.read().decode())
    assert found
    runs: Any = store.hlen("started")
    return {"messages": counted("messages"), "commits": float(found[1]), "reads": counted("reads"), "runs": runs}


def _cpu_s(pid: int) -> float:
    """Return the processor time of a process and its children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") + sum(_cpu_s(int(child)) for child in children)


class Round:
    def __init__(self) -> None:
        self.figures: dict[str, float] = {}
        self._keys = itertools.count()
        #: What an idle worker adds to each count in a second.
        self._background: dict[str, float] = {}

    def warm_up(self) -> None:
        keys = [(task, next(self._keys)) for task in (replaced, debounced, single) for _ in range(3 * _PROCESSES)]
        for task, key in keys:
            task.delay(key)
        for _, key in keys:
            _wait_for_start(key)
        _wait_until_quiet()

    def count_requests(self) -> None:
        before = _counts()
        time.sleep(_IDLE_S)
        self._background = {name: (count - before[name]) / _IDLE_S for name, count in _counts().items()}
        for calls in (1, _BURST):
            subject = "1 call" if calls == 1 else f"{calls} calls"
            with self._counting(f"`replace`, {subject}"):
                _wait_for_start(*self._call(replaced, next(self._keys), calls))

            key = next(self._keys)
            replaced.delay(key, 0, is_held=True)
            _wait_for_start(key)
            with self._counting(f"`replace`, {subject} during a run"):
                self._call(replaced, key, calls)
                time.sleep(1)
                store.rpush("gate", "open")
                _wait_for_start(key, calls)

            with self._counting(f"`debounce`, {subject}"):
                _wait_for_start(*self._call(debounced, next(self._keys), calls))

        with self._counting(f"`replace`, {_BURST} calls of a task that does nothing"):
            _wait_for_start(*self._call(replaced, next(self._keys), _BURST, run_s=0))

    def _call(self, task: Any, key: int, calls: int, run_s: float = _RUN_S) -> tuple[int, int]:
        for number in range(1, calls + 1):
            task.delay(key, number, run_s)
        return key, calls

    @contextmanager
    def _counting(self, row: str) -> Iterator[None]:
        before, start_s = _counts(), time.monotonic()
        yield
        _wait_until_quiet()
        for name, count in _counts().items():
            background = self._background[name] * (time.monotonic() - start_s)
            self.figures[f"{row}: {name}"] = max(0, count - before[name] - background)

    def time_calls(self) -> None:
        """No worker reads the queue of these calls, so none competes for the processor."""
        rows = {
            "`replace`, a new key": (replaced, 0),
            "`replace`, a queued key": (replaced, 1),
            "`debounce`, a new window": (debounced, 0),
            "`debounce`, an open window": (debounced, 1),
            "a new call": (single, 0),
            "a first duplicate": (single, 1),
            "a later duplicate": (single, 2),
        }
        taken_ms: dict[tuple[Any, int], list[float]] = {each: [] for each in rows.values()}
        for key in itertools.islice(self._keys, _BURST):
            for task, number in rows.values():
                start_s = time.perf_counter()
                task.apply_async((key, number), queue="unread")
                taken_ms[task, number].append(1000 * (time.perf_counter() - start_s))
        self.figures |= {f"ms for {row}": statistics.median(taken_ms[each]) for row, each in rows.items()}

    def time_debounce(self) -> None:
        due_s = {}
        for key in itertools.islice(self._keys, 10):
            due_s[key] = time.time() + DEBOUNCE_S
            debounced.delay(key)
            time.sleep(0.15)
        late_ms = [1000 * (_wait_for_start(key) - each) for key, each in due_s.items()]
        self.figures["ms from the end of a debounce to the start"] = statistics.median(late_ms)

    def run_many_keys(self, count: int) -> None:
        for option, task in (("replace", replaced), ("debounce", debounced)):
            store.delete("started")
            before_s, start_s = self._cpu_s(), time.monotonic()
            for key in itertools.islice(self._keys, count):
                task.delay(key)
            _wait_until(lambda: store.hlen("started") == count)
            self.figures[f"`{option}`, {count:,} keys: seconds"] = time.monotonic() - start_s
            self.figures[f"`{option}`, {count:,} keys: ms of CPU for each"] = 1000 * (self._cpu_s() - before_s) / count

    def _cpu_s(self) -> float:
        return sum(map(_cpu_s, (os.getpid(), *SETTINGS["pids"])))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.pending.rounds", description=__doc__)
    parser.add_argument("parts", nargs="+", choices=("calls", "keys"))
    parser.add_argument("--keys", type=int, required=True)
    options = parser.parse_args()
    command = [sys.executable, "-m", "celery", "-q", "-A", "bench.pending.app", "worker", "-c", str(_PROCESSES), "-l", "error"]
    command += ["--without-mingle", "--without-gossip"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=partial(die_with_parent, os.getpid())) as worker:
        try:
            measured = Round()
            measured.warm_up()
            if "calls" in options.parts:
                measured.count_requests()
                measured.time_debounce()
            if "keys" in options.parts:
                measured.run_many_keys(options.keys)
            if "calls" in options.parts:
                measured.time_calls()  # last, because its calls stay queued
        finally:
            worker.kill()
    app.coord_link.close()
    print(json.dumps(measured.figures))


if __name__ == "__main__":
    main()
