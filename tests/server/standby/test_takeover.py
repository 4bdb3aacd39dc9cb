"""Which owner a standby connects to, and names to its clients."""

import asyncio
import random
from dataclasses import replace
from unittest.mock import Mock

import pytest

from coord_core.errors import Unavailable
from coord_core.protocol.members import Member
from coord_core.server.standby import takeover
from coord_core.server.standby.owner_watch import OwnerWatch
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import Ownership
from coord_core.types import NodeId


async def named_after_each(polls: list[Ownership | None], monkeypatch: pytest.MonkeyPatch, *listed: str) -> list[str]:
    """Return the address that the standby uses after each successful poll.  None: the database does not answer."""
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.0)
    failed = [Unavailable("away") if poll is None else poll for poll in polls]
    shared = Mock(observe=Mock(side_effect=[*failed, EOFError]), take=Mock(return_value=False))
    watch, seen = OwnerWatch(Mock(), Mock(), Mock(), Mock()), list[Ownership]()
    watch.follow = Mock()
    watch._on_members(tuple(Member(NodeId(2), name, f"{name}:1", f"{name}:1", "") for name in listed))
    storage = StorageThread(asyncio.get_running_loop())
    with pytest.raises(EOFError):
        await takeover.Takeover("own", "own:1", storage, watch, seen.append).own(shared)
    await storage.close()
    assert [call.args[0] for call in watch.follow.call_args_list] == seen
    return [owner.address for owner in seen]


@pytest.mark.parametrize("seed", range(20))
async def test_owner_in_a_copy_is_never_used(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies replace the database again and again.  Between them, other nodes take over there, in the original's next epochs."""
    chance, polls, expected = random.Random(seed), list[Ownership | None](), list[str]()
    original = Ownership(1, "original", "original:1", 0, "cluster")
    for _ in range(10):
        original = replace(original, epoch=original.epoch + chance.randrange(2), beat=original.beat + chance.randrange(1, 9))
        count = chance.randrange(1, 4)
        polls += [original] * count
        expected += [""] * count
        if is_taken := chance.random() < 0.5:
            own = Ownership(original.epoch + 1, "copy", "copy:1", original.beat + 1, "cluster")
            polls += [own, replace(own, beat=own.beat + 1), None, replace(own, beat=own.beat + 1)]
            expected += ["copy:1"] * 2
        if not is_taken or chance.random() < 0.5:
            polls.append(None)
    named = await named_after_each(polls, monkeypatch)
    assert "original:1" not in named
    assert named.count("copy:1") >= expected.count("copy:1")


async def test_successor_that_the_former_owner_has_listed_is_used_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A takeover costs no wait for a heartbeat."""
    polls: list[Ownership | None] = [Ownership(2, "b", "b:1"), Ownership(3, "stranger", "stranger:1")]
    assert await named_after_each(polls, monkeypatch, "a", "b") == ["b:1", ""]
