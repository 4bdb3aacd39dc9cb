"""The table of "stop first": each kind of holder, with each way in which an operator can take away what it holds.

For each row, the holder learns of the command long before its lease ends, and its work stops before the next holder starts.
The tests of each part take their rows from here.
"""

from typing import NamedTuple

#: `coord locks break`, `coord elections transfer`, and `coord sessions kill` without `--force`.
BREAK, TRANSFER, KILL = "break", "transfer", "kill"

#: The ways to take away each kind of resource.
WAYS = {"lock": (BREAK, KILL), "permits": (KILL,), "read-write lock": (KILL,), "leadership": (TRANSFER, KILL)}

_ALL = tuple(WAYS)

#: For each part: its kinds of holders, and what each of them can hold.
HOLDERS = {
    "client": {"own session": _ALL, "shared session": _ALL, "detached session": _ALL, "detached lease": _ALL},
    "simulator": {"own session": ("lock", "leadership"), "detached lease": ("lock", "permits", "leadership")},
    "http": {"lease": _ALL},
    "command line": {"command": ("lock", "leadership")},
    "celery": {"singleton task": ("lock",), "limited task": ("permits",), "workflow": ("lock",), "beat": ("leadership",)},
    "airflow": {"working task": ("lock", "permits", "leadership"), "deferred task": ("lock", "permits")},
}


class Row(NamedTuple):
    holder: str
    resource: str
    way: str

    def __str__(self) -> str:
        return "-".join(self).replace(" ", "_")


def rows(part: str) -> list[Row]:
    return [Row(holder, resource, way) for holder, held in HOLDERS[part].items() for resource in held for way in WAYS[resource]]


def take_away(operator, way: str, path: str, token: int, session: int):
    """Let a client take something away, and wait until that is complete.  With an async client, await the result."""
    if way == BREAK:
        return operator.lock(path).break_(token, "it hangs")
    return operator.election(path).transfer(epoch=token) if way == TRANSFER else operator.end_session(session)
