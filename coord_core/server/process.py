"""Runs a node as its own process: `serve`, for the command line.  The node itself is in `server`."""

import asyncio
import contextlib
import faulthandler
import logging
import os
import resource
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from coord_core.config import ServerConfig
from coord_core.config.pem import ignore_invalid_server_names
from coord_core.server import gc_tuning
from coord_core.server.bootstrap.joining import JOINERS_MAX
from coord_core.server.founding import QUICK, SAFE
from coord_core.server.net.connections import OPEN_HANDSHAKES_MAX, REFUSED_MAX
from coord_core.server.net.outgoing import CONNECT_TIMEOUT_S
from coord_core.server.net.peers import BACKOFF_S_MAX
from coord_core.server.server import Server
from coord_core.server.systemd import Reporter
from coord_core.system.event_loop import loop_factory
from coord_core.system.malloc import map_large_blocks

__all__ = ["Server", "serve"]

logger = logging.getLogger("coord.server")

#: How long a node waits for members of an existing cluster to connect before it bootstraps its own.  In this time, every such
#: member tries to connect, unless a proxy keeps its last connection open.
LISTEN_FIRST_S = CONNECT_TIMEOUT_S + BACKOFF_S_MAX

#: File descriptors that a node reserves for other uses than clients: unauthenticated connections, other nodes, and its disk.
FILES_BESIDES_CLIENTS = OPEN_HANDSHAKES_MAX + REFUSED_MAX + JOINERS_MAX + 256


#: The maximum number of open files on macOS (OPEN_MAX), although the system reports no limit.
_FILES_ON_MACOS = 10_240


class Companion(Protocol):
    """Runs beside a node, in the same process."""

    def start(self) -> None:
        """The node has started."""

    def stop(self) -> None:
        """The node is about to stop.  This is called on another thread, and may take a moment."""


def serve(config: ServerConfig, companion: Callable[[Server], Companion] | None = None) -> None:
    """Run one node until SIGTERM or SIGINT, or until its terminal is closed.  Raises the error if the node stops because of one.

    At SIGHUP, it reads its tokens and certificates again.

    Call this once per process, in the main thread: it sets signal handlers, the limit of open files, the interpreter's switch
    interval, the garbage collector and the options of malloc.
    """
    # systemd's watchdog ends a node that hangs with SIGABRT.  The node then prints where it hung.
    faulthandler.enable(2)
    ignore_invalid_server_names()
    config = reserve_files_for_nodes(config, _raise_file_limit())
    _shorten_switch_interval()
    map_large_blocks()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(config, companion))


async def _serve(config: ServerConfig, companion: Callable[[Server], Companion] | None) -> None:
    loop = asyncio.get_running_loop()
    asked_to_stop = asyncio.Event()
    server = Server(config, listen_first_s=LISTEN_FIRST_S, founding=QUICK if config.quick_start else SAFE)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, asked_to_stop.set)
    terminals = _terminal_descriptors()

    def reload_or_stop() -> None:
        if all(map(os.isatty, terminals)):
            server.read_credentials()
        else:
            asked_to_stop.set()

    loop.add_signal_handler(signal.SIGHUP, reload_or_stop)
    began = time.monotonic()
    if isinstance(loop, asyncio.BaseEventLoop):
        # asyncio's own loop leaves each closed connection in a cycle, which only a full collection finds.
        logger.warning("uvloop is not installed: this node is slower, and pauses if it has many locks; install uvloop")
    else:
        # Tune the garbage collector before the node runs, so that a collection of all imported objects does not pause it.
        gc_tuning.reduce_collections()
    beside = None if companion is None else companion(server)
    asked = asyncio.ensure_future(asked_to_stop.wait())
    starting = asyncio.ensure_future(server.start())
    try:
        with Reporter(server.progress):
            await asyncio.wait([starting, asked], return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                await starting
                gc_tuning.freeze()
                logger.info("node %s started in %.2f s", config.name, time.monotonic() - began)
                if beside is not None:
                    beside.start()
                ended = asyncio.ensure_future(server.wait_stopped())
                await asyncio.wait([ended, asked], return_when=asyncio.FIRST_COMPLETED)
                if ended.done():
                    await ended
    finally:
        asked.cancel()
        if beside is not None:
            await asyncio.to_thread(beside.stop)
        # A start that fails or is cancelled cleans up by itself.
        starting.cancel()
        await asyncio.wait([starting])
        if not starting.cancelled() and starting.exception() is None:
            await server.stop()


def _terminal_descriptors() -> list[int]:
    """Return the standard streams that are terminals.

    The system also sends SIGHUP when a terminal is closed: `isatty` is false then.  After `nohup`, the node must keep running.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return []
    return [stream for stream in (0, 1, 2) if os.isatty(stream)]


def _shorten_switch_interval() -> None:
    """Let the storage thread get the interpreter lock soon after a write.

    It needs the lock only for microseconds.  By default the loop may keep it for 5 ms, forty times as long as a write takes.  On
    a busy machine, this cost a leader with 64 sessions between 13 and 49 % of its throughput.
    """
    sys.setswitchinterval(0.0005)


def _raise_file_limit() -> int:
    """Return how many files this process may open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, _FILES_ON_MACOS):
        if soft != hard and (limit == hard or soft < limit):
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                soft = limit
                break
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def reserve_files_for_nodes(config: ServerConfig, files: int) -> ServerConfig:
    """Lower the maximum number of clients if they could use up all files: then other nodes could not connect."""
    asked = config.limits.client_connections_max
    clients_max = files - min(FILES_BESIDES_CLIENTS, files // 4)
    if asked <= clients_max:
        return config
    logger.warning(
        "node %s may open only %d files, so it accepts %d clients instead of limits.client_connections_max (%d): raise the limit "
        "of open files (LimitNOFILE in the systemd unit, or ulimit -n)",
        config.name,
        files,
        clients_max,
        asked,
    )
    return replace(config, limits=replace(config.limits, client_connections_max=clients_max))
