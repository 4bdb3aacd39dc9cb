"""A member that joins again is in its group once, with its latest metadata, until it leaves or an operator removes it."""

import asyncio
import gc
import pickle
import random

import pytest

from coord_core import AsyncClient, Detached, InvalidRequest, LimitExceeded, NotHolder, OutcomeUnknown
from coord_core.protocol.groups import GroupJoin
from tests.client.shells import ASYNC_ONLY
from tests.support.tiers import slow
from tests.support.waiting import until_async

pytestmark = pytest.mark.usefixtures("frequent_keep_alives")


@pytest.fixture
def client(shell, local):
    shell.clients.append(shell.make(local.url))
    return shell.clients[-1]


@pytest.fixture
async def admin(local):
    async with AsyncClient(local.admin_url) as admin:
        yield admin


async def until_listed(admin, *metadata):
    async def is_listed():
        members = await admin.group("/g").members()
        assert len(members) <= 1
        return tuple(each.metadata for each in members) == metadata

    await until_async(is_listed, f"the members {metadata}")


def on_next(kind, client, monkeypatch, action):
    """Call `action(call)` when the client has submitted its next operation of this kind, and before it has an answer."""
    driver = client._core.driver()
    submit = driver.submit

    def intercept(operation, *args, **kwargs):
        call, answer = submit(operation, *args, **kwargs)
        if isinstance(operation, kind):
            monkeypatch.setattr(driver, "submit", submit)
            driver.loop.call_soon(action, call)
        return call, answer

    monkeypatch.setattr(driver, "submit", intercept)


async def test_member_comes_back_with_the_metadata_that_was_set_during_an_outage(shell, local, client, admin):
    member = await shell.go(client.group("/g").join, b"old", rejoin=True)
    first = member.member
    async with local.outage([client]):
        local.pause()  # the client gives up closing its old session
        assert not member.is_member_locally()
        with pytest.raises(OutcomeUnknown):
            await shell.go(member.update, b"announced", 5)
        assert await shell.go(member.update, b"new") == ()
        with pytest.raises(LimitExceeded):
            await shell.go(member.update, bytes(5000))
    await until_listed(admin, b"new")
    await until_async(member.is_member_locally)
    assert member.member > first


@ASYNC_ONLY
async def test_update_that_times_out_is_sent_later_in_the_same_session(local, admin):
    async with AsyncClient(f"{local.url}&ttl=10m") as client:
        member = await client.group("/g").join(b"old", rejoin=True)
        async with local.stopped([client]):
            updating = asyncio.create_task(member.update(b"new"))
            await asyncio.sleep(0.01)
            local.pause()
            await updating
        await until_listed(admin, b"new")
        assert client.session.loss is None


@pytest.mark.parametrize("end", ["leave", "close"])
async def test_member_that_ends_during_an_outage_stays_out(shell, local, client, admin, end):
    member = await shell.go(client.group("/g").join, rejoin=True)
    gone = shell.start(member.wait_gone)
    async with local.outage([client]):
        assert not gone.done()
        await (shell.go(member.leave) if end == "leave" else shell.go(client.close, 0.01))
        await gone
    assert [each for each in await admin.group("/g").members() if each.member > member.member] == []
    assert not member.is_member_locally()


async def test_member_that_an_operator_removes_stays_out(shell, client, admin):
    member = await shell.go(client.group("/g").join, rejoin=True)
    await admin.group("/g").remove(member.member)
    await shell.go(member.wait_gone)
    with pytest.raises(NotHolder):
        await shell.go(member.update, b"")
    assert await admin.group("/g").members() == ()


@ASYNC_ONLY
async def test_member_waits_for_the_session_that_an_operator_ends(client, admin):
    """Work under the locks of that session may still run, so the member must not close it."""
    member = await client.group("/g").join(rejoin=True)
    await client.lock("/x").acquire()
    session = client.session.session_id
    ending = asyncio.create_task(admin.end_session(session))
    await until_async(lambda: client.session.session_id not in (None, session))
    assert await admin.lock("/x").acquire(0.2) is None
    await until_listed(admin, b"")
    await admin.end_session(session, force=True)
    await ending
    await until_async(member.is_member_locally)


@ASYNC_ONLY
@pytest.mark.parametrize("event", ["leave", "close", "update", "timeout"])
async def test_event_while_the_join_is_under_way(client, admin, monkeypatch, event):
    member = await client.group("/g").join(b"old", rejoin=True)
    action, listed = {
        "leave": (lambda _: asyncio.ensure_future(member.leave()), []),
        "close": (lambda _: asyncio.ensure_future(client.close()), []),
        "update": (lambda _: asyncio.ensure_future(member.update(b"new")), [b"new"]),
        "timeout": (client._core.driver().cancel, [b"old"]),
    }[event]
    on_next(GroupJoin, client, monkeypatch, action)
    async with admin.group("/g").changes() as changes:
        await admin.group("/g").members()  # the watch has its first state by now
        await admin.end_session(client.session.session_id, force=True)
        assert [(await anext(changes)).what for _ in range(2)] == ["left", "joined"]
    await until_async(lambda: member.is_member_locally() == bool(listed))
    await until_listed(admin, *listed)


