"""`celery coord queue`: shows which keys are reserved for queued tasks, and frees them."""

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

import click

from coord_celery.commands.table import table
from coord_celery.link import AppLink
from coord_celery.messages import Reservation
from coord_celery.paths import listed_paths, reservation_path, reservations_prefix, reserved_call
from coord_celery.publishing.reservation import QueuedTask
from coord_core.cli.durations import show_duration
from coord_core.text import escaped

_COLUMNS = ("task", "key", "id", "since", "due_in")

_task = click.argument("task", required=False)
_key = click.argument("key", required=False)

#: What replaces a reservation that was cleared.  It reserves nothing.  It is not just deleted, because a message that runs only
#: while its key is reserved (`Condition`) would not run then.
_CLEARED = json.dumps({"state": "CLEARED"}).encode()

#: How long that is kept if the reservation does not say when it ends, in seconds.
_CLEARED_S = 86400.0


@dataclass(frozen=True, slots=True)
class ReservedKey:
    """A key that is reserved for a queued task."""

    task: str
    key: str
    queued: QueuedTask
    reservation: Reservation


class QueuedTasks:
    """The reserved keys of the app's project, or those of one task.  Raises the errors of `Client`."""

    def __init__(self, link: AppLink, task_name: str | None = None, key: str | None = None) -> None:
        self._client = link.client()
        self._namespace, self._project = link.settings.namespace, link.settings.project
        self._prefix = reservations_prefix(task_name)
        if task_name is not None and key is not None:
            self._prefix = reservation_path(task_name, key)

    def __iter__(self) -> Iterator[ReservedKey]:
        """Yield them by task and key."""
        for path in sorted(listed_paths(self._client, self._namespace, self._prefix, "value")):
            call = reserved_call(path)
            present = self._client.value(path).get() if call else None
            queued = QueuedTask.decode(present.value) if present else None
            if call and present and queued and not queued.is_abandoned and not self._project.is_other(queued.project):
                yield ReservedKey(*call, queued, Reservation(path, present.version))

    def clear(self, reserved: ReservedKey) -> bool:
        """Free a key, so that the next call is sent.  Return False if it has changed meanwhile."""
        place, left_s = reserved.reservation, reserved.queued.ttl()
        ttl = left_s if left_s > 0 else _CLEARED_S
        return self._client.value(place.path).compare_and_set(place.version, _CLEARED, ttl=ttl) is not None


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
    found = list(islice(QueuedTasks(ctx.obj.app.coord_link, task, key), limit + 1))
    lines = map(_json, found[:limit]) if as_json else table(_COLUMNS, map(_row, found[:limit]))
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
    tasks = QueuedTasks(ctx.obj.app.coord_link, task, key)
    number = sum(map(tasks.clear, tasks))
    nothing = "nothing to do: no such task is queued" + ("; `queue ls` shows how to write a key" if key else "")
    click.echo(f"freed {number} {'key' if number == 1 else 'keys'}" if number else nothing)


def _row(found: ReservedKey) -> list[str]:
    now, queued = time.time(), found.queued
    since = show_duration(max(0.0, now - queued.since)) if queued.since else "-"
    due_in = show_duration(queued.due - now) if queued.due > now else "-"
    return [escaped(cell) for cell in (found.task, found.key, queued.task_id, since, due_in)]


def _json(found: ReservedKey) -> str:
    queued = found.queued
    times = {"since": queued.since or None, "due": queued.due or None, "until": queued.until or None}
    return json.dumps({"task": found.task, "key": found.key, "id": queued.task_id, "project": str(queued.project), **times})
