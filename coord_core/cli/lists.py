"""Prints lists in every output format.  Long ones come page by page, so that the memory does not grow with a million locks."""

import shlex
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol

import click

from coord_core.cli.client import client_of, run
from coord_core.cli.durations import duration_for_scripts, show_duration
from coord_core.cli.output import JsonListWriter, console, write_json, write_lines, write_plain
from coord_core.cli.settings import Settings
from coord_core.text import escaped, escaped_command

if TYPE_CHECKING:
    from coord_core.protocol.locks import ListCursor, ListedLock

#: The number of rows in one page of a list.
PAGE_ROWS = 1_000


class Page[C](Protocol):
    """`LockListing` or `SessionListing`."""

    @property
    def rows(self) -> Sequence[Any]: ...

    @property
    def next(self) -> C | None: ...


Row = Mapping[str, Any]
Columns = Mapping[str, Callable[[Row], object]]


def write_rows(settings: Settings, key: str, rows: Sequence[Row], columns: Columns, /, **more: object) -> None:
    """Print the rows.  JSON has complete rows under `key`, and the entries of `more`; the other formats have only the columns."""
    printer = RowPrinter(settings, key, columns)
    printer.page(rows)
    printer.end(**more)


class RowPrinter:
    """Prints one list.  Each page is printed at once.  A later page can have further columns."""

    def __init__(self, settings: Settings, key: str, columns: Columns) -> None:
        self._settings = settings
        self._columns = columns
        self._json = JsonListWriter(key)
        # The column widths of the table.  They never shrink from one page to the next.
        self._widths: list[int] = []

    def page(self, rows: Sequence[Row]) -> None:
        output = self._settings.output
        if output == "json":
            self._json.add(rows)
        elif output == "jsonl":
            for row in rows:
                write_json(row)
        elif output == "plain":
            write_plain(self._cells(row, duration_for_scripts) for row in rows)
        else:
            self._write_table(rows)

    def end(self, **more: object) -> None:
        if self._settings.output == "json":
            self._json.end(more)

    def _cells(self, row: Row, show: Callable[[float], str]) -> list[object]:
        """Return the values of the columns.  `show` formats the seconds of a `timedelta`."""
        values = (of(row) for of in self._columns.values())
        return [show(value.total_seconds()) if isinstance(value, timedelta) else value for value in values]

    def _write_table(self, rows: Iterable[Row]) -> None:
        """Print lines as wide as their content: a wrapped line can be read, and a truncated name is useless."""
        from rich.cells import cell_len
        from rich.text import Text

        lines = [["" if cell is None else escaped(str(cell)) for cell in self._cells(row, show_duration)] for row in rows]
        is_first = len(self._widths) != len(self._columns)
        if is_first:
            lines.insert(0, [name.upper() for name in self._columns])
            self._widths = [0] * len(self._columns)
        if not lines:
            return
        columns = zip(*lines, strict=True)
        self._widths = [max(width, *map(cell_len, column)) for width, column in zip(self._widths, columns, strict=True)]
        padded = [
            "  ".join(cell + " " * (width - cell_len(cell)) for cell, width in zip(line, self._widths, strict=True)).rstrip()
            for line in lines
        ]
        if is_first:
            console(color=self._settings.color).print(Text(padded.pop(0), style="bold"))
        write_lines(padded)


def limit_option[F: Callable[..., Any]](command: F) -> F:
    return click.option("--limit", type=click.IntRange(1), help="Maximum number of results.  [default: all]")(command)


def command_to_continue(after: object) -> str:
    """Return the command that shows the rest of this list: what was given before, without `--limit`, and `--after`."""
    context = click.get_current_context()
    words = context.command_path.split()
    for parameter in context.command.params:
        value, name = context.params.get(str(parameter.name)), parameter.opts[0]
        if isinstance(parameter, click.Argument):
            words.append(str(value))
        elif value is not None and value is not False and name not in ("--after", "--limit"):
            for each in value if isinstance(value, tuple) else (value,):  # a repeatable option has a tuple of values
                words += [name] if each is True else [name, str(each)]
    return escaped_command(shlex.join([*words, "--after", str(after)]))


async def print_pages[C](
    fetch: Callable[[int, C | None], Coroutine[Any, Any, Page[C]]],
    show: Callable[[Sequence[Any]], object],
    limit: int | None,
    after: C | None = None,
) -> C | None:
    """Call `show` with the rows of each page, up to `limit` rows.  Return where the list continues; None: it is complete.

    `fetch` is called with the number of rows and the `next` of the page before.
    """
    shown = 0
    while limit is None or shown < limit:
        page = await fetch(PAGE_ROWS if limit is None else min(PAGE_ROWS, limit - shown), after)
        show(page.rows)
        shown += len(page.rows)
        after = page.next
        if after is None:
            return None
    return after


def print_resources(
    settings: Settings,
    key: str,
    kinds: Sequence[str],
    row_of: Callable[[ListedLock, str], dict[str, Any]],
    columns: Columns,
    *,
    prefix: str = "/",
    limit: int | None = None,
) -> None:
    """Print all resources of these kinds.  `row_of` gets a resource and its name without the namespace."""
    client = client_of(settings)
    namespace = client.namespace
    printer = RowPrinter(settings, key, columns)

    def fetch(rows: int, after: ListCursor | None) -> Any:
        return client.list_locks(prefix, limit=rows, after=after, kinds=kinds)

    def show(rows: Sequence[ListedLock]) -> None:
        printer.page([row_of(row, row.path.removeprefix(namespace)) for row in rows])

    following = run(client, print_pages(fetch, show, limit))
    printer.end()
    if following is not None:
        settings.note("there are more: use a greater --limit or a longer PREFIX")
