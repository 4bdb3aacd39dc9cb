"""The options `--args`, `--kwargs` and `--tenant`, with which a command finds the key of a call.

A key can have digests, so nobody can type it.  These options describe the call instead, as they do for `celery call`.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click
from celery import Celery
from celery.bin.base import JsonArray, JsonObject

from coord_celery.definition.call_key import as_received, key_of_message, set_tenant_header
from coord_celery.definition.limit import Limit, root_of
from coord_celery.messages.headers import TENANT_HEADER
from coord_celery.publishing.status import check_arguments
from coord_core.text import escaped

_OPTIONS = (
    click.option("--args", type=JsonArray(), help="Only the key of a call of TASK with these arguments, as a JSON array."),
    click.option("--kwargs", type=JsonObject(), help="The keyword arguments of that call, as a JSON object."),
    click.option("--tenant", metavar="NAME", help="The tenant of that call, if the app has tenants."),
)


@dataclass(frozen=True, slots=True)
class GivenCall:
    """A call that the command line describes.  The methods raise `ClickException`."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    #: None: the tenant that a call from this process would have.
    tenant: str | None

    def key(self, app: Celery, task_name: str | None) -> str:
        """Return the call's key as the cluster has it."""
        task = _find_task(app, task_name)
        headers = self._headers(task)
        with _errors_of_key(task):
            check_arguments(task, self.args, self.kwargs)
            return key_of_message(task, self.args, self.kwargs, headers, task.serializer)

    def lock_path(self, app: Celery, task_name: str) -> str:
        """Return the path of the lock or the permits of the call's key."""
        key = self.key(app, task_name)
        path: str = app.tasks[task_name].coord_options.rules.gate_path(task_name, key)
        return path

    def limit_key(self, app: Celery, task_name: str | None, limit: Limit) -> str:
        """Return the call's key for one of its task's limits, as `Limit.pause` takes it."""
        if self.tenant is not None:
            raise click.UsageError("the keys of a limit have no tenant: leave out --tenant")
        if limit.key is None:
            raise click.UsageError(escaped(f"the limit {limit.name!r} has no key: leave out the task and its arguments"))

        task = _find_task(app, task_name)
        # Each task can have its own `key` for a limit of this name.
        own = next((each for each in task.coord_options.limits if root_of(each) == root_of(limit)), None)
        if own is None:
            raise click.UsageError(escaped(f"the task {task.name!r} does not have the limit {limit.name!r}"))
        with _errors_of_key(task):
            check_arguments(task, self.args, self.kwargs)
            key: str = task.coord_internals.unhashed_limit_key(own, *as_received(task, self.args, self.kwargs))
        return key

    def _headers(self, task: Any) -> dict[str, Any]:
        if not hasattr(task, "singleton"):
            if self.tenant is not None:
                raise click.UsageError(escaped(f"the keys of the limited task {task.name!r} have no tenant: leave out --tenant"))
            return {}
        if self.tenant is not None:
            return {TENANT_HEADER: self.tenant}

        headers: dict[str, Any] = {}
        try:
            set_tenant_header(task, headers)
        except Exception as error:  # the user's function may need a web request
            raise click.UsageError(escaped(f"the call's tenant is not known here ({error!r}): give --tenant")) from error
        return headers


def call_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options to a command.  It gets the parameter `call`: a `GivenCall`, or None without these options."""

    @functools.wraps(command)
    def with_call(*positional: Any, args: Any, kwargs: Any, tenant: str | None, **others: Any) -> Any:
        call = None
        if (args, kwargs, tenant) != (None, None, None):
            call = GivenCall(tuple(args or ()), kwargs or {}, tenant)
        return command(*positional, call=call, **others)

    for option in reversed(_OPTIONS):
        option(with_call)
    return with_call


def with_lock_path(ctx: click.Context, words: Sequence[str]) -> list[str]:
    """Return the words for one of coord's own commands.  If they describe a call, its lock's path replaces the task's name."""
    end = words.index("--") if "--" in words else len(words)
    with _split_words.make_context(ctx.info_name, list(words[:end]), parent=ctx.parent) as parsed:
        call, others = _split_words.invoke(parsed)
    if call is None:
        return list(words)

    app = ctx.obj.app
    result = [*others, *words[end:]]
    positions = [position for position, word in enumerate(result) if position and word in app.tasks]  # the first is the verb
    if len(positions) != 1:
        raise click.UsageError("with --args, --kwargs or --tenant, give the full name of one task in place of the lock or key")
    (position,) = positions
    result[position] = call.lock_path(app, result[position])
    return result


@click.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("others", metavar="[ARGUMENTS]...", nargs=-1, type=click.UNPROCESSED)
@call_options
def _split_words(others: tuple[str, ...], call: GivenCall | None) -> tuple[GivenCall | None, tuple[str, ...]]:
    return call, others


def _find_task(app: Celery, name: str | None) -> Any:
    if name is None:
        raise click.UsageError("--args, --kwargs and --tenant describe a call: also give the name of its task")
    if name not in app.tasks:
        raise click.UsageError(escaped(f"the app has no task {name!r}: give a task's full name"))
    task = app.tasks[name]
    if not hasattr(task, "coord_options"):
        raise click.UsageError(escaped(f"{name!r} is neither a singleton task nor a limited task, so its calls have no key"))
    return task


@contextmanager
def _errors_of_key(task: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the user's key function can raise anything
        problem = f"{type(error).__name__}: {error}"
        raise click.UsageError(escaped(f"no key for this call of {task.name} ({problem}): check --args and --kwargs")) from error
