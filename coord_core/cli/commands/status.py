"""`coord status`: shows the state of the cluster and of every node, and the verdict about them (`coord_core.health`)."""

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.durations import show_duration
from coord_core.cli.exits import CommandFailed, Exit, exit_of
from coord_core.cli.output import console, table, write_json, write_plain
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.health.document import document, headline
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.health.verdict import (
    ERROR,
    WARNING,
    Finding,
    FindingKind,
    Verdict,
    first_start_notice,
    judge,
    mebibytes,
    without_address,
)
from coord_core.text import escaped

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

#: The poll interval of --watch.
WATCH_SECONDS = 1.0
#: After this time, the command reports that a node has not responded yet.
NOTE_SECONDS = 2.0
#: How long --watch waits for a node that hangs, at most.
WATCH_TIMEOUT_SECONDS = 3.0


@click.command(epilog="Example:  coord --url coord://127.0.0.1:7400 status --watch")
@click.option("--watch", is_flag=True, help="Update the output every second, until Ctrl-C.")
@click.option("--check", is_flag=True, help="Exit with 8 if the cluster works, but has a warning.  For monitoring.")
@click.option(
    "--clear-lost-writes",
    is_flag=True,
    help="First end the warning about lost writes.  It comes back if a running node still has its copy of them.",
)
@output_option
@pass_settings
def status(settings: Settings, watch: bool, check: bool, clear_lost_writes: bool) -> None:
    """Show the leader, every node, and what is wrong.

    "tolerates 1 more failure" means that one more node may fail, and the cluster still works.  The command asks each node, so it
    also works without a leader.  Below the table, it says what is wrong with a node and what to do.

    If the nodes share a database, the leader is the node that owns it.  The database itself may have other limits.

    \b
    Columns:
      TERM      the number of the leader's election; the same on all nodes
      COMMIT    the last log entry that a majority of the nodes has stored
      APPLIED   the last log entry that the node has applied; if it stays
                far below the leader's, the node lags
      SESSIONS  the number of client sessions in the cluster
      DISK      the size of the node's data directory
      UP        the time since the node started

    \b
    Exit codes:
      0  the cluster works
      3  nobody can get a lock: no majority, no leader, or full disks
      6  a node that answers belongs to another cluster
      8  with --check: the cluster works, but has a warning, such as a node that is down,
         still catches up after its start, or does not vote yet, or a leader
         that refuses new programs because it has too many clients
    """
    if watch and check:
        raise click.UsageError("--check cannot be used with --watch, which never exits by itself")
    if clear_lost_writes:
        _clear_lost_writes(settings)
    if watch:
        _watch_status(settings)
        return
    report = ask(settings)
    verdict = judge(report)
    _print_report(settings, report, verdict)
    code, wrong = diagnose(verdict, check=check)
    if code:
        raise CommandFailed(code, wrong)


def _clear_lost_writes(settings: Settings) -> None:
    import asyncio

    from coord_core.cli.client import client_of
    from coord_core.protocol.commands import ClearLostWrites

    async def clear() -> None:
        async with client_of(settings) as client:
            await client._core.driver().command(ClearLostWrites())

    asyncio.run(clear())


def ask(settings: Settings, *, is_watching: bool = False) -> ClusterReport:
    """Return the status reports of the nodes.

    `is_watching`: wait only for a short time, because this is repeated.

    Raises:
        CommandFailed: no node answers.
        AuthenticationFailed: the nodes refuse the token.
    """
    import asyncio

    return asyncio.run(_fetch_report(settings, is_watching=is_watching))


async def _fetch_report(settings: Settings, *, is_watching: bool) -> ClusterReport:
    from coord_core.cli.client import announced, client_of

    async with client_of(settings) as client:
        if is_watching:
            cluster = await client.status(min(settings.timeout, WATCH_TIMEOUT_SECONDS))
        else:
            note = "coord: some nodes have not answered yet; --timeout limits the waiting"
            cluster = await announced(settings, note, client.status(settings.timeout), after=NOTE_SECONDS)
    raise_if_unreachable(settings, cluster.nodes)
    return cluster


