"""The command group `celery -A shop coord`, which Celery finds through the entry-point group `celery.commands`.

Rule: an error ends the command with one line on stderr that says what to do, and with exit code 1.  Coord's own commands keep their
exit codes.
"""

from typing import Any

import click
from celery.exceptions import ImproperlyConfigured

from coord_celery.app import init_app
from coord_celery.commands.beat import beat
from coord_celery.commands.call import with_lock_path
from coord_celery.commands.dismiss import dismiss
from coord_celery.commands.events import events
from coord_celery.commands.pause import pause, resume
from coord_celery.commands.purge import purge
from coord_celery.commands.queue import queue
from coord_celery.commands.refused import refused
from coord_celery.commands.tasks import tasks, why, workers
from coord_core.cli.main import NOUNS, run
from coord_core.cli.standard_files import escape_unprintable
from coord_core.errors import CoordError
from coord_core.text import escaped

_NOUNS_WITH_KEYS = ("locks", "parking")


class CoordGroup(click.Group):
    """Converts our errors to click's."""

    def invoke(self, ctx: click.Context) -> Any:
        # Celery does not load the app's tasks and its schedule for the commands of plugins.
        ctx.obj.app.loader.import_default_modules()
        init_app(ctx.obj.app)  # An app that only runs a beat may not have called `init_app`.
        escape_unprintable()
        try:
            return super().invoke(ctx)
        except (CoordError, ImproperlyConfigured) as error:
            raise click.ClickException(escaped(str(error))) from error


def forwarded(noun: str) -> click.Command:
    """Return a command that passes its arguments on to `coord <noun>`."""

    # Without these settings, click would remove a `--` from the arguments.
    settings = {"ignore_unknown_options": True, "allow_interspersed_args": False}

    @click.command(noun, help=NOUNS[noun], add_help_option=False, context_settings=settings)
    @click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
    @click.pass_context
    def command(ctx: click.Context, arguments: tuple[str, ...]) -> None:
        words = with_lock_path(ctx, arguments) if noun in _NOUNS_WITH_KEYS else arguments
        ctx.exit(run(["--url", ctx.obj.app.coord_link.settings.url, noun, *words], is_shared_url=True))

    return command


@click.group(cls=CoordGroup)
def coord() -> None:
    """Show and change what the coord cluster keeps for this app.

    Needs the app (-A) and its setting coord_url.

    \b
    Examples:
      celery -A shop coord why                      why tasks do not run
      celery -A shop coord tasks                    tasks, with their states
      celery -A shop coord dismiss --all            stop reporting lost tasks
      celery -A shop coord locks ls                 locks, and which task has each
      celery -A shop coord parking ls               tasks that wait for a lock
      celery -A shop coord pause crm 10m            start no task with this limit
      celery -A shop coord purge shop.send_mail     delete waiting calls
      celery -A shop coord queue ls                 queued singleton tasks
      celery -A shop coord refused ls               waiting tasks that must not run
      celery -A shop coord beat ls                  periodic tasks
      celery -A shop coord events                   call the @on_event handlers

    In place of a key, or of the name of its lock, you can give the task and the call's --args, --kwargs and --tenant:

    \b
      celery -A shop coord locks why shop.sync_user --args '["anna"]'
    """


coord.add_command(beat)
coord.add_command(dismiss)
coord.add_command(events)
coord.add_command(pause)
coord.add_command(purge)
coord.add_command(queue)
coord.add_command(refused)
coord.add_command(resume)
coord.add_command(tasks)
coord.add_command(why)
coord.add_command(workers)
for noun in ("elections", "locks", "parking", "sessions", "status", "topic"):
    coord.add_command(forwarded(noun))
