"""What the loops of three nodes do for one write: `python -m bench.turns [--handles N] [--functions N] [--pairs]`.

The nodes run in this process, in simulated time, with storage in memory and without sockets, so that the same code always does the
same.  Prints the turns and the Python function calls of one write, on the leader and on a follower.  `--functions` lists the
functions that are called most.  `--pairs` acquires and releases locks instead.

`--plain` counts nothing.  Run it under `valgrind --tool=callgrind` to count instructions: they do not depend on the machine's load.
"""

import argparse
import asyncio
import heapq
import random
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from types import FrameType, SimpleNamespace
from typing import Any, cast

import msgspec

from coord_core.access import FULL_RIGHTS
from coord_core.config import LimitsConfig
from coord_core.machine import VERSION_MAX
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity, Reply, Submit
from coord_core.protocol.unions import Call, Command, Operation
from coord_core.protocol.values import ValueSet
from coord_core.raft import RaftConfig
from coord_core.raft.messages import Configuration, HardState, SnapshotMetadata
from coord_core.replica import Replica, ReplicaConfig
from coord_core.server import loop as server_loop
from coord_core.server.loop_stats import LoopStats
from coord_core.server.net.clients import Clients
from coord_core.server.net.peers import ConnectionSettings, Peers
from coord_core.storage.api import Batch, Bootstrap, Identity, Restored
from coord_core.types import LogIndex, NodeId, RequestNumber, Term
from coord_core.wire import codec
from coord_core.wire.codec import encode_command
from coord_core.wire.frames import FrameParser

_NODES = 3
_TICK_MS = 50
_VALUE = b"v" * 128
_OWNER = Owner("host", 1, "")
#: Simulated durations of a message, and of a write on each node's disk.  They only decide the order of events.
_MESSAGE_S = 60e-6
_WRITES_S = (200e-6, 220e-6, 260e-6)


