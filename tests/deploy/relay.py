"""Lets hosts of a test's network connect to a server of this machine."""

import asyncio
import contextlib
import socket
import threading
from types import TracebackType

from tests.support.cluster.namespaces import Namespaces


class Relay:
    """A context manager that forwards a port of the hub to a port on this machine's loopback, until `cut`."""

    def __init__(self, network: Namespaces, port: int) -> None:
        self._port = port
        # A socket stays in the network namespace in which it was created.
        self._listener = network.run(lambda: socket.create_server(("", 0)))
        self.address = f"{network.hub}:{self._listener.getsockname()[1]}"
        self._connected: set[asyncio.StreamWriter] = set()
        self._is_cut = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Relay:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(asyncio.start_server(self._accept, sock=self._listener), self._loop).result()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    def cut(self) -> None:
        """Close all connections, and each new one at once."""
        asyncio.run_coroutine_threadsafe(self._cut_connections(), self._loop).result()

    def restore(self) -> None:
        self._is_cut = False

    async def _cut_connections(self) -> None:
        self._is_cut = True
        for writer in self._connected:
            writer.transport.abort()

    async def _shut_down(self) -> None:
        await self._cut_connections()
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_cut:
            writer.transport.abort()
            return
        self._connected.add(writer)  # register it before the next await, so that `cut` finds it
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._connected.add(far_writer)
        await asyncio.gather(_forward_bytes(reader, far_writer), _forward_bytes(far_reader, writer))
        self._connected -= {writer, far_writer}


async def _forward_bytes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
    writer.close()
