"""What coord's defaults cost plain Celery tasks that do nothing: `python -m bench.redelivery`.

Workers with and without the plugin take turns.  With Redis, each has a server of its own, whose commands and CPU time are counted.

    rate    a worker gets a full queue at once, and works it off
    chain   a chain of 20 steps, also with another queue or priority for each step
    large   messages of 1 MB
    idle    many idle workers, and single messages that arrive at them
"""

import argparse
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import redis
from celery import Celery, chain
from coord_celery import init_app, singleton_task

from bench.cluster import Cluster
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from coord_core.system.parent_death import die_with_parent
from tests.coord_celery.rabbitmq import RabbitMQ

_PARTS = ("rate", "chain", "large", "idle")
_CHAIN_LENGTH = 20
_LARGE = "x" * 750_000  # 1 MB in base64
_RUN_S_MAX = 240
#: The guarded tasks of an app with the plugin.  They never run, but the script that takes a message gets their names.
_GUARDED = 20


def nothing(text: str = "") -> None:
    pass


def touch(path: str) -> None:
    Path(path).touch()


def make_app(broker_url: str, coord_url: str) -> Celery:
    """Without `coord_url`, the app does not have the plugin."""
    app = Celery("redelivery", broker=broker_url, set_as_current=False)
    app.task(name="nothing", shared=False)(nothing)
    app.task(name="touch", shared=False)(touch)
    if coord_url:
        app.conf.coord_url = coord_url
        init_app(app)
        for number in range(_GUARDED):
            singleton_task(app, name=f"shop.orders.tasks.guarded_{number}", shared=False)(nothing)
    return app


def serve(broker_url: str, coord_url: str, count: str, directory: str, *options: str) -> None:
    """Become `count` workers.  Forks start much faster than interpreters.  Each creates a file in `directory` when it is ready."""
    from celery import signals
    from celery.apps import worker  # noqa: F401 - so that the forks share it

    parent = os.getpid()
    for _ in range(int(count) - 1):
        if os.fork() == 0:
            die_with_parent(parent, signal.SIGKILL)
            break
    signals.worker_ready.connect(lambda **_: touch(f"{directory}/ready-{os.getpid()}"), weak=False)
    app = make_app(broker_url, coord_url)
    app.set_current()
    app.set_default()
    app.worker_main(["-q", "worker", "-n", f"w{os.getpid()}", "-l", "error", "--without-mingle", "--without-gossip", *options])


@dataclass(frozen=True, slots=True)
class Cost:
    """What something has taken.  Redis counts the commands in a script, too."""

    seconds: float
    worker_cpu_s: float
    redis_cpu_s: float
    commands: float

    def since(self, earlier: Cost, *, count: float) -> Cost:
        """Return the difference, divided by `count`."""
        return Cost(*((getattr(self, name) - getattr(earlier, name)) / count for name in self.__match_args__))


@dataclass(frozen=True, slots=True)
class Setup:
    """Running workers, with an app to publish to them."""

    title: str
    app: Celery
    queues: list[str]
    process: subprocess.Popen[bytes]
    directory: Path
    #: None with RabbitMQ.
    store: Any

    def total(self) -> Cost:
        worker_cpu_s = int(Path(f"/proc/{self.process.pid}/schedstat").read_text().split()[0]) / 1e9  # the event loop's thread
        if self.store is None:
            return Cost(time.monotonic(), worker_cpu_s, 0, 0)
        info = self.store.info()
        return Cost(time.monotonic(), worker_cpu_s, info["used_cpu_sys"] + info["used_cpu_user"], info["total_commands_processed"])

    def connections(self) -> int:
        """Return how many connections the workers have to Redis.  Call it before the app has published."""
        return int(self.store.info()["connected_clients"]) - 1

    def send(self, text: str, number: int = 0) -> None:
        self.app.tasks["nothing"].apply_async((text,), queue=self.queues[number % len(self.queues)])

    def last_step(self) -> Any:
        return self.app.tasks["touch"].si(str(self.directory / "done")).set(queue=self.queues[0])

    def wait_for_last_step(self) -> None:
        _wait((self.directory / "done").exists, poll_s=0.002)
        (self.directory / "done").unlink()


