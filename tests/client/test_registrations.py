"""Each registration comes back by itself, or the client reports its end.  `registration_kinds` has the list."""

import asyncio
import contextlib
import json
import logging
import os
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from coord_core import AsyncClient, UsedAfterFork
from tests.client.registration_clusters import ThreeProcesses
from tests.client.registration_kinds import CONTINUES, ENDS, KINDS, RAISES, WARNS, Member, OnJoin
from tests.client.shells import ASYNC_ONLY, AsyncShell, SyncShell
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.tiers import more, slow
from tests.support.waiting import until_async

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class Table:
    """One registration of each kind.  Each `check_` method tests a column."""

    def __init__(self, shell, cluster, caplog):
        self.shell, self.cluster, self.caplog = shell, cluster, caplog
        self.rows = {kind: kind.make(shell, shell.make(cluster.url), f"/kinds/{at:02}") for at, kind in enumerate(KINDS)}
        self.clients = [each.client for each in self.rows.values()]
        shell.clients += self.clients

    async def check(self, column):
        await asyncio.gather(*(each.register() for each in self.rows.values()))
        await self.expect(lambda kind: CONTINUES)
        await getattr(self, f"check_{column}")()

    async def expect(self, outcome_of):
        async with AsyncClient(self.cluster.admin_url) as other:
            await other.wait_connected(TIMEOUT_S)
            await asyncio.gather(*(expect_row(kind.name, each, outcome_of(kind), other) for kind, each in self.rows.items()))

    async def check_outage(self):
        async with self.cluster.outage(self.clients):
            pass
        await self.expect(lambda kind: kind.outage)

    async def check_ended_session(self):
        """A call that waits gets `SessionClosed` then, which must not look as if the program had closed its client."""
        async with AsyncClient(self.cluster.admin_url) as other:
            lock = other.lock("/kinds/busy")
            await lock.acquire()
            waits = [self.shell.start(client.lock("/kinds/busy").acquire) for client in self.clients]

            async def all_wait():
                return (await other._core.lock_state("/kinds/busy", 0)).waiters_total == len(waits)

            await until_async(all_wait)
            for client in self.clients:
                await other.end_session(client.session.session_id, force=True)
            await until_async(lambda: all(client.session.loss for client in self.clients))
            await self.expect(lambda kind: kind.outage)
            await self.shell.close_all()
            await asyncio.gather(*waits, return_exceptions=True)

    async def check_revoked(self):
        await self.refuse(self.cluster.revoked)

    async def check_expired(self):
        await self.refuse(self.cluster.expired)

    async def check_without_rights(self):
        """The sessions survive, so the cluster keeps the old subscriptions unless their clients end them."""
        await self.refuse(self.cluster.without_rights)
        async with AsyncClient(self.cluster.admin_url) as other:
            for each in self.rows.values():
                if isinstance(each, OnJoin | Member):
                    assert {late.reason for late in (await other.group(each.path).join()).unacknowledged} <= {"gone"}

    async def refuse(self, refusal):
        def has_noticed(each):
            return each.told or any(each.path in message for message in self.logged(logging.ERROR))

        async with refusal(self.clients):
            for kind, each in self.rows.items():
                await until_async(partial(has_noticed, each), f"an error of {kind.name}")
        await self.expect(lambda kind: kind.refusal)
        assert set(Counter(message for message in self.logged(logging.ERROR) if "and tries again" in message).values()) == {1}

    async def check_close(self):
        await self.shell.close_all()
        await self.expect(lambda kind: kind.close)
        await until_async(lambda: not any(map(registered_with, self.clients)), "an empty list of registrations")
        assert self.logged(logging.ERROR) == []

    async def check_fork(self):
        assert await asyncio.to_thread(in_child, self.outcomes_in_child) == {kind.name: kind.fork for kind in KINDS}
        await self.expect(lambda kind: CONTINUES)

    async def outcomes_in_child(self):
        shell, outcomes = type(self.shell)(), {}
        for kind, each in self.rows.items():
            self.caplog.clear()
            for _ in range(2):
                await shell.go(each.client.value("/kinds/value").get)
            warnings = [message for message in self.logged(logging.WARNING) if "fork" in message]
            if warnings:
                outcomes[kind.name] = WARNS if "".join(warnings).count(each.path) == 1 else warnings
                continue
            try:
                await shell.go(each.use)
            except (UsedAfterFork, AttributeError) as error:
                outcomes[kind.name] = RAISES if isinstance(error, UsedAfterFork) else "nothing"
        return outcomes

    def logged(self, level):
        return [record.getMessage() for record in self.caplog.records if (record.name, record.levelno) == ("coord.client", level)]


