"""The client's rows of `tests.stop_first`.  Leases last an hour, so only the holder's own report lets the next holder start."""

import asyncio
import contextlib

import pytest

from coord_core import Detached, LeadershipLost, LockLost, LostError
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import SESSION_TTL_MS_MIN, Attempt, OpenDetached
from tests import stop_first
from tests.client.shells import ASYNC_ONLY
from tests.support.waiting import TIMEOUT_S, until_async

pytestmark = ASYNC_ONLY

PATH, HOUR_S = "/it", 3_600
LONG = f"/test?ttl={HOUR_S}s"

HANDLES = {
    "lock": lambda client: client.lock(PATH),
    "permits": lambda client: client.semaphore(PATH, 1),
    "read-write lock": lambda client: client.read_write_lock(PATH).write(),
    "leadership": lambda client: client.election(PATH).lead(),
}


class Work:
    """Works under a resource until it learns of the revocation.  Then it stops when the test sets `may_stop`."""

    def __init__(self, resource):
        self.resource = resource
        self.started, self.is_told, self.may_stop = asyncio.Future(), asyncio.Event(), asyncio.Event()

    async def in_session(self, client):
        with contextlib.suppress(LostError):
            async with HANDLES[self.resource](client) as held:
                leads = self.resource == "leadership"
                self.started.set_result((held.epoch if leads else held.token, client.session.session_id))
                await self._run(lambda: not (held.is_leader_locally() if leads else held.is_held_locally()))
        if self.resource == "leadership":
            await client.close()  # after a kill, only this shows that a client with candidacies or subscriptions has stopped

    async def with_lease(self, client, taker):
        if self.resource == "leadership":
            token = await (await taker.election(PATH).enter()).wait_elected()
        else:
            token = (await HANDLES[self.resource](taker).acquire()).token
        session = taker.session.session_id
        await taker.hand_off(HOUR_S)
        lease = client.detached_lease(PATH, token, session)
        await lease.extend(HOUR_S)
        # The cluster waits for one TTL in any case.  So give the session a short one, in a process that dies at once.
        await client._core.driver().command(OpenDetached("/test/job", Attempt(1), SESSION_TTL_MS_MIN, Owner("", 1, ""), b"dies"))
        self.started.set_result((token, session))

        async def is_lost():
            with contextlib.suppress(LockLost):
                await lease.extend(HOUR_S)
            return not lease.remaining()

        await self._run(is_lost)
        await lease.end()

    async def _run(self, is_lost):
        with contextlib.suppress(asyncio.CancelledError):  # a leader's body is cancelled
            await until_async(is_lost)
        self.is_told.set()
        with contextlib.suppress(asyncio.CancelledError):  # that can also come just after it has noticed
            await self.may_stop.wait()
        await self.may_stop.wait()


async def start(work, holder, shell, node):
    if holder == "detached lease":
        await work.with_lease(shell.connect(node), shell.connect(node, LONG, detached=Detached("/job")))
    elif holder == "shared session":
        parent = shell.connect(node, LONG)
        await parent.wait_connected()
        await work.in_session(
            shell.connect(node, LONG, session_id=parent.session.session_id, lease=lambda: parent.session.lease_deadline)
        )
    else:
        await work.in_session(shell.connect(node, LONG, detached=Detached("/job") if holder == "detached session" else None))


async def may_continue(client, resource, token):
    """Ask as another process of the holder would."""
    if resource == "leadership":
        return await client.election(PATH).is_leader(token)
    with contextlib.suppress(LockLost, LeadershipLost):
        await HANDLES[resource](client).check(token)
        return True
    return False


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("row", stop_first.rows("client"), ids=str)
async def test_next_holder_starts_only_after_the_former_one_has_stopped(shell, node, row):
    former, following, operator = Work(row.resource), Work(row.resource), shell.connect(node, LONG)
    tasks = [asyncio.create_task(start(former, row.holder, shell, node))]
    try:
        token, session = await former.started
        tasks.append(asyncio.create_task(following.in_session(shell.connect(node, LONG))))

        async def listed():
            (found,) = (await operator.list_locks(PATH, kinds=("lock", "semaphore", "read-write lock", "election"))).rows
            return found.waiters_total

        await until_async(listed)
        assert await may_continue(operator, row.resource, token)
        taking = asyncio.create_task(stop_first.take_away(operator, row.way, PATH, token, session))
        await former.is_told.wait()
        assert not await may_continue(operator, row.resource, token)
        await asyncio.sleep(0.8 if row.holder == "detached lease" else 0.1)  # longer than the short TTL
        assert await listed() == 1
        assert not taking.done()
        former.may_stop.set()
        assert (await following.started)[0] > token
        await taking
    finally:
        former.may_stop.set()
        following.may_stop.set()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=TIMEOUT_S)
