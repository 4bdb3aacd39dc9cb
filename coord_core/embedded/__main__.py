"""`python -m coord_core.embedded DIRECTORY`: see `host_process`."""

import asyncio
import signal
import sys

from coord_core.embedded.directory import EmbeddedDirectory
from coord_core.embedded.node_host import NodeHost
from coord_core.system.spool import drain_stderr, spool_stderr


async def run(path: str) -> None:
    """Run the node, or wait to run it, until the standard input ends."""
    asked = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), asked.set)
    host = NodeHost(EmbeddedDirectory(path))
    host.start()
    ended, told = asyncio.create_task(host.wait_ended()), asyncio.create_task(asked.wait())
    await asyncio.wait([ended, told], return_when=asyncio.FIRST_COMPLETED)
    told.cancel()
    host.stop()
    await ended


if __name__ == "__main__":
    # Ignore these signals: they reach the whole process group, and the parent program still needs the node.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    spool_stderr()
    asyncio.run(run(sys.argv[1]))
    drain_stderr()
