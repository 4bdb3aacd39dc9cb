"""`@on_event`: registers functions as event handlers.  `consumers` calls them.

Rule: each use of `@on_event` adds a handler, whatever its name.  Only when a module runs again, because it is reloaded or imported
under a second name, do its handlers replace those of its former run.
"""

import inspect
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from types import BuiltinMethodType, FrameType, MethodType
from typing import Any, NamedTuple

from coord_celery.events.event_types import ANY, reject_impossible_types, warn_of_mistaken_types
from coord_celery.events.records import Event
from coord_core.client.for_plugins import From


@dataclass(frozen=True, slots=True)
class Handler:
    """A function and the events for which it is called."""

    function: Callable[[Event], Any]
    #: The handler's name, which is unique in its group.
    name: str
    #: Maximum number of attempts for one event, by event type.
    attempts: dict[str, int]

    def attempts_for(self, event_type: str) -> int:
        """Return the number of attempts for this type; 0 if the handler does not handle it."""
        return self.attempts.get(event_type) or self.attempts.get(ANY, 0)


@dataclass(frozen=True, slots=True)
class HandlerGroup:
    """Handlers that read the events together and share one position on the topic."""

    name: str
    start: From
    handlers: tuple[Handler, ...]


class _Origin(NamedTuple):
    """The statement of a module that has registered a handler, by itself or through functions."""

    #: The module's frame, which identifies this execution of the module.
    frame: FrameType
    module: str
    path: str
    line: int

    @classmethod
    def of_caller(cls) -> _Origin | None:
        """Return None outside of a module's file, such as in a thread or at a prompt."""
        frame = inspect.currentframe()
        while frame is not None and (frame.f_code.co_name != "<module>" or frame.f_code.co_filename.startswith("<")):
            frame = frame.f_back
        if frame is None:
            return None
        return cls(frame, frame.f_globals.get("__name__", ""), os.path.realpath(frame.f_code.co_filename), frame.f_lineno)


@dataclass(frozen=True, slots=True, eq=False)
class _Registration:
    """One use of `@on_event`."""

    function: Callable[[Event], Any]
    #: The module that has defined the function, and its qualified name there.
    module: str
    name: str
    types: tuple[str, ...]
    start: From
    attempts: int
    origin: _Origin | None

    def is_of_another_run(self, other: _Registration) -> bool:
        """Whether the two come from different runs of the same file."""
        mine, theirs = self.origin, other.origin
        return mine is not None and theirs is not None and mine.path == theirs.path and mine.frame is not theirs.frame

    def replaces(self, other: _Registration) -> bool:
        if self.origin is None or other.origin is None or self.name != other.name or not self.is_of_another_run(other):
            return False
        # If both registrations come from the same module, ignore line numbers: a reloaded file may have been edited.  If one file
        # was imported under two names, compare line numbers: the file may skip some statements under one name, such as those for
        # `__main__`.
        return self.origin.module == other.origin.module or self.origin.line == other.origin.line


#: All registrations of this process, by group.
_registrations: dict[str, list[_Registration]] = {}


def on_event[F: Callable[[Event], Any]](*types: str, group: str, start: From = "earliest", attempts: int = 5) -> Callable[[F], F]:
    """Call the function for every event of these types, at least once and in order.

        @on_event("task-failed", "task-revoked", group="alarm")
        def alarm(event):
            notify(event["uuid"], event["exception"])

    `celery -A shop coord events` runs the handlers.  A handler is any callable, also an `async def` function.  Each call gets its
    own copy of the event, as a dictionary.

    `types`: such as "task-failed" and "worker-offline", or "*" for all events.  A type that looks like a mistake logs a warning.
    `group`: the cluster remembers under this name the position of the handlers.  Handlers of a group wait for each other.
    `start`: where a new group starts: "earliest", "latest", an offset, a datetime, or a timedelta ago.
    `attempts`: after this many exceptions for one event, with growing pauses, the event is published on `<topic>/dead/<group>`.

    Raises `ValueError` if no type is given, if a type is a pattern or is never recorded, if `attempts` is below 1, or if two
    handlers of a group have a different `start`.
    Raises `TypeError` if the handler cannot be called.
    """
    if not types or not all(isinstance(each, str) for each in types):
        raise ValueError('@on_event needs event types, such as @on_event("task-failed", group="billing")')
    if not (hasattr(attempts, "__index__") and attempts >= 1):
        raise ValueError(f"attempts of @on_event must be a whole number from 1, not {attempts!r}")
    owner = f"@on_event(group={group!r})"
    reject_impossible_types(types, owner)
    warn_of_mistaken_types(types, owner)

    def register(function: F) -> F:
        if not callable(function):
            raise TypeError(f"an event handler must be callable, and a {type(function).__name__} is not")
        new = _Registration(function, *_name_of(function), types, start, attempts, _Origin.of_caller())
        kept = [other for other in _registrations.get(group, ()) if not new.replaces(other)]
        for other in kept:
            if other.start != start and not new.is_of_another_run(other):  # `datetime.now()` differs each time the module runs
                raise ValueError(
                    f"event handlers of group {group!r} need the same start: one has {other.start!r}, another {start!r}"
                )
        _registrations[group] = [*kept, new]
        return function

    return register


def registered() -> Iterator[HandlerGroup]:
    """Return all groups that have a handler in this process."""
    return iter([HandlerGroup(name, found[-1].start, _handlers_of(found)) for name, found in _registrations.items()])


def _handlers_of(registrations: list[_Registration]) -> tuple[Handler, ...]:
    """Return one handler for each function, so that a function that was registered twice is called once for an event."""
    handlers: dict[object, Handler] = {}
    namesakes: dict[str, int] = {}
    for each in registrations:
        # Compare bound methods by equality, because each access creates a new object.  They are equal if function and `self` are
        # identical.
        key = each.function if type(each.function) in (MethodType, BuiltinMethodType) else id(each.function)
        if key not in handlers:
            name = f"{each.module}.{each.name}"
            namesakes[name] = namesakes.get(name, 0) + 1
            handlers[key] = Handler(each.function, name if namesakes[name] == 1 else f"{name}#{namesakes[name]}", {})
        handlers[key].attempts.update(dict.fromkeys(each.types, each.attempts))
    return tuple(handlers.values())


def _name_of(function: Any) -> tuple[str, str]:
    """Return the module and the qualified name.  The repr would not do, because it may show a password."""
    while isinstance(function, partial):
        function = function.func
    named = function if hasattr(function, "__qualname__") else type(function)
    return str(getattr(named, "__module__", None) or "builtins"), str(named.__qualname__)
