"""`celery coord pause` and `resume`: stop the tasks of a `Limit` from starting, for a while."""

import click
from celery import Celery

from coord_celery.cluster.paths import limit_of_rate, shared_path
from coord_celery.commands.call import GivenCall, call_options
from coord_celery.commands.tasks import read_overview
from coord_celery.definition.limit import Limit, limits_of, root_of
from coord_celery.watching.monitoring.arguments import ALIAS, shown_key
from coord_core.cli.durations import DURATION, show_duration
from coord_core.client.jobs import Jobs
from coord_core.text import escaped

_name = click.argument("name")
_task = click.argument("task", required=False)
_key = click.option("--key", help="Only this key of a limit that has keys.  `resume` also takes its alias.")


def find_limit(app: Celery, name: str, key: str | None) -> Limit:
    app.finalize(auto=True)
    limits = limits_of(app)
    if (limit := limits.get(shared_path(name, None))) is None:
        known = f"its limits are {', '.join(sorted(each.name for each in limits.values()))}" if limits else "it has no Limit"
        raise click.ClickException(escaped(f"no task of this app has the limit {name!r}: {known}"))
    if key is not None and limit.key is None:
        raise click.ClickException(escaped(f"the limit {name!r} has no key: leave out --key"))
    return limit


def _selected_key(app: Celery, limit: Limit, task: str | None, key: str | None, call: GivenCall | None) -> str | None:
    if call is None:
        if task is not None:
            raise click.UsageError("a task only serves to find a key: also give the call's --args or --kwargs, or use --key")
        return key
    if key is not None:
        raise click.UsageError("give either --key or the call's arguments")
    return call.limit_key(app, task, limit)


def _remove_limit_of_0(app: Celery, limit: Limit, key: str | None) -> bool:
    if (limit.limit or 1) == 1 or (key is None and limit.key is not None):  # it has no semaphore
        return False
    semaphore = app.coord_link.client().semaphore(limit.path(key, app), limit.limit)
    if is_stopped := semaphore.state(0, 0).limit == 0:
        semaphore.set_limit(None)
    return bool(is_stopped)


def _resume(app: Celery, limit: Limit, key: str | None) -> bool:
    """Return whether the limit, or its key, was paused or set to 0."""
    if key is not None and ALIAS.fullmatch(key):
        return _resume_by_alias(app, limit, key)
    was_paused, was_stopped = limit.resume(key, app), _remove_limit_of_0(app, limit, key)
    return was_paused or was_stopped


def _resume_by_alias(app: Celery, limit: Limit, alias: str) -> bool:
    """Go by the key's path, because a hashed or shortened key cannot be read from that."""
    states = (state for namespace in read_overview(app).namespaces for state in namespace.limits)
    rows = (row for state in states if state.info.path == root_of(limit) for row in state.gates)
    gates = [row.gate for row in rows if shown_key(row.key) == alias]
    client = app.coord_link.client()
    was_paused = False
    for gate in gates:
        was_paused |= Jobs(client).pause(limit_of_rate(gate.path) or gate.path, None) > 0
        if gate.is_stopped:
            client.semaphore(gate.path, 1).set_limit(None)
    return was_paused or any(gate.is_stopped for gate in gates)


def _describe(name: str, key: str | None) -> str:
    return escaped(name if key is None else f"{name} ({key})")


@click.command()
@_name
@click.argument("duration", type=DURATION)
@_task
@_key
@call_options
@click.pass_context
def pause(ctx: click.Context, name: str, duration: float, task: str | None, key: str | None, call: GivenCall | None) -> None:
    """Start no task that has the limit NAME for DURATION.

    Running tasks go on, and others wait.  If the limit is paused already, the later end counts.  With TASK and a call's
    arguments, the pause is for that call's key of the limit, in all tasks.

    \b
    Examples:
      celery -A shop coord pause crm 10m
      celery -A shop coord pause repository 10m shop.deploy --args '["acme/shop"]'
    """
    limit = find_limit(ctx.obj.app, name, key)
    key = _selected_key(ctx.obj.app, limit, task, key, call)
    left_s = limit.pause(duration, key, ctx.obj.app)
    longer = "; nothing was changed, because its present pause ends later" if left_s > duration + 0.001 else ""
    click.echo(f"{_describe(name, key)} is paused for {show_duration(left_s)}{longer}")


@click.command()
@_name
@_task
@_key
@call_options
@click.pass_context
def resume(ctx: click.Context, name: str, task: str | None, key: str | None, call: GivenCall | None) -> None:
    """End the pause of the limit NAME now, and undo `set_limit(0)`.

    The pause of a whole limit and those of its keys are separate: each needs its own resume.
    """
    limit = find_limit(ctx.obj.app, name, key)
    key = _selected_key(ctx.obj.app, limit, task, key, call)
    if _resume(ctx.obj.app, limit, key):
        click.echo(f"the pause of {_describe(name, key)} is over")
    else:
        hint = "; a pause of one key and a pause of all keys each need their own resume" if limit.key else ""
        click.echo(f"{_describe(name, key)} was not paused{hint}")
