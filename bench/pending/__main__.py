"""What `replace`, `debounce` and duplicates cost in each release.  The releases take turns.  Needs redis-server."""

import argparse
import json
import os
import statistics
import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.day import release
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from bench.pending.app import VARIABLE
from coord_core.server.ports import reserve
from coord_core.system.parent_death import die_with_parent

_TREE = Path(__file__).resolve().parents[2]
_HOST = "127.0.0.1"
_COUNTS = ("runs", "messages", "commits", "reads")
_PARTS = ("calls", "keys")


def _measure(installed: release.Release, options: argparse.Namespace) -> dict[str, float]:
    """Run one round on a new node and a new Redis."""
    python = installed.python
    environment = release.clean_environment() | {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="coord-pending-")))
        broker = stack.enter_context(Redis(directory, ROOT))
        listen, http = (f"{_HOST}:{stack.enter_context(reserve(_HOST)).getsockname()[1]}" for _ in range(2))
        command = [str(python), "-m", "coord_core.cli.main", "server", "--name", "n1", "--init", "--data-dir", "node"]
        command += ["--listen", listen, "--http", http, *installed.quick_start]
        log = stack.enter_context((directory / "node.log").open("wb"))
        with_this_process = partial(die_with_parent, os.getpid())
        node = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log, preexec_fn=with_this_process)
        stack.callback(stack.enter_context(node).kill)

        settings = {
            "redis": f"redis://{broker.servers[0]}/0",
            "coord": f"coord://{listen}?timeout=60s",
            "metrics": f"http://{http}/metrics",
            "pids": [node.pid, *broker.pids],
            "directory": str(directory),
        }
        command = [str(python), "-m", "bench.pending.rounds", *options.parts, "--keys", str(options.keys)]
        environment[VARIABLE] = json.dumps(settings)
        output = subprocess.check_output(command, cwd=directory, env=environment, preexec_fn=with_this_process)
        figures: dict[str, float] = json.loads(output)
        return figures


def _print_table(title: str, columns: list[str], rows: dict[str, list[str]]) -> None:
    if rows:
        print(f"| {' | '.join((title, *columns))} |", "|---" * (1 + len(columns)) + "|", sep="\n")
        print(*(f"| {' | '.join((row, *cells))} |" for row, cells in rows.items()), "", sep="\n")


def _print_medians(versions: list[str], rounds: list[list[dict[str, float]]]) -> None:
    """Each round has the figures of each release."""

    def median(row: str, column: int) -> float:
        return statistics.median(figures[column][row] for figures in rounds)

    columns = range(len(versions))
    counts, times = {}, {}
    for row in rounds[0][0]:
        subject, _, name = row.rpartition(": ")
        if name in _COUNTS:
            counts[subject] = [" / ".join(f"{median(f'{subject}: {each}', column):.0f}" for each in _COUNTS) for column in columns]
        else:
            times[row] = [f"{median(row, column):.1f}" for column in columns]
    _print_table(" / ".join(_COUNTS), versions, counts)
    _print_table("time", versions, times)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.pending", description=__doc__)
    parser.add_argument(
        "targets", metavar="TARGET", type=release.parse_target, nargs="*", default=[_TREE], help="wheel or checkout (default: this)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--keys", type=int, default=5_000, help="for the rows with many keys; default: %(default)s")
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS, help="the rows with few calls, or with many keys")
    options = parser.parse_args()
    with TemporaryDirectory(prefix="coord-releases-") as folder:
        releases = [release.install(target, folder=Path(folder, str(number))) for number, target in enumerate(options.targets)]
        rounds = [[_measure(each, options) for each in releases] for _ in range(options.rounds)]

    _print_medians([each.version for each in releases], rounds)


if __name__ == "__main__":
    main()
