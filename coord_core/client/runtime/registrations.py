"""Lists what works for a program in the background: listeners, consumers of a bus, members and candidates.

They run neither in a forked child nor on a later event loop, and the program makes no call that could raise an error about it.  So
the client names them in a warning.  An iterator needs no entry, because reading it raises.
"""

from collections.abc import Callable

#: Maximum number of registrations that a log message lists.
_LISTED_MAX = 5


class Registrations:
    """The registrations of one client that have not ended.  One whose task was cancelled by the end of its event loop stays."""

    def __init__(self) -> None:
        self._names: dict[object, str] = {}

    def add(self, name: str) -> Callable[[], None]:
        """Add a registration, such as "on_message of /orders".  Return a function that removes it, and may be called again."""
        key = object()
        self._names[key] = name

        def remove() -> None:
            self._names.pop(key, None)

        return remove

    def names(self) -> list[str]:
        return list(self._names.values())


def listed(names: list[str]) -> str:
    """Return the names for a log message."""
    distinct = sorted(set(names))
    text = ", ".join(distinct[:_LISTED_MAX])
    if len(distinct) > _LISTED_MAX:
        text += f" and {len(distinct) - _LISTED_MAX} more"
    return text
