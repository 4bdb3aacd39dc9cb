"""Formats tables for the terminal."""

from collections.abc import Iterable, Sequence

from coord_core.cli.output import console
from coord_core.cli.output import table as rich_table
from coord_core.text import escaped


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a table with a heading.  Cells are text: markup stays as it is, and control characters are escaped."""
    from rich.text import Text

    out = console(color=False)
    headings = (column.upper().replace("_", " ") for column in columns)
    with out.capture() as capture:
        out.print(rich_table(out, headings, ([Text(escaped(cell)) for cell in row] for row in rows)))
    return [line.rstrip() for line in capture.get().splitlines()]
