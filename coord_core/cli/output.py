"""Prints results: a table for people; JSON or plain lines for programs.

A JSON document is one line.  Its keys are a contract: new ones may be added, none is renamed; otherwise `format` rises.
`jsonl` prints a list as one line per item.  `plain` prints tab-separated values without headings.

Rule: names and labels come from programs.  `coord_core.text` escapes them here for people and for `plain`; JSON has the true text.
"""

import json
import sys
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from coord_core.text import escaped

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

FORMATS = ("table", "json", "jsonl", "plain")
OUTPUT_HELP = "Output format.  Use json, jsonl or plain in scripts."
JSON_FORMAT = 1


def write_json(document: Mapping[str, Any]) -> None:
    """Write one document as one line, and flush it so that the reader of a pipe gets it at once."""
    sys.stdout.write(json.dumps({"format": JSON_FORMAT, **document}) + "\n")
    sys.stdout.flush()


class JsonListWriter:
    """Writes a document with a list under `key`, in parts.  It is valid JSON only after `end`, so a failure cannot pass unseen."""

    def __init__(self, key: str) -> None:
        self._start = f'{{"format": {JSON_FORMAT}, {json.dumps(key)}: ['
        self._has_rows = False

    def add(self, rows: Iterable[Mapping[str, Any]]) -> None:
        for row in rows:
            sys.stdout.write((", " if self._has_rows else self._start) + json.dumps(row))
            self._has_rows = True
        sys.stdout.flush()

    def end(self, more: Mapping[str, Any]) -> None:
        rest = "".join(f", {json.dumps(name)}: {json.dumps(value)}" for name, value in more.items())
        sys.stdout.write(f"{'' if self._has_rows else self._start}]{rest}}}\n")
        sys.stdout.flush()


def write_plain(rows: Iterable[Sequence[object]]) -> None:
    for row in rows:
        sys.stdout.write("\t".join("" if cell is None else escaped(str(cell)) for cell in row) + "\n")
    sys.stdout.flush()


def write_line(text: str) -> None:
    """Write a sentence for people."""
    write_lines([escaped(text)])


def write_lines(lines: Iterable[str]) -> None:
    """Write lines that are `escaped` already."""
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()


def console(*, color: bool) -> Console:
    """Return a console on stdout; without `color` it writes text only."""
    from rich.console import Console

    return Console(no_color=not color, highlight=False, soft_wrap=True)


def table(out: Console, headings: Iterable[str], rows: Iterable[Iterable[str | Text]], *, right: Container[str] = ()) -> Table:
    """Return a table as wide as its content, even if the terminal is narrower: a wrapped line can be read, a truncated cell cannot.

    Cells of type `str` may have markup.  `right`: headings of the columns that are aligned right.
    """
    from rich.measure import Measurement
    from rich.table import Table

    made = Table(box=None, pad_edge=False, header_style="bold")
    for heading in headings:
        made.add_column(heading, justify="right" if heading in right else "left", no_wrap=True)
    for row in rows:
        made.add_row(*(escaped(cell) if isinstance(cell, str) else cell for cell in row))
    made.width = Measurement.get(out, out.options.update(max_width=sys.maxsize), made).maximum
    return made
