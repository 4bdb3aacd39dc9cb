"""`celery coord queue`: shows which keys are reserved for queued tasks, and frees them."""

import json
import time
from contextlib import aclosing

import click
from celery import Celery

from coord_celery.cluster.paths import reservation_path, reservations_prefix
from coord_celery.commands.table import table
from coord_celery.commands.tasks import ask
from coord_celery.watching.monitoring.snapshot import Reserved, clear_reservation, reserved_keys
from coord_core import AsyncClient
from coord_core.cli.durations import show_duration
from coord_core.text import plural

_COLUMNS = ("task", "key", "id", "since", "due_in")

_task = click.argument("task", required=False)
_key = click.argument("key", required=False)


def keys_of(app: Celery, task_name: str | None = None, key: str | None = None, max_keys: int | None = None) -> list[Reserved]:
    """Return the reserved keys of the app's project, or those of one task, by task and key.  Raises the errors of `Client`."""
    prefix = reservations_prefix(task_name) if task_name is None or key is None else reservation_path(task_name, key)
    project = app.coord_link.settings.project

    async def read(client: AsyncClient) -> list[Reserved]:
        found = list[Reserved]()
        async with aclosing(reserved_keys(client, prefix)) as keys:
            async for each in keys:
                if each.resource.part == "queued" and not project.is_other(each.queued.project):
                    found.append(each)
                if len(found) == max_keys:
                    break
        return found

    return ask(app, read)


def _clear_reservation(app: Celery, reserved: Reserved) -> bool:
    return ask(app, lambda client: clear_reservation(client, reserved))


@click.group()
def queue() -> None:
    """Show the singleton tasks that are queued, and forget those that are lost.

    While a task is queued, further calls with its key are not sent.  If its message is lost, for example because the queue was
    purged, the first call five minutes after its ETA sends it again.  `queue clear` frees its key at once.
    """


@queue.command()
@_task
@_key
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@click.option("--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Maximum number of tasks.")
@click.pass_context
def ls(ctx: click.Context, task: str | None, key: str | None, as_json: bool, limit: int) -> None:
    """List the queued tasks, those of TASK, or the one with KEY."""
    found = keys_of(ctx.obj.app, task, key, limit + 1)
    lines = map(_format_json, found[:limit]) if as_json else table(_COLUMNS, map(_format_row, found[:limit]))
    for line in lines:
        click.echo(line)
    if len(found) > limit:
        click.echo("there are more: use a greater --limit, or name a task", err=True)


@queue.command()
@_task
@_key
@click.option("--all", "is_all", is_flag=True, help="The keys of all tasks.")
@click.pass_context
def clear(ctx: click.Context, task: str | None, key: str | None, is_all: bool) -> None:
    """Free the keys of TASK, or one KEY, so that the next call is sent.

    Use it if the messages are lost.  Locks of running tasks are not affected.  If a message is not lost after all, its task still
    runs, but not at the same time as another one with its key.

    \b
    Example:
      celery -A shop purge && celery -A shop coord queue clear --all
    """
    if (task is None) != is_all:
        raise click.UsageError("give a task, or --all")
    number = sum(_clear_reservation(ctx.obj.app, each) for each in keys_of(ctx.obj.app, task, key))
    nothing = "nothing to do: no such task is queued" + ("; `queue ls` shows how to write a key" if key else "")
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
    return json.dumps({**call, "id": queued.task_id, "project": str(queued.project), **times})
