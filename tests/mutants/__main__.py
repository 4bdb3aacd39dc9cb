"""`make mutants`: put known bugs back in, one by one, and check that the tests find each.

One of a bug's catchers must fail with the bug.  Then each test or seed that failed must pass without a bug.  Otherwise the
command exits with 1.
"""

import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import groupby
from operator import attrgetter

import click

from tests.mutants.catchers import Outcome, RunStatus, current_tests, resolve_catcher, run_catcher, run_catchers, seeds_of
from tests.mutants.edits import Mismatch
from tests.mutants.table import Bug, load

#: Catchers per process in the run without bugs.  Together they must stay well below the timeout of one run.
_BATCH_SIZE = 12

_STATUS_LABELS = {RunStatus.FAILED: "caught by", RunStatus.PASSED: "SURVIVES", RunStatus.BROKEN: "IS NO MUTANT for"}


@click.command()
@click.option("--bug", type=int, help="Only this number.")
@click.option("--list", "lists", is_flag=True, help="List the bugs and run nothing.")
@click.option("--jobs", default=2, show_default=True, help="Bugs at a time.")
@click.option("--every-catcher", is_flag=True, help="Each catcher of a bug must fail, not only one.")
@click.option("--verbose", is_flag=True, help="Print what each catcher said.")
def main(bug: int | None, lists: bool, jobs: int, every_catcher: bool, verbose: bool) -> None:
    """Put known bugs back in, one by one, and check that the tests find each."""
    bugs = [each for each in load() if bug in (None, each.number)]
    if not bugs:
        raise click.BadParameter(f"there is no bug {bug}", param_hint="--bug")
    if lists:
        print("\n".join(_format_bug_list(bugs)))
        return
    os.nice(10)
    sys.exit(_run_all_bugs(bugs, jobs, every_catcher=every_catcher, verbose=verbose))


def _format_bug_list(bugs: Sequence[Bug]) -> Iterator[str]:
    for kind, group in groupby(bugs, key=attrgetter("kind")):
        yield f"{kind}:"
        yield from (f"{bug.number:>4}  {bug.name}{f' ({bug.seen})' if bug.seen else ''}" for bug in group)


def _run_all_bugs(bugs: Sequence[Bug], jobs: int, *, every_catcher: bool, verbose: bool) -> int:
    began = time.monotonic()
    missed = 0
    failed: set[str] = set()
    with ThreadPoolExecutor(jobs) as pool:
        for bug, outcomes in zip(bugs, pool.map(partial(run_with_bug, every_catcher=every_catcher), bugs), strict=True):
            catches = [outcome for outcome in outcomes if outcome.status is RunStatus.FAILED]
            is_caught = bool(catches) and (not every_catcher or catches == outcomes)
            missed += not is_caught
            failed.update(outcome.failed for outcome in catches)
            print("\n".join(_format_outcomes(bug, outcomes, verbose=verbose or not is_caught)), flush=True)
        baseline = pool.map(lambda batch: run_catchers(*batch), _batches(failed))
        failures = [outcome for outcome in baseline if outcome.status is not RunStatus.PASSED]
    for outcome in failures:
        print(f"{outcome.output}\nfails without any bug: {outcome.failed or outcome.catcher} {outcome.reason}")
    print(f"bugs: {len(bugs)}, not caught: {missed}, failures without a bug: {len(failures)} ({time.monotonic() - began:.0f} s)")
    return 1 if missed or failures else 0


def run_with_bug(bug: Bug, *, every_catcher: bool) -> list[Outcome]:
    """Run the bug's catchers in their order, until one doesn't pass."""
    try:
        changed = bug.changed_sources()
        catchers = [resolve_catcher(catcher, current_tests()) for catcher in bug.catchers]
    except Mismatch as mismatch:
        return [Outcome("bugs.txt", RunStatus.BROKEN, str(mismatch))]
    outcomes = []
    for catcher in catchers:
        outcomes.append(run_catcher(catcher, changed))
        if outcomes[-1].status is not RunStatus.PASSED and not every_catcher:
            break
    return outcomes


def _batches(catchers: Iterable[str]) -> Iterator[list[str]]:
    """Group catchers that can share a process: tests with tests, and seeds with seeds."""
    for _, group in groupby(sorted(catchers), key=lambda catcher: seeds_of(catcher) is None):
        alike = list(group)
        yield from (alike[at : at + _BATCH_SIZE] for at in range(0, len(alike), _BATCH_SIZE))


def _format_outcomes(bug: Bug, outcomes: Sequence[Outcome], *, verbose: bool) -> Iterator[str]:
    seconds = sum(outcome.seconds for outcome in outcomes)
    by = ", ".join(outcome.failed.rpartition("::")[2] for outcome in outcomes if outcome.status is RunStatus.FAILED)
    yield f"{bug.number:>2} {seconds:6.1f} s  {bug.name}: {f'caught by {by}' if by else 'NOT CAUGHT'}"
    for outcome in outcomes if verbose else ():
        yield f"             {_STATUS_LABELS[outcome.status]} {outcome.catcher} {outcome.reason}".rstrip()


if __name__ == "__main__":
    main()
