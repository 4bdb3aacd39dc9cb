"""`Aliases`: what pages show for names that have private parts, such as the arguments in the name of a task's lock (ADR 164).

A plugin makes the alias of a name.  Links have the alias, too, so a page must find the name again.
"""

from collections import OrderedDict

#: How many aliases a console remembers.  For others, it asks the plugins, which know only the names that are still in use.
ALIASES_MAX = 20_000
#: The fields of an address that can have an alias.
FIELDS = ("name", "key", "after", "q")
#: The starts of the paths of pages whose names are never those of a task.  A message, too, is shown as it is.
PAGES_WITHOUT_ALIASES = ("/topics", "/elections", "/groups")


class Aliases:
    """The names behind the latest aliases in links.  Each access token gets only those that its own pages had."""

    def __init__(self) -> None:
        self._names: OrderedDict[tuple[str, str], str] = OrderedDict()

    def add(self, token: str, alias: str, name: str) -> None:
        self._names[token, alias] = name
        self._names.move_to_end((token, alias))
        if len(self._names) > ALIASES_MAX:
            self._names.popitem(last=False)

    def name_of(self, token: str, alias: str) -> str | None:
        return self._names.get((token, alias))
