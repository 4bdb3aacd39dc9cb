"""`celery coord tasks`, `workers` and `why`: what the console shows of the app's tasks."""

import json
import time
from collections.abc import Awaitable, Callable, Mapping

import click
import msgspec
from celery import Celery

from coord_celery.beat.settings import BeatSettings
from coord_celery.cluster.paths import lock_path, name_of_app, resource_at
from coord_celery.commands.call import GivenCall, call_options
from coord_celery.commands.table import table
from coord_celery.reservations.read_first import without_errors
from coord_celery.watching.monitoring import room
from coord_celery.watching.monitoring.arguments import without_keys
from coord_celery.watching.monitoring.history import TASKS_MAX, indexed_key
from coord_celery.watching.monitoring.monitor import Monitor, Overview, matching
from coord_celery.watching.monitoring.problem import LEVELS, sentences, without_repeated_advice
from coord_celery.watching.monitoring.projects import Projects
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_celery.watching.reports.queues import AppReport, given_module, measure_once
from coord_core import AsyncClient, Client
from coord_core.client.for_plugins import gather
from coord_core.text import escaped, plural, show_duration

#: Only a publish would show an alarm, and RabbitMQ would keep its connection.  So `why` does not check them.
_ALARMS = "RabbitMQ's memory and disk alarms"

_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")


def ask[T](app: Celery, read: Callable[[AsyncClient], Awaitable[T]]) -> T:
    """Call an async function of `monitoring` with the app's client."""
    return ask_with(app.coord_link.client(), read)


def ask_with[T](client: Client, read: Callable[[AsyncClient], Awaitable[T]]) -> T:
    found: T = without_errors(gather(client, lambda async_client: [read(async_client)]))[0]
    return found


def read_overview(app: Celery, reports: Mapping[str, AppReport] | None = None, *, reads_all: bool = False) -> Overview:
    topic, beat = app.coord_link.settings.events_topic, BeatSettings.read(app).path
    projects = Projects(schedules=() if beat.startswith("/celery/beat/") else (beat,), topics=(topic,) if topic else ())
    found = ask(app, lambda client: Monitor(reports, reads_all=reads_all).read(client, projects))
    if found.is_cut:
        click.echo("the cluster has more locks or keys than are read, so some tasks are missing", err=True)
    return found


@click.command()
@click.argument("words", metavar="[WORD]...", nargs=-1)
@call_options
@click.option("--state", type=click.Choice([state.value for state in State]), help="Only tasks in this state.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of tasks.  [default: all]")
@click.option("--show-keys", is_flag=True, help="Print keys and the texts of exceptions, which can have arguments.")
@_json
@click.pass_context
def tasks(
    ctx: click.Context,
    words: tuple[str, ...],
    *,
    call: GivenCall | None,
    state: str | None,
    limit: int | None,
    show_keys: bool,
    as_json: bool,
) -> None:
    """List tasks with their states, the latest first.

    Each WORD is a part of a task's id, name, key, worker or exception.  With a call's arguments, the first WORD is the full name of
    its TASK.  Without coord_events_topic, only tasks are known that hold a lock, are parked or have reserved a key.

    \b
    Examples:
      celery -A shop coord tasks shop.sync --state waiting
      celery -A shop coord tasks shop.sync --args '["anna"]'
    """
    name = words[0] if words else None
    key = None if call is None else call.key(ctx.obj.app, name)
    overview = read_overview(ctx.obj.app, reads_all=True)
    found = [task for task in matching(overview.tasks, " ".join(words)) if state in (None, task.state)]
    if key is not None:
        found = _with_key(found, words[0], key)
    shown = found[:limit]
    if not show_keys:
        keyed_limits = _keyed_limits(overview)
        shown = [_without_arguments(task, keyed_limits) for task in shown]
    columns = ("task", "key", "id", "state", "since", "worker", "detail")
    for line in (json.dumps(msgspec.to_builtins(task)) for task in shown) if as_json else table(columns, map(_format_row, shown)):
        click.echo(line)
    if len(shown) < len(found):
        click.echo(f"these are {limit} of {len(found)}: use a greater --limit, or more words", err=True)
    if overview.unnamed:
        click.echo(f"{plural(overview.unnamed, 'more task waits', 'more tasks wait')}, whose ids are not known", err=True)
    histories = [history for namespace in overview.namespaces for history in namespace.histories.values()]
    if any(history.is_topic_longer or len(history.tasks) >= TASKS_MAX for history in histories):
        click.echo("older tasks are missing: the command `topic read` prints all events of coord_events_topic", err=True)


