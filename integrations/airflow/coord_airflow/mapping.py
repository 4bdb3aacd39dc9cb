"""Does for a mapped operator what others do when the DAG's file is parsed.  Airflow calls its `__init__` only when a task runs."""

import functools
from typing import Any

from airflow.sdk import BaseOperator

from coord_airflow.hold_limit import HoldLimit
from coord_airflow.internals import listen
from coord_airflow.parsing import finish_parsing
from coord_airflow.templates import path_template


def partial_with_path(argument: str) -> Any:
    """Return the method `partial` for an operator whose `argument` is a path: `partial = partial_with_path("lock")`."""

    def partial(cls: type[BaseOperator], /, **kwargs: Any) -> _PathCheckingPartial:
        if issubclass(cls, HoldLimit):
            listen()
        return _PathCheckingPartial(BaseOperator.partial.__func__(cls, **kwargs), argument)  # type: ignore[attr-defined]

    return classmethod(partial)


class _PathCheckingPartial:
    """Airflow's `OperatorPartial`, which also checks the paths that are written in the file."""

    def __init__(self, partial: Any, argument: str) -> None:
        self._partial = partial
        self._argument = argument

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_partial"), name)

    def __repr__(self) -> str:
        return repr(self._partial)

    def expand(self, **lists: Any) -> Any:
        task = self._partial.expand(**lists)
        return self._prepare(
            task, [task.partial_kwargs, *({self._argument: path} for path in _literal_items(lists.get(self._argument)))]
        )

    def expand_kwargs(self, kwargs: Any, **options: Any) -> Any:
        task = self._partial.expand_kwargs(kwargs, **options)
        return self._prepare(task, [task.partial_kwargs | each for each in _literal_items(kwargs) if isinstance(each, dict)])

    def _prepare(self, task: Any, instances: list[dict[str, Any]]) -> Any:
        for arguments in instances:
            if self._argument in arguments:
                path_template(self._argument, arguments[self._argument], task)
        task.prepare_template = functools.partial(finish_parsing, task)
        return task


def _literal_items(given: Any) -> list[Any]:
    """Return the items of a list or tuple that is written in the DAG's file; nothing for the output of a task."""
    return list(given) if isinstance(given, list | tuple) else []
