"""`celery coord events`: run the event handlers of the app."""

import signal
import threading

import click
from celery import Celery

from coord_celery.events.consumers import EventConsumers
from coord_celery.events.handlers import registered
from coord_core.text import escaped

_POLL_S = 1.0


@click.command()
@click.argument("names", metavar="[GROUP]...", nargs=-1)
@click.option("-l", "--loglevel", default="INFO", show_default=True, help="DEBUG, INFO, WARNING or ERROR.")
@click.pass_context
def events(ctx: click.Context, names: tuple[str, ...], loglevel: str) -> None:
    """Call the app's @on_event handlers until SIGTERM or Ctrl-C.

    Runs the handlers of each GROUP, or of all groups.  You can start this command on several machines: for each group one process
    works, and another one takes over when it ends.

    \b
    Example:
      celery -A shop coord events billing alarm
    """
    app: Celery = ctx.obj.app
    known = sorted(group.name for group in registered())
    if not known:
        raise click.UsageError("the app has no event handlers; declare one with @on_event")
    if unknown := sorted(set(names) - set(known)):
        raise click.UsageError(f"unknown group {', '.join(unknown)}; the app has event handlers in: {', '.join(known)}")
    app.log.setup(loglevel=loglevel)
    groups, asked = EventConsumers(app, names), threading.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: asked.set())
    groups.start()
    click.echo(escaped(f"handling events for {', '.join(names or known)}"))
    while groups.all_alive and not asked.wait(_POLL_S):
        pass
    has_finished = groups.stop()
    if not asked.is_set():
        raise click.ClickException("a group of event handlers has stopped; see the log")
    if not has_finished:
        raise click.ClickException("an event handler has not returned in time; it gets its event again after the next start")
