"""What type checkers know of `@singleton_task` and `@limited_task`: the task has the arguments and the result of its function."""

from collections.abc import Callable, Iterable
from typing import Any, Concatenate, Generic, Literal, ParamSpec, overload

from typing_extensions import TypeVar

from coord_celery.publishing.status import TaskStatus
from coord_celery.tasks.task import Coord

_P = ParamSpec("_P")
_R = TypeVar("_R")
#: The value of the option `bind`; `bool` if it is only known at run time.
Bind = TypeVar("Bind", Literal[True], Literal[False], bool, default=Literal[False])

# Celery has no types, so all other attributes are `Any`, and a task fits wherever a class of Celery is expected.
class DeclaredTask(Any, Generic[_P, _R]):  # type: ignore[misc]
    @property
    def coord(self) -> Coord: ...
    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _R: ...
    def delay(self, *args: _P.args, **kwargs: _P.kwargs) -> Any: ...
    def delay_many(self, calls: Iterable[Any]) -> list[Any]: ...
    # Only singleton tasks have these.
    def coord_status(self, *args: _P.args, **kwargs: _P.kwargs) -> TaskStatus | None: ...
    async def coord_status_async(self, *args: _P.args, **kwargs: _P.kwargs) -> TaskStatus | None: ...

class Decorator(Generic[Bind]):
    @overload
    def __call__(self: Decorator[Literal[True]], function: Callable[Concatenate[Any, _P], _R]) -> DeclaredTask[_P, _R]: ...
    @overload
    def __call__(self: Decorator[Literal[False]], function: Callable[_P, _R]) -> DeclaredTask[_P, _R]: ...
    @overload
    def __call__(self: Decorator[bool], function: Callable[..., _R]) -> DeclaredTask[..., _R]: ...
