"""Chooses the event loop of clients and nodes, and cleans up after a closed one."""

import asyncio
import contextlib
from asyncio.trsock import TransportSocket
from collections.abc import Callable


def loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return uvloop's `new_event_loop`, or asyncio's if uvloop cannot be imported."""
    # ImportError: uvloop is not installed on this platform. RuntimeError: it cannot be imported after the main thread has ended.
    with contextlib.suppress(ImportError, RuntimeError):
        import uvloop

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
