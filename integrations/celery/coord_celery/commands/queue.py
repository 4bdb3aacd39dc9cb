"""`celery coord queue`: shows the reserved keys and the pending calls of queued tasks, and frees the keys."""

import json
import time
from collections.abc import AsyncIterator, Iterator
from itertools import islice

import click
from celery import Celery

from coord_celery.cluster.paths import reservation_path, reservations_prefix
from coord_celery.commands.backlog import Backlog, Selection
from coord_celery.commands.call import GivenCall, call_options
from coord_celery.commands.purge import delete
from coord_celery.commands.table import PAGE_ROWS, long_table
from coord_celery.commands.tasks import ask
from coord_celery.watching.monitoring.arguments import ALIAS, shown_key
from coord_celery.watching.monitoring.snapshot import Reserved, clear_reservation, reserved_keys
from coord_core import AsyncClient
from coord_core.cli.durations import show_duration
from coord_core.text import plural

_COLUMNS = ("task", "key", "id", "since", "due_in")

_task = click.argument("task", required=False)
_key = click.argument("key", required=False)


def keys_of(app: Celery, task_name: str | None = None, key: str | None = None) -> list[Reserved]:
    """Return the reserved keys and pending calls of the app's project, or of one task, by task and key.  Raises `CoordError`."""
    return sorted(_read_keys(app, task_name, key), key=lambda each: each.path)


def _read_keys(app: Celery, task_name: str | None, key: str | None) -> Iterator[Reserved]:
    """Yield them as they are read.  Each page is sorted."""
    project = app.coord_link.settings.project

    async def start(client: AsyncClient) -> AsyncIterator[Reserved]:
        return reserved_keys(client, _prefix_of(task_name, key))

    async def read_page(_: AsyncClient) -> list[Reserved]:
        page = list[Reserved]()
        async for each in keys:
            if each.resource.part != "windows" and not project.is_other(each.queued.project):
                page.append(each)
            if len(page) == PAGE_ROWS:
                break
        return page

    keys = ask(app, start)
    while page := ask(app, read_page):
        yield from sorted(page, key=lambda each: each.path)


def _selected_key(app: Celery, task_name: str | None, key: str | None, call: GivenCall | None) -> str | None:
    if call is None:
        return _real_key(app, task_name, key)
    if key is not None:
        raise click.UsageError("give either a key or the call's arguments")
    return call.key(app, task_name)


def _real_key(app: Celery, task_name: str | None, key: str | None) -> str | None:
    """Return a key that may be given by its alias."""
    if key is None or not ALIAS.fullmatch(key):
        return key
    keys = (each.resource.key for each in _read_keys(app, task_name, None))
    return next((each for each in keys if shown_key(each) == key), key)


def _prefix_of(task_name: str | None, key: str | None) -> str:
    if task_name is None or key is None:
        return reservations_prefix(task_name)
    return reservation_path(task_name, key).removesuffix("queued")


def _clear_reservation(app: Celery, reserved: Reserved) -> bool:
    return ask(app, lambda client: clear_reservation(client, reserved))


@click.group()
def queue() -> None:
    """Show the singleton tasks that are queued, and forget those that are lost.

    While a task is queued, further calls with its key are not sent.  If its message is lost, for example because the queue was
    purged, a later call has it sent again within about a minute.  `queue clear` frees its key at once.
    """


@queue.command()
@_task
@_key
@call_options
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of tasks.  [default: all]")
@click.pass_context
def ls(ctx: click.Context, task: str | None, key: str | None, call: GivenCall | None, as_json: bool, limit: int | None) -> None:
    """List the queued tasks, those of TASK, or the one with KEY or with these arguments."""
    key = _selected_key(ctx.obj.app, task, key, call)
    found = _read_keys(ctx.obj.app, task, key)
    shown = islice(found, limit)
    for line in map(_format_json, shown) if as_json else long_table(_COLUMNS, map(_format_row, shown)):
        click.echo(line)
    if next(found, None) is not None:
        click.echo("there are more: use a greater --limit, or name a task", err=True)


@queue.command()
@_task
@click.pass_context
def pending(ctx: click.Context, task: str | None) -> None:
    """Print how many debounced and replaceable calls the cluster keeps, in all or of TASK.  Only a worker sends them."""
    click.echo(sum(each.is_kept for each in keys_of(ctx.obj.app, task)))


@queue.command()
@_task
@_key
@call_options
@click.option("--all", "is_all", is_flag=True, help="The keys of all tasks.")
@click.pass_context
def clear(ctx: click.Context, task: str | None, key: str | None, call: GivenCall | None, is_all: bool) -> None:
    """Free the keys of TASK, or one key, so that the next call is sent.

    Use it if the messages are lost.  Locks of running tasks are not affected.  If a message is not lost after all, its task still
    runs, but not at the same time as another one with its key.  But debounced and replaceable calls that the cluster keeps are
    deleted, and end as REVOKED.

    \b
    Examples:
      celery -A shop purge && celery -A shop coord queue clear --all
      celery -A shop coord queue clear shop.sync_user --args '["anna"]'
    """
    if (task is None) != is_all:
        raise click.UsageError("give a task, or --all")
    app = ctx.obj.app
    key = _selected_key(app, task, key, call)
    found = keys_of(app, task, key)
    freed = {each.path for each in found if each.call is not None}
    if freed:
        backlog = Backlog(app, Selection())
        backlog.read_pending(_prefix_of(task, key).removesuffix("/"))
        if backlog.calls:
            delete(app, backlog.calls)
    freed |= {each.path for each in found if _clear_reservation(app, each)}
    number = len(freed)
    nothing = "nothing to do: no such task is queued" + ("; `queue ls` shows the keys" if key else "")
    click.echo(f"freed {plural(number, 'key')}" if number else nothing)


def _format_row(found: Reserved) -> list[str]:
    now, queued = time.time(), found.queued
    since = show_duration(now - queued.since) if queued.since else "-"
    due_in = show_duration(queued.due - now) if queued.due > now else "-"
    return [found.resource.task, found.resource.key or "*", queued.task_id, since, due_in]


def _format_json(found: Reserved) -> str:
    queued = found.queued
    times = {"since": queued.since or None, "due": queued.due or None, "until": queued.until or None}
    call = {"task": found.resource.task, "key": found.resource.key or "*"}
    return json.dumps({**call, "id": queued.task_id, "state": found.state, "project": str(queued.project), **times})
