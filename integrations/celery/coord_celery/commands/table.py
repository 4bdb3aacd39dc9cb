"""Formats tables for the terminal."""

from collections.abc import Iterable, Sequence

from tabulate import tabulate

from coord_core.text import escaped


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table with a heading.  Control characters in cells are escaped."""
    headings = [column.upper().replace("_", " ") for column in columns]
    cells = [[escaped(cell) for cell in row] for row in rows]
    text: str = tabulate([headings, *cells], tablefmt="plain", disable_numparse=True, preserve_whitespace=True)
    return text.split("\n")
