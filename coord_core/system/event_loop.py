"""Chooses the event loop of clients and nodes, and cleans up after a closed one.

If `create_connection(sock=...)` is cancelled at once, uvloop before 0.23 closes the socket's file twice
(https://github.com/MagicStack/uvloop/issues/738).  By the second time, another file may have its number.  Airflow's constraints pin
such releases, so coord can be installed beside them, but it makes no loop of theirs.
"""

import asyncio
import contextlib
import re
import sys
from asyncio.trsock import TransportSocket
from collections.abc import Callable

_UVLOOP_MIN = (0, 23)


def has_old_uvloop() -> bool:
    """Return whether this process has imported a uvloop with the bug."""
    version = getattr(sys.modules.get("uvloop"), "__version__", None)
    return version is not None and tuple(map(int, re.findall(r"\d+", version))) < _UVLOOP_MIN


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return uvloop's `new_event_loop`, or asyncio's if uvloop is missing or too old."""
    # ImportError: uvloop is not installed on this platform. RuntimeError: it cannot be imported after the main thread has ended.
    with contextlib.suppress(ImportError, RuntimeError):
        import uvloop

        if not has_old_uvloop():
            return uvloop.new_event_loop
    return asyncio.new_event_loop


def close_socket_of(transport: asyncio.BaseTransport | None) -> None:
    """Close the socket of a transport whose event loop is closed.

    uvloop closes its sockets with the loop.  asyncio leaves them to the garbage collector, which may not come for thousands of
    loops.  `transport.close` needs the loop, and the public view of the socket has no `close`.
    """
    if transport is None:
        return
    view = transport.get_extra_info("socket")
    if isinstance(view, TransportSocket):
        view._sock.close()  # type: ignore[attr-defined]
