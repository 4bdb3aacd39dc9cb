"""Fencing: lets a store refuse the writes of a former lock holder.

    from coord_core.fencing import SqlFences

    with fences.begin(engine, grant) as db:  # fences = SqlFences()
        db.execute(update)

A lease ends for the cluster and for its holder, but not for a write that the holder has already started: a process that was
suspended just before its write writes late. Only the store can refuse that write. The rule of this package:

    A store remembers the greatest fencing token that it has seen under a name, and refuses a
    smaller one in the same step in which the write takes effect.

An equal token belongs to the same holder. A greater one belongs to a later holder and is stored. A smaller one raises
`StaleToken`.

- `tokens`: what can be passed as a token: a grant of a lock, a leadership, or a number.
- `sql`, `column`: `SqlFences`, `FencedColumn`: in the transaction of your writes, with SQLAlchemy (PostgreSQL, SQLite, MariaDB
  and MySQL). For both, `databases` checks the transaction, and `sizes` how large a token the database can store.
- `redis`: `RedisFences`, `AsyncRedisFences`: in one script with your writes.
- `http`: a header that sends the token to a service, and middleware (WSGI, ASGI) that checks it there.
- `memory`: `MemoryFences`: for a service that is one process and keeps its data in memory.

SQLAlchemy is only needed for the guards that use it: they are imported when they are first used.
"""

from typing import TYPE_CHECKING

from coord_core.errors import StaleToken
from coord_core.fencing.http import HEADER, AsgiFencing, WsgiFencing, fencing_header, parse_header, raise_if_stale
from coord_core.fencing.memory import MemoryFences
from coord_core.fencing.redis import AsyncRedisFences, RedisFences
from coord_core.fencing.tokens import Fencing
from coord_core.text import escape_log

__all__ = [
    "HEADER",
    "AsgiFencing",
    "AsyncRedisFences",
    "FencedColumn",
    "Fencing",
    "MemoryFences",
    "RedisFences",
    "SqlFenceStore",
    "SqlFences",
    "StaleToken",
    "WsgiFencing",
    "fencing_header",
    "parse_header",
    "raise_if_stale",
]

escape_log("coord.fencing")

if TYPE_CHECKING:
    from coord_core.fencing.column import FencedColumn
    from coord_core.fencing.sql import SqlFences, SqlFenceStore
else:  # `__getattr__` is hidden from type checkers, because it would make them accept any name

    def __getattr__(name: str) -> object:
        if name == "FencedColumn":
            from coord_core.fencing.column import FencedColumn

            return FencedColumn
        if name in ("SqlFences", "SqlFenceStore"):
            from coord_core.fencing import sql

            return getattr(sql, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
