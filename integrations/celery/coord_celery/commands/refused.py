"""`celery coord refused`: shows waiting tasks that were refused, and runs or drops them."""

import json
from collections.abc import Callable
from itertools import islice
from typing import Any

import click
from celery import Celery

from coord_celery.commands.table import long_table
from coord_celery.waiting.parking import TaskRefused
from coord_celery.waiting.refused import RefusedTask, RefusedTasks
from coord_core.cli.durations import show_duration
from coord_core.text import escaped

_COLUMNS = ("id", "task", "callbacks", "since", "why")

_ids = click.argument("ids", metavar="[ID]...", nargs=-1)
_all = click.option("--all", "is_all", is_flag=True, help="All refused tasks, in their order.")


@click.group()
def refused() -> None:
    """Show, run or drop waiting tasks that were refused.

    A worker refuses a task that has waited if it is not signed (see the setting coord_signing_key), if its message is damaged, or
    if the broker does not take it.  Such a task is kept until you run or drop it.

    Tasks of another project that has no worker are shown, too.  They run when such a worker starts.
    """


@refused.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line, with everything that the message contains.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of tasks.  [default: all]")
@click.pass_context
def ls(ctx: click.Context, as_json: bool, limit: int | None) -> None:
    """List the refused tasks, the oldest first, and why they do not run."""
    tasks = _tasks(ctx.obj.app)
    found = islice(tasks, limit)
    lines = map(_format_json, found) if as_json else long_table(_COLUMNS, map(_format_row, found))
    for line in lines:
        click.echo(line)
    if limit is not None and (left := len(tasks) - limit) > 0:
        click.echo(f"{left} more: use a greater --limit", err=True)


@refused.command()
@_ids
@_all
@click.pass_context
def run(ctx: click.Context, ids: tuple[str, ...], is_all: bool) -> None:
    """Run refused tasks, whether they are signed or not, and whatever project they belong to: look at `refused ls --json` first.

    \b
    Example:
      celery -A shop coord refused run 5f8d0c36-04a1-4be5-8e6c-9a1b9a5b7f9d
    """
    _apply_to_tasks(ctx, ids, is_all, RefusedTasks.run, "sent to the broker")


@refused.command()
@_ids
@_all
@click.pass_context
def drop(ctx: click.Context, ids: tuple[str, ...], is_all: bool) -> None:
    """Delete refused tasks.  Their results stay in the state WAITING."""
    _apply_to_tasks(ctx, ids, is_all, RefusedTasks.drop, "deleted")


def _apply_to_tasks(
    ctx: click.Context, ids: tuple[str, ...], is_all: bool, act: Callable[[RefusedTasks, RefusedTask], None], done: str
) -> None:
    """Apply `act` to the chosen tasks; continue with the others if it fails for one."""
    if bool(ids) == is_all:
        raise click.UsageError("give the ids that `refused ls` shows, or --all")
    tasks, missing, faults = _tasks(ctx.obj.app), set(ids), 0
    is_empty = True
    for task in tasks:
        is_empty = False
        if not is_all and task.id not in ids:
            continue
        missing.discard(task.id)
        try:
            act(tasks, task)
            click.echo(escaped(f"{task.id}: {done}"))
        except TaskRefused as error:
            faults += 1
            click.echo(escaped(f"{task.id}: {error}"), err=True)
    if is_all and is_empty:
        click.echo("nothing to do: there is no refused task", err=True)
    for each in sorted(missing):
        click.echo(escaped(f"{each}: there is no refused task with this id"), err=True)
    if missing or faults:
        ctx.exit(1)


def _tasks(app: Celery) -> RefusedTasks:
    return RefusedTasks(app, app.coord_link.client())


def _format_row(task: RefusedTask) -> list[str]:
    why = task.why or "it may run with the present settings; the worker's log says why it did not"
    name = "-" if task.message is None else str(task.message.headers.get("task"))
    return [task.id, name, _format_callbacks(task.call), show_duration(task.parked.waited), why]


def _format_callbacks(call: Any) -> str:
    """Return whether further tasks follow: these run, too.  The table has no arguments, because they can be secrets."""
    match call:
        case [_, _, *more]:
            has_callbacks = any(isinstance(embedded, dict) and any(embedded.values()) for embedded in more)
            return "yes" if has_callbacks else "no"
    return "-"


def _format_json(task: RefusedTask) -> str:
    facts: dict[str, Any] = {
        "id": task.id,
        "key": task.parked.key,
        "task": None,
        "since_seconds": task.parked.waited,
        "why": task.why,
    }
    if task.message is not None:
        facts["task"] = str(task.message.headers.get("task"))
        facts |= {"call": task.call, "headers": task.message.headers, "options": task.message.options}
    return json.dumps(facts, default=repr)
