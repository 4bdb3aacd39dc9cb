"""The action that ends the report of lost tasks: of one, of those of a worker, or of all in a namespace."""

from collections.abc import Mapping, Sequence

from coord_celery.cluster.paths import APPS
from coord_celery.watching.console.pages import TaskPages
from coord_celery.watching.monitoring import losses
from coord_celery.watching.monitoring.checks.deaths import reported_losses
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import first_names
from coord_celery.watching.monitoring.task_info import TaskInfo
from coord_core import errors
from coord_core.console.actions import Proposal
from coord_core.console.visit import Visit
from coord_core.text import command_line, plural

_COMMAND = "celery -A APP coord dismiss"
_NOT_REPORTED = "There is nothing to dismiss: the report has ended already"


async def propose_dismissal(pages: TaskPages, visit: Visit) -> Proposal:
    """The address has the `name` of a namespace's `APPS`, and may have the id of a `task` or the name of a `worker`."""
    path, task_id, worker = visit.given("name"), visit.given("task"), visit.given("worker")
    namespace = await _find_namespace(pages, visit, path)
    tasks = reported_losses(namespace)
    unread = 0
    if task_id:
        tasks = [task for task in tasks if task.id == task_id]
        which, command = f"task {task_id}", command_line(_COMMAND, task_id)
    elif worker:
        tasks = [task for task in tasks if task.worker == worker]
        which, command = f"lost tasks of {worker}", command_line(_COMMAND, options={"--worker": worker})
    else:
        unread = namespace.snapshot.losses.unread
        which, command = "all lost tasks", command_line(_COMMAND, options={"--all": True})
    if not tasks and not unread:
        raise errors.NotFound(_NOT_REPORTED)

    async def act(_choices: Mapping[str, str], _reason: str) -> str:
        task_ids = [task.id for task in tasks]
        count = await losses.dismiss(visit.client, namespace.path, namespace.snapshot.losses, task_ids, with_unread=unread > 0)
        if not count:
            raise errors.NotFound(_NOT_REPORTED)
        return f"{plural(count, 'lost task was', 'lost tasks were')} dismissed."

    return Proposal(
        question=f"Dismiss {plural(len(tasks) + unread, 'lost task')}?",
        consequences=(
            f"The console, the metrics and the alerts stop reporting the loss of {_describe(tasks)}.",
            "No task runs again, and no result changes. Do this if the work is done, or is not needed.",
        ),
        button="Dismiss",
        command=command,
        back=visit.link("/"),
        act=act,
        request="DismissRuns",
        about=f"{visit.client.namespace}{path}, {which}",
    )


async def _find_namespace(pages: TaskPages, visit: Visit, path: str) -> Namespace:
    for namespace in (await pages.overview(visit)).namespaces:
        if namespace.path + APPS == path:
            return namespace
    raise errors.NotFound(_NOT_REPORTED)


def _describe(tasks: Sequence[TaskInfo]) -> str:
    return first_names([f"{task.name or 'a task'} ({task.id})" for task in tasks], most=10) or "these tasks"
