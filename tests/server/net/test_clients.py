"""A node's broadcast reaches every client, and does not block the node."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from coord_core.access import FULL_RIGHTS
from coord_core.config import LimitsConfig
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Members
from coord_core.server.net import clients as clients_module
from coord_core.server.net.clients import Clients
from coord_core.server.net.connections import AcceptedConnection
from coord_core.types import NodeId
from coord_core.wire import codec
from tests.support.waiting import until_async


class Transport:
    """A fake transport that records what is written."""

    def __init__(self) -> None:
        self.written: list[bytes] = []

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: bytes) -> None:
        self.written.append(data)


def members(name: str) -> Members:
    return Members((Member(NodeId(1), name, "127.0.0.1:1", "127.0.0.1:2", "life"),))


async def test_member_list_is_sent_in_batches_and_clients_get_the_latest(monkeypatch: pytest.MonkeyPatch) -> None:
    """With ten thousand clients, a node would miss its heartbeats.  An older list must not arrive after a newer one."""
    monkeypatch.setattr(clients_module, "NOTIFIED_AT_A_TIME", 2)
    unused: Any = None
    clients = Clients(LimitsConfig(), unused, unused, unused)
    transports = [Transport() for _ in range(5)]
    for transport in transports:
        clients.add(cast(AcceptedConnection, SimpleNamespace(transport=transport)), FULL_RIGHTS)
    first, second = members("first"), members("second")
    clients.send_members(first)
    assert [len(transport.written) for transport in transports] == [1, 1, 0, 0, 0]
    clients.send_members(second)
    await until_async(lambda: all(codec.encode_messages([second]) in transport.written for transport in transports))
    assert [len(transport.written) for transport in transports] == [2, 2, 1, 1, 1]
