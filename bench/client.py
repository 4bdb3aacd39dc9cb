"""What the client alone takes for a call: `python -m bench.client [--handles N]`.

The node is in the same process and responds at once, without a socket, and its time is not counted.  Prints microseconds of
processor time for a lock pair and for a write, the minimum of several rounds.  To compare two versions of the code, run them
alternately.
"""

import argparse
import asyncio
import time
from collections.abc import Callable
from typing import Any, cast

import uvloop

from bench.workload import OPERATIONS, Operation
from coord_core import AsyncClient
from coord_core.machine import VERSION_MAX
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.locks import Granted, LockAcquire
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    CLIENT_FRAME_BYTES_MAX,
    MAGIC,
    Hello,
    KeepAlive,
    KeptAlive,
    Reply,
    ServerMessage,
    Submit,
    Welcome,
)
from coord_core.protocol.results import Done, SessionOpened
from coord_core.protocol.unions import Call, Result
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.types import AttachmentId, FencingToken, LogIndex, NodeId, SessionId
from coord_core.wire.codec import decode_client, decode_command, encode_messages
from coord_core.wire.frames import FrameParser

ADDRESS = "127.0.0.1:7400"
_TTL_MS = 15_000
_MEMBERS = (Member(NodeId(1), "n1", "", ADDRESS, ""),)


class Node(asyncio.Transport):
    """A fake transport that also plays the node at the other end."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._protocol = protocol
        self._frames = FrameParser(CLIENT_FRAME_BYTES_MAX, magic=MAGIC)
        self._index = 0
        #: Nanoseconds of processor time that the node has taken.
        self.spent_ns = 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        begin = time.thread_time_ns()
        answers = [self._respond(decode_client(payload)) for payload in self._frames.feed(bytes(data))]
        if answers:
            asyncio.get_running_loop().call_soon(self._protocol.data_received, encode_messages(answers))
        self.spent_ns += time.thread_time_ns() - begin

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        pass

    def _respond(self, message: object) -> ServerMessage:
        if isinstance(message, Hello):
            return Welcome(1, "cluster", "n1", _MEMBERS, ADDRESS, VERSION_MAX, known_version=VERSION_MAX)
        if isinstance(message, KeepAlive):
            return KeptAlive(message.seq, _TTL_MS)
        assert isinstance(message, Submit), message
        self._index += 1
        return Reply(message.seq, self._result_of(decode_command(message.command)))

    def _result_of(self, command: object) -> Result:
        if isinstance(command, OpenSession):
            return SessionOpened(SessionId(self._index), AttachmentId(self._index), 1, _TTL_MS)
        operation = command.operation if isinstance(command, Call) else None
        if isinstance(operation, LockAcquire):
            return Granted(FencingToken(self._index))
        return ValueWritten(LogIndex(self._index)) if isinstance(operation, ValueSet) else Done()


class Loop(uvloop.Loop):
    """An event loop on which every connection leads to a `Node`."""

    async def create_connection(self, protocol_factory: Callable[[], Any], *_: Any, **__: Any) -> Any:
        protocol = protocol_factory()
        self.node = Node(protocol)
        protocol.connection_made(self.node)
        return self.node, protocol


async def measure(workload: str, handles: int, count: int) -> float:
    """Return the microseconds of one operation."""
    async with AsyncClient(f"coord://{ADDRESS}") as client:
        operations = [OPERATIONS[workload](client, number) for number in range(handles)]
        await asyncio.gather(*(operation() for operation in operations))
        node = cast(Loop, asyncio.get_running_loop()).node
        node_before, before = node.spent_ns, time.thread_time_ns()
        await asyncio.gather(*(_repeat(operation, count // handles) for operation in operations))
        spent = time.thread_time_ns() - before - (node.spent_ns - node_before)
        return spent / (count // handles * handles) / 1000


async def _repeat(operation: Operation, count: int) -> None:
    for _ in range(count):
        await operation()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.client", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--handles", type=int, default=64)
    parser.add_argument("--count", type=int, default=1_280, help="operations a round")
    parser.add_argument("--rounds", type=int, default=100)
    options = parser.parse_args()
    for workload in OPERATIONS:
        with asyncio.Runner(loop_factory=Loop) as runner:
            least = min(runner.run(measure(workload, options.handles, options.count)) for _ in range(options.rounds))
        print(f"{workload} {least:.1f}")


if __name__ == "__main__":
    main()
