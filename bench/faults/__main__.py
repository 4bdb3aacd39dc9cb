"""Runs Celery with and without coord while Redis or a worker fails, and prints a table.  bench/README.md explains its cells."""

import argparse
import logging
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.day import release
from bench.faults.cell import Cell, Column, Fault
from bench.faults.outcome import CellOutcome
from bench.peers.install import TREE

_FAULTS = {fault.name.lower(): fault for fault in Fault}
_COLUMNS = {column.name.lower(): column for column in Column}

logger = logging.getLogger("bench.faults")


def run_cells(cells: list[Cell], *, jobs: int) -> dict[tuple[Fault, Column], CellOutcome]:
    with ThreadPoolExecutor(jobs) as pool:
        try:
            outcomes = list(pool.map(_run_cell, cells))
        finally:
            for cell in cells:
                cell.cancelled.set()
    return {(cell.fault, cell.column): outcome for cell, outcome in zip(cells, outcomes, strict=True)}


def _run_cell(cell: Cell) -> CellOutcome:
    start_s = time.monotonic()
    outcome = cell.run()
    if not cell.cancelled.is_set():
        logger.info("%s: took %.0f s; %s", cell.name, time.monotonic() - start_s, outcome)
        for label, names in outcome.problems().items():
            logger.info("%s: %s: %s", cell.name, label, " ".join(sorted(names)))
    return outcome


def format_table(outcomes: dict[tuple[Fault, Column], CellOutcome]) -> str:
    faults = dict.fromkeys(fault for fault, _ in outcomes)
    columns = dict.fromkeys(column for _, column in outcomes)
    lines = [f"| fault | {' | '.join(column.value for column in columns)} |", "|---|" + "---|" * len(columns)]
    for fault in faults:
        lines.append(f"| {fault.value} | {' | '.join(str(outcomes[fault, column]) for column in columns)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.faults", description=__doc__)
    parser.add_argument("target", type=release.parse_target, nargs="?", default=TREE, help="wheel or checkout (default: this)")
    parser.add_argument("--fault", choices=_FAULTS, action="append", help="run only this row; can be repeated")
    parser.add_argument("--column", choices=_COLUMNS, action="append", help="run only this column; can be repeated")
    parser.add_argument("--jobs", type=int, default=1, help="how many cells run at a time (default: %(default)s)")
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    faults = dict.fromkeys(_FAULTS[name] for name in options.fault or _FAULTS)
    columns = dict.fromkeys(_COLUMNS[name] for name in options.column or _COLUMNS)

    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logger.setLevel(logging.INFO)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = TREE / "build" / "faults"
    home.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=home))
    installed = release.install(options.target, folder=folder)
    logger.info("coord %s from %s; logs and journals: %s", installed.version, options.target, folder)
    cells = [Cell(fault, column, release=installed, parent_folder=folder) for fault in faults for column in columns]
    try:
        print(format_table(run_cells(cells, jobs=options.jobs)))
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
