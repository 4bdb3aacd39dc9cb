"""Runs Celery with and without coord while the broker, a worker or coord fails.  bench/README.md explains the tables."""

import argparse
import logging
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.day import release
from bench.faults.broker import KILLS, Broker, Fault
from bench.faults.cell import Cell, Column
from bench.faults.outcome import CellOutcome
from bench.faults.rabbitmq_broker import FaultyRabbitMQ
from bench.faults.redis_broker import FaultyRedis
from bench.peers.install import TREE
from scripts import engines

_BROKERS: dict[str, type[Broker]] = {broker.name: broker for broker in (FaultyRedis, FaultyRabbitMQ)}
_FAULTS = {fault.name.lower(): fault for fault in Fault}
_COLUMNS = {column.name.lower(): column for column in Column}

logger = logging.getLogger("bench.faults")


def select_rows(broker_names: Sequence[str], fault_names: Sequence[str]) -> list[tuple[str, Fault]]:
    """Return the broker and the fault of each row.  Without `broker_names`, a fault selects the first table that has it."""
    tables = {name: _BROKERS[name].rows for name in broker_names or _BROKERS}
    if not fault_names:
        return [(name, fault) for name, rows in tables.items() for fault in rows]
    selected = []
    for fault_name in dict.fromkeys(fault_names):
        fault = _FAULTS[fault_name]
        found = [(name, fault) for name, rows in tables.items() if fault in rows]
        if not found:
            raise ValueError(f"the table for {', '.join(tables)} has no fault {fault_name}")
        selected += found if broker_names else found[:1]
    return selected


def make_broker(name: str, fault: Fault, *, has_quorum_queue: bool) -> Broker:
    if name == FaultyRedis.name:
        return FaultyRedis(fault)
    return FaultyRabbitMQ(fault, programs=engines.installed("rabbitmq"), has_quorum_queue=has_quorum_queue)


def run_cells(cells: list[Cell], *, jobs: int) -> dict[Cell, CellOutcome | None]:
    with ThreadPoolExecutor(jobs) as pool:
        try:
            return dict(zip(cells, pool.map(_run_cell, cells), strict=True))
        finally:
            for cell in cells:
                cell.cancelled.set()


def _run_cell(cell: Cell) -> CellOutcome | None:
    """Returns None if the cell itself has failed, so that the results of the others are not lost."""
    start_s = time.monotonic()
    try:
        outcome = cell.run()
    except Exception:
        if not cell.cancelled.is_set():
            logger.exception("%s: no result", cell.name)
        return None
    logger.info("%s: took %.0f s; %s", cell.name, time.monotonic() - start_s, outcome)
    for label, names in outcome.problems().items():
        logger.info("%s: %s: %s", cell.name, label, " ".join(sorted(names)))
    return outcome


def format_table(outcomes: Mapping[tuple[Fault, Column], CellOutcome | None], *, labels: Mapping[Fault, str]) -> str:
    faults = dict.fromkeys(fault for fault, _ in outcomes)
    columns = dict.fromkeys(column for _, column in outcomes)
    lines = [f"| fault | {' | '.join(column.value for column in columns)} |", "|---|" + "---|" * len(columns)]
    for fault in faults:
        texts = [str(outcomes[fault, column] or "no result") for column in columns]
        lines.append(f"| {labels[fault]} | {' | '.join(texts)} |")
    return "\n".join(lines)


def format_kills(outcomes: Mapping[tuple[Fault, Column], CellOutcome | None], *, labels: Mapping[Fault, str]) -> list[str]:
    """Return a line for each killed worker with coord.  Unlike a table, it also shows a count of 0."""
    lines = []
    for fault in KILLS:
        if outcome := outcomes.get((fault, Column.COORD)):
            lines.append(f"{labels[fault]}: {len(outcome.guarded_without_outcome)} singleton or limited calls without an outcome")
    return lines


def print_tables(outcomes: Mapping[Cell, CellOutcome | None]) -> None:
    for name, broker in _BROKERS.items():
        table = {(cell.broker.fault, cell.column): outcome for cell, outcome in outcomes.items() if cell.broker.name == name}
        if table:
            print(f"{broker.title}\n\n{format_table(table, labels=broker.rows)}\n")
            for line in format_kills(table, labels=broker.rows):
                print(f"{line}\n")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.faults", description=__doc__)
    parser.add_argument("target", type=release.parse_target, nargs="?", default=TREE, help="wheel or checkout (default: this)")
    parser.add_argument("--broker", choices=_BROKERS, action="append", default=[], help="run only this table; can be repeated")
    parser.add_argument(
        "--fault",
        choices=_FAULTS,
        action="append",
        default=[],
        help="run only this row; can be repeated.  Without --broker, a row that both tables have is that of Redis",
    )
    parser.add_argument("--column", choices=_COLUMNS, action="append", help="run only this column; can be repeated")
    parser.add_argument("--quorum-queue", action="store_true", help="on RabbitMQ 4, use a quorum queue instead of a classic one")
    parser.add_argument("--jobs", type=int, default=1, help="how many cells run at a time (default: %(default)s)")
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        rows = select_rows(options.broker, options.fault)
    except ValueError as error:
        parser.error(str(error))
    if options.quorum_queue and FaultyRabbitMQ.name not in dict(rows):
        parser.error(f"--quorum-queue needs --broker {FaultyRabbitMQ.name}")
    columns = dict.fromkeys(_COLUMNS[name] for name in options.column or _COLUMNS)

    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logger.setLevel(logging.INFO)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = TREE / "build" / "faults"
    home.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=home))
    installed = release.install(options.target, folder=folder)
    logger.info("coord %s from %s; logs and journals: %s", installed.version, options.target, folder)
    cells = [
        Cell(make_broker(name, fault, has_quorum_queue=options.quorum_queue), column, release=installed, parent_folder=folder)
        for name, fault in rows
        for column in columns
    ]
    try:
        outcomes = run_cells(cells, jobs=options.jobs)
    except KeyboardInterrupt:
        sys.exit("interrupted")
    print_tables(outcomes)
    if None in outcomes.values():
        sys.exit("some cells have no result: see the errors above")


if __name__ == "__main__":
    main()
