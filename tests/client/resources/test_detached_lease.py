"""`DetachedLease`, with both clients: a process works under the lock of a detached session, and learns when it has to stop."""

import pytest

from coord_core import Detached, InvalidRequest, LockLost, Unavailable
from tests.support.fake_cluster import refusing_address

HOUR_S = 3_600


@pytest.fixture
async def grant(shell, node):
    """The grant of the lock /l, whose session is handed off."""
    taker = shell.connect(node, "/test", detached=Detached("/etl/load"))
    grant = await shell.go(taker.lock("/l").acquire)
    await shell.go(taker.hand_off, 60)
    return grant


@pytest.fixture
async def client(shell, node):
    return shell.connect(node, "/test")


async def test_process_may_work_for_a_little_less_than_its_lease(shell, client, grant):
    lease = client.detached_lease("/l", grant.token, grant.session_id)
    assert lease.remaining() == 0
    await shell.go(lambda: lease.extend(2 * HOUR_S, lease=HOUR_S))
    await shell.go(lambda: lease.extend(1, lease=0))
    assert 0.9 * HOUR_S < lease.remaining() < 0.99 * HOUR_S
    (row,) = [row for row in (await shell.go(client.list_sessions)).rows if row.session == grant.session_id]
    assert 0.9 * HOUR_S < row.lease_left_ms / 1000 <= HOUR_S < row.detached.held_ms / 1000


async def test_lease_that_has_ended_cannot_be_extended_but_the_session_keeps_the_lock(shell, client, grant):
    lease = client.detached_lease("/l", grant.token, grant.session_id)
    await shell.go(lease.extend, HOUR_S)
    await shell.go(lease.end)
    await shell.go(lease.end)
    assert lease.remaining() == 0
    with pytest.raises(LockLost, match="has ended its lease"):
        await shell.go(lease.extend, HOUR_S)
    await shell.go(client.lock("/l").check, grant.token)


@pytest.mark.parametrize(("name", "everyone", "is_ended"), [("", False, False), ("load", False, True), ("", True, True)])
async def test_close_frees_the_lock_when_all_leases_have_ended(shell, node, client, grant, name, everyone, is_ended):
    first, second = (client.detached_lease("/l", grant.token, grant.session_id, name=name) for _ in range(2))
    await shell.go(first.extend, HOUR_S)
    await shell.go(lambda: second.end(everyone=everyone))
    last = shell.connect(node, "/test", detached=Detached("/etl/load"))
    await shell.go(last.wait_connected)
    await shell.go(last.close)
    assert await shell.go(client.lock("/l").locked) is not is_ended
    await shell.go(first.end)
    assert await shell.go(client.lock("/l").acquire, 60)


async def test_final_end_shortens_the_leases_of_the_others_and_stops_them(shell, client, grant):
    first, second = (client.detached_lease("/l", grant.token, grant.session_id) for _ in range(2))
    await shell.go(first.extend, HOUR_S)
    await shell.go(lambda: second.end(everyone=True, within=600, final=True))
    with pytest.raises(LockLost, match="has ended the work"):
        await shell.go(first.extend, HOUR_S)
    (row,) = [row for row in (await shell.go(client.list_sessions)).rows if row.session == grant.session_id]
    assert 0 < row.lease_left_ms <= 600_000


async def test_extension_names_the_operator_who_has_broken_the_lock(shell, client, grant):
    lease = client.detached_lease("/l", grant.token, grant.session_id)
    await shell.go(lease.extend, HOUR_S)
    await shell.go(client.lock("/l").break_, grant.token, "it hangs", force=True)
    with pytest.raises(LockLost, match="it hangs"):
        await shell.go(lease.extend, HOUR_S)
    assert lease.remaining() == 0


async def test_end_of_the_detached_session_does_not_affect_the_session_of_the_client(shell, client, grant):
    own = await shell.go(client.lock("/own").acquire)
    await shell.go(lambda: client.end_session(grant.session_id, force=True))
    with pytest.raises(LockLost, match="has expired or was closed"):
        await shell.go(client.detached_lease("/l", grant.token, grant.session_id).extend, HOUR_S)
    await shell.go(own.check)


async def test_extension_without_a_cluster_is_unavailable(shell):
    lease = shell.connect([refusing_address()], "/test?timeout=50ms").detached_lease("/l", 1, 1)
    with pytest.raises(Unavailable):
        await shell.go(lease.extend, HOUR_S)
    assert lease.remaining() == 0


@pytest.mark.parametrize(("hold", "lease"), [(0, None), (-1, None), (1, -1), (1, 8 * 24 * HOUR_S), (float("nan"), 1)])
async def test_invalid_duration_is_refused(shell, client, hold, lease):
    with pytest.raises(InvalidRequest):
        await shell.go(lambda: client.detached_lease("/l", 1, 1).extend(hold, lease=lease))