@ASYNC_ONLY
async def test_member_that_the_program_has_dropped_comes_back(local, admin, tmp_path):
    """Even with an unpickled client, which closes itself when it is not in use."""
    (tmp_path / "token").write_text("app")
    client = AsyncClient(f"{local.url.replace('app@', '')}&token_file={tmp_path}/token")
    group = pickle.loads(pickle.dumps(client.group("/g")))
    first, core = (await group.join(rejoin=True)).member, group._client
    del group
    async with local.outage([core]):
        gc.collect()

    async def is_back():
        return any(each.member > first for each in await admin.group("/g").members())

    await until_async(is_back)
    await core._close(10)


async def test_rejoin_is_refused_if_the_client_ends_with_its_session(shell, node):
    for options in ({"session_id": 7}, {"detached": Detached("/job")}):
        with pytest.raises(InvalidRequest, match="shared or detached"):
            await shell.go(shell.connect(node, **options).group("/g").join, rejoin=True)


@ASYNC_ONLY
@pytest.mark.parametrize("seed", [slow(seed) for seed in range(40)])
async def test_member_is_listed_once_after_any_sequence_of_events(local, nodes, client, admin, seed):
    rng, group, latest = random.Random(seed), client.group("/g"), b""
    group.callback("echo")(lambda text: text)
    member, updates = await group.join(rejoin=True), []
    for step in range(15):
        event = rng.choice(["update", "update", "disconnect", "end", "rights"])
        if event == "update":
            latest = b"%d" % step
            updates.append(asyncio.create_task(member.update(latest)))
        elif event == "disconnect":
            nodes.disconnect_clients()
        elif event == "rights":
            async with local.without_rights([client], *rng.choice([("read", "/test"), ("use", "/other")])):
                await asyncio.sleep(rng.random() / 6)
        elif client.session.session_id is not None:
            await admin.end_session(client.session.session_id, force=True)
        await asyncio.sleep(rng.choice([0, 0.002, 0.05]))
        assert len(await admin.group("/g").members()) <= 1
    await asyncio.gather(*updates)
    await until_listed(admin, latest)
    await until_async(member.is_member_locally)


# --- the default -----------------------------------------------------------------------------------------------------------------


async def test_member_comes_back_by_default_and_wait_gone_reports_the_loss(shell, local, client, admin):
    member = await shell.go(client.group("/g").join, b"here")
    first = member.member
    async with local.outage([client]):
        await shell.go(member.wait_gone)
    await until_async(member.is_member_locally)
    await until_listed(admin, b"here")
    assert member.member > first
    gone = shell.start(member.wait_gone)
    await admin.group("/g").members()
    assert not gone.done()
    await admin.group("/g").remove(member.member)
    await gone
    await until_async(lambda: unwrapped(member)._gone.is_set())
    await until_listed(admin)


def unwrapped(member):
    return getattr(member, "_inner", member)


@ASYNC_ONLY
@pytest.mark.parametrize("is_back", [False, True])
@pytest.mark.parametrize("noticed_by", ["wait_gone", "is_member_locally", "session"])
async def test_program_that_joins_again_itself_is_listed_once(local, client, admin, noticed_by, is_back):
    former = await client.group("/g").join(b"first")
    first = former.member
    async with local.outage([client]):
        if noticed_by == "wait_gone":
            await former.wait_gone()
        elif noticed_by == "is_member_locally":
            assert not former.is_member_locally()
    if is_back:
        await until_async(lambda: former.member > first)
    member = await client.group("/g").join(b"first" if noticed_by == "session" else b"second")
    assert former._gone.is_set()

    async def is_alone():
        return [each.member for each in await admin.group("/g").members()] == [member.member]

    await until_async(is_alone)


@ASYNC_ONLY
async def test_further_member_replaces_none_that_the_program_still_uses(local, client):
    group = client.group("/g")
    first = await group.join(b"first")
    async with local.outage([client]):
        await first.wait_gone()
    await until_async(first.is_member_locally)
    others = [await group.join(b"other"), await group.join(b"other")]
    assert [each.member for each in await group.members()] == [each.member for each in (first, *others)]


@ASYNC_ONLY
async def test_member_of_a_detached_session_ends_with_it_by_default(local, admin):
    async with AsyncClient(local.url, detached=Detached("/job")) as client:
        member = await client.group("/g").join()
        await admin.end_session(client.session.session_id, force=True)
        await member.wait_gone()
        assert member._gone.is_set()