class SteppedLoop:
    """The part of an event loop that nodes use, in simulated time."""

    def __init__(self) -> None:
        self.now_s = 1.0
        self._order = count()
        self._events: list[tuple[float, int, asyncio.TimerHandle]] = []

    def time(self) -> float:
        return self.now_s

    def call_at(self, when: float, function: Callable[..., object], *arguments: Any) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, function, arguments, cast(asyncio.AbstractEventLoop, self))
        heapq.heappush(self._events, (when, next(self._order), handle))
        return handle

    def call_later(self, delay: float, function: Callable[..., object], *arguments: Any) -> asyncio.TimerHandle:
        return self.call_at(self.now_s + delay, function, *arguments)

    def call_soon(self, function: Callable[..., object], *arguments: Any) -> asyncio.TimerHandle:
        return self.call_at(self.now_s, function, *arguments)

    def get_debug(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled handle does not run when its time comes."""

    def run_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self.now_s, _, handle = heapq.heappop(self._events)
            if not handle.cancelled():
                function, arguments = cast(Any, handle)._callback, cast(Any, handle)._args
                function(*arguments)


class Socket:
    """A fake socket that passes written data to the other side."""

    def __init__(self, loop: SteppedLoop, received: Callable[[bytes], None]) -> None:
        self._loop = loop
        self._received = received

    def write(self, data: bytes) -> None:
        self._loop.call_later(_MESSAGE_S, self._received, data)

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def get_extra_info(self, name: str) -> None:
        pass


class Node:
    """The loop of a server, with its links and clients."""

    def __init__(self, stepped: SteppedLoop, members: Sequence[Member], own: Member) -> None:
        self.node_id = own.node_id
        self._stepped = stepped
        snapshot = SnapshotMetadata(LogIndex(1), Term(1), Configuration(tuple(each.node_id for each in members)))
        bootstrap = Bootstrap(Identity("c" * 32, own.node_id, own.name, own.incarnation), tuple(members), snapshot)
        restored = Restored(bootstrap, HardState(Term(1), NodeId(0), LogIndex(1)), ())
        config = ReplicaConfig(RaftConfig(own.node_id), _TICK_MS)
        self.replica = Replica(config, restored, rng=random.Random(own.node_id), now_ms=server_loop.now_ms())
        self.loop = server_loop.NodeLoop(
            name=own.name,
            replica=self.replica,
            storage=cast(Any, self),
            effect_handler=cast(Any, self),
            tick_ms=_TICK_MS,
            stats=LoopStats(),
            failed=_raise_error,
        )
        self.identity = identity = PeerIdentity(own.name, own.incarnation, own.peer_address, own.client_address, own.node_id)
        settings = ConnectionSettings("c" * 32, identity, cast(Any, None), LimitsConfig())
        self.peers = Peers(settings, {each.node_id: each for each in members}, self.loop, lambda _: None, cast(Any, self))
        self.clients = Clients(LimitsConfig(), self.loop, cast(Any, None), cast(Any, None))
        self.send, self.deliver, self.push = self.peers.send, self.clients.deliver, self.clients.push

    def connect(self, other: Node) -> None:
        """Let this node send to another one."""
        parser = FrameParser(LimitsConfig().peer_frame_bytes_max)
        accepted = SimpleNamespace(transport=Socket(self._stepped, _ignore_data))
        incoming = other.peers.accept(cast(Any, accepted), other.peers._links[self.node_id].member, self.identity)
        socket = Socket(self._stepped, lambda data: incoming.payloads(parser.feed(data)))
        self.peers._links[other.node_id]._connection = cast(Any, SimpleNamespace(transport=socket))

    # --- stubs for the storage and the effects ------------------------------------------------------------------------------------

    def still_accepts(self, node: NodeId, caller: PeerIdentity) -> bool:
        return True

    def watch_disk_space(self, changed: object, failed: object) -> None:
        pass

    def write(self, batch: Batch, done: Callable[[], object], failed: object) -> None:
        self._stepped.call_later(_WRITES_S[self.node_id - 1], done)

    def members_changed(self, members: Sequence[Member], index: LogIndex) -> None:
        pass

    def audit(self, fact: object) -> None:
        pass


class Cluster:
    """Three nodes with a leader, and a client with a session."""

    def __init__(self) -> None:
        self.stepped = stepped = SteppedLoop()
        asyncio._set_running_loop(cast(asyncio.AbstractEventLoop, stepped))
        server_loop.now_ms = lambda: int(stepped.now_s * 1000)
        ids = [NodeId(number + 1) for number in range(_NODES)]
        members = [Member(i, f"n{i}", f"127.0.0.1:{7500 + i}", f"127.0.0.1:{7400 + i}", f"life{i}", VERSION_MAX) for i in ids]
        self.nodes = [Node(stepped, members, member) for member in members]
        for node in self.nodes:
            for other in self.nodes:
                if node is not other:
                    node.connect(other)
        stepped.run_until(lambda: any(node.replica.log_ends for node in self.nodes))
        self.leader = next(node for node in self.nodes if node.replica.log_ends)
        self.follower = next(node for node in self.nodes if node is not self.leader)
        self.answers: dict[int, Any] = {}
        self._parser = FrameParser(LimitsConfig().client_frame_bytes_max)
        socket = Socket(stepped, self._on_data)
        self._client = self.leader.clients.add(cast(Any, SimpleNamespace(transport=socket, who="client")), FULL_RIGHTS)
        self._requests = 0
        self.run([OpenSession(3_600_000, _OWNER)])
        self._session = self.answers[1].result

    def _on_data(self, data: bytes) -> None:
        for payload in self._parser.feed(data):
            message = codec.decode_server(payload)
            if isinstance(message, Reply):
                self.answers[message.seq] = message

    def run(self, commands: Sequence[Command]) -> None:
        """Send commands together, and wait for their answers."""
        before = len(self.answers)
        first = before + 1
        payloads = [codec.encode(Submit(first + i, msgspec.Raw(encode_command(each)))) for i, each in enumerate(commands)]
        self._client.payloads(payloads)
        self.stepped.run_until(lambda: len(self.answers) == before + len(commands))

    def write(self, handles: int) -> None:
        """Write a value with each handle."""
        self._call([ValueSet(f"/bench/value-{handle}", _VALUE) for handle in range(handles)])

    def pair(self, handles: int) -> None:
        """Acquire a lock with each handle, then release it."""
        paths = [f"/bench/lock-{handle}" for handle in range(handles)]
        grants = self._call([LockAcquire(path, None, _OWNER) for path in paths])
        self._call([LockRelease(path, grant.token) for path, grant in zip(paths, grants, strict=True)])

    def _call(self, operations: Sequence[Operation]) -> list[Any]:
        """Send a call for each operation, together; return their results."""
        opened, calls, first = self._session, [], len(self.answers) + 1
        low_water = RequestNumber(self._requests)
        for operation in operations:
            self._requests += 1
            calls.append(Call(opened.session, opened.attachment, RequestNumber(self._requests), low_water, (), operation))
        self.run(calls)
        # Pause until the last acknowledgement has arrived, and a client would have sent its next write.
        pause: list[bool] = []
        self.stepped.call_later(2 * _MESSAGE_S, pause.append, True)
        self.stepped.run_until(lambda: pause)
        return [self.answers[first + number].result for number in range(len(calls))]


def _ignore_data(data: bytes) -> None:
    pass


def _raise_error(error: BaseException) -> None:
    raise error


class Profile:
    """Counts the calls of Python functions by node: a call belongs to the node whose loop or connection runs it."""

    def __init__(self, cluster: Cluster) -> None:
        self.calls: dict[NodeId, Counter[str]] = {node.node_id: Counter() for node in cluster.nodes}
        self._owners = {id(part): node.node_id for node in cluster.nodes for part in self._parts(cluster, node)}
        self._owner: NodeId | None = None
        self._depth = 0

    @staticmethod
    def _parts(cluster: Cluster, node: Node) -> list[object]:
        client = [cluster._client] if node is cluster.leader else []
        return [node.loop, *node.peers._incoming.values(), *client]

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            if self._owner is None:
                self._owner = self._owners.get(id(frame.f_locals.get("self")))
            if self._owner is not None:
                self._depth += 1
                code = frame.f_code
                self.calls[self._owner][f"{code.co_filename.rpartition('coord_core/')[2]}:{code.co_qualname}"] += 1
        elif event == "return" and self._owner is not None:
            self._depth -= 1
            if not self._depth:
                self._owner = None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--handles", type=int, default=1, help="writes that are sent together")
    parser.add_argument("--pairs", action="store_true", help="acquire and release locks instead of writing")
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--functions", type=int, default=0, help="list so many functions")
    parser.add_argument("--plain", action="store_true", help="count nothing")
    arguments = parser.parse_args()
    cluster = Cluster()
    operation, name = (cluster.pair, "pair") if arguments.pairs else (cluster.write, "write")
    for _ in range(20):
        operation(arguments.handles)
    profile = Profile(cluster)
    if not arguments.plain:
        sys.setprofile(profile)
    for _ in range(arguments.rounds):
        operation(arguments.handles)
    sys.setprofile(None)
    if arguments.plain:
        return
    writes = arguments.rounds * arguments.handles
    for what, node in (("leader", cluster.leader), ("follower", cluster.follower)):
        calls = profile.calls[node.node_id]
        turns = sum(number for function, number in calls.items() if function.endswith(":Replica.turn"))
        print(f"{what}: {turns / arguments.rounds:.1f} turns, {sum(calls.values()) / writes:.1f} calls a {name}")
        for function, number in calls.most_common(arguments.functions):
            print(f"  {number / writes:6.2f} {function}")


if __name__ == "__main__":
    main()
