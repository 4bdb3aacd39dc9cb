"""`celery coord beat`: shows and changes the periodic tasks of the app's beats."""

import json
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

import click
from celery.bin.base import JsonArray, JsonObject

from coord_celery.beat.due_times import DUPLICATE
from coord_celery.beat.entries import BeatEntries, ListedEntry
from coord_celery.beat.rules import schedule_of
from coord_celery.beat.settings import BeatSettings
from coord_celery.commands.table import table
from coord_celery.commands.tasks import ask
from coord_celery.watching.monitoring.arguments import ALIAS, entry_named, shown_entry
from coord_celery.watching.monitoring.schedules import run_now
from coord_core.text import escaped

_COLUMNS = ("name", "task", "schedule", "enabled", "runs", "last_due", "next_due")


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a time such as 2027-01-31T08:00") from None


@click.group()
def beat() -> None:
    """Show and change periodic tasks while beats run.

    Needs beats that run with `celery beat -S coord`.
    """


@beat.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line, with all fields.")
@click.pass_context
def ls(ctx: click.Context, as_json: bool) -> None:
    """List all periodic tasks, with their last and next due times."""
    entries = BeatEntries(ctx.obj.app).list()
    if as_json:
        for entry in entries:
            click.echo(json.dumps(asdict(entry), default=str))
        return
    for line in _format_table(entries):
        click.echo(line)
    for entry in entries:
        if entry.fault:
            click.echo(escaped(f"{shown_entry(entry.name)} is not published: {entry.fault}"), err=True)


@beat.command()
@click.argument("name")
@click.argument("task")
@click.option("--every", metavar="SECONDS", help="Run every SECONDS seconds.")
@click.option("--crontab", metavar="FIELDS", help='Minute, hour, day of month, month and day of week, such as "0 4 * * mon-fri".')
@click.option("--solar", metavar="EVENT", help='Event, latitude and longitude, such as "sunset 52.5 13.4".')
@click.option("--at", type=_parse_time, metavar="TIME", help='Run once at this moment, such as "2027-01-31T08:00:00+01:00".')
@click.option("--timezone", metavar="NAME", help="Time zone of --crontab, and of times without one. Default: the app's.")
@click.option("--start", type=_parse_time, metavar="TIME", help="Run from this moment on.")
@click.option("--end", type=_parse_time, metavar="TIME", help="Run until this moment.")
@click.option("--one-off", is_flag=True, help="Run only once.")
@click.option("--args", type=JsonArray(), default="[]", help="Positional arguments of the task, as a JSON array.")
@click.option("--kwargs", type=JsonObject(), default="{}", help="Keyword arguments of the task, as a JSON object.")
@click.option(
    "--options",
    type=JsonObject(),
    default="{}",
    help='Options of apply_async, and catch_up, as a JSON object, such as {"queue": "slow"}.',
)
@click.pass_context
def add(ctx: click.Context, /, name: str, task: str, args: Any, kwargs: Any, options: Any, **schedule: Any) -> None:
    """Add or change the entry NAME, which publishes TASK.

    \b
    Examples:
      celery -A shop coord beat add report-7 shop.report --crontab "0 4 * * *" --args "[7]"
      celery -A shop coord beat add ping shop.ping --every 30
      celery -A shop coord beat add open shop.open --crontab "0 9 * * *" --timezone Asia/Tokyo --end 2027-12-31
    """
    rules = [(kind, text) for kind in ("every", "crontab", "solar") if (text := schedule.pop(kind)) is not None]
    at = schedule.pop("at")
    if len(rules) + (at is not None) != 1:
        raise click.UsageError("give exactly one of --every, --crontab, --solar and --at")
    when = schedule_of(rules[0]) if rules else at
    _print_result(
        BeatEntries(ctx.obj.app).add(name, task, when, args, kwargs, options, **schedule), "the entry is the same already"
    )


@beat.command()
@click.argument("name")
@click.pass_context
def remove(ctx: click.Context, name: str) -> None:
    """Remove the entry NAME.  Entries of beat_schedule can only be disabled."""
    _print_result(BeatEntries(ctx.obj.app).remove(_real_name(ctx, name)), "there is no entry with this name")


@beat.command()
@click.argument("name")
@click.pass_context
def disable(ctx: click.Context, name: str) -> None:
    """Disable the entry NAME; also works for entries of beat_schedule."""
    _print_result(BeatEntries(ctx.obj.app).disable(_real_name(ctx, name)), "it is disabled already")


@beat.command()
@click.argument("name")
@click.pass_context
def enable(ctx: click.Context, name: str) -> None:
    """Enable the entry NAME again; due times count from now."""
    _print_result(BeatEntries(ctx.obj.app).enable(_real_name(ctx, name)), "it is enabled already")


@beat.command()
@click.argument("name")
@click.pass_context
def run(ctx: click.Context, name: str) -> None:
    """Let the leading beat publish the entry NAME now.  Its next due time stays the same."""
    path = BeatSettings.read(ctx.obj.app).path
    name = _real_name(ctx, name)
    unsent = ask(ctx.obj.app, lambda client: run_now(client, path, name)).unsent
    if unsent and unsent != DUPLICATE:
        raise click.ClickException(escaped(f"the beat could not send the task ({unsent}): see its log"))
    _print_result(not unsent, "its task is queued or running already")


@beat.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.pass_context
def sign(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Sign entries that were added without a signing key, or with a former one.

    Look at them first, with `beat ls --json`: beats publish what is signed.
    """
    entries = BeatEntries(ctx.obj.app)
    for name in names:
        _print_result(entries.sign(_real_name(ctx, name)), "it is signed already")


def _real_name(ctx: click.Context, name: str) -> str:
    """Return the name of an entry that may be given as lists show it."""
    if not ALIAS.search(name):
        return name
    return entry_named(name, [entry.name for entry in BeatEntries(ctx.obj.app).list()])


def _print_result(changed: bool, otherwise: str) -> None:
    click.echo("done" if changed else f"nothing to do: {otherwise}")


def _format_table(entries: tuple[ListedEntry, ...]) -> list[str]:
    entries = tuple(replace(entry, name=shown_entry(entry.name)) for entry in entries)
    return table(_COLUMNS, ([_cell(entry, column) for column in _COLUMNS] for entry in entries))


def _cell(entry: ListedEntry, column: str) -> str:
    match getattr(entry, column):
        case None:
            return "-"
        case bool(value):
            return "yes" if value else "no"
        case value:
            return str(value)
