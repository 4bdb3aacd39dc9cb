"""Each async class of the client with its blocking counterpart."""

import inspect

import coord_core
from coord_core import Consumer, Subscription

CLASS_PAIRS = [
    *[(getattr(coord_core, name), getattr(coord_core, name[5:])) for name in coord_core.__all__ if name.startswith("Async")],
    (Consumer, Subscription),
]
#: By class: the public names that only asyncio calls, and that the reference does not show.
INTERNAL_MEMBERS = {"AsyncClient": {"send", "throw"}}


def methods_of(kind):
    """Return the methods that coord defines for a class, without the internal ones."""
    homes = [home for home in kind.__mro__ if home.__module__.startswith("coord_core")]
    names = [
        name for home in homes for name in vars(home) if name[0] != "_" and name not in INTERNAL_MEMBERS.get(kind.__name__, ())
    ]
    return {name: member for name in names if inspect.isfunction(member := inspect.getattr_static(kind, name))}