async def expect_row(name, registered, outcome, other):
    async def has_stopped():
        return not await registered.works(other)

    registered.sent.clear()
    if outcome == CONTINUES:
        await until_async(partial(registered.works, other), f"{name} works")
        assert not registered.told, name
        return
    if registered.waiting is None:
        assert outcome == ENDS, name
    else:
        assert await until_async(lambda: registered.told, f"the end of {name}") == outcome, name
    await until_async(has_stopped, f"{name} has left the cluster")


def in_child(work):
    """Return the result of a coroutine function that runs in a forked child."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        try:
            os.write(writing, json.dumps(asyncio.run(asyncio.wait_for(work(), TIMEOUT_S))).encode())
        finally:
            os._exit(0)
    os.close(writing)
    os.waitpid(pid, 0)
    with open(reading) as pipe:
        return json.load(pipe)


def registered_with(client):
    core = client._core if isinstance(client, AsyncClient) else client._client.core
    return sorted(core.registrations.names())


@pytest.mark.parametrize(
    ("shell", "column"),
    [
        *(more(AsyncShell, column) for column in ("outage", "ended_session", "revoked", "without_rights", "close")),
        *(slow(SyncShell, column) for column in ("outage", "ended_session", "revoked", "without_rights", "close")),
        more(SyncShell, "fork"),
        slow(AsyncShell, "fork"),
    ],
    indirect=["shell"],
)
async def test_table_holds(shell, local, caplog, column):
    await Table(shell, local, caplog).check(column)


class TestWithProcesses:
    @pytest.fixture
    def long_timeouts(self):
        """Keep the client's real timeouts."""

    @pytest.mark.slow
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize("column", ["outage", "revoked", "expired", "without_rights", "fork", "close"])
    async def test_table_holds_on_three_nodes_with_tls(self, shell, tmp_path, caplog, column):
        with contextlib.ExitStack() as stack:
            await Table(shell, await ThreeProcesses(tmp_path, stack).start(), caplog).check(column)
            await shell.close_all()


def test_guide_has_the_same_table():
    page = (Path(__file__).parents[2] / "docs/guide/sessions.md").read_text()
    rows = "".join(f"| {kind.name} | {kind.outage} | {kind.refusal} | {kind.fork} | {kind.close} |\n" for kind in KINDS)
    assert f"---|\n{rows}\n" in page


async def test_what_the_program_has_ended_is_no_longer_registered(shell, node):
    """Otherwise a forked child would warn about it."""
    client = shell.connect(node)
    group, election = client.group("/g"), client.election("/e")
    members = [await shell.go(group.join, rejoin=rejoin) for rejoin in (False, True)]
    stops = [await shell.go(listen, id) for listen in (group.on_join, group.on_leave)]
    stop_messages = await shell.go(client.topic("/t").on_message, id)
    await shell.go(election.on_election, id)
    assert len(registered_with(client)) == 6
    for stop in stops:
        stop()
    await shell.go_in_turn(stop_messages, election.resign, *(member.leave for member in members))
    assert registered_with(client) == []


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_listeners_of_a_shared_session_log_its_end(shell, node, caplog):
    owner = shell.connect(node)
    await shell.go(owner.wait_connected)
    client = shell.connect(node, session_id=owner.session.session_id)
    for listen in (client.topic("/t").on_message, client.group("/g").on_join, client.election("/e").on_election):
        await shell.go(listen, id)
    await shell.go(owner.close)
    await until_async(lambda: caplog.text.count("make a new client") == 3)
    await until_async(lambda: not registered_with(client))


@ASYNC_ONLY
async def test_leader_that_lost_its_rights_is_replaced_only_after_its_work(shell, local):
    async with AsyncClient(local.url) as client, AsyncClient(local.admin_url) as other:
        leader = await client.election("/e").enter(reports_end=True)
        await leader.wait_elected()
        standby = await other.election("/e").enter()
        async with local.without_rights([client]):
            await leader.wait_deposed()
        assert await standby.wait_elected(0.3) is None
        await leader.stopped()
        assert await standby.wait_elected(TIMEOUT_S)
