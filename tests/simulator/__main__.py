"""A seeded, deterministic simulation of whole clusters: real nodes, real client sessions, virtual time.

    python -m tests.simulator --seed 1 --seeds 200
    from tests.simulator.run import run
    run(7)                                          # one seed; raises Failure, which has the replay command

The simulation runs the real `Replica`, with its consensus and its state machine, and the client's real `ClientSession`.  Only the
wire and the disk's format are missing.  Everything around them is simulated, and fails often.

- `simulator`: virtual time, the event queue, the trace.
- `process`, `node`, `client`: processes that run, pause and die; the server's loop; the client's event loop.
- `host`: a client's machine, with clocks that disagree after a pause.
- `processor`: how long a node's work takes, so that work without a limit causes an election or a lost session.
- `network`, `connection`, `disk`: deliver messages and store data, with injected faults.
- `shared_disk`, `shared_node`: a database that all nodes share, and nodes that take it over from each other.
- `memory_storage`, `shared_memory`: storages without a disk, also for other tests.
- `mix`, `named_mixes`, `faults`: how a seed is set up, and the faults that happen in it.
- `workloads`: what the clients do.
- `operators`, `upgrades`: nodes join, leave, and are upgraded during a run.
- `copies`: nodes that connect by address, move to new addresses, and are cloned.
- `checkers`, `history`, `linearizability`, `models`: what must hold after every step and over the whole history.
- `invariants`: what must hold of a state machine between any two entries, also for other tests.
- `cluster`, `run`: one seed from start to end.

This file is the command.  A *run* is one seed with one mix.  Several runs are executed in parallel, one process per core, and are
reported in order.  If one fails, the output shows what went wrong, the last events before it, and the command that repeats it.  The
exit code is then 1, or 130 after Ctrl-C.
"""

import math
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

import click

from tests.simulator.named_mixes import NAMED_MIXES
from tests.simulator.run import Failure, Report, run

#: Interval between two progress lines.
PROGRESS_INTERVAL_S = 10.0

#: A value of `--mix`: run each seed once with every named mix.  So all mixes have run equally often when the time limit is reached.
EACH = "each"

#: A seed and the name of its fault mix; None: the seed picks a random mix.
type Case = tuple[int, str | None]

#: The exit code that shells report for a command that was interrupted with Ctrl-C.
INTERRUPTED = 128 + signal.SIGINT


@click.command()
@click.option("--seed", default=1, show_default=True, help="The first seed.")
@click.option("--seeds", default=1, show_default=True, type=click.IntRange(min=1), help="Number of seeds.")
@click.option(
    "--mix",
    type=click.Choice([*NAMED_MIXES, EACH]),
    help=f"Mix of faults and clients; {EACH}: run every seed with each of them.  [default: each seed draws its own]",
)
@click.option("--minutes", type=click.FloatRange(min=0), help="Start no further runs after this time.")
@click.option("--jobs", type=click.IntRange(min=1), help="Number of runs at a time.  [default: one per core]")
@click.option("--verbose", is_flag=True, help="Print every event of a single run, or one line for each of several.")
def main(seed: int, seeds: int, mix: str | None, minutes: float | None, jobs: int | None, verbose: bool) -> None:
    """Simulate whole clusters with faults, and check that they keep coord's guarantees."""
    cases = cases_of(range(seed, seed + seeds), mix)
    if len(cases) == 1:
        outcome = _run_case(cases[0], echo=verbose)
        click.echo(outcome, err=isinstance(outcome, Failure))
        sys.exit(isinstance(outcome, Failure))
    tally = Tally(cases)
    code = 0
    until_s = math.inf if minutes is None else time.monotonic() + minutes * 60
    try:
        with closing(_run_cases(cases, until_s, min(jobs or os.cpu_count() or 1, len(cases)))) as outcomes:
            for outcome in outcomes:
                tally.add_outcome(outcome, verbose=verbose)
    except KeyboardInterrupt:
        code = INTERRUPTED
    print(tally.summary(), flush=True)
    sys.exit(code or (1 if tally.failed else 0))


def cases_of(seeds: range, mix: str | None) -> Sequence[Case]:
    """Return the runs that `--mix` stands for, in their order."""
    return [(seed, name) for seed in seeds for name in (NAMED_MIXES if mix == EACH else (mix,))]


@dataclass
class Tally:
    """The results of several runs."""

    cases: Sequence[Case]
    done: int = 0
    failed: list[Failure] = field(default_factory=list)
    entries: int = 0
    operations: int = 0
    leaders: int = 0
    undecided: int = 0
    virtual_s: float = 0.0
    _started_s: float = field(default_factory=time.monotonic)
    _last_progress_s: float = field(default_factory=time.monotonic)

    def add_outcome(self, outcome: Report | Failure, *, verbose: bool) -> None:
        """Count one run.  Prints a failure at once, and the progress from time to time."""
        self.done += 1
        if isinstance(outcome, Failure):
            self.failed.append(outcome)
            print(f"\n{outcome}\n", file=sys.stderr, flush=True)
        else:
            self.entries += outcome.entries
            self.operations += outcome.operations
            self.leaders += outcome.leaders
            self.undecided += outcome.undecided
            self.virtual_s += outcome.virtual_s
        if verbose:
            print(f"seed {outcome.seed}: FAILED" if isinstance(outcome, Failure) else outcome, flush=True)
        elif time.monotonic() - self._last_progress_s >= PROGRESS_INTERVAL_S:
            self._last_progress_s = time.monotonic()
            print(f"{self.done} of {len(self.cases)} runs, {len(self.failed)} failed", flush=True)

    def summary(self) -> str:
        """Return the number of runs, their results, and the commands that repeat the failed ones."""
        lines = [
            f"{self.done} runs from seed {self.cases[0][0]} in {time.monotonic() - self._started_s:.0f} s:"
            f" {self.virtual_s / 3600:.1f} hours of {self.entries} entries, {self.leaders} leaders, {self.operations} operations",
            f"{len(self.failed)} failed",
        ]
        if self.done < len(self.cases):
            lines.insert(0, f"ended early: {len(self.cases) - self.done} runs were left out")
        if self.undecided:
            lines.append(f"the histories of {self.undecided} keys were not judged: the search for an order took too long")
        lines += [failure.replay for failure in self.failed]
        return "\n".join(lines)


def _run_cases(cases: Sequence[Case], until_s: float, jobs: int) -> Generator[Report | Failure]:
    """Yield the outcomes in the order of the cases, for those that started in time.  Closing the generator ends the processes."""
    # Ctrl-C reaches every process in the foreground, but only this one must react.  The workers inherit SIG_IGN, because Ctrl-C may
    # arrive before they run their first line.
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    with multiprocessing.get_context("fork").Pool(jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)) as pool:
        signal.signal(signal.SIGINT, before)
        for outcome in pool.imap(partial(_run_case_before, until_s=until_s), cases):
            if outcome is not None:
                yield outcome
        # The workers exit by themselves.  Leaving the context would kill them, and would wait forever for one that is just
        # starting.
        pool.close()
        pool.join()


def _run_case_before(case: Case, until_s: float) -> Report | Failure | None:
    """Run a case, unless `until_s` has passed on the monotonic clock, which all processes of a machine share."""
    return _run_case(case) if time.monotonic() < until_s else None


def _run_case(case: Case, *, echo: bool = False) -> Report | Failure:
    seed, mix = case
    try:
        return run(seed, mix=None if mix is None else NAMED_MIXES[mix], echo=print if echo else None)
    except Failure as failure:
        return failure


if __name__ == "__main__":
    main()
