"""Celery's own commands and signals work in the same way with and without the plugin.

A plain app and one with the plugin get each command.  They must agree on its exit code, the keys of its answer, and the errors in
the worker's log.  A command may fail, as `pool_grow` does with threads, but then it must fail in both.
"""

import json
import re
import signal
from dataclasses import dataclass

import pytest
from celery.bin import control
from celery.bin.base import CLIContext
from celery.worker.control import Panel
from click.testing import CliRunner

from tests.coord_celery.command_line import invoke
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until

#: The arguments of the commands that take some.  NAME stands for the name of the depot.
ARGUMENTS = {
    "query_task": "NAME-running NAME-scheduled",
    "revoke": "NAME-unknown",
    "revoke_by_stamped_headers": "customer=nobody",
    "terminate": "SIGTERM NAME-unknown",
    "rate_limit": "build 1000/s",
    "time_limit": "build 3000 3600",
    "autoscale": "3 2",
    "add_consumer": "NAME-extra",
    "cancel_consumer": "NAME-extra",
    **dict.fromkeys(("conf", "registered", "objgraph", "memdump", "pool_grow", "pool_shrink"), ""),  # their defaults will do
}

#: The commands that print text, and the pattern of their keys.
_NODE = r'(?m)^\s*"([^"]+)" \['
TEXT_COMMANDS = {
    "report": r"(?m)^(\w+)(?::| +->)",
    "graph bootsteps": _NODE,
    "purge --force --queues NAME-unread": r"Purged .*",
}


@dataclass
class Answer:
    exit_code: int
    keys: set[str]


def remote_commands():
    """Return the commands of `celery inspect`, and then those of `celery control` except `shutdown`."""
    visible = [(meta.type, name) for name, meta in Panel.meta.items() if meta.visible and name != "shutdown"]
    with_arguments = {name for _, name in visible if Panel.meta[name].args or Panel.meta[name].variadic}
    assert with_arguments <= ARGUMENTS.keys(), "without its arguments, a new command would only fail alike in both workers"
    visible.sort(key=lambda command: command[0] != "inspect")
    return [f"{kind} {name} {ARGUMENTS.get(name, '')}".strip() for kind, name in visible]


def keys_of(value, path=""):
    """Return the paths of all keys.  The items of a list share a path."""
    if isinstance(value, list):
        return {key for item in value for key in keys_of(item, f"{path}[]")}
    if isinstance(value, dict):
        return {key for name, item in value.items() for key in (f"{path}/{name}", *keys_of(item, f"{path}/{name}"))}
    return set()


def without_own(keys):
    """Leave out the plugin's settings and bootsteps, and the timeouts that it gives connections to Redis."""
    return {key for key in keys if not re.search(r"(^|/)(coord_|Coord)|/transport_options/socket_(connect_)?timeout$", key)}


def ask(depot, command, timeout_s=TIMEOUT_S):
    """Run `celery inspect`, `control` or `status`.  They run in this process, because each start would take a second."""
    program, *words = command.replace("NAME", depot.name).split()
    options = ["--json", "--destination", depot.hostname, "--timeout", str(timeout_s)]
    context = CLIContext(app=depot.app, no_color=True, workdir=None)
    result = CliRunner().invoke(getattr(control, program), [*options, *words], obj=context)
    answer = result.stdout.replace(depot.name, "NAME").partition("\n")[0]
    return Answer(result.exit_code, keys_of(json.loads(answer or "null")))


def run_in_each(depots, command, pattern):
    processes = [depot.start_celery("command", *command.replace("NAME", depot.name).split()) for depot in depots]
    exit_codes = [process.wait(TIMEOUT_S) for process in processes]
    outputs = [depot.log("command").replace(depot.name, "NAME") for depot in depots]
    return [Answer(code, set(re.findall(pattern, output))) for code, output in zip(exit_codes, outputs, strict=True)]


def graph_of_workers(depot):
    """This command waits only a second for the workers, so it may have to be repeated."""

    def answer():
        (found,) = run_in_each([depot], "graph workers", _NODE)
        return found if found.exit_code or "NAME@localhost" in found.keys else None

    return until(answer, "the graph has the worker")


def differences(command, plain, with_plugin):
    if plain.exit_code != with_plugin.exit_code:
        return [f"{command}: exit code {with_plugin.exit_code} instead of {plain.exit_code}"]
    missing, added = sorted(plain.keys - with_plugin.keys), sorted(without_own(with_plugin.keys - plain.keys))
    if missing or added:
        return [f"{command}: has the new keys {added}, and lacks {missing}"]
    return []


def errors_of(depot):
    errors = re.findall(r"(?m): (?:ERROR|CRITICAL)/[\w-]+\] (.*)|^(Traceback|Exception ignored)", depot.log())
    return {re.sub(r"\d+", "0", "".join(parts).replace(depot.name, "NAME")) for parts in errors}


def wait_until_settled(depot, added):
    """Wait until the worker has only the held task, and its pool has its size.  Otherwise answers would depend on timing.

    `added`: the processes that `pool_grow` has added.  The prefork pool starts them within 5 s, and keeps its `max-concurrency`.
    """
    inspect = depot.app.control.inspect([depot.hostname], timeout=TIMEOUT_S)

    def is_idle():
        requests = inspect.reserved()[depot.hostname] + inspect.active()[depot.hostname]
        return all(request["id"] == f"{depot.name}-running" for request in requests)

    def has_its_size():
        stats = inspect.stats()[depot.hostname]
        pool = stats.get("pool", {})
        if "autoscaler" in stats or "prefork" not in pool.get("implementation", ""):
            return True
        return len(pool["processes"]) == pool["max-concurrency"] + added

    until(is_idle, "the worker has finished the other tasks")
    until(has_its_size, "the pool has grown or shrunk")


