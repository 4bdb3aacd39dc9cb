"""No list of the client ends in silence: it is complete, or says that more follows."""

import asyncio
import pickle

import pytest

from coord_core import AsyncClient
from coord_core.client.any_lock import fetch_any_lock_state, with_all_parties
from coord_core.client.resources import listed
from coord_core.errors import UnsupportedVersion
from tests.support.servers import TIMEOUT_S


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    for name in ("locks.WAITERS", "barriers.WAITERS", "semaphores.PARTIES"):
        monkeypatch.setattr(f"coord_core.machine.locks.{name}_NAMED_MAX", 2)
    monkeypatch.setattr("coord_core.machine.parking.parking_queries.PIECES_NAMED_MAX", 2)
    monkeypatch.setattr("coord_core.machine.topics.topics.TOPICS_LISTED_MAX", 2)


async def test_read_and_topics_say_whether_more_follows(shell, nodes):
    (server,) = await nodes.cluster("n1")
    client = shell.connect([server.client_address])
    topic = client.topic("/0")
    nothing = await shell.go(topic.read)
    assert (nothing, nothing.more) == ([], False)
    for number in range(5):
        await shell.go(topic.publish, b"")
        await shell.go(client.topic(f"/{number}").create)
    for read in (topic.read, client.topics):
        for limit, expected in {0: (0, True), 4: (4, True), 5: (5, False), 6: (5, False)}.items():
            found = pickle.loads(pickle.dumps(await shell.go(read, limit=limit)))
            assert isinstance(found, list)
            assert (len(found), found.more) == expected


@pytest.mark.parametrize(
    ("take", "listing"),
    [
        (lambda client, label: client.lock("/hot", label=label).acquire(), lambda client: client.lock("/hot").waiters),
        (
            lambda client, label: client.semaphore("/hot", 1, label=label).acquire(),
            lambda client: client.semaphore("/hot", 1).waiters,
        ),
        (
            lambda client, label: client.semaphore("/hot", 9, label=label).acquire(),
            lambda client: client.semaphore("/hot", 9).holders,
        ),
        (lambda client, label: client.election("/hot", label=label).enter(), lambda client: client.election("/hot").candidates),
    ],
)
async def test_holders_and_waiters_are_listed_completely_and_in_order(nodes, take, listing):
    await nodes.cluster("n1")
    async with AsyncClient(nodes.url()) as client, asyncio.timeout(TIMEOUT_S):
        taking = [asyncio.ensure_future(take(client, str(number))) for number in range(6)]
        whole = ()
        while len(whole) < 5 or whole[-1].owner.label != "5":
            whole = await listing(client)()
        part = await listing(client)(3)
        assert [party.owner.label for party in whole][-5:] == list("12345")
        assert (whole.more, len(part), part.more) == (False, 3, True)
    await asyncio.gather(*taking, return_exceptions=True)


@pytest.mark.parametrize(
    "take",
    [
        lambda client: client.lock("/hot").acquire(),
        lambda client: client.semaphore("/hot", 3).acquire(),
        lambda client: client.read_write_lock("/hot").write().acquire(),
        lambda client: client.barrier("/hot", 9).wait(),
    ],
)
async def test_operators_get_all_parties_of_any_kind_of_lock(nodes, take):
    await nodes.cluster("n1")
    clients = [AsyncClient(nodes.url()) for _ in range(6)]
    taking = [asyncio.ensure_future(take(each)) for each in clients]
    async with AsyncClient(nodes.url()) as client, asyncio.timeout(TIMEOUT_S):
        sessions = set()
        while len(sessions) < 6:
            state, is_cut = await with_all_parties(client, "/hot", (await fetch_any_lock_state(client, "/hot", 100))[0])
            parties = (getattr(state, "holder", None), *getattr(state, "holders", ()), *state.waiters)
            sessions = {party.session for party in parties if party is not None}
        assert not is_cut
    await asyncio.gather(*(each.close() for each in clients))
    await asyncio.gather(*taking, return_exceptions=True)


@pytest.mark.parametrize("hold_version", [0, 6])
async def test_parked_work_is_listed_completely(nodes, hold_version):
    await nodes.cluster("n1", hold_version=hold_version)
    async with AsyncClient(nodes.url()) as client, client.lock("/busy"):
        for number in range(5):
            await client.parking("/lot").park("key", str(number), b"", lock="/busy")
        found = await client.parking("/lot").waiting("key")
    assert ([piece.id for piece in found], found.more) == (list("01234"), False)


async def test_list_says_that_more_follows_if_the_leader_cannot_send_further_pages(caplog):
    async def fetch(_, skip):
        if skip:
            raise UnsupportedVersion("unknown field")
        return (0, 1), 5

    listed._warn_of_version.cache_clear()
    found = await listed.read_pages(fetch, None)
    assert (found, found.more) == ((0, 1), True)
    assert "only its first 2 entries" in caplog.text


async def test_queue_that_moves_between_two_pages_is_not_reported_as_complete():
    queue = list(range(5))

    async def fetch(_, skip):
        page, total = queue[skip : skip + 3], len(queue)
        del queue[0]
        return page, total

    found = await listed.read_pages(fetch, None)
    assert (found, found.more) == ((0, 1, 2, 4), True)
