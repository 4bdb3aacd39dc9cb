"""`coord locks`: shows who holds locks and who waits for them, and breaks a lock."""

import contextlib
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import announced, client_of, run
from coord_core.cli.durations import show_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import RowPrinter, command_to_continue, limit_option, print_pages, write_rows
from coord_core.cli.names import LOCK
from coord_core.cli.output import write_json, write_line
from coord_core.cli.settings import Settings, name_options, output_option, pass_settings
from coord_core.errors import NotHolder, RequestError, RetryableError
from coord_core.health.explain import explain, explain_last_holder, explain_pause, is_free, kind_of, owner_in_sentence, owner_text
from coord_core.text import command_line

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.value import AsyncDistributedValue
    from coord_core.health.explain import AnyLockState, AnyParty
    from coord_core.protocol.locks import LastHolder, ListCursor, ListedLock, LockBroken, LockClosure

#: The number of holders, and of waiters, that `show` asks for at first.
NAMED = 1_000
#: A lock request's sort key in this range is probably a Unix timestamp: 2001-09-09 to 2100-01-01.
_TIMESTAMP_RANGE_S = (1_000_000_000, 4_102_444_800)


@click.group(
    epilog="""\b
Examples:
  coord locks ls /jobs/
  coord locks why /jobs/nightly
  coord locks break /jobs/nightly --token 4711 --reason "h1 is off the network" """,
)
def locks() -> None:
    """Show who holds locks and who waits for them, and break a lock.

    The times for which clients hold locks or wait are minimums, because the cluster's clock stops while there is no leader.
    """


@locks.command(epilog="Example:  coord locks ls /jobs/ -o json")
@click.argument("prefix", type=LOCK, default="/")
@click.option("--contended", is_flag=True, help="List only what somebody waits for.")
@limit_option
@click.option("--after", "cursor", help="Continue an earlier list: the value of its `next`, or the last name.")
@output_option
@pass_settings
def ls(settings: Settings, prefix: str, contended: bool, limit: int | None, cursor: str | None) -> None:
    """List locks, semaphores, read-write locks and barriers that are in use, sorted by name.

    Only names that begin with PREFIX are listed.
    """
    client = client_of(settings)
    namespace = client.namespace
    columns = {
        "name": lambda row: row["name"],
        "kind": lambda row: row["kind"],
        "taken": lambda row: f"{row['taken']}/{row['limit']}",
        "holder": lambda row: _format_holder(row),
        "token": lambda row: row["holder"] and row["holder"]["token"],
        "for": lambda row: row["holder"] and timedelta(seconds=row["holder"]["seconds"]),
        "waiting": lambda row: row["waiters_total"],
    }
    printer = RowPrinter(settings, "locks", columns)

    def fetch(rows: int, after: ListCursor | None) -> Any:
        return client.list_locks(prefix, limit=rows, after=after, contended=contended)

    def show(rows: Sequence[ListedLock]) -> None:
        printer.page([_lock_row(row, namespace) for row in rows])

    after = None if cursor is None else _parse_cursor(cursor, namespace, contended=contended)
    last = run(client, print_pages(fetch, show, limit, after))
    following = None if last is None else last.after.removeprefix(namespace)
    printer.end(next=following)
    if following is not None:
        settings.note(f"there may be more; to continue: {command_to_continue(following)}")


@locks.command(epilog="Example:  coord locks show /jobs/nightly -o json")
@click.argument("name", type=LOCK)
@output_option
@name_options
@pass_settings
def show(settings: Settings, name: str) -> None:
    """Show the holders of the lock NAME, and the waiters in their order.

    This also works for semaphores, read-write locks and barriers.  Exit code 5: nobody holds the lock or waits for it.
    """
    from coord_core.client.any_lock import with_all_parties

    client = client_of(settings)

    async def fetch() -> tuple[AnyLockState, bool]:
        first_page, _ = await _fetch_lock_state(client, name, NAMED)
        return await with_all_parties(client, name, first_page)

    state, is_cut = run(client, fetch())
    if is_free(state):
        raise CommandFailed(Exit.NOT_FOUND, f"{name} is free: nobody holds it and nobody waits.  {_namespace_hint(client, name)}")
    document = _lock_as_json(name, state)
    if is_cut:
        counts = (f"{len(document[part])} of {document[f'{part}_total']} {part}" for part in ("holders", "waiters"))
        settings.note(f"some may be missing: {' and '.join(counts)} are shown")
    if settings.output in ("json", "jsonl"):
        write_json(document)
        return
    parties = [{"part": _holder_or_waiter_role("holder", party), **party} for party in document["holders"]]
    parties += [{"part": _holder_or_waiter_role("waiter", party), **party} for party in document["waiters"]]
    columns = {
        "part": lambda row: row["part"],
        "who": lambda row: row["who"],
        "session": lambda row: row["session"],
        "token": lambda row: row["token"] or None,
        "for": lambda row: timedelta(seconds=row["seconds"]),
    }
    if settings.output == "table":
        if any(party["order"] is not None for party in parties):
            columns["order"] = lambda row: None if row["order"] is None else _format_order(row["order"])
        write_line(explain(name, state, None))
    write_rows(settings, "parties", parties, columns)


