"""After a failover, a full leader admits the processes that hold something before new programs."""

import msgspec
import pytest

from coord_core.config import LimitsConfig
from coord_core.protocol.commands import CloseSession, OpenAttachment, OpenSession
from coord_core.protocol.messages import ATTACHED, KeepAlive, KeptAlive, Refused, Submit
from coord_core.protocol.results import SessionOpened
from coord_core.wire import codec
from tests.support.servers import OWNER, RawClient
from tests.support.waiting import until_async

OPEN = Submit(1, msgspec.Raw(codec.encode_command(OpenSession(60_000, OWNER))))


async def new_leader(nodes, places):
    await nodes.stop("n1")
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=places))
    await until_async(lambda: not node._member_node._loop._replica._leader_state.has_unseen, "all sessions seen")
    return node


@pytest.fixture
async def ask():
    """Sends a request on a new connection, which stays open, and returns the answer."""
    clients = []

    async def send(node, request):
        clients.append(client := await RawClient.connect_and_greet(node.client_address))
        client.send_message(request)
        return await client.next_message()

    yield send
    for client in clients:
        await client.close()


async def sessions(nodes, *, holders, idle=0):
    (node,) = await nodes.cluster("n1")
    client = await RawClient.connect_and_greet(node.client_address)
    opened = [await client.open_session() for _ in range(holders + idle)]
    for number, session in enumerate(opened[:holders]):
        await client.lock(session, 1, f"/held/{number}")
    return client, opened


def keep_alive(session):
    return KeepAlive(1, session.session, 1, session.attachment)


async def test_new_programs_get_only_the_places_that_holders_do_not_need(nodes, ask) -> None:
    _, (first, second, idle) = await sessions(nodes, holders=2, idle=1)
    node = await new_leader(nodes, places=3)
    assert isinstance((await ask(node, OPEN)).result, SessionOpened)
    for request in (OPEN, keep_alive(idle)):
        refused = await ask(node, request)
        assert isinstance(refused, Refused)
        assert "for programs that hold something" in refused.message
    for holder in (first, second):
        assert isinstance(await ask(node, keep_alive(holder)), KeptAlive)


async def test_holder_gets_in_although_programs_without_a_session_fill_the_leader(nodes, ask) -> None:
    _, (holder,) = await sessions(nodes, holders=1)
    node = await new_leader(nodes, places=1)
    readers = [await RawClient.connect_and_greet(node.client_address) for _ in range(3)]
    assert isinstance(await ask(node, keep_alive(holder)), KeptAlive)
    assert (await readers[0].status()).connections == 4


async def test_attached_holder_and_the_owner_of_its_session_both_keep_a_place(nodes, ask) -> None:
    client, (owner,) = await sessions(nodes, holders=0, idle=1)
    attached = await client.do(OpenAttachment(owner.session, OWNER))
    await client.lock(msgspec.structs.replace(owner, attachment=attached.attachment), 1, "/held")
    node = await new_leader(nodes, places=2)
    assert isinstance(await ask(node, keep_alive(owner)), KeptAlive)
    assert isinstance(await ask(node, OPEN), Refused)
    assert isinstance(await ask(node, KeepAlive(1, owner.session, ATTACHED, attached.attachment)), KeptAlive)


async def test_place_of_a_holder_is_free_when_its_session_has_ended(nodes, ask) -> None:
    _, (holder,) = await sessions(nodes, holders=1)
    node = await new_leader(nodes, places=1)
    operator = await RawClient.connect_and_greet(node.client_address)
    await operator.do(CloseSession(holder.session))
    await operator.open_session()
