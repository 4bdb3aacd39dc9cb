"""`python -m tests.mutants.seeds 'sim MIX FIRST..LAST: MESSAGE' ...`: run seeds until one fails, with a message that matches.

It then exits with 1.
"""

import re
import sys

from tests.mutants.catchers import seeds_of
from tests.simulator.named_mixes import NAMED_MIXES
from tests.simulator.run import Failure, run


def _has_failing_seed(catcher: str) -> bool:
    seeds = seeds_of(catcher)
    assert seeds is not None, f"not a range of seeds: {catcher}"
    mix, first, last, message = seeds
    for seed in range(int(first), int(last) + 1):
        try:
            run(seed, mix=NAMED_MIXES[mix])
        except Failure as failure:
            cause = " ".join(str(failure.cause).split())
            found = re.search(message, str(failure.cause)) is not None
            print(f"{'FAILED' if found else 'another failure:'} sim {mix} {seed}..{seed} - {type(failure.cause).__name__}: {cause}")
            if found:
                return True
    return False


if __name__ == "__main__":
    sys.exit(1 if any(map(_has_failing_seed, sys.argv[1:])) else 0)
