"""Lost runs through the client and a real node, in a namespace."""

import asyncio

import pytest

from coord_core import AsyncClient, Client, errors
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.client.lost_runs import AsyncLostRuns, LostRuns, cursor_after
from coord_core.machine import Machine
from coord_core.protocol.jobs import LOCK, PERMITS, AcquireAll, Need
from coord_core.protocol.lost_runs import Will


@pytest.fixture(autouse=True)
def short_doubts(monkeypatch):
    """Let the leader end each doubt at once, although the sessions have long TTLs."""
    doubt_ms = Machine.doubt_ms
    monkeypatch.setattr(Machine, "doubt_ms", lambda machine, session: doubt_ms(machine, session) and 0)


def start(client, name):
    needs = Need(LOCK, f"/locks/{name}"), Need(PERMITS, "/limit", 1, 10)
    job = AcquireAll("/lot", "key", name, NO_OWNER, needs, will=Will("/lost/app", name, name[0], b"summary", b"note"))
    return Jobs(client).acquire(job, name).parts


def lose(url, *names):
    """Close a session whose jobs still run, and return its id when they are due."""
    with Client(url) as worker, Client(url) as other, LostRuns(other, "/lost/app").watch() as changes:
        for name in names:
            start(worker, name)
        session = worker.session.session_id
        Jobs(other).close_lost_session(session)
        while session not in [run.session for run in LostRuns(other, "/lost").due().runs]:
            changes.wait(3_600)
    return session


async def test_run_is_announced_and_its_report_ends(nodes):
    await nodes.cluster("n1")
    url = nodes.url() + "/shop"

    def work():
        lose(url, "a1", "b1", "c1", "d1")
        back = lose(url, "e1")
        with Client(url) as client, Client(nodes.url() + "/shopping") as neighbour:
            runs = LostRuns(client, "/lost/app")
            assert LostRuns(neighbour, "/lost").reported().total == 0
            assert runs.withdraw([back]) == 1
            d, c, b, a = runs.due().runs
            assert (a.will, a.held, a.how) == (Will("/lost/app", "a1", "a", b"summary", b"note"), "/locks/a1", "closed")
            assert [run.token for run in runs.due(after=cursor_after(b)).runs] == [a.token]

            runs.settle(announced=[a.token, b.token, c.token], withdrawn=[d.token])
            Jobs(client).release(start(client, "a2"), succeeded=True, wait=True)
            Jobs(client).release(start(client, "b2"), wait=True)
            assert runs.dismiss([a.token, c.token]) == 1
            assert runs.due().total == 0

    await asyncio.to_thread(work)
    async with AsyncClient(url) as client:
        runs = AsyncLostRuns(client, "/lost")
        assert [(run.will.id, run.is_announced) for run in (await runs.reported()).runs] == [("b1", True)]
        assert (await runs.dismiss_all(), (await runs.reported()).total) == (1, 0)


async def test_jobs_with_wills_run_in_version_6_and_leave_no_record(nodes):
    await nodes.cluster("n1", hold_version=6)

    def work():
        with Client(nodes.url()) as client:
            Jobs(client).release(start(client, "a1"), succeeded=True, done=("/done", 1), wait=True)
            assert client.lock("/locks/a1").holder() is None
            runs = LostRuns(client, "/lost")
            assert runs.reported().total == runs.due().total == 0
            for call in (runs.dismiss_all, lambda: runs.withdraw([1]), lambda: runs.settle(announced=[1])):
                with pytest.raises(errors.UnsupportedVersion):
                    call()

    await asyncio.to_thread(work)
