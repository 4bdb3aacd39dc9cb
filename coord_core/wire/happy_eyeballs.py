"""Connects to a host name that has several addresses, of which some may be dead (RFC 8305, Happy Eyeballs).

asyncio tries one address after the other, and waits for minutes if an address swallows packets, such as IPv6 behind a broken tunnel
or a server that does not exist any more but is still in DNS.  Its `happy_eyeballs_delay` would help, but uvloop does not have it.
So aiohappyeyeballs makes the connections. It alternates between IPv6 and IPv4: often all addresses of one of them are dead.
"""

import asyncio
import ipaddress
import random
import socket
from typing import Any

from aiohappyeyeballs import start_connection

#: Delay before the next address is tried in parallel.  RFC 8305 recommends 100 ms to 2 s.  This is the lower end, because a client
#: with a short lease has only 250 ms to connect.
NEXT_ADDRESS_S = 0.1


async def connection_arguments(host: str, port: int, *, connect: bool = False) -> dict[str, Any]:
    """Return arguments for `create_connection` or `open_connection`: host and port, or a connected socket.

    `connect`: always return a connected socket.

    Raises `OSError` if no address can be reached; it names all of them.  The caller sets the time limit for everything.
    """
    if _is_address(host) and not connect:
        return {"host": host, "port": port}
    return {"sock": await connect_socket(host, port)}


async def connect_socket(host: str, port: int, *, connect_s: float | None = None) -> socket.socket:
    """Return a connected socket.  `connect_s`: the longest time for that, once the addresses of the host are known."""
    addresses = await look_up(host, port)
    # Start at a random address: the name may resolve to several nodes, and a node that hangs still accepts connections.
    first = random.randrange(len(addresses))
    async with asyncio.timeout(connect_s):
        return await start_connection(addresses[first:] + addresses[:first], happy_eyeballs_delay=NEXT_ADDRESS_S)


async def look_up(host: str, port: int) -> list[Any]:
    """Return the addresses of a host, as `socket.getaddrinfo` does."""
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except RuntimeError:  # the interpreter is shutting down, so asyncio cannot start a thread for the lookup
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
