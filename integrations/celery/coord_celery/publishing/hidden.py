"""Tells the console which arguments a call hides with `argsrepr` or `kwargsrepr`, so that its pages mask them in keys.

The key itself stays as it is: a call that hides nothing, and a worker of another release, must take the same lock.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from celery.exceptions import ImproperlyConfigured

from coord_celery.cleanup import cleanup
from coord_celery.definition.parameters import Default, value_of
from coord_celery.link import AppLink
from coord_celery.paths import hidden_path
from coord_core import errors

#: Maximum number of names for each task and process.
_NAMES_MAX = 100


def register_hidden_arguments(task: Any, args: Any, kwargs: Any, options: Mapping[str, Any], *, may_wait: bool) -> None:
    """Store the names of the hidden arguments that this process has not stored yet.  The call goes on if that fails.

    `may_wait`: whether the call asks the cluster anyway.  Then the names are stored before its key is.
    """
    args, kwargs = args or (), kwargs or {}
    reprs = ((options.get("argsrepr"), args), (options.get("kwargsrepr"), kwargs))
    shown = " ".join(repr(plain) if given is None else str(given) for given, plain in reprs)
    known: set[str] = vars(task).setdefault("_coord_hidden", set())
    sources = task._coord_parameters(is_passed_on=False).places(args, kwargs).whole
    given = (name for name, source in sources.items() if name not in known and not isinstance(source, Default))
    names = [name for name in given if repr(value_of(sources[name], args, kwargs)) not in shown][: _NAMES_MAX - len(known)]
    known.update(names)
    if names and may_wait:
        with suppress(errors.CoordError):
            return _store(task._coord_link, names)
    if names:
        cleanup.put("the names of hidden arguments", partial(_store, task._coord_link, names))
    return None


def _store(link: AppLink, names: list[str]) -> None:
    with suppress(ImproperlyConfigured):  # a test has no cluster
        for name in names:
            link.client().value(hidden_path(name)).set(b"")
