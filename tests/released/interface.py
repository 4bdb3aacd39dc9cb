"""What programs may rely on, as text: one public name a line, with its arguments as Python writes them.

    coord_core.Client.lock(path, *, label=..., reentrant=...)
    async coord_core.AsyncGrant.release()
    coord_core.LockLost < LostError, CoordError
    coord locks break: --reason --token <path>

A new optional name or argument breaks nobody; a removed or newly required one does.  `complaints` compares a released text with the
current one, and lists each breaking change.
"""

import dataclasses
import enum
import inspect
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from importlib import import_module
from typing import Any

import click

from coord_core.cli.main import coord
from scripts.public_api import pages
from tests.released.modules import PACKAGES, all_modules

#: Special methods that programs call through syntax: `with`, `for`, `await`, and calling the object.
_SPECIAL_METHODS = {"__enter__", "__aenter__", "__iter__", "__next__", "__aiter__", "__anext__", "__await__", "__call__"}
_LINE = re.compile(r"(?P<call>(async )?(?P<name>[\w.]+)(\((?P<arguments>.*)\))?)( < (?P<bases>.*))?$")


def interface(modules: Iterable[str]) -> list[str]:
    """Return the lines of all public names of `modules`, sorted."""
    public = dict(_public_objects(modules))
    return sorted({line for name, thing in public.items() for line in _interface_lines(name, thing, public.values())})


def in_reference(lines: Iterable[str]) -> list[str]:
    """Return the lines of the names and members that the reference shows, by any of their import paths."""
    shown = set()
    for page in pages():
        for path, members in page.names.items():
            name = path.rpartition(".")[2]
            shown.update([name], (f"{name}.{member}" for member in (*members, *_SPECIAL_METHODS)))
    modules = {module for package in PACKAGES for module in all_modules(package)}

    def without_module(path: str) -> str:
        first, _, last = path.rpartition(".")
        return last if first in modules else f"{without_module(first)}.{last}"

    return [line for line in lines if without_module(_LINE.match(line)["name"]) in shown]


def commands() -> list[str]:
    """Return a line for `coord` and each of its commands."""
    return sorted(command_lines("coord", coord, click.Context(coord)))


# --- listing the interface --------------------------------------------------------------------------------------------------------


def _public_objects(modules: Iterable[str]) -> Iterator[tuple[str, Any]]:
    for path in modules:
        module = import_module(path)
        defined = [name for name, thing in vars(module).items() if getattr(thing, "__module__", "") == path and name[0] != "_"]
        for name in getattr(module, "__all__", defined):
            yield f"{path}.{name}", getattr(module, name)


def _interface_lines(name: str, thing: Any, public: Collection[Any]) -> Iterator[str]:
    if not inspect.isclass(thing):
        yield _format_signature(name, thing) if callable(thing) else name
        return
    bases = ", ".join(home.__name__ for home in _own_base_classes(thing)[1:] if home in public)
    yield _format_signature(name, thing) + (f" < {bases}" if bases else "")
    yield from _members(name, thing)


def _members(name: str, kind: type) -> Iterator[str]:
    for home in _own_base_classes(kind):
        for member in {*vars(home), *inspect.get_annotations(home)}:
            if member[0] != "_" or member in _SPECIAL_METHODS:
                found = getattr(kind, member, None)
                yield _format_signature(f"{name}.{member}", found) if inspect.isroutine(found) else f"{name}.{member}"


def _own_base_classes(kind: type) -> list[type]:
    """Return the class and its base classes that coord defines."""
    return [home for home in kind.__mro__ if home.__module__.startswith(PACKAGES)]


def _format_signature(name: str, call: Callable[..., Any]) -> str:
    if isinstance(call, enum.EnumType):  # its arguments are Python's own, and each release of Python describes them differently
        return f"{name}(value, names=..., *, module=..., qualname=..., type=..., start=..., boundary=...)"
    try:
        signature = inspect.signature(call)
    except TypeError, ValueError:  # some built-ins have no signature, for example an exception class with the default constructor
        return name
    parameters = [
        parameter.replace(annotation=parameter.empty, default=parameter.empty if parameter.default is parameter.empty else ...)
        for parameter in signature.parameters.values()
        if parameter.name != "self"
    ]
    text = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    return f"{'async ' if inspect.iscoroutinefunction(call) else ''}{name}{text}"


