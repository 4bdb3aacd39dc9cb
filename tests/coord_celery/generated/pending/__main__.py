"""Plays any range of seeds: `python -m tests.coord_celery.generated.pending --seed 0 --seeds 20`."""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

from tests.coord_celery.generated.pending.player import play
from tests.coord_celery.generated.pending.scenario import KEYS, SEEDS_PER_SETUP, SETUPS, setup_of
from tests.coord_celery.generated.stage import start_rabbitmq, start_redis


def main() -> int:
    setups = ", ".join(f"{number * SEEDS_PER_SETUP} {setup.name}" for number, setup in enumerate(SETUPS))
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The first seed of each setup: {setups}.")
    parser.add_argument("--seed", type=int, nargs="+", default=[0], help="the first seed of each range")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds each range has")
    parser.add_argument("--keep", type=Path, help="an existing directory in which to keep all logs")
    options = parser.parse_args()
    seeds = sorted({first + number for first in options.seed for number in range(options.seeds)})
    failed = 0
    with contextlib.ExitStack() as stack:
        temporary = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-generated-")))
        urls = {"redis": start_redis(stack, temporary)}
        if any(setup_of(seed).broker == "rabbitmq" for seed in seeds):
            urls["rabbitmq"] = start_rabbitmq(stack, temporary)
        for seed in seeds:
            failures = play(seed, urls[setup_of(seed).broker], urls["redis"], options.keep or temporary)
            failed += bool(failures)
            print(*failures, f"seed {seed}: {len(failures)} of {KEYS} keys failed", sep="\n\n", flush=True)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
