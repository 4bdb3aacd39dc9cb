"""Makes the kernel close connections whose other side has vanished."""

import asyncio
import socket


def set_keepalive(transport: asyncio.BaseTransport, seconds: int) -> None:
    """Close the connection if the other machine has acknowledged nothing for about `seconds`.

    A paused process on the other side does not matter, as long as its kernel has buffer space for unread data: the kernel answers.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None and connection.family in (socket.AF_INET, socket.AF_INET6):
        set_socket_keepalive(connection, seconds)


def set_socket_keepalive(connection: socket.socket, seconds: int) -> None:
    """`set_keepalive` for a TCP socket that has no transport yet."""
    pace = max(1, seconds // 3)
    options = {"TCP_USER_TIMEOUT": seconds * 1000, "TCP_KEEPINTVL": pace, "TCP_KEEPCNT": 3}
    # Set both names of this option: TCP_KEEPIDLE is called TCP_KEEPALIVE on macOS.
    options |= {"TCP_KEEPIDLE": pace, "TCP_KEEPALIVE": pace}
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in options.items():
        if hasattr(socket, option):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