@locks.command(epilog="Example:  coord locks why /jobs/nightly")
@click.argument("name", type=LOCK)
@output_option
@name_options
@pass_settings
def why(settings: Settings, name: str) -> None:
    """Explain in one sentence why the lock NAME is not free.

    The sentence names the holder, since when it holds the lock, how long its lease still lasts, and how many wait.  If the lock
    is closed, it says why and until when.  A second line names the previous holder of a lock, if the cluster still knows it.
    Another one says if `coord lock --once-per` skips its command, or if Celery's tasks are paused, and until when.
    """
    from coord_core.client.any_lock import fetch_pause_left_s

    client = client_of(settings)

    async def fetch_details() -> tuple[tuple[AnyLockState, int | None], str | None, float]:
        return await _fetch_lock_state(client, name, 1), await _last_success(client, name), await fetch_pause_left_s(client, name)

    (state, left_ms), done, paused_s = run(client, fetch_details())
    sentence = explain(name, state, left_ms)
    if settings.output in ("json", "jsonl"):
        left = None if left_ms is None else left_ms / 1000
        write_json(
            {**_lock_as_json(name, state), "lease_left_seconds": left, "why": sentence, "done": done, "paused_seconds": paused_s}
        )
    else:
        write_line(sentence)
        if paused_s:
            write_line(explain_pause(paused_s))
        if (last := getattr(state, "last", None)) is not None:
            write_line(explain_last_holder(last))
        elif is_free(state) and done is None and not paused_s:
            settings.note(_namespace_hint(client, name))
        if done is not None:
            write_line(f"Its work is done: {done}.")
            ending = command_line("coord locks forget", name)
            write_line(f"For an extra run, use `coord lock` without --once-per.  `{ending}` ends the period.")


@locks.command(epilog="Example:  coord locks forget /jobs/report")
@click.argument("name", type=LOCK)
@pass_settings
def forget(settings: Settings, name: str) -> None:
    """Forget that the work of the lock NAME is done.

    The next `coord lock NAME --once-per` then runs its command, and starts a new period.  Use this after a rerun by hand with
    --once-per, whose period could make the next scheduled run be skipped.

    You do not need this for a rerun: `coord lock NAME -- COMMAND` without --once-per always runs, and does not move the period.

    Exit code 5: the work is not recorded as done.
    """
    client = client_of(settings)
    if not run(client, _once_per_marker_value(client, name).delete()):
        raise CommandFailed(Exit.NOT_FOUND, f"{name} is not recorded as done.  {_namespace_hint(client, name)}")
    settings.note(f"the next run of {name} is not skipped, and starts a new period; for a rerun by hand, leave out --once-per")


