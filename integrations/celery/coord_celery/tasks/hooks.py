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

    def __init__(self, kind: type, name: str) -> None:
        self._kind, self._name = kind, name
        self._own = vars(kind).get(name, _INHERITED)

    @classmethod
    def install(cls, kind: type, name: str) -> None:
        if not isinstance(vars(kind).get(name), cls):
            setattr(kind, name, cls(kind, name))

    def __get__(self, task: Guarded | None, kind: type) -> Any:
        return self.for_celery(task) if task is not None and kind is self._kind else self._resolve_on_class(task, kind)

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
        return attributes[self._name] if self._name in attributes else self._resolve_on_class(task, type(task))

    def _resolve_on_class(self, task: Guarded | None, kind: type) -> Any:
        if self._own is _INHERITED:
            return getattr(super(self._kind, kind if task is None else task), self._name)
        bind = getattr(type(self._own), "__get__", None)
        return self._own if bind is None else bind(self._own, task, kind)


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
        self._task, self._name, self.__wrapped__ = task, name, hook

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._name == "before_start":
            return runner.before_start(self._task, args[0] if args else None, partial(self.__wrapped__, *args, **kwargs))
        return self.__wrapped__(*args, **kwargs) if runner.calls_hooks(self._task) else None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)  # forward other attributes to the hook, which may be a mock


def install(kind: type) -> None:
    """Wrap the hooks and `track_started` of a class that Celery has bound."""
    for name in HOOKS:
        Hook.install(kind, name)
    TrackStarted.install(kind, "track_started")


def declared(task: Guarded, name: str) -> Any:
    """Return a hook or `track_started` as the program has declared it."""
    found = vars(type(task)).get(name)
    return found.declared(task) if isinstance(found, Wrapped) else getattr(task, name)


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
        of_limits = (each for limit in options.limits for each in (limit.key, limit.cost))
        own = (getattr(options, name, None) for name in ("key", "limit", "rate_limit"))
        return any(map(callable, (*own, *of_limits)))

    @property
    def starts_before_call(self) -> bool:
        """Whether the lock is taken before `__call__`.  That of a subclass comes first, unless hooks need the lock before it."""
        if type(self.task).__call__ is self.guard.__call__:
            return True
        if self.has_functions:
            return False
        hooks = ((declared(self.task, name), getattr(Task, name)) for name in HOOKS)
        return self.task.tracks_started or any(getattr(hook, "__func__", hook) is not plain for hook, plain in hooks)

    @property
    def has_inner_call(self) -> bool:
        """Whether a base class has a `__call__` that comes between the guard's and the body."""
        return bool(self._inner_calls())

    @property
    def inner_call_is_of_app(self) -> bool:
        return all(issubclass(self.task.app.Task, kind) for kind in self._inner_calls())

    def _inner_calls(self) -> list[type]:
        order = type(self.task).__mro__
        return [kind for kind in order[order.index(self.guard) + 1 : order.index(Task)] if "__call__" in vars(kind)]