@click.command()
@_json
@click.pass_context
def workers(ctx: click.Context, as_json: bool) -> None:
    """List the workers whose session with the cluster lives."""
    rows = list[dict[str, object]]()
    for worker in (worker for each in read_overview(ctx.obj.app).namespaces for worker in each.snapshot.workers):
        info = {} if worker.info is None else _as_dict(worker.info)
        if worker.is_silent:
            info["activity"] = "silent"
        rows.append({"app": worker.app, "host": worker.owner.host.partition(" ")[0], "pid": worker.owner.pid, **info})
    columns = ("name", "app", "host", "pid", "pool", "concurrency", "queues", "activity")
    cells = ([_cell(row.get(column)) for column in columns] for row in rows)
    for line in map(json.dumps, rows) if as_json else table(columns, cells):
        click.echo(line)


@click.command()
@_json
@click.option(
    "--fail-on",
    type=click.Choice(LEVELS),
    default="error",
    show_default=True,
    help="Exit with 1 if a problem is at least this severe. What could not be checked is a notice.",
)
@click.pass_context
def why(ctx: click.Context, as_json: bool, fail_on: str) -> None:
    """Say why tasks do not run, and what to do.

    It checks the cluster's free space, the broker, the queues, the workers, the periodic tasks, the last outcome of each kind of
    task, limits, keys and event handlers.  What it cannot check, it says.

    \b
    Example:
      celery -A shop coord why --fail-on warning || mail -s tasks ops
    """
    app = ctx.obj.app
    app.coord_module = given_module()
    client = app.coord_link.client()
    overview = read_overview(app, {name_of_app(app.main): measure_once(app, client)})
    room_problems, unchecked_room = room.check_room(client)
    problems = sorted([*room_problems, *overview.problems], key=lambda problem: LEVELS.index(problem.level))
    unchecked = [text for text in (overview.unchecked, unchecked_room) if text]
    uses_rabbitmq = app.coord_link.settings.uses_rabbitmq
    if uses_rabbitmq:
        unchecked.append(_ALARMS)

    keyed_limits = _keyed_limits(overview)
    for problem in problems if as_json else without_repeated_advice(problems):
        to_do = problem.to_do
        fields: dict[str, object] = {"level": problem.level, "kind": problem.kind, "statement": problem.statement, "advice": to_do}
        fields |= {"about": problem.about, "subject": without_keys(problem.subject, keyed_limits), "changes": problem.changes}
        text = sentences(problem.statement, to_do, *problem.changes)
        click.echo(json.dumps(fields) if as_json else escaped(f"{problem.level}: {text}."))
    if not (problems or as_json):
        exceptions = f"; not checked: {', and '.join(unchecked)}" if unchecked else ""
        click.echo(f"no problem found in {overview.checked}{exceptions}")
    elif uses_rabbitmq and not as_json:  # an alarm may be the cause of the problems
        click.echo(f"not checked: {_ALARMS}", err=True)
    ctx.exit(1 if any(LEVELS.index(problem.level) <= LEVELS.index(fail_on) for problem in problems) else 0)


def _keyed_limits(overview: Overview) -> list[str]:
    return [path for namespace in overview.namespaces for path in namespace.keyed_limits]


def _without_arguments(task: TaskInfo, keyed_limits: list[str]) -> TaskInfo:
    path = without_keys(task.path, keyed_limits)
    return msgspec.structs.replace(task, key=task.shown_key, exception=task.shown_error, entry=task.shown_entry, path=path)


def _with_key(found: list[TaskInfo], name: str, key: str) -> list[TaskInfo]:
    """A task's key is from its events or from a path.  Each shortens a long key in its own way."""
    resource = resource_at(lock_path(name, key))
    assert resource is not None
    spellings = (indexed_key(key), resource.key)
    return [task for task in found if task.name == name and task.key in spellings]


def _as_dict(record: msgspec.Struct) -> dict[str, object]:
    """Unlike `msgspec.to_builtins`, this keeps fields that have their default, and the field names of nested records."""
    fields = msgspec.structs.asdict(record)
    for name, value in fields.items():
        if isinstance(value, msgspec.Struct):
            fields[name] = _as_dict(value)
    return fields


def _format_row(task: TaskInfo) -> list[str]:
    since = show_duration(time.time() - task.since)
    return [
        _cell(each) for each in (task.name, task.key, task.id, task.state.value, since, task.worker, task.exception or task.detail)
    ]


def _cell(value: object) -> str:
    if not value:
        return "-"
    return ",".join(value) if isinstance(value, tuple) else str(value)
