"""Runs an ordinary day of a Celery application with each release, and prints one table.  bench/README.md explains its rows."""

import argparse
import os
import signal
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.day import evaluation, headlines, release, usage
from bench.day.deployment import Deployment
from bench.day.journal import JOURNAL, Journal, Period, Totals, append
from bench.day.plan import Plan
from bench.day.report import print_report
from bench.peers.install import TREE
from scripts import deps, engines
from tests.coord_celery import rabbitmq
from tests.coord_celery.manual import quorum_settings, settings_without_prefetching

#: The title of each broker.
_BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ 3", "rabbitmq4": "RabbitMQ 4"}
_NO_PREFETCH, _QUORUM_QUEUE = "no prefetching", "quorum queue"
_DRAIN_S_MAX = 300
#: Draining ends if no call has succeeded for this long.  It exceeds the minute after which the cluster replaces a lost turn.
_STALL_S = 90
_POLL_INTERVAL_S = 1


def run_day(
    target: Path, *, folder: Path, broker: str, minutes: float, choices: Sequence[str], kills_worker: bool, is_long: bool
) -> None:
    """`choices`: the decisions of production.md that differ from the defaults."""
    folder.mkdir(parents=True)
    journal_path = folder / JOURNAL
    installed = release.install(target, folder=folder)
    _say(f"coord {installed.version} from {target}; logs and journal: {folder}")
    title = ", ".join([installed.version, _BROKERS[broker], *choices])
    settings: dict[str, object] = {"task_acks_late": True} if kills_worker else {}
    if _NO_PREFETCH in choices:
        settings |= settings_without_prefetching(is_redis=broker == "redis")
    if _QUORUM_QUEUE in choices:
        settings |= quorum_settings()
    _say(f"settings: {settings}")
    rabbitmq_programs = engines.installed("rabbitmq") if broker == "rabbitmq4" else None
    with ExitStack() as cleanup:
        deployment = Deployment(installed, folder=folder, cleanup=cleanup)
        deployment.start(broker=broker, rabbitmq_programs=rabbitmq_programs, settings=settings)
        console_url = f"http://{deployment.console_address}/"
        _say(f"the console is at {console_url}; log in with the text of {folder / 'url'}")

        index_before = deployment.commit_index()
        bytes_before = deployment.written_bytes_by_pid()
        with headlines.watching(console_url, login=deployment.cluster_url, journal_path=journal_path):
            if is_long:
                _sample_long_run(deployment, minutes=minutes, journal_path=journal_path)
            else:
                _follow_plan(deployment, minutes=minutes, kills_worker=kills_worker, journal_path=journal_path)
        _say("waiting for the remaining calls")
        end_s = time.time()
        waiting = _drain(deployment, journal_path=journal_path)

        bytes_after = deployment.written_bytes_by_pid()
        survivors = bytes_before.keys() & bytes_after.keys()
        totals = Totals(
            title=title,
            last_call_s=end_s,
            at_s=time.time(),
            log_entries=deployment.commit_index() - index_before,
            written_bytes=round(statistics.mean(bytes_after[pid] - bytes_before[pid] for pid in survivors)),
            load=os.getloadavg()[1],
            waiting=waiting,
        )
        append(totals, journal_path)


def _follow_plan(deployment: Deployment, *, minutes: float, kills_worker: bool, journal_path: Path) -> None:
    plan = Plan(minutes)
    deployment.start_publisher(minutes=minutes, has_new_keys=False)
    day_start_s = time.time()
    disruptions = [("deploy", plan.deploy_at_s, deployment.deploy), ("kill", plan.kill_at_s, deployment.kill_leader)]
    if kills_worker:
        disruptions.append(("worker kill", plan.worker_kill_at_s, deployment.kill_worker))
    for kind, at_s, disrupt in disruptions:
        while time.time() < day_start_s + at_s:
            deployment.check_processes()
            time.sleep(_POLL_INTERVAL_S)
        _say(f"the {kind} starts")
        start_s = time.time()
        disrupt()
        append(Period(kind, start_s=start_s, end_s=time.time()), journal_path)
    while deployment.is_publishing():
        time.sleep(_POLL_INTERVAL_S)


def _sample_long_run(deployment: Deployment, *, minutes: float, journal_path: Path) -> None:
    """No process is restarted, because that would hide its growth."""
    deployment.start_publisher(minutes=minutes, has_new_keys=True)
    while deployment.is_publishing():
        for sample in deployment.sample_usage():
            append(sample, journal_path)
        time.sleep(usage.SAMPLE_INTERVAL_S)


def _drain(deployment: Deployment, *, journal_path: Path) -> frozenset[str]:
    """Wait for the calls that were sent so far.  Return the names of those that are unfinished, but not lost."""
    start_s = progress_s = time.monotonic()
    remaining = set(evaluation.unfinished(Journal.read(journal_path)))
    while remaining:
        if time.monotonic() > progress_s + _STALL_S:
            return frozenset(call.name for call in remaining if deployment.is_waiting(call.task_id))
        if time.monotonic() > start_s + _DRAIN_S_MAX:
            break
        time.sleep(_POLL_INTERVAL_S)
        deployment.check_processes()
        finished = remaining.difference(evaluation.unfinished(Journal.read(journal_path)))
        if finished:
            remaining -= finished
            progress_s = time.monotonic()
    return frozenset(call.name for call in remaining)


def _say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.day", description=__doc__)
    parser.add_argument(
        "targets", metavar="TARGET", type=release.parse_target, nargs="*", default=[TREE], help="wheel or checkout (default: this)"
    )
    parser.add_argument(
        "--broker", choices=_BROKERS, default="redis", help="rabbitmq is Debian's, rabbitmq4 conda-forge's (default: %(default)s)"
    )
    parser.add_argument("--minutes", type=float, default=10, help="how long calls are sent (default: %(default)s)")
    parser.add_argument("--kill-worker", action="store_true", help="give all tasks acks_late, and kill a worker")
    choice = partial(parser.add_argument, action="append_const", dest="choices", default=[])
    choice("--no-prefetch", const=_NO_PREFETCH, help="let workers prefetch as little as the broker allows")
    choice("--quorum-queue", const=_QUORUM_QUEUE, help="on RabbitMQ, use a quorum queue instead of a classic one")
    parser.add_argument("--long", action="store_true", help="add calls with new keys, restart nothing, and sample memory and files")
    parser.add_argument("--install", action="store_true", help="install Debian's RabbitMQ with apt, if it is needed and missing")
    options = parser.parse_args()
    if options.minutes <= 0:
        parser.error("--minutes must be more than 0")
    if _QUORUM_QUEUE in options.choices and options.broker == "redis":
        parser.error("--quorum-queue needs RabbitMQ as the --broker")
    os.environ.pop(rabbitmq.VARIABLE, None)  # only --broker selects the programs
    if options.install and options.broker == "rabbitmq":
        deps.install({"rabbitmq-server": deps.MORE["rabbitmq-server"]})

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folders = []
    for target in options.targets:
        folder = TREE / "build" / "day" / time.strftime("%Y%m%d-%H%M%S")
        try:
            run_day(
                target,
                folder=folder,
                broker=options.broker,
                minutes=options.minutes,
                choices=options.choices,
                kills_worker=options.kill_worker,
                is_long=options.long,
            )
        except KeyboardInterrupt:
            sys.exit("interrupted")
        folders.append(folder)
    print_report(folders)


if __name__ == "__main__":
    main()
