"""`OwnTask`: the class of the tasks that the plugin adds to each app."""

from typing import Any

from coord_celery.definition.declaration import OPTION_ATTRIBUTES
from coord_celery.definition.options import SingletonOptions
from coord_celery.messages.headers import random_id
from coord_celery.tasks.internals import SingletonInternals
from coord_celery.tasks.task import SingletonTask


class _OwnInternals(SingletonInternals):
    def key_of_run(self, args: Any, kwargs: Any) -> str:
        return str(self._task.request.id or random_id())  # a direct call has no id


class OwnTask(SingletonTask):
    """A singleton task whose key is its own task id, so that only copies of its message conflict.  It survives its worker.

    It does not inherit from the app's task class, whose hooks are meant for the app's own tasks.
    """

    abstract = True
    singleton = SingletonOptions(scope="running", unique_on=())
    acks_late = reject_on_worker_lost = True
    #: Do not track child tasks, or the results of all steps of a workflow would be stored with its starter's state.
    trail = False
    _coord_internals_class = _OwnInternals

    @classmethod
    def annotate(cls) -> None:
        """Apply `task_annotations`, except the plugin's options: those for "*" are meant for the app's own tasks, too."""
        super().annotate()
        for name in OPTION_ATTRIBUTES.intersection(vars(cls)):
            delattr(cls, name)
