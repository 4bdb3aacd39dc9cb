"""The id of a lease acts on that lease, and on no other session."""

import json
from pathlib import Path

import msgspec
import pytest

from coord_core import Detached, connect_async
from coord_core.client.client import AsyncClient
from coord_core.console.api.leases import Lease, _resource_digest
from coord_core.console.api.problems import NoSuchLease
from tests.console.browser import Browser
from tests.support.servers import Nodes

#: For each kind of resource: its route, and the options for acquiring it.
KINDS = {
    "lock": ("locks", ""),
    "semaphore": ("semaphores", "limit=1"),
    "read-write lock": ("read-write-locks", "mode=write"),
    "election": ("elections", ""),
}


async def call_api(console: Browser, method: str, kind: str, options: str = ""):
    answer = await console._send(method, f"/api/v1/{KINDS[kind][0]}/x?{options}", b"", {"idempotency-key": "key"})
    return answer.status, json.loads(answer.html) if answer.html else None


async def take(console: Browser, kind: str) -> Lease:
    _, held = await call_api(console, "POST", kind, KINDS[kind][1])
    return Lease.decode(held["lease"], kind, "/x")


async def renew_and_release(console: Browser, kind: str, lease: Lease) -> tuple[int, ...]:
    """Renew and release; return the two statuses."""
    return tuple([(await call_api(console, method, kind, f"lease={lease.encode()}"))[0] for method in ("PUT", "DELETE")])


def unsealed(lease: Lease, **changes: object) -> Lease:
    return msgspec.structs.replace(lease, seal=b"", **changes)


async def test_lease_id_from_another_cluster_cannot_renew_or_release_a_lease(nodes: Nodes, tmp_path: Path, open_console):
    (tmp_path / "other").mkdir()
    others = Nodes(tmp_path / "other")
    try:
        await nodes.cluster("n1")
        await others.cluster("n1")
        here, there = open_console(), open_console(others.url())
        for kind in KINDS:
            own, foreign = await take(here, kind), await take(there, kind)
            assert unsealed(own) == unsealed(foreign)
            assert await renew_and_release(here, kind, foreign) == (410, 204)
            assert await renew_and_release(here, kind, own) == await renew_and_release(there, kind, foreign) == (200, 204)
    finally:
        await others.stop_all()


async def test_tampered_lease_id_cannot_renew_or_release_a_lease(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    console = open_console()
    for kind in KINDS:
        lease = await take(console, kind)
        changes = [{"token": lease.token + 1}, {"ttl_ms": 600_000}, {"attachment": 0}, {"attachment": 1}, {"session": -1}]
        wrong = [(kind, change) for change in changes]
        wrong += [(other, {"subject": _resource_digest(other, "/x")}) for other in KINDS if other != kind]
        for route, change in wrong:
            for made_up in (msgspec.structs.replace(lease, **change), unsealed(lease, **change)):
                assert await renew_and_release(console, route, made_up) in ((410, 204), (404, 404)), (route, change)
        assert await renew_and_release(console, kind, unsealed(lease)) == (410, 204)
        assert await renew_and_release(console, kind, lease) == (200, 204)
        assert await renew_and_release(console, kind, lease) == (410, 204)


@pytest.mark.parametrize("detached", [None, Detached("/x/job")], ids=["plain", "detached"])
async def test_made_up_lease_id_has_no_effect_on_the_session_of_a_python_program(
    nodes: Nodes, open_console, detached: Detached | None
):
    await nodes.cluster("n1")
    console = open_console()
    async with AsyncClient(nodes.url(), detached=detached) as client, connect_async(nodes.url()) as observer:
        grant = await client.lock("/x").acquire()
        session = client.session.session_id
        for attachment in (session, 0, 1):
            made_up = Lease(session, attachment, 15_000, grant.token, _resource_digest("lock", "/x"))
            assert await renew_and_release(console, "lock", made_up) in ((410, 204), (404, 404))
        assert await observer.lock("/x").is_held(grant.token)


def test_largest_lease_id_is_short_and_a_larger_number_is_refused():
    lease = Lease(2**52, 2**52, 86_400_000, 2**52 + 1, _resource_digest("lock", "/x")).sealed("cluster", "name")
    assert len(lease.encode()) <= 200
    with pytest.raises(NoSuchLease):
        Lease.decode(unsealed(lease, session=2**63, attachment=2**63).encode(), "lock", "/x")
