"""Tells the console which arguments a call hides with `argsrepr` or `kwargsrepr`, so that its pages mask them in keys.

The key itself stays as it is: a call that hides nothing, and a worker of another release, must take the same lock.
"""

import logging
from collections.abc import Mapping
from typing import Any

from coord_celery.cleanup import cleanup
from coord_celery.definition.parameters import Default, value_of
from coord_celery.paths import hidden_path
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: Maximum number of names for each task and process.
_NAMES_MAX = 100


def register_hidden_arguments(task: Any, args: Any, kwargs: Any, options: Mapping[str, Any]) -> None:
    """Store the names of the hidden arguments that this process has not stored yet.  The call goes on if that fails."""
    args, kwargs, link = args or (), kwargs or {}, task._coord_link
    reprs = ((options.get("argsrepr"), args), (options.get("kwargsrepr"), kwargs))
    shown = " ".join(repr(plain) if given is None else str(given) for given, plain in reprs)
    stored: set[str] = vars(task).setdefault("_coord_hidden", set())
    for name, source in task._coord_parameters(is_passed_on=False).places(args, kwargs).whole.items():
        if name in stored or len(stored) >= _NAMES_MAX or isinstance(source, Default):
            continue
        if repr(value_of(source, args, kwargs)) in shown:
            continue
        stored.add(name)

        def store(path: str = hidden_path(name)) -> None:
            link.client().value(path).set(b"")

        try:
            if not link.must_not_block:
                store()
                continue
        except errors.CoordError as error:
            logger.debug("the name of a hidden argument is stored later: %s", error)
        cleanup.put(f"the name of the hidden argument {name}", store)
