"""`coord parking`: listing parked work, and skipping a message that will never run."""

import json
from typing import Any

import pytest

import coord_core
from coord_core.cli.commands import parking
from coord_core.cli.exits import Exit
from coord_core.client.resources.parking import ParkedKeyStatus, ParkingStatus
from tests.support.dev_cluster import Dev, coord


def test_parked_messages_are_listed_and_an_operator_can_deliver_the_next_one(shared_cluster: Dev) -> None:
    """A piece that was delivered and purged from its queue blocks the others, until an operator skips it."""

    def ask(*words: str, code: int = Exit.OK) -> Any:
        found = coord("--url", shared_cluster.url, "-o", "json", "parking", *words)
        assert found.returncode == code, found.stderr
        return json.loads(found.stdout) if found.stdout else {}

    with coord_core.connect(shared_cluster.url, label="sender") as client:
        lot = client.parking("/mail/lot")
        for name in ("one", "two", "three"):
            lot.park("alice", name, b"digest", lock="/mail/alice")
        with lot.consume() as pieces:
            assert next(pieces).id == "one"
            pieces.commit()
            (listed,) = ask("ls", "mail/")["lots"]
            assert (listed["name"], listed["pieces"], listed["waiting"]) == ("/mail/lot", 2, 2)
            assert listed["consumer"].endswith("sender")
        (key,) = ask("show", "/mail/lot")["keys"]
        assert (key["key"], key["lock"], key["waiting"], key["called"]) == ("alice", "/mail/alice", 2, 1)
        assert [piece["id"] for piece in ask("show", "/mail/lot", "alice")["pieces"]] == ["two", "three"]
        moved = ask("call-next", "/mail/lot", "alice")
        assert (moved["given_up"], moved["called"]) == (1, 1)
        assert [piece.id for piece in lot.waiting("alice")] == ["three"]
        assert ask("drop", "/mail/lot", "alice", "three")["was"] == "waiting"
        assert not lot.waiting("alice")
        ask("drop", "/mail/lot", "alice", "three", code=Exit.NOT_FOUND)
    ask("call-next", "/mail/lot", "alice", code=Exit.NOT_FOUND)
    ask("show", "/nothing/here", code=Exit.NOT_FOUND)


@pytest.mark.parametrize(("limit", "count"), [(None, 5), (3, 3), (9, 5)])
async def test_all_keys_of_parked_messages_are_fetched_across_pages(
    limit: int | None, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each response has only some of the keys."""
    monkeypatch.setattr(parking, "ROWS", 2)
    keys = [ParkedKeyStatus(name, "/lock", 1, 0, 0.0) for name in "abcde"]

    class Lot:
        async def info(self, limit: int, after: str = "") -> ParkingStatus:
            found = tuple(key for key in keys if key.key > after)[:limit]
            return ParkingStatus("/lot", 5, 0, 0, None, len(keys), found)

    assert [key async for page in parking._pages_of_keys(Lot(), limit) for key in page.keys] == keys[:count]
