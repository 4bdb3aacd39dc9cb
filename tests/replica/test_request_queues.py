"""The command queue is bounded in number and in bytes, keeps order, and never starves a large command."""

import pytest

from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseAttachment, CloseSession, OpenSession
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.operations import Cancel
from coord_core.replica.pending_requests import Origin
from coord_core.replica.request_queues import CONTROL, CommandQueue, Proposal

OWNER = Owner("host", 1)


def proposal(size: int, seq: int = 1) -> Proposal:
    return Proposal(Origin(1, seq), OpenSession(1_000, OWNER), OpenSession, b"x" * size)


def test_queue_refuses_commands_over_its_count_limit():
    queue = CommandQueue(limit=2, bytes_max=1_000)
    assert [queue.put(proposal(1)) for _ in range(3)] == [True, True, False]


def test_queue_refuses_commands_over_its_byte_limit_until_drained():
    queue = CommandQueue(limit=10, bytes_max=100)
    assert queue.put(proposal(60))
    assert not queue.put(proposal(60))
    queue.take(10, 1_000)
    assert queue.put(proposal(60))


def test_take_returns_one_command_even_if_it_exceeds_the_byte_limit():
    """Otherwise it would block the queue forever."""
    queue = CommandQueue(limit=10, bytes_max=1_000)
    queue.put(proposal(500, seq=1))
    queue.put(proposal(10, seq=2))
    assert [p.origin.seq for p in queue.take(10, 100)] == [1]
    assert [p.origin.seq for p in queue.take(10, 100)] == [2]


@pytest.mark.parametrize(
    ("kind", "control"),
    [
        (LockRelease, True),
        (Cancel, True),
        (CloseSession, True),
        (CloseAttachment, True),
        (LockAcquire, False),
        (OpenSession, False),
    ],
)
def test_commands_that_free_resources_are_control_commands(kind, control):
    assert (kind in CONTROL) is control
