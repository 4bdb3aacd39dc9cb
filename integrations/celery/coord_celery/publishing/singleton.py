"""What this package uses of a `SingletonTask`.  It cannot import the class, because `tasks/task.py` imports this package."""

from typing import Protocol

from coord_celery.definition.options import SingletonOptions
from coord_celery.running.run_state import Guarded


class Singleton(Guarded, Protocol):
    singleton: SingletonOptions

    @property
    def coord_options(self) -> SingletonOptions: ...
