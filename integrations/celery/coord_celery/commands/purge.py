"""`celery coord purge`: deletes waiting calls.  `backlog.py` finds them, and `purged_calls.py` deletes and ends them.

Rule: if a call is deleted and cannot be ended, the command prints its id and fails.
"""

import signal
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from itertools import takewhile

import click
from celery import Celery

from coord_celery.commands.backlog import Backlog, Selection, WaitingCall, limits_by_task
from coord_celery.commands.call import GivenCall, call_options
from coord_celery.commands.pause import find_limit
from coord_celery.commands.purged_calls import Purger
from coord_celery.commands.table import table
from coord_celery.definition.limit import root_of
from coord_celery.reservations.reservation import abandon_reservation
from coord_celery.watching.reports.queues import declared_queues
from coord_core.protocol.parking import PIECES_PURGED_MAX
from coord_core.text import escaped, plural

_AGAIN = "run the command again for the remaining calls"


@click.command()
@click.argument("task", required=False)
@call_options
@click.option("--limit", metavar="NAME", help="Only calls of the tasks that have this Limit.")
@click.option("-Q", "--queue", "queues", metavar="NAMES", multiple=True, help="Only calls for these queues, separated by commas.")
@click.option("-f", "--force", is_flag=True, help="Do not ask for a confirmation.")
@click.pass_context
def purge(
    ctx: click.Context, task: str | None, call: GivenCall | None, limit: str | None, queues: tuple[str, ...], force: bool
) -> None:
    """Delete the calls that wait in the cluster: all of the app, those of TASK, or those of one key.

    These include debounced and replaceable calls.  They end as REVOKED.  This needs no worker, and cannot be undone.  Running tasks
    go on.  Messages in the broker stay: `celery purge` deletes those.

    \b
    Example:
      celery -A shop coord purge shop.send_mail
    """
    app = ctx.obj.app
    key = None if call is None else call.key(app, task)
    selection = Selection(tasks=_selected_tasks(app, task, limit), queues=_selected_queues(queues), key=key)
    backlog = Backlog(app, selection)
    backlog.read()
    _check_names("task", selection.tasks, known={*app.tasks, *backlog.tasks})
    _check_names("queue", selection.queues, known={*declared_queues(app), *backlog.queues})
    if backlog.calls or backlog.with_duplicates:
        if not force:
            _confirm(backlog.calls)
        # The pending call ends with its reservation.  If that stayed, publishers would rely on the pending call for a while.
        for reservation in backlog.with_duplicates:
            abandon_reservation(app.coord_link.client(), reservation, message_id=None)
        delete(app, backlog.calls)
    elif not backlog.refused:
        click.echo("nothing to do: no such call waits")
    _report_remaining(backlog)


def _selected_tasks(app: Celery, task: str | None, limit: str | None) -> frozenset[str] | None:
    if limit is None:
        return None if task is None else frozenset({task})
    root = root_of(find_limit(app, limit, key=None))
    names = frozenset(name for name, roots in limits_by_task(app).items() if root in roots)
    if task is None:
        return names
    if task not in names:
        raise click.ClickException(escaped(f"the limit {limit!r} belongs to {', '.join(sorted(names))}, and not to {task!r}"))
    return frozenset({task})


def _selected_queues(options: Sequence[str]) -> frozenset[str] | None:
    if not options:
        return None
    return frozenset(name.strip() for option in options for name in option.split(","))


def _check_names(kind: str, names: frozenset[str] | None, *, known: set[str]) -> None:
    if names is None or names <= known:
        return
    name = min(names - known)
    text = f"the app has no {kind} {name!r}, and no waiting call names it"
    # A task's name may be given without its module.
    full_names = {spelling: each for each in sorted(known) for spelling in (each, each.rpartition(".")[2])}
    if similar := get_close_matches(name, full_names, n=1):
        text += f"; did you mean {full_names[similar[0]]!r}?"
    raise click.ClickException(escaped(text))


def _confirm(calls: Sequence[WaitingCall]) -> None:
    counts = Counter(call.task for call in calls if not call.is_spare)
    if not counts:
        click.confirm("No call waits. Delete the copies that would be sent if the messages of queued tasks are lost?", abort=True)
        return
    for line in table(("task", "waiting"), ([name, f"{count:,}"] for name, count in counts.most_common())):
        click.echo(line)
    click.confirm(f"Delete {_waiting_calls(counts.total())}? This cannot be undone", abort=True)


def delete(app: Celery, calls: Sequence[WaitingCall]) -> None:
    """Delete and end these calls, and print the outcome.  Raises `ClickException`."""
    purger, done = Purger(app), 0
    try:
        with _deferred_signals() as received:
            while done < len(calls) and not received:
                done += purger.purge(_next_batch(calls, done))
    except Exception as error:  # each result backend has its own
        raise click.ClickException(escaped(f"{type(error).__name__}: {error}; when that is fixed, {_AGAIN}")) from error
    finally:
        _report_deleted(purger)
    if done < len(calls):
        raise click.ClickException(f"interrupted; {_AGAIN}")


def _next_batch(calls: Sequence[WaitingCall], start: int) -> list[WaitingCall]:
    return list(takewhile(lambda call: call.lot == calls[start].lot, calls[start : start + PIECES_PURGED_MAX]))


@contextmanager
def _deferred_signals() -> Iterator[list[int]]:
    """Add the first signal to a list, so that the batch can end.  A second one raises `KeyboardInterrupt`."""
    received: list[int] = []

    def defer(number: int, _frame: object) -> None:
        if received:
            raise KeyboardInterrupt
        received.append(number)

    former = {}
    if threading.current_thread() is threading.main_thread():
        for number in (each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP")):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                former[number] = signal.signal(number, defer)
    try:
        yield received
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


def _report_deleted(purger: Purger) -> None:
    click.echo(f"purged {_waiting_calls(purger.deleted)}")
    if purger.missed:
        click.echo(f"{plural(purger.missed, 'call')} stopped waiting in the meantime, and may have run")
    if purger.unstopped:
        click.echo(f"{plural(purger.unstopped, 'purged call')} may be in the broker, and can still run: the cluster has no room")
    if purger.recording_error is not None:
        click.echo(escaped(f"the console may not show the calls as revoked: {purger.recording_error}"), err=True)
    if purger.unfinished:
        click.echo("these calls may be deleted, but still be WAITING; end each with app.backend.mark_as_revoked(ID):", err=True)
    for call in purger.unfinished:
        click.echo(escaped(f"{call.task_id} {call.task}"), err=True)


def _report_remaining(backlog: Backlog) -> None:
    count, is_exact = backlog.count_turns()
    if count:
        bound = "" if is_exact else "up to "
        click.echo(f"{bound}{plural(count, 'call is', 'calls are')} in the broker or about to be sent there, and can still run")
    for project, count in backlog.of_other_projects.items():
        click.echo(escaped(f"left alone: {_waiting_calls(count)} of the project {project}; this app belongs to {backlog.project}"))
    if backlog.refused:
        ((reason, _),) = backlog.refused.most_common(1)
        advice = "Use the workers' coord_signing_key, or let them refuse the calls: see `refused ls`"
        raise click.ClickException(escaped(f"{_waiting_calls(backlog.refused.total())} cannot be purged ({reason}). {advice}"))


def _waiting_calls(count: int) -> str:
    return plural(count, "waiting call")