def assert_tasks_run(depots, after):
    results = [depot.call(task, after) for depot in depots for task in ("echo", "build")]
    until(lambda: all(result.ready() for result in results), f"tasks run after {after}")
    assert [result.result for result in results] == [after] * len(results)


def make_busy(depot):
    """Give the worker a call that runs, one with the same key, and one with a countdown.  Return the first two."""
    running = depot.hold("rebuild", "held", task_id=f"{depot.name}-running")
    behind = depot.call("rebuild", "held")
    until(lambda: behind.state in ("WAITING", "SUCCESS"), "the second call waits, or has run without the plugin")
    depot.call("build", "later", countdown=1800, task_id=f"{depot.name}-scheduled")
    inspect = depot.app.control.inspect([depot.hostname], timeout=TIMEOUT_S)
    until(lambda: inspect.scheduled()[depot.hostname], "the worker keeps the call with the countdown")
    return [running, behind]


def compare_commands(depots):
    found, added = [], 0
    for command in ["status", *remote_commands()]:
        for depot in depots:
            wait_until_settled(depot, added)
        found += differences(command, *(ask(depot, command) for depot in depots))
        added += {"control pool_grow": 1, "control pool_shrink": -1}.get(command, 0)
        for depot in depots:
            wait_until_settled(depot, added)
        assert_tasks_run(depots, after=command)

    for depot in depots:
        depot.call("echo", "purged", queue=f"{depot.name}-unread")
        depot.call("build", "purged", queue=f"{depot.name}-unread")
    for command, pattern in TEXT_COMMANDS.items():
        plain, with_plugin = run_in_each(depots, command, pattern)
        assert plain.keys, f"the pattern does not fit the output of {command}"
        found += differences(command, plain, with_plugin)
    found += differences("graph workers", *map(graph_of_workers, depots))
    assert_tasks_run(depots, after="purge and graph")
    return found


def send_signals(depots):
    for depot in depots:
        depot.worker.send_signal(signal.SIGUSR1)
    assert_tasks_run(depots, after="SIGUSR1")
    # With gevent and eventlet, plain Celery prints no threads either.
    until(lambda: len({"LOCAL VARIABLES" in depot.log() for depot in depots}) == 1, "both workers print their threads")

    for depot in depots:
        depot.worker.send_signal(signal.SIGHUP)
    for depot in depots:
        depot.wait_ready(starts=2)
    assert_tasks_run(depots, after="SIGHUP")


def shut_down(depot):
    """A worker does not answer this command.  So the result has the worker's exit code."""
    ask(depot, "control shutdown", timeout_s=0.1)
    return Answer(depot.worker.wait(TIMEOUT_S), set())


@pytest.mark.parametrize(
    ("broker_url", "options"),
    [
        more("redis", "-c 2 --statedb state"),
        slow("redis", "--autoscale 3,2"),
        *(slow("redis", f"-c 2 -P {pool}") for pool in ("threads", "gevent", "eventlet", "solo")),
        pytest.param("rabbitmq", "-c 2", marks=[pytest.mark.slow, pytest.mark.xdist_group("celery")]),
    ],
    indirect=["broker_url"],
)
def test_commands_and_signals_work_as_without_the_plugin(make_depot, options):
    settings = {"worker_pool_restarts": True, "coord_events_in_worker": True, "coord_events_logs": True}
    depots = plain, with_plugin = make_depot(has_plugin=False, **settings), make_depot(**settings)
    for depot in depots:
        depot.start_worker(*options.split())
    for depot in depots:
        depot.wait_ready()

    unfinished = []
    if "solo" not in options:  # this pool answers no command while a task runs
        unfinished = make_busy(plain) + make_busy(with_plugin)
    found = compare_commands(depots)
    for depot in depots:
        depot.open_gate()
    assert [result.get(TIMEOUT_S) for result in unfinished] == ["held"] * len(unfinished)

    send_signals(depots)
    found += differences("control shutdown", *map(shut_down, depots))
    found += [f"new error in the log: {error}" for error in sorted(errors_of(with_plugin) - errors_of(plain))]
    assert not found, "\n".join(found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "command"),
    [
        ("-c 2", "pool_grow 1"),
        ("--autoscale 2,1", "autoscale 3 1"),
        ("-c 2 -P eventlet", "pool_grow 1"),
        ("-c 2 -P gevent", "pool_grow 1"),
    ],
)
def test_worker_uses_and_reports_the_new_size_of_its_pool(make_depot, options, command):
    depot = make_depot()
    depot.start_worker(*options.split())
    depot.wait_ready()
    assert "[]/NAME@localhost/ok" in ask(depot, f"control {command}").keys

    for project in "abc":
        depot.hold("build", project)

    def reported_sizes():
        _, output = invoke(depot.app, "workers", "--json")
        return [json.loads(line)["concurrency"] for line in output.splitlines()]

    until(lambda: reported_sizes() == [3], "`celery coord workers` shows the new size")
