"""`coord parking`: shows work that is parked until a lock is free, and skips or deletes a piece."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from datetime import timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import client_of, run
from coord_core.cli.durations import show_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import RowPrinter, limit_option, print_resources
from coord_core.cli.names import LOT
from coord_core.cli.output import write_json
from coord_core.cli.settings import Settings, name_options, output_option, pass_settings
from coord_core.health.explain import WAIT_REASONS, owner_text

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.parking import AsyncParkingLot, ParkedKeyStatus, ParkingStatus
    from coord_core.protocol.locks import ListedLock

#: Page size: the maximum number of keys or parked messages that are printed at a time.
ROWS = 1_000


@click.group(
    epilog="""\b
Examples:
  coord parking ls
  coord parking show /celery/parked
  coord parking call-next /celery/parked alice"""
)
def parking() -> None:
    """Show the work that is parked until a lock is free, and skip or delete a piece.

    A parking lot has pieces of work, such as Celery tasks.  Pieces with the same key wait for the same lock, one behind the other.
    For Celery's tasks, KEY can also be the path of their lock or limit.
    """


@parking.command(epilog="Example:  coord parking ls /mail/ -o json")
@click.argument("prefix", type=LOT, default="/")
@limit_option
@output_option
@pass_settings
def ls(settings: Settings, prefix: str, limit: int | None) -> None:
    """List the parking lots whose names begin with PREFIX.

    PIECES is the number of pieces in the lot; WAITING is how many of them still wait for a lock.
    """
    columns = {column: itemgetter(column) for column in ("name", "pieces", "waiting", "consumer")}
    print_resources(settings, "lots", ("parking",), _parked_queue_row, columns, prefix=prefix, limit=limit)


def _parked_queue_row(row: ListedLock, name: str) -> dict[str, Any]:
    consumer = None if row.holder is None else owner_text(row.holder.owner)
    return {"name": name, "pieces": row.taken, "waiting": row.waiters_total, "consumer": consumer}


@parking.command(epilog="Example:  coord parking show /celery/parked alice")
@click.argument("lot", type=LOT)
@click.argument("key", required=False)
@limit_option
@output_option
@name_options
@pass_settings
def show(settings: Settings, lot: str, key: str | None, limit: int | None) -> None:
    """Show the keys of the parking lot LOT, and the locks that they wait for.

    With KEY, show the waiting pieces of this key in their order.
    """
    if key is not None:
        _show_parked_messages(settings, lot, key, limit)
        return
    client = client_of(settings)
    columns: dict[str, Callable[[Any], object]] = {name: itemgetter(name) for name in ("key", "lock", "waiting", "called")}
    columns["oldest"] = lambda row: timedelta(seconds=row["oldest_seconds"])
    printer = RowPrinter(settings, "keys", columns)

    async def print_keys() -> tuple[ParkingStatus | None, int]:
        status, shown = None, 0
        async for status in _pages_of_keys(client.parking(lot), limit):
            pauses = await _fetch_pauses(client, status.keys)
            rows = [_key_row(each, pauses) for each in status.keys]
            if any("reason" in row for row in rows):
                columns["why"] = _why
            printer.page(rows)
            shown += len(rows)
        return status, shown

    status, shown = run(client, print_keys())
    if status is None:
        raise CommandFailed(Exit.NOT_FOUND, f"the parking lot {lot} is empty and has no consumer")
    consumer = None if status.consumer is None else owner_text(status.consumer)
    printer.end(name=lot, consumer=consumer, pieces=status.pieces, bytes=status.bytes, uncommitted=status.uncommitted)
    if consumer is None:
        settings.note(f"{lot} has no consumer: pieces that are called wait until one starts")
    if shown == limit and status.keys_total > shown:
        settings.note(f"{shown} of {status.keys_total} keys; to see more, use a greater --limit")


def _key_row(key: ParkedKeyStatus, pauses: dict[str, float]) -> dict[str, Any]:
    row = {"key": key.key, "lock": key.lock, "waiting": key.waiting, "called": key.called, "oldest_seconds": key.oldest}
    if key.reason and key.waiting:
        row |= {"reason": key.reason, "paused_seconds": pauses.get(key.lock, 0)}
    return row


def _why(row: Any) -> str | None:
    if row.get("paused_seconds"):
        return f"paused for {show_duration(row['paused_seconds'])}"
    return WAIT_REASONS.get(row["reason"], row["reason"]) if "reason" in row else None


async def _fetch_pauses(client: AsyncClient, keys: Sequence[ParkedKeyStatus]) -> dict[str, float]:
    from coord_core.client.any_lock import fetch_pause_left_s

    paths = {each.lock for each in keys if each.reason == "paused"}
    return {path: await fetch_pause_left_s(client, path.removeprefix(client.namespace)) for path in paths}


async def _for_key[T](
    client: AsyncClient,
    lot: str,
    key: str,
    act: Callable[[AsyncParkingLot, str], Awaitable[T]],
    is_found: Callable[[T], object],
) -> list[T]:
    """Act on a key, or else on the queues of jobs that belong to the lock with this path.  Return the results that found something.

    The key of such a queue is a path, a space and a digest.
    """
    parking = client.parking(lot)
    if is_found(result := await act(parking, key)):
        return [result]
    if not key.startswith("/"):
        return []
    jobs = [each async for page in _pages_of_keys(parking, None) for each in page.keys if each.reason]
    keys = [each.key for each in jobs if each.key.rpartition(" ")[0] == key or each.lock == client.namespace + key]
    return list(filter(is_found, [await act(parking, each) for each in keys]))


async def _pages_of_keys(lot: AsyncParkingLot, limit: int | None) -> AsyncIterator[ParkingStatus]:
    """Yield the state of the lot with each page of its keys, up to `limit` keys; nothing if there is nothing in it."""
    count, after = 0, ""
    while count != limit:
        wanted = ROWS if limit is None else min(limit - count, ROWS)
        page = await lot.info(wanted, after)
        if page is None:
            return
        yield page
        if len(page.keys) < wanted:
            return
        count, after = count + wanted, page.keys[-1].key


def _show_parked_messages(settings: Settings, lot: str, key: str, limit: int | None) -> None:
    client = client_of(settings)
    queues = run(client, _for_key(client, lot, key, lambda parking, key: parking.waiting(key, limit), len))
    pieces = [piece for queue in queues for piece in queue]
    columns: dict[str, Callable[[Any], object]] = {
        "id": itemgetter("id"),
        "since": lambda row: timedelta(seconds=row["since_seconds"]),
        "expires in": lambda row: None if row["expires_in_seconds"] is None else timedelta(seconds=row["expires_in_seconds"]),
    }
    printer, shown = RowPrinter(settings, "pieces", columns), pieces[:limit]
    for start in range(0, len(shown) or 1, ROWS):
        page = shown[start : start + ROWS]
        printer.page([{"id": each.id, "since_seconds": each.since, "expires_in_seconds": each.expires_in} for each in page])
    printer.end(name=lot, key=key)
    if len(shown) < len(pieces) or any(queue.more for queue in queues):
        settings.note(f"there may be more than these {len(shown)}")


@parking.command("call-next", epilog="Example:  coord parking call-next /celery/parked alice")
@click.argument("lot", type=LOT)
@click.argument("key")
@output_option
@name_options
@pass_settings
def call_next(settings: Settings, lot: str, key: str) -> None:
    """Skip a piece of KEY that does not take its lock, and call the next one.

    Use this if you know that a piece that was called will never run, for example because its task was purged from the queue.
    Otherwise the next piece is called after the grace period, by default one minute.  If the skipped piece does run after all, it
    has its old place.

    Exit code 5: there is no such piece.
    """
    client = client_of(settings)
    found = run(client, _for_key(client, lot, key, lambda parking, key: parking.call_next(key), lambda each: each.missing))
    missing, called = sum(each.missing for each in found), sum(each.called for each in found)
    if not missing:
        raise CommandFailed(Exit.NOT_FOUND, f"there is nothing to skip: {lot} does not wait for a piece of {key} that was called")
    if settings.output in ("json", "jsonl"):
        write_json({"name": lot, "key": key, "given_up": missing, "called": called})
    else:
        settings.note(f"skipped {missing}; called {called}")


@parking.command(epilog="Example:  coord parking drop /mail/lot alice digest-17")
@click.argument("lot", type=LOT)
@click.argument("key")
@click.argument("piece", metavar="ID")
@output_option
@name_options
@pass_settings
def drop(settings: Settings, lot: str, key: str, piece: str) -> None:
    """Delete a piece of KEY, so that it never runs.  `coord parking show LOT KEY` prints the ids.

    Exit code 5: there is no such piece.
    """
    client = client_of(settings)
    was = next(iter(run(client, _for_key(client, lot, key, lambda parking, key: parking.unpark(key, piece), bool))), "")
    if not was:
        raise CommandFailed(Exit.NOT_FOUND, f"{lot} has no piece {piece} of {key}: it may have run already")
    if settings.output in ("json", "jsonl"):
        write_json({"name": lot, "key": key, "id": piece, "was": was})
    else:
        settings.note(f"deleted {piece}" + (": it was called already, so a consumer may still run it" if was == "called" else ""))