@contextmanager
def workers(options: argparse.Namespace, *, has_plugin: bool, queues: int, count: int = 1, pool: Sequence[str]) -> Iterator[Setup]:
    with ExitStack() as stack:
        directory = Path(mkdtemp(dir=options.directory))
        broker_url, store = options.rabbitmq_url, None
        if not broker_url:
            broker_url = f"redis://{stack.enter_context(Redis(directory, ROOT)).servers[0]}/0"
            store = stack.enter_context(redis.Redis.from_url(broker_url))
        coord_url = f"{options.coord_url.rstrip('/')}/{directory.name}" if has_plugin else ""
        names = [f"{directory.name}-{number}" for number in range(queues)]

        program = f"import sys; from {__spec__.name} import serve; serve(*sys.argv[1:])"
        process = subprocess.Popen(
            [sys.executable, "-c", program, broker_url, coord_url, str(count), str(directory), "-Q", ",".join(names), *pool],
            env={**os.environ, "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore", "TMPDIR": str(directory)},
            stdout=subprocess.DEVNULL,
            process_group=0,
            preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGKILL),
        )
        stack.callback(process.wait)
        stack.callback(os.killpg, process.pid, signal.SIGKILL)
        _wait(lambda: len(list(directory.glob("ready-*"))) == count, poll_s=0.1)
        title = f"{'coord' if has_plugin else 'plain Celery'}, {queues} queue{'s' * (queues > 1)}"
        yield Setup(title, stack.enter_context(make_app(broker_url, coord_url)), names, process, directory, store)


def _wait(condition: Callable[[], bool], *, poll_s: float) -> None:
    deadline_s = time.monotonic() + _RUN_S_MAX
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the workers have not started, or not run their tasks, within {_RUN_S_MAX} s")
        time.sleep(poll_s)


# --- Measurements -----------------------------------------------------------------------------------------------------------------


def backlog(setup: Setup, count: int, text: str = "") -> tuple[float, Cost]:
    """Fill the queues while the worker is paused.  Return the seconds to publish a task, and the cost of running one."""
    setup.process.send_signal(signal.SIGSTOP)
    began_s = time.monotonic()
    for number in range(count):
        setup.send(text, number)
    publish_s = (time.monotonic() - began_s) / count
    setup.last_step().delay()
    before = setup.total()
    setup.process.send_signal(signal.SIGCONT)
    setup.wait_for_last_step()
    return publish_s, setup.total().since(before, count=count)


def chain_s(setup: Setup, priorities: Sequence[int]) -> float:
    """Return how long a chain takes whose steps use the worker's queues and these priorities in rotation."""
    steps = []
    for number in range(_CHAIN_LENGTH - 1):
        route = {"queue": setup.queues[number % len(setup.queues)], "priority": priorities[number % len(priorities)]}
        steps.append(setup.app.tasks["nothing"].si().set(**route))
    began_s = time.monotonic()
    chain(*steps, setup.last_step(), app=setup.app).delay()
    setup.wait_for_last_step()
    return time.monotonic() - began_s


def trickle(setup: Setup, seconds: float, a_second: int = 0, text: str = "") -> Cost:
    """Return the cost of one second in which so many messages arrive."""
    before = setup.total()
    for number in range(round(seconds * a_second)):
        setup.send(text)
        time.sleep(max(0, before.seconds + (number + 1) / a_second - time.monotonic()))
    time.sleep(max(0, before.seconds + seconds - time.monotonic()))
    after = setup.total()
    return after.since(before, count=after.seconds - before.seconds)


def in_turns[T](setups: Sequence[Setup], rounds: int, measure: Callable[[Setup], T]) -> list[list[T]]:
    """Return the results of each setup.  The order changes with each round."""
    results: list[list[T]] = [[] for _ in setups]
    for number in range(rounds):
        for index in range(len(setups))[:: -1 if number % 2 else 1]:
            results[index].append(measure(setups[index]))
    return results


# --- Tables.  Each setup with the plugin follows its control ----------------------------------------------------------------------


def print_rate(setups: Sequence[Setup], options: argparse.Namespace) -> None:
    in_turns(setups, 1, partial(backlog, count=min(200, options.count)))  # warm-up
    results = in_turns(setups, options.rounds, partial(backlog, count=options.count))
    rows = []
    for index, setup in enumerate(setups):
        publish_s, costs = zip(*results[index], strict=True)
        control_publish_s, control = zip(*results[index - index % 2], strict=True)
        rows.append(
            [
                setup.title,
                f"{1 / _median(costs, 'seconds'):,.0f}",
                _ratio([cost.seconds for cost in control], [cost.seconds for cost in costs]),
                _ratio(control_publish_s, publish_s),
                f"{1e6 * _median(costs, 'worker_cpu_s'):.0f} µs",
                f"{1e6 * _median(costs, 'redis_cpu_s'):.0f} µs" if setup.store else "",
                f"{_median(costs, 'commands'):.1f}" if setup.store else "",
            ]
        )
    heads = ["tasks a second", "÷ plain Celery", "publishing ÷ plain Celery", "main process's CPU", "Redis's CPU", "commands"]
    _print_table("Empty tasks.  CPU time and commands are those for one task", heads, rows)


