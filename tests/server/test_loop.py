"""When a node's loop runs a turn, and how it batches commands."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from coord_core.access import FULL_RIGHTS
from coord_core.protocol.messages import Submit
from coord_core.raft.outbox import Persist, PersistAck
from coord_core.replica import Effects
from coord_core.server import loop
from coord_core.server.loop import NodeLoop
from coord_core.server.loop_stats import LoopStats
from coord_core.storage.api import Batch
from coord_core.types import LogIndex, Term
from tests.support.waiting import until_async


class FakeReplica:
    """A fake replica that only records the input of each turn."""

    must_apply = has_slices = False
    log_ends = persisted = None

    def __init__(self) -> None:
        self.waiting: list[int] = []
        self.taken: list[list[int]] = []
        #: The effects that the next loop iteration gets from this fake replica.
        self.effects = Effects()

    def request(self, connection: int, message: Submit, rights: object) -> None:
        self.waiting.append(message.seq)

    def receive(self, message: object) -> None:
        """A message of another node, which needs a turn."""

    def connection_closed(self, connection: int) -> None:
        """The replica only forgets where to send answers."""

    def turn(self, now_ms: int) -> Effects:
        self.taken.append(self.waiting)
        self.waiting = []
        effects, self.effects = self.effects, Effects()
        return effects

    def has_work(self) -> bool:
        return False


@pytest.fixture
async def turns() -> FakeReplica:
    return FakeReplica()


@pytest.fixture
async def written() -> list[Batch]:
    """What was written to the storage."""
    return []


@pytest.fixture
async def sent() -> list[tuple[str, int]]:
    """What was sent to clients: whether it was an answer or pushed, and the connection."""
    return []


@pytest.fixture
async def node_loop(turns: FakeReplica, written: list[Batch], sent: list[tuple[str, int]]) -> AsyncIterator[NodeLoop]:
    storage = SimpleNamespace(watch_disk_space=lambda *callbacks: None, write=lambda batch, done, failed: written.append(batch))
    node: Any = {
        "replica": turns,
        "storage": storage,
        "effect_handler": SimpleNamespace(
            audit=None,
            deliver=lambda replies: sent.extend(("answer", connection) for connection, _ in replies),
            push=lambda pushes: sent.extend(("push", connection) for connection, _ in pushes),
        ),
    }
    node_loop = NodeLoop(name="n1", **node, tick_ms=60_000, stats=LoopStats(), failed=pytest.fail)
    yield node_loop
    node_loop.stop()


@pytest.fixture
async def submit(node_loop: NodeLoop) -> Any:
    return lambda seq, **options: node_loop.take(1, [Submit(seq, msgspec.Raw(b""), **options)], FULL_RIGHTS)


async def test_deferrable_command_is_batched_with_the_next_request(
    turns: FakeReplica, submit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "BATCH_DELAY_S", 60)
    submit(1, can_wait=True)
    await asyncio.sleep(0)
    assert turns.taken == []
    submit(2)
    await asyncio.sleep(0)
    assert turns.taken == [[1, 2]]


async def test_unrelated_event_does_not_trigger_a_write_of_delayed_commands(
    turns: FakeReplica, node_loop: NodeLoop, submit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower that is late with an acknowledgement causes a turn without a write."""
    monkeypatch.setattr(loop, "BATCH_DELAY_S", 60)
    submit(1, can_wait=True)
    late: Any = None
    node_loop.receive(late)
    await asyncio.sleep(0)
    assert turns.taken == [[]]
    submit(2)
    await asyncio.sleep(0)
    assert turns.taken == [[], [1, 2]]


async def test_deferrable_command_is_batched_with_an_earlier_pending_request(turns: FakeReplica, submit: Any) -> None:
    submit(1)
    submit(2, can_wait=True)
    await asyncio.sleep(0)
    assert turns.taken == [[1, 2]]


async def test_deferrable_command_is_not_lost_when_its_connection_closes(
    turns: FakeReplica, node_loop: NodeLoop, submit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "BATCH_DELAY_S", 60)
    submit(1, can_wait=True)
    node_loop.connection_closed(1)
    await asyncio.sleep(0)
    assert turns.taken == [[1]]


async def test_full_batch_of_deferrable_commands_is_not_delayed(
    turns: FakeReplica, submit: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "BATCH_DELAY_S", 60)
    monkeypatch.setattr(loop, "DELAYED_MAX", 2)
    for seq in range(3):
        submit(seq, can_wait=True)
    await asyncio.sleep(0)
    assert turns.taken == [[0, 1, 2]]


async def test_deferrable_command_is_written_after_the_batch_delay(turns: FakeReplica, submit: Any) -> None:
    submit(1, can_wait=True)
    await until_async(lambda: turns.taken)
    assert turns.taken == [[1]]


async def test_empty_write_reaches_the_storage(turns: FakeReplica, submit: Any, written: list[Batch]) -> None:
    """An empty write is the read barrier of a storage that other nodes may take over."""
    turns.effects.persist = Persist((), None, PersistAck(Term(1), LogIndex(1), Term(1), 1))
    submit(1)
    await asyncio.sleep(0)
    assert written == [Batch()]


async def test_pushed_records_are_sent_before_the_responses_to_other_clients(
    turns: FakeReplica, submit: Any, sent: list[tuple[str, int]]
) -> None:
    answer: Any = object()
    turns.effects = Effects(replies=[(1, answer), (2, answer)], pushes=[(2, answer), (3, answer)])
    submit(1)
    await until_async(lambda: len(sent) >= 4)
    assert sent == [("push", 3), ("answer", 1), ("answer", 2), ("push", 2)]


async def test_pushed_records_are_sent_to_a_client_that_gets_no_response(
    turns: FakeReplica, submit: Any, sent: list[tuple[str, int]]
) -> None:
    turns.effects = Effects(pushes=[(2, Any)])
    submit(1)
    await until_async(lambda: sent)
    assert sent == [("push", 2)]