def command_lines(path: str, command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield a line for the command, and for each one below it."""
    words = sorted(word for parameter in command.params for word in _parameter_words(parameter))
    yield f"{path}: {' '.join(words)}".rstrip()
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            part = command.get_command(context, name)
            assert part is not None
            yield from command_lines(f"{path} {name}", part, context)


def _parameter_words(parameter: click.Parameter) -> Iterator[str]:
    """Yield an argument as `<name>`, an option as `--name`; one that must be given ends with `!`."""
    mark = "!" if parameter.required else ""
    if isinstance(parameter, click.Argument):
        yield f"<{parameter.name}>{mark}"
        return
    yield from (option + mark for option in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(parameter.type, click.Choice):
        yield from (f"{parameter.opts[-1]}={choice}" for choice in parameter.type.choices)


# --- comparing ------------------------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class _ParsedLine:
    """A parsed line of the interface."""

    is_async: bool
    #: The parameters; None if the name is not callable.
    arguments: list[inspect.Parameter] | None
    bases: frozenset[str]


def complaints(released: Iterable[str], today: Iterable[str]) -> list[str]:
    """Return the changes that would break a program written for the `released` names."""
    now = _parse_names(today)
    return [complaint for name, was in _parse_names(released).items() for complaint in _breaking_changes(name, was, now.get(name))]


def command_complaints(released: Iterable[str], today: Iterable[str]) -> list[str]:
    """Like `complaints`, for lines of the form `subject: word word!`, such as those of `commands`."""
    now = _parse_options(today)
    return [
        complaint
        for path, was in _parse_options(released).items()
        for complaint in _breaking_option_changes(path, was, now.get(path))
    ]


def _parse_names(lines: Iterable[str]) -> dict[str, _ParsedLine]:
    names = {}
    for line in lines:
        found = _LINE.match(line)
        assert found is not None, line
        arguments = None if found["arguments"] is None else _parameters(found["arguments"])
        names[found["name"]] = _ParsedLine(
            line.startswith("async "), arguments, frozenset((found["bases"] or "").split(", ")) - {""}
        )
    return names


def _parameters(arguments: str) -> list[inspect.Parameter]:
    """Parse an argument list with Python's own parser."""
    return list(inspect.signature(eval(f"lambda {arguments}: None")).parameters.values())


def _breaking_changes(name: str, was: _ParsedLine, now: _ParsedLine | None) -> Iterator[str]:
    if now is None:
        yield f"{name} is gone"
        return
    if was.is_async != now.is_async:
        yield f"{name} is {'not awaited any more' if was.is_async else 'to be awaited'}"
    yield from (f"{name} is no {base} any more" for base in sorted(was.bases - now.bases))
    if was.arguments is not None:
        if now.arguments is None:
            yield f"{name} cannot be called any more"
        else:
            yield from _breaking_argument_changes(name, was.arguments, now.arguments)


def _breaking_argument_changes(name: str, was: list[inspect.Parameter], now: list[inspect.Parameter]) -> Iterator[str]:
    known = {each.name: each for each in now}
    takes_any = any(each.kind is each.VAR_KEYWORD for each in now)
    for place, old in enumerate(was):
        new = known.get(old.name)
        if old.kind in (old.VAR_KEYWORD, old.VAR_POSITIONAL):
            if old.kind not in {each.kind for each in now}:
                yield f"{name}: further arguments ({old}) are not taken any more"
        elif new is None:
            if old.kind is old.POSITIONAL_ONLY or not takes_any:
                yield f"{name}: argument {old.name} is gone"
        else:
            if old.default is not old.empty and new.default is new.empty:
                yield f"{name}: argument {old.name} has no default any more"
            if old.kind is not old.KEYWORD_ONLY and (now.index(new) != place or new.kind is new.KEYWORD_ONLY):
                yield f"{name}: argument {old.name} cannot be given by its place any more"
            if old.kind is not old.POSITIONAL_ONLY and new.kind is new.POSITIONAL_ONLY:
                yield f"{name}: argument {old.name} cannot be given by its name any more"
    before = {each.name for each in was}
    for new in now:
        if new.name not in before and new.default is new.empty and new.kind not in (new.VAR_KEYWORD, new.VAR_POSITIONAL):
            yield f"{name}: the new argument {new.name} has no default"


def _parse_options(lines: Iterable[str]) -> dict[str, set[str]]:
    return {path: set(words.split()) for path, _, words in (line.partition(":") for line in lines)}


def _breaking_option_changes(path: str, was: set[str], now: set[str] | None) -> Iterator[str]:
    if now is None:
        yield f"{path} is gone"
        return
    given = {word.rstrip("!") for word in now}
    yield from (f"{path}: {word} is gone" for word in sorted({word.rstrip("!") for word in was} - given))
    yield from (f"{path}: {word[:-1]} must be given now" for word in sorted(now - was) if word.endswith("!"))
