"""Puts the hooks of a task class under the lock, and describes the parts of the class that decide when the lock is taken.

A subclass need not call `super()` in a hook, and a program can assign one to the task.  So each hook is wrapped in the class that
Celery binds, by a data descriptor.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import Task

from coord_celery.running import runner
from coord_celery.running.run_state import Guarded

HOOKS = ("before_start", "on_success", "on_failure", "on_retry", "after_return")

_INHERITED: Any = object()


class Wrapped:
    """Descriptor: an attribute of a bound task class.  The class itself, and `super()` in a subclass, get it unchanged."""

    def __init__(self, task_class: type, name: str) -> None:
        self._task_class = task_class
        self._name = name
        self._original = vars(task_class).get(name, _INHERITED)

    @classmethod
    def install(cls, task_class: type, name: str) -> None:
        if not isinstance(vars(task_class).get(name), cls):
            setattr(task_class, name, cls(task_class, name))

    def __get__(self, task: Guarded | None, task_class: type) -> Any:
        if task is not None and task_class is self._task_class:
            return self.for_celery(task)
        return self._resolve_on_class(task, task_class)

    def __set__(self, task: Guarded, value: Any) -> None:
        task.__dict__[self._name] = value

    def __delete__(self, task: Guarded) -> None:
        del task.__dict__[self._name]

    def for_celery(self, task: Guarded) -> Any:
        """Return what Celery finds in the task."""
        raise NotImplementedError

    def declared(self, task: Guarded) -> Any:
        """Return what the task would have without this descriptor."""
        attributes = vars(task)
        if self._name in attributes:
            return attributes[self._name]
        return self._resolve_on_class(task, type(task))

    def _resolve_on_class(self, task: Guarded | None, task_class: type) -> Any:
        if self._original is _INHERITED:
            target = task_class if task is None else task
            return getattr(super(self._task_class, target), self._name)

        bind = getattr(type(self._original), "__get__", None)
        if bind is None:
            return self._original
        return bind(self._original, task, task_class)


class Hook(Wrapped):
    """A hook that is called only for messages that are admitted."""

    def for_celery(self, task: Guarded) -> Any:
        return _GuardedHook(task, self._name, self.declared(task))


class TrackStarted(Wrapped):
    """The option `track_started`.  The runner stores STARTED instead of Celery, when the message is admitted."""

    def for_celery(self, task: Guarded) -> bool:
        return False


class _GuardedHook:
    def __init__(self, task: Guarded, name: str, hook: Callable[..., Any]) -> None:
        self._task = task
        self._name = name
        self.__wrapped__ = hook

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._name == "before_start":
            task_id = args[0] if args else None
            return runner.before_start(self._task, task_id, partial(self.__wrapped__, *args, **kwargs))
        if not runner.calls_hooks(self._task):
            return None
        runner.on_outcome_stored(self._task)
        return self.__wrapped__(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)  # forward other attributes to the hook, which may be a mock


def install(task_class: type) -> None:
    """Wrap the hooks and `track_started` of a class that Celery has bound."""
    for name in HOOKS:
        Hook.install(task_class, name)
    TrackStarted.install(task_class, "track_started")


def declared(task: Guarded, name: str) -> Any:
    """Return a hook or `track_started` as the program has declared it."""
    attribute = vars(type(task)).get(name)
    if isinstance(attribute, Wrapped):
        return attribute.declared(task)
    return getattr(task, name)


def _is_overridden(task: Guarded, hook_name: str) -> bool:
    hook = declared(task, hook_name)
    function = getattr(hook, "__func__", hook)
    return function is not getattr(Task, hook_name)


@dataclass(frozen=True, slots=True)
class TaskClass:
    """What `runner.py` needs to know of a task's class.  Monitoring tools patch classes, so nothing is cached."""

    task: Guarded
    #: The class whose `__call__` takes the lock.
    guard: type

    @property
    def has_functions(self) -> bool:
        """Whether `key`, `limit`, `rate_limit` or the key or cost of one of the `limits` is a function."""
        options = self.task.coord_options
        values = [getattr(options, name, None) for name in ("key", "limit", "rate_limit")]
        for limit in options.limits:
            values += [limit.key, limit.cost]
        return any(map(callable, values))

    @property
    def starts_before_call(self) -> bool:
        """Whether the lock is taken before `__call__`.  A subclass's `__call__` runs first, unless hooks need the lock earlier."""
        if type(self.task).__call__ is self.guard.__call__:
            return True
        if self.has_functions:
            return False
        if self.task.tracks_started:
            return True
        return any(_is_overridden(self.task, name) for name in HOOKS)

    @property
    def has_inner_call(self) -> bool:
        """Whether a base class has a `__call__` that comes between the guard's and the body."""
        return bool(self._inner_calls())

    @property
    def has_other_call(self) -> bool:
        """Whether any class has a `__call__` that comes before or after the guard's."""
        return type(self.task).__call__ is not self.guard.__call__ or self.has_inner_call

    @property
    def inner_call_is_of_app(self) -> bool:
        return all(issubclass(self.task.app.Task, task_class) for task_class in self._inner_calls())

    def _inner_calls(self) -> list[type]:
        mro = type(self.task).__mro__
        inner_classes = mro[mro.index(self.guard) + 1 : mro.index(Task)]
        return [task_class for task_class in inner_classes if "__call__" in vars(task_class)]
