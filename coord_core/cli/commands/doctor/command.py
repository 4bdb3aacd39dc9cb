"""The command line of `coord doctor`, and its output."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.output import console, write_json, write_plain
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.health.verdict import ERROR, Finding
from coord_core.text import escaped, plural

if TYPE_CHECKING:
    from rich.text import Text

    from coord_core.cli.commands.doctor.checks import CheckResult
    from coord_core.cli.commands.doctor.facts import Facts


class _ResultRow(NamedTuple):
    check: str
    check_result: CheckResult

    @property
    def level(self) -> str:
        if not isinstance(self.check_result, Finding):
            return "ok"
        return "error" if self.check_result.level is ERROR else "warning"

    @property
    def lines(self) -> Sequence[str]:
        """Return the result's text, and the advice if there is any."""
        if not isinstance(self.check_result, Finding):
            return (self.check_result.text,)
        return tuple(filter(None, (self.check_result.statement, self.check_result.to_do)))


_STYLES = {"ok": "green", "warning": "yellow", "error": "bold red"}


@click.command(
    epilog="""\b
Examples:
  coord --url coord://h1:7400,h2:7400,h3:7400/app doctor
  coord doctor --config /etc/coord/coord.toml"""
)
@click.option(
    "--config",
    "config_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    envvar="COORD_CONFIG",
    help="Configuration file of this machine's node.  [env: COORD_CONFIG; default: /etc/coord/coord.toml, if there is one]",
)
@output_option
@pass_settings
def doctor(settings: Settings, config_file: Path | None) -> None:
    """Find out what is wrong, and what to do about it.  It also works if no node answers.

    Run it where the trouble is, with the URL and the token of the program that has it.  It checks host names, ports, certificates,
    the token, clocks, the quorum and releases.

    On the machine of a node, it also checks the node's configuration, its data directory and its limit of open files.  Run it as
    root there.  Without --url, it examines the cluster of that node.

    It changes nothing, and takes 10 seconds at most.

    \b
    Exit codes:
      0  nothing is wrong
      1  there are errors or warnings
    """
    import asyncio

    from coord_core.cli.commands.doctor.checks import CHECKS
    from coord_core.cli.commands.doctor.facts import gather, own_node
    from coord_core.cli.logs import log_as_command

    async def run() -> Facts:
        asyncio.get_running_loop().set_default_executor(AbandonableThreads())
        return await gather(settings, own_node(config_file))

    log_as_command(settings)
    facts = asyncio.run(run())
    rows = [_ResultRow(name, check_result) for name, check in CHECKS.items() for check_result in check(facts)]
    findings = [row for row in rows if isinstance(row.check_result, Finding)]
    _print_results(settings, rows, len(findings))
    if findings:
        raise CommandFailed(Exit.FAILED)


def _print_results(settings: Settings, rows: Sequence[_ResultRow], findings: int) -> None:
    if settings.output == "json":
        write_json({"ok": not findings, "checks": [_row_as_json(row) for row in rows]})
    elif settings.output == "jsonl":
        for row in rows:
            write_json(_row_as_json(row))
    elif settings.output == "plain":
        write_plain((row.check, row.level, "  ".join(row.lines)) for row in rows)
    else:
        out = console(color=settings.color)
        for row in rows:
            out.print(_format_row(row))
        out.print(plural(findings, "finding") if findings else "nothing is wrong")


def _row_as_json(row: _ResultRow) -> dict[str, str]:
    what, *to_do = row.lines
    return {"check": row.check, "level": row.level, "what": what, "to_do": "".join(to_do)}


def _format_row(row: _ResultRow) -> Text:
    """Return one line, with the advice below it."""
    from rich.text import Text

    first, *more = (escaped(line) for line in row.lines)
    text = Text.assemble((f"{row.level:<8}", _STYLES[row.level]), f"{row.check:<9} {first}")
    for line in more:
        text.append(f"\n{'':<18}{line}")
    return text


class AbandonableThreads(ThreadPoolExecutor):
    """Runs each call on a thread of its own, for which nobody waits.  An executor for `loop.set_default_executor`.

    So the command can end although a call does not return.  Name lookups can take minutes, and nothing can cancel them.  The
    interpreter waits at its end for the threads of a usual executor.
    """

    def submit[T](self, call: Callable[..., T], /, *arguments: Any, **more: Any) -> Future[T]:
        result: Future[T] = Future()

        def run() -> None:
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(call(*arguments, **more))
                except BaseException as error:  # noqa: BLE001 - for the caller
                    result.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return result

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Do nothing: the threads are not waited for."""
