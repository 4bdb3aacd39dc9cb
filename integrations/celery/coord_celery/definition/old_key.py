"""The *old key* of a call: its key in release 0.9, whose lock a run also takes while such a worker is connected (ADR 143).

Rule: an old key shows all its arguments, even secrets.  It gets into the path of its lock, and into no log, state, error or event.

`worker/old_workers.py` knows whether such a worker is connected.  Only the upgrade from 0.9 needs these two modules.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from coord_celery.adapter.task import as_sent
from coord_celery.definition.call_key import PassedOn
from coord_celery.definition.key_text import GLOBAL_KEY, template_fields
from coord_celery.definition.parameters import Default, Given, Places, Source, value_of
from coord_celery.definition.values import text_of, without_process_details

_is_wanted: ContextVar[bool] = ContextVar("is_old_key_wanted", default=False)


class _NoOldKeyError(Exception):
    """Release 0.9 has no key for the call, so its workers do not run it."""


def old_key_of(key_of_run: Callable[[], str]) -> str | None:
    """Return what `key_of_run` has returned in release 0.9; None if the call has failed there.

    Only the key that the options give has changed.  A task's own `coord_key`, its tenant and `coord_hash_keys` build on that.
    """
    token = _is_wanted.set(True)
    try:
        return key_of_run()
    except _NoOldKeyError:
        return None
    finally:
        _is_wanted.reset(token)


def replaces_key(task: Any) -> bool:
    """Return whether `key_by_options` has to give the task's key now.  The key of a function has not changed."""
    return _is_wanted.get() and not callable(task.coord_options.key)


def key_by_options(task: Any, args: Any, kwargs: Any) -> str:
    """Return the old key that a format string, `unique_on` or all arguments give a call, before it is hashed."""
    template = task.coord_options.key
    unique_on = task.coord_options.rules.key_names
    if template is None and unique_on == ():
        return GLOBAL_KEY

    parameters = task.coord_internals.parameters(is_passed_on=isinstance(args, PassedOn))

    def key_of(args: Any, kwargs: Any) -> str:
        places = parameters.places(args, kwargs)
        if template is not None:
            return _format(template, places, args, kwargs)
        if unique_on is not None:
            return _join(_unique_on_arguments(places, unique_on), args, kwargs)
        return _join(places.whole, args, kwargs)

    sent = as_sent(task, args or (), kwargs or {})
    if template is None:
        return key_of(*sent)
    key: str = task.coord_internals.with_models(key_of, *sent)
    return key


def _format(template: str, places: Places, args: Any, kwargs: Any) -> str:
    values = {}
    for name in template_fields(template):
        source = None
        with suppress(KeyError):
            source = places.find(name)
        if source is None:
            return _join(places.whole, args, kwargs)
        values[name] = value_of(source, args, kwargs)
    return without_process_details(template.format_map(values), values.values())


def _unique_on_arguments(places: Places, names: tuple[str, ...]) -> Mapping[str, Source]:
    """Return the arguments with these names, or all arguments if the place of one is unknown."""
    sources: dict[str, Source] = {}
    for name in names:
        try:
            source = places.find(name)
        except KeyError:
            source = Default(None)
        if source is None:
            return places.whole
        if isinstance(source, Default) and not places.is_declared(name):
            source = Default(None)
        sources[name] = source
    return sources


def _join(sources: Mapping[str, Source], args: Any, kwargs: Any) -> str:
    """Return a key such as `user_id=1,mode="full"`."""
    texts = []
    for name, source in sources.items():
        value = value_of(source, args, kwargs)
        if isinstance(source, Given):
            is_default = _is_same(value, source.default)
            if is_default and source.of_wrapper:
                continue
        else:
            is_default = isinstance(source, Default)

        try:
            texts.append(f"{name}={text_of(value, objects=not is_default)}")
        except TypeError:
            if not is_default:
                raise _NoOldKeyError from None
    return ",".join(texts) or GLOBAL_KEY


def _is_same(value: Any, default: Any) -> bool:
    try:
        return type(value) is type(default) and bool(value == default)
    except TypeError, ValueError:  # the comparison of arrays has no truth value
        return False