def raise_if_unreachable(settings: Settings, reports: Sequence[NodeReport]) -> None:
    """Raise an error with the reasons if no node answers."""
    from coord_core.cli.target import default_hint

    if any(report.status is not None for report in reports):
        return
    for report in reports:
        if report.error is not None and exit_of(report.error) == Exit.AUTH:
            raise report.error
    if notice := first_start_notice(reports):
        raise CommandFailed(Exit.UNAVAILABLE, notice)
    hint = default_hint(settings) or "; check that the cluster is running; `coord doctor` finds out why it does not answer"
    raise CommandFailed(Exit.UNAVAILABLE, f"no node answers: {unreachable_nodes(reports)}{hint}")


def unreachable_nodes(reports: Sequence[NodeReport]) -> str:
    """Return the nodes that do not answer, with the reasons."""
    from coord_core.client.url import shown_address

    silent = [(shown_address(report.address), report.error) for report in reports if report.status is None]
    return ", ".join(f"{address} ({without_address(error.message, address)})" for address, error in silent if error is not None)


# --- output ------------------------------------------------------------------------------------------------------------------


def diagnose(verdict: Verdict, *, check: bool = False) -> tuple[Exit, str]:
    """Return the exit code, and why it is not 0.  `check`: also report a cluster that works, but has a warning."""
    strangers = verdict.of_kind(FindingKind.FOREIGN)
    if not verdict.works:
        return Exit.UNAVAILABLE, _join_findings((*verdict.errors, *strangers))
    if strangers:
        return Exit.CONFLICT, _join_findings(strangers)
    if check and (faults := verdict.at_least(WARNING)):
        return Exit.DEGRADED, f"the cluster works, but something is wrong: {_join_findings(faults)}"
    return Exit.OK, ""


def _join_findings(findings: Sequence[Finding]) -> str:
    return ".  ".join(finding.text for finding in findings)


def _print_report(settings: Settings, report: ClusterReport, verdict: Verdict) -> None:
    shown = document(report, verdict)
    if settings.output in ("json", "jsonl"):
        write_json(shown)
    elif settings.output == "plain":
        columns = ("name", "address", "role", "term", "commit_index", "applied_index")
        write_plain([node[column] for column in columns] for node in shown["nodes"])
    else:
        out = console(color=settings.color)
        out.print(escaped(headline(shown, verdict)), markup=False)
        out.print(_make_status_table(shown, out))
        # Print only some findings here, because the error message contains the others.
        for finding in verdict.findings:
            if finding.level < ERROR and finding.kind is not FindingKind.FOREIGN:
                out.print(escaped(finding.text), markup=False)


def _watch_status(settings: Settings) -> None:
    """Print a report every second.  On a terminal, a table is updated in place.  If no node responds, report that and continue."""
    out = console(color=settings.color)
    if settings.output != "table" or not out.is_terminal or out.is_dumb_terminal:
        while True:
            _print_report(settings, *_poll_status(settings))
            time.sleep(WATCH_SECONDS)
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    with Live(console=out, auto_refresh=False) as live:
        while True:
            report, verdict = _poll_status(settings)
            shown = document(report, verdict)
            lines = [Text(escaped(finding.text)) for finding in verdict.findings]
            live.update(Group(Text(escaped(headline(shown, verdict))), _make_status_table(shown, out), *lines), refresh=True)
            time.sleep(WATCH_SECONDS)


def _poll_status(settings: Settings) -> tuple[ClusterReport, Verdict]:
    try:
        report = ask(settings, is_watching=True)
    except CommandFailed as error:
        return ClusterReport(()), Verdict((Finding(error.message, kind=FindingKind.NO_QUORUM),), 0)
    return report, judge(report)


def _make_status_table(report: Mapping[str, Any], out: Console) -> Table:
    numbers = ("TERM", "COMMIT", "APPLIED", "SESSIONS", "DISK", "UP")
    return table(out, ("NODE", "ADDRESS", "ROLE", *numbers), map(_node_row_cells, report["nodes"]), right=numbers)


def _node_row_cells(node: Mapping[str, Any]) -> Sequence[str]:
    if not node["reachable"]:
        return (node["name"] or "?", node["address"], f"[red]{'foreign' if node['foreign'] else 'unreachable'}[/red]")
    return (
        node["name"],
        node["address"],
        f"[green]{node['role']}[/green]" if node["role"] == "leader" else node["role"],
        str(node["term"]),
        str(node["commit_index"]),
        str(node["applied_index"]),
        str(node["sessions"]),
        mebibytes(node["storage_bytes"]),
        show_duration(node["uptime_ms"] / 1000),
    )
