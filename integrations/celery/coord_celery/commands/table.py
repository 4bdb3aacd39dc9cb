"""Formats tables for the terminal."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from tabulate import tabulate

from coord_core.text import escaped

#: The number of rows of a long list that a command keeps in memory.
PAGE_ROWS = 1_000


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table with a heading.  Control characters in cells are escaped."""
    headings = [column.upper().replace("_", " ") for column in columns]
    cells = [[escaped(cell) for cell in row] for row in rows]
    text: str = tabulate([headings, *cells], tablefmt="plain", disable_numparse=True, preserve_whitespace=True)
    return text.split("\n")


def long_table(columns: Sequence[str], rows: Iterator[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table as its rows arrive.  The columns are aligned within each page."""
    yield from table(columns, islice(rows, PAGE_ROWS))
    while lines := table(columns, islice(rows, PAGE_ROWS))[1:]:
        yield from lines