@locks.command("break", epilog='Example:  coord locks break /jobs/nightly --token 4711 --reason "h1 is off the network"')
@click.argument("name", type=LOCK)
@click.option(
    "--token", type=click.IntRange(1), required=True, help="Fencing token of the present holder: a number, from `coord locks show`."
)
@click.option("--reason", required=True, help="Reason, for the former holder and for the leader's log.")
@click.option("--force", is_flag=True, help="Free the lock at once.  The next holder may start while this one still works.")
@click.option("--wait", is_flag=True, help="Wait for the holder.  This is the default.")
@output_option
@name_options
@pass_settings
def break_lock(settings: Settings, name: str, token: int, reason: str, force: bool, wait: bool) -> None:
    """Take the lock NAME away from its holder.

    The holder learns of it with its next keep-alive.  The first waiter gets the lock when the holder has stopped, or when its lease
    has ended.  If you know that it does not run any more, use --force.  A lock that is closed is opened at once.

    Exit codes: 5 nobody holds the lock; 6 it is held under another fencing token, so look again.
    """
    if force and wait:
        raise click.UsageError("use either --wait or --force, not both")
    client = client_of(settings)
    broken, outcome = run(client, _break_lock(settings, client, name, token, reason, force=force))
    if settings.output in ("json", "jsonl"):
        write_json(
            {"name": name, "token": token, "holder": owner_text(broken.holder), "by": owner_text(broken.by), "reason": reason}
        )
    else:
        settings.note(outcome)


# --- requests to the cluster ------------------------------------------------------------------------------------------------------


def _namespace_hint(client: AsyncClient, path: str) -> str:
    """Return a hint on namespaces: a lock that seems free may be held in another one."""
    full = client._core.full_path(path)
    if full == path:
        return "This is outside of any namespace; use -n NAMESPACE to look in one."
    return f"Its full path is {full}; use -n NAMESPACE to look in another namespace."


async def _fetch_lock_state(client: AsyncClient, path: str, named: int) -> tuple[AnyLockState, int | None]:
    from coord_core.client.any_lock import fetch_any_lock_state

    return await fetch_any_lock_state(client, path, named)


def _once_per_marker_value(client: AsyncClient, path: str) -> AsyncDistributedValue:
    from coord_core.client.resources.attempt import DONE_SUFFIX

    return client.value(path + DONE_SUFFIX)


async def _last_success(client: AsyncClient, path: str) -> str | None:
    """Return what the last run of `once_per` has recorded; None if the work is due."""
    try:
        mark = await _once_per_marker_value(client, path).get()
    except RequestError:  # the value cannot exist: its path is too long, or is used by another kind of resource
        return None
    return None if mark is None else mark.value.decode(errors="replace")


async def _break_lock(
    settings: Settings, client: AsyncClient, path: str, token: int, reason: str, *, force: bool
) -> tuple[LockBroken, str]:
    """Return the break, and a line that says what it has done."""
    lock = client.lock(path)
    was_closed = await lock.closure() is not None
    breaking = lock.break_(token, reason, force=force)
    if not force and not was_closed:
        waits = (
            f"coord: waiting until the holder of {path} has stopped, or its lease has ended: see `coord locks why`.  Ctrl-C does "
            "not undo the break.  If you know that nothing works any more, use --force"
        )
        breaking = announced(settings, waits, breaking)
    try:
        broken = await breaking
    except NotHolder:
        raise await _wrong_token_failure(client, path, token) from None
    holder = owner_in_sentence(broken.holder, f"token {token}")
    if was_closed:
        return broken, f"opened {path}, which was closed after {holder}"
    if force:
        return broken, f"took {path} from {holder}, which may work until it learns of that"
    with contextlib.suppress(RetryableError):  # the break is complete in any case
        closure = await lock.closure()
        if closure is not None and closure.token == token:
            left = show_duration(closure.left_ms / 1000)
            return broken, f"took {path} from {holder}; it stays closed ({closure.reason}) for another {left}"
    return broken, f"took {path} from {holder}"


async def _wrong_token_failure(client: AsyncClient, path: str, token: int) -> CommandFailed:
    state = await client._core.lock_state(path, 0)
    last = state.holder or state.closed
    if last is None:
        return CommandFailed(Exit.NOT_FOUND, f"{path} is free: nobody holds it.  {_namespace_hint(client, path)}")
    how = "held" if state.holder is not None else "closed"
    holder = owner_in_sentence(last.owner)
    show = command_line("coord locks show", path)
    return CommandFailed(Exit.CONFLICT, f"{path} is {how} under token {last.token} by now ({holder}), not {token}: check `{show}`")


def _parse_cursor(text: str, namespace: str, *, contended: bool) -> ListCursor:
    from coord_core.protocol.locks import BY_NAME, CONTENDED, ListCursor

    if not text.startswith("/"):
        raise click.UsageError(f"--after needs the value of `next` from an earlier list, or a name such as /jobs/a, not {text!r}")
    return ListCursor(CONTENDED if contended else BY_NAME, f"{namespace}{text}")


