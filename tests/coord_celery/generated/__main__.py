"""Plays any range of seeds: `python -m tests.coord_celery.generated --seed 0 --seeds 200`."""

import argparse
import contextlib
import itertools
import logging
import sys
import tempfile
from pathlib import Path

from tests.coord_celery.generated.generator import SEEDS_PER_SETUP, SETUPS, setup_of
from tests.coord_celery.generated.player import TIMEOUT_S, play
from tests.coord_celery.generated.stage import Servers, start_rabbitmq, start_redis
from tests.support.dev_cluster import CALM_COORD, Dev

#: A worker declares the tasks of all its seeds when it starts.
SEEDS_PER_WORKER = 250


def main() -> int:
    setups = ", ".join(f"{number * SEEDS_PER_SETUP} {setup.name}" for number, setup in enumerate(SETUPS))
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The first seed of each setup: {setups}.")
    parser.add_argument("--seed", type=int, nargs="+", default=[0], help="the first seed of each range")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds each range has")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="seconds after which a call counts as lost")
    parser.add_argument("--log", action="store_true", help="print the log of each seed that fails")
    parser.add_argument("--keep", type=Path, help="an existing directory in which to keep all logs")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # eager calls log their failures
    seeds = sorted({first + number for first in options.seed for number in range(options.seeds)})
    failed = 0
    with contextlib.ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-generated-")))
        servers = _start_servers(stack, temporary, any(setup_of(seed).broker == "rabbitmq" for seed in seeds))
        for _, batch in itertools.groupby(seeds, lambda seed: seed // SEEDS_PER_WORKER):
            for failure in play(list(batch), servers, options.keep or temporary, options.timeout):
                failed += 1
                print(failure, *(failure.lines if options.log else ()), "", sep="\n", flush=True)
    print(f"{failed} of {len(seeds)} seeds failed")
    return int(failed > 0)


def _start_servers(stack: contextlib.ExitStack, directory: Path, needs_rabbitmq: bool) -> Servers:
    cluster = Dev("--nodes", "1", command=CALM_COORD)
    stack.callback(cluster.stop)
    return Servers(cluster, start_redis(stack, directory), start_rabbitmq(stack, directory) if needs_rabbitmq else None)


if __name__ == "__main__":
    sys.exit(main())
