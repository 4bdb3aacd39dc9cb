"""`coord sessions`: lists and ends sessions."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import click

from coord_core.cli.client import announced, client_of, run
from coord_core.cli.durations import show_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import RowPrinter, command_to_continue, limit_option, print_pages
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.health.explain import owner_text
from coord_core.protocol.locks import ListedDetached, ListedSession


@click.group(
    epilog="""\b
Examples:
  coord sessions ls
  coord sessions kill 4711""",
)
def sessions() -> None:
    """List the sessions of the cluster, and end a session."""


@sessions.command(epilog="Example:  coord sessions ls -o json")
@limit_option
@click.option("--after", type=click.IntRange(0), default=0, help="Continue an earlier list: the value of its `next`.")
@output_option
@pass_settings
def ls(settings: Settings, limit: int | None, after: int) -> None:
    """List the sessions of all namespaces.

    If your token has namespaces, the list only has the sessions that were opened with a token of the same name.

    HOLDS is the number of locks and other resources that a session holds.  LEASE is the time left until the session expires,
    unless it is renewed.
    """
    client = client_of(settings)
    columns = {
        "session": lambda row: row["session"],
        "who": lambda row: row["who"],
        "processes": lambda row: row["processes"],
        "holds": lambda row: row["holdings"],
        "ttl": lambda row: timedelta(seconds=row["ttl_seconds"]),
        "lease": lambda row: None if row["lease_left_seconds"] is None else timedelta(seconds=row["lease_left_seconds"]),
    }
    printer = RowPrinter(settings, "sessions", columns)

    def fetch(rows: int, last: int | None) -> Any:
        return client.list_sessions(limit=rows, after=last or 0)

    def show(listed: Sequence[ListedSession]) -> None:
        rows = list(map(_session_row, listed))
        if any(row["token"] for row in rows):
            columns["token"] = lambda row: row["token"]
        if any(row["detached"] for row in rows):
            columns["detached"] = lambda row: row["detached"] and _format_detached_session(row["detached"])
        printer.page(rows)

    following = run(client, print_pages(fetch, show, limit, after))
    printer.end(next=following)
    if following is not None:
        settings.note(f"there are more; to continue: {command_to_continue(following)}")


def _session_row(row: ListedSession) -> dict[str, Any]:
    return {
        "session": row.session,
        "who": None if row.owner is None else owner_text(row.owner),
        "processes": row.attachments,
        "holdings": row.holdings,
        "ttl_seconds": row.ttl_ms / 1000,
        "lease_left_seconds": None if row.lease_left_ms is None else row.lease_left_ms / 1000,
        "detached": None if row.detached is None else _detached_session_as_json(row.detached),
        "token": row.token_name or None,
    }


def _detached_session_as_json(row: ListedDetached) -> dict[str, Any]:
    return {
        "name": row.name,
        "attempt": row.attempt,
        "instance": row.instance,
        "superseded": row.superseded,
        "held_seconds": None if row.held_ms is None else row.held_ms / 1000,
    }


def _format_detached_session(detached: dict[str, Any]) -> str:
    """Return the name, the attempt, and whether the session was superseded or handed off."""
    text = f"{detached['name']} #{detached['attempt']}"
    if detached["superseded"]:
        text += ", superseded"
    if detached["held_seconds"] is not None:
        text += f", handed off, held for another {show_duration(detached['held_seconds'])}"
    return text


@sessions.command(epilog="Example:  coord sessions kill 4711")
@click.argument("session", type=click.IntRange(1))
@click.option("--force", is_flag=True, help="Release everything at once.  Others may get locks whose holders still work.")
@pass_settings
def kill(settings: Settings, session: int, force: bool) -> None:
    """End the session with the number SESSION, and release everything that it holds.

    The processes that use the session learn that they have to stop, when they renew the lease.  The locks are free when the
    processes have stopped, or when the lease has ended.  A session that was handed off is kept for one TTL, and until the
    detached leases of its processes have ended.  If you know that they do not run any more, use --force.

    This affects all namespaces, so a token with namespaces can only end sessions that were opened with a token of the same name.

    Exit code 5: there is no such session.
    """
    client = client_of(settings)
    waits = (
        f"coord: waiting until the processes of session {session} have stopped, or its lease has ended: see `coord sessions ls`.  "
        "If you know that nothing works any more, use --force"
    )
    if not run(client, announced(settings, waits, client.end_session(session, force=force))):
        raise CommandFailed(Exit.NOT_FOUND, f"there is no session {session}")
    settings.note(f"session {session} has ended")
