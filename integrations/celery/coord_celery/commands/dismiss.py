"""`celery coord dismiss`: ends the report of tasks that were lost with their worker."""

from functools import partial

import click

from coord_celery.commands.tasks import ask_with, read_overview
from coord_celery.watching.monitoring import losses
from coord_celery.watching.monitoring.checks.deaths import reported_losses
from coord_celery.watching.monitoring.namespace import Namespace
from coord_core import AsyncClient, Client
from coord_core.cli.target import operators_url
from coord_core.text import escaped, plural


@click.command()
@click.argument("task_ids", metavar="[TASK_ID]...", nargs=-1)
@click.option("--worker", metavar="NAME", help="All tasks that were lost with this worker.")
@click.option("--all", "is_all", is_flag=True, help="All lost tasks in the app's namespace.")
@click.pass_context
def dismiss(ctx: click.Context, task_ids: tuple[str, ...], worker: str | None, is_all: bool) -> None:
    """Stop reporting tasks that were lost with their worker.

    The tasks do not run again, and their results do not change.  It needs the role operate, which it takes from
    COORD_ADMIN_URL if the app's URL lacks it.

    \b
    Examples:
      celery -A shop coord tasks --state lost
      celery -A shop coord dismiss 0f8fad5b-d9cb-469f-a165-70867728950e
      celery -A shop coord dismiss --all
    """
    if [bool(task_ids), worker is not None, is_all].count(True) != 1:
        raise click.UsageError("give the ids of tasks, or --worker, or --all")

    namespaces = read_overview(ctx.obj.app).namespaces
    workers_by_id = {task.id: task.worker for namespace in namespaces for task in reported_losses(namespace)}
    if unknown := [task_id for task_id in task_ids if task_id not in workers_by_id]:
        raise click.ClickException(escaped(f"nothing was dismissed, because the task {unknown[0]} is not reported as lost"))
    selected = list(task_ids)
    if not selected:
        selected = [task_id for task_id, name in workers_by_id.items() if is_all or name == worker]

    count = 0
    with Client(operators_url(ctx.obj.app.coord_link.settings.url)) as client:
        for namespace in namespaces:
            count += ask_with(client, partial(_dismiss, namespace, selected, is_all))
    click.echo(f"dismissed {plural(count, 'lost task')}")


async def _dismiss(namespace: Namespace, task_ids: list[str], is_all: bool, client: AsyncClient) -> int:
    return await losses.dismiss(client, namespace.path, namespace.snapshot.losses, task_ids, with_unread=is_all)
