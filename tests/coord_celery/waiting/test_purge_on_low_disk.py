"""While the cluster refuses new commands for lack of space, a purge still frees the keys and locks of its calls."""

import asyncio

import pytest
from coord_celery import singleton_workflow

from coord_core.config import StorageConfig
from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import lock_of, pending_of, run_all, run_next, send_pending
from tests.server.conftest import nodes
from tests.support.small_disk import MIB, SmallDisk
from tests.support.waiting import until

__all__ = ["nodes"]

pytestmark = pytest.mark.more


@pytest.fixture
async def purge(nodes, tmp_path, app):
    """Return a function that purges one call while the disk of the app's node is low."""
    disk = SmallDisk(tmp_path / "n1", 200 * MIB, is_real=False)
    (node,) = await nodes.cluster("n1", storage=StorageConfig(quota_bytes=disk.size), open_storage=None)
    app.conf.coord_url = f"coord://{node.client_address}"

    def refuses():
        return app.coord_link.client().status().leader.refuses

    def purge():
        disk.fill(20 * MIB)
        until(refuses, what="refusals")
        code, output = invoke(app, "purge", "-f")
        assert (code, output.splitlines()[0]) == (0, "purged 1 waiting call")
        disk.clear()
        until(lambda: not refuses(), what="room")

    yield purge
    await asyncio.to_thread(app.coord_link.close)


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"debounce": 0.001}, {"on_conflict": "join"}], ids=str)
async def test_key_is_free_for_the_next_call(purge, declare, ran, options):
    def check():
        sync = declare(**options)
        first = sync.delay(1, "first")
        send_pending(sync.app)
        with lock_of(sync, 1):
            run_next(sync)
            purge()
        sync.delay(1, "next")
        run_all(sync)
        assert (ran, first.state) == (["next"], "REVOKED")

    await asyncio.to_thread(check)


async def test_pending_call_is_purged(purge, app, declare):
    def check():
        result = declare(debounce=600).delay(1)
        purge()
        assert (result.state, pending_of(app)) == ("REVOKED", [])

    await asyncio.to_thread(check)


async def test_workflow_releases_its_lock(purge, app, declare):
    def check():
        sync = declare()
        result = singleton_workflow(sync.si(1, "step"), "nightly").delay()
        with lock_of(sync, 1):
            run_next(app.tasks["coord.workflow"])
            run_next(sync)
            purge()
        assert (result.state, app.coord_link.client().lock("/nightly").holder()) == ("REVOKED", None)

    await asyncio.to_thread(check)