# --- output -----------------------------------------------------------------------------------------------------------------------


def _holder_or_waiter_role(part: str, party: dict[str, Any]) -> str:
    """Return the role of a holder or waiter; for a read-write lock, whether it reads or writes."""
    if "writes" not in party:
        return part
    role = "writer" if party["writes"] else "reader"
    return role if part == "holder" else f"waiting {role}"


def _lock_row(row: ListedLock, namespace: str) -> dict[str, Any]:
    return {
        "name": row.path.removeprefix(namespace),
        "kind": row.kind,
        "limit": row.limit,
        "taken": row.taken,
        "holder": None if row.holder is None else _holder_or_waiter_as_json(row.holder),
        "waiters_total": row.waiters_total,
        "closed": _lock_closure_as_json(row.closed),
    }


def _lock_as_json(path: str, state: AnyLockState) -> dict[str, Any]:
    found: Any = state
    document: dict[str, Any] = {"name": path, "kind": kind_of(state)}
    if document["kind"] == "lock":
        holders = () if found.holder is None else (found.holder,)
        document |= {
            "limit": 1,
            "taken": len(holders),
            "closed": _lock_closure_as_json(found.closed),
            "last": _last_holder_as_json(found.last),
        }
        if found.breaking is not None:
            document["breaking"] = {"by": owner_text(found.breaking.by), "reason": found.breaking.reason}
        document |= {"holders": [_holder_or_waiter_as_json(party) for party in holders], "holders_total": len(holders)}
    elif document["kind"] == "barrier":
        document |= {"parties": found.parties, "holders": [], "holders_total": 0}
    else:
        if document["kind"] == "semaphore":
            document |= {"limit": found.limit, "set": found.set, "taken": found.taken}
        document |= {"holders": [_holder_or_waiter_as_json(party) for party in found.holders], "holders_total": found.holders_total}
    return document | {
        "waiters": [_holder_or_waiter_as_json(party) for party in found.waiters],
        "waiters_total": found.waiters_total,
    }


def _holder_or_waiter_as_json(party: AnyParty) -> dict[str, Any]:
    owner = party.owner
    how = {"writes": party.writes} if hasattr(party, "writes") else {"permits": getattr(party, "permits", 1)}
    return {
        "who": owner_text(owner),
        "host": owner.host,
        "pid": owner.pid,
        "label": owner.label,
        "session": party.session,
        "attachment": party.attachment,
        "token": party.token,
        "seconds": party.since_ms / 1000,
        "order": getattr(party, "order", None),
        **how,
    }


def _format_order(order: float) -> str:
    """Return the number, and the date or time that it probably stands for: `1772323200 (2026-03-01)`."""
    number = str(order).removesuffix(".0")
    if not _TIMESTAMP_RANGE_S[0] <= order < _TIMESTAMP_RANGE_S[1]:
        return number
    moment = datetime.fromtimestamp(order, UTC)
    return f"{number} ({moment:%Y-%m-%d})" if order % 86_400 == 0 else f"{number} ({moment:%Y-%m-%d %H:%M} UTC)"


def _lock_closure_as_json(closed: LockClosure | None) -> dict[str, Any] | None:
    if closed is None:
        return None
    return {
        "reason": closed.reason,
        "token": closed.token,
        "who": owner_text(closed.owner),
        "seconds_left": max(0, closed.left_ms) / 1000,
    }


def _last_holder_as_json(last: LastHolder | None) -> dict[str, Any] | None:
    if last is None:
        return None
    return {
        "who": owner_text(last.owner),
        "host": last.owner.host,
        "pid": last.owner.pid,
        "label": last.owner.label,
        "session": last.session,
        "token": last.token,
        "seconds": last.held_ms / 1000,
        "seconds_ago": last.ago_ms / 1000,
        "how": last.how,
        "broken_by": None if last.broken_by is None else owner_text(last.broken_by),
        "reason": last.reason or None,
    }


def _format_holder(row: Any) -> str | None:
    if row["holder"] is not None:
        return str(row["holder"]["who"])
    closed = row["closed"]
    return None if closed is None else f"closed ({closed['reason']}) for another {show_duration(closed['seconds_left'])}"