def print_chain(setups: Sequence[Setup], options: argparse.Namespace) -> None:
    same = in_turns(setups, options.rounds, partial(chain_s, priorities=[0]))
    mixed = in_turns(setups, options.rounds, partial(chain_s, priorities=[0, 3, 6]))
    rows = [
        [setup.title, *(f"{statistics.median(times):.3f} s (at most {max(times):.2f})" for times in columns)]
        for setup, *columns in zip(setups, same, mixed, strict=True)
    ]
    _print_table(f"A chain of {_CHAIN_LENGTH} that uses the queues in rotation", ["one priority", "three priorities"], rows)


def print_large(setups: Sequence[Setup], options: argparse.Namespace) -> None:
    count = max(4, options.count // 25)
    results = in_turns(setups, options.rounds, lambda setup: backlog(setup, count, _LARGE)[1])
    rows = [
        [setup.title, f"{1 / _median(costs, 'seconds'):.0f}", f"{1e3 * _median(costs, 'redis_cpu_s'):.2f} ms"]
        for setup, costs in zip(setups, results, strict=True)
    ]
    _print_table("Messages of 1 MB", ["tasks a second", "Redis's CPU for each"], rows)


def print_idle(options: argparse.Namespace) -> None:
    rows = []
    for queues in (1, 4):
        with ExitStack() as stack:
            start = partial(workers, options, queues=queues, count=options.workers, pool=["-P", "solo"])
            setups = [stack.enter_context(start(has_plugin=has_plugin)) for has_plugin in (False, True)]
            time.sleep(options.seconds)
            connections = [setup.connections() for setup in setups]
            idle = in_turns(setups, 1, partial(trickle, seconds=options.seconds))
            small = in_turns(setups, 1, partial(trickle, seconds=options.seconds, a_second=20))
            large = in_turns(setups, 1, partial(trickle, seconds=options.seconds, a_second=5, text=_LARGE))
        for setup, count, *columns in zip(setups, connections, idle, small, large, strict=True):
            rows.append([setup.title, str(count), *(f"{cost.commands:,.0f}, {cost.redis_cpu_s:.1%}" for [cost] in columns)])
    heads = ["connections", "no messages", "20 small messages a second", "5 messages of 1 MB a second"]
    _print_table(f"{options.workers} idle workers: Redis's commands a second, and its share of a core", heads, rows)


def _median(costs: Sequence[Cost], name: str) -> float:
    return float(statistics.median(getattr(cost, name) for cost in costs))


def _ratio(control_s: Sequence[float], own_s: Sequence[float]) -> str:
    if control_s == own_s:
        return ""
    ratios = [control / own for control, own in zip(control_s, own_s, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def _print_table(title: str, heads: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    print(f"\n{title}:\n")
    for row in (["worker", *heads], ["---"] * (1 + len(heads)), *rows):
        print(f"| {' | '.join(row)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.redelivery", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", choices=_PARTS, help="default: all; with RabbitMQ, only rate")
    parser.add_argument("--broker", choices=["redis", "rabbitmq"], default="redis", help="TEST_RABBITMQ can name another RabbitMQ")
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--count", type=int, default=1_000, help="empty tasks for each worker a round (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=50, help="idle workers (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=10, help="for each figure of the idle workers (default: %(default)s)")
    options = parser.parse_args()
    parts = options.parts or (_PARTS if options.broker == "redis" else ["rate"])
    if options.broker == "rabbitmq" and set(parts) != {"rate"}:
        parser.error("with RabbitMQ, only the part rate works")

    with ExitStack() as stack:
        options.directory = Path(stack.enter_context(TemporaryDirectory(prefix="coord-redelivery-")))
        options.coord_url = stack.enter_context(Cluster(1)).url
        options.rabbitmq_url = ""
        if options.broker == "rabbitmq":
            server = RabbitMQ(options.directory)
            stack.callback(server.stop, signal.SIGKILL)
            server.start()
            options.rabbitmq_url = server.url

        tables = [table for part, table in zip(_PARTS, (print_rate, print_chain, print_large), strict=False) if part in parts]
        if tables:
            with ExitStack() as running:
                start = partial(workers, options, pool=["-c", "8"])
                setups = [running.enter_context(start(queues=n, has_plugin=has)) for n in (1, 4) for has in (False, True)]
                for table in tables:
                    table(setups, options)
        if "idle" in parts:
            print_idle(options)


if __name__ == "__main__":
    main()
