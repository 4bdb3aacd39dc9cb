"""Tells the console which arguments a call hides with `argsrepr` or `kwargsrepr`, so that its pages mask them in keys.

The key itself stays as it is: a call that hides nothing, and a worker of another release, must take the same lock.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from celery.exceptions import ImproperlyConfigured

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import hidden_path
from coord_celery.definition.parameters import Default, value_of
from coord_core import errors

#: Maximum number of names for each task and process.
_NAMES_MAX = 100


def register_hidden_arguments(task: Any, args: Any, kwargs: Any, options: Mapping[str, Any], *, may_wait: bool) -> None:
    """Store the names of the hidden arguments that this process has not stored yet.  The call goes on if that fails.

    `may_wait`: whether the call asks the cluster anyway.  Then the names are stored before its key is.
    """
    known: set[str] = vars(task).setdefault("_coord_hidden", set())
    names = _new_hidden_names(task, args, kwargs, options, known)
    names = names[: _NAMES_MAX - len(known)]
    if not names:
        return
    known.update(names)

    if may_wait:
        with suppress(errors.CoordError):  # after an error, the background thread tries again
            _store(task.app.coord_link, names)
            return
    cleanup.put("the names of hidden arguments", partial(_store, task.app.coord_link, names))


def _new_hidden_names(task: Any, args: Any, kwargs: Any, options: Mapping[str, Any], known: set[str]) -> list[str]:
    """Return the names of the arguments whose values the call does not show, without those that are `known`."""
    args = args or ()
    kwargs = kwargs or {}
    shown_args = _shown_text(args, override=options.get("argsrepr"))
    shown_kwargs = _shown_text(kwargs, override=options.get("kwargsrepr"))
    shown = f"{shown_args} {shown_kwargs}"

    names = []
    sources = task.coord_internals.parameters(is_passed_on=False).places(args, kwargs).whole
    for name, source in sources.items():
        if name in known or isinstance(source, Default):
            continue
        if repr(value_of(source, args, kwargs)) not in shown:
            names.append(name)
    return names


def _shown_text(arguments: Any, *, override: Any) -> str:
    if override is None:
        return repr(arguments)
    return str(override)


def _store(link: AppLink, names: list[str]) -> None:
    with suppress(ImproperlyConfigured):  # a test has no cluster
        for name in names:
            link.client().value(hidden_path(name)).set(b"")
