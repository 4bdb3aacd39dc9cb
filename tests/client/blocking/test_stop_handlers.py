"""A signal handler gives up what its thread holds, and closes the client.  That frees it at once, although the body has not ended.

A handler runs in the middle of the body, in the same thread.  So a call in the body does the same.
"""

import threading
from contextlib import contextmanager

import pytest

from tests.client.shells import SyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

pytestmark = pytest.mark.parametrize("shell", [SyncShell], indirect=True)


@contextmanager
def leadership(client):
    election = client.election("/x")
    with election.lead():
        yield election.resign


@contextmanager
def leadership_resigned_twice(client):
    with leadership(client) as resign:
        yield lambda: (resign(), resign())


@contextmanager
def holding(handle):
    with handle:
        yield handle.release


@contextmanager
def membership(client):
    yield client.group("/x").join().leave


HOLDINGS = {
    "leadership": leadership,
    "leadership, resigned twice": leadership_resigned_twice,
    "lock": lambda client: holding(client.lock("/x")),
    "permit": lambda client: holding(client.semaphore("/x", 1)),
    "writer": lambda client: holding(client.read_write_lock("/x").write()),
    "membership": membership,
}


@pytest.mark.parametrize("kind", HOLDINGS)
async def test_giving_up_and_closing_in_the_body_ends_the_session(node, shell, caplog, kind):
    client, observer, sessions = shell.connect(node), shell.connect(node), []

    def work():
        with HOLDINGS[kind](client) as give_up:
            give_up()
            client.close(grace=0)
            sessions.extend(observer.list_sessions().rows)
            raise SystemExit

    def run():
        with pytest.raises(SystemExit):
            work()

    await shell.go(run)
    assert sessions == []
    assert "still runs" not in caplog.text


async def test_body_that_has_resigned_is_still_work_for_another_thread(node, shell, caplog):
    client, observer = shell.connect(node), shell.connect(node).election("/x")
    has_resigned, may_end = threading.Event(), threading.Event()

    def work():
        with leadership(client) as resign:
            resign()
            has_resigned.set()
            may_end.wait(TIMEOUT_S)

    working = shell.start(work)
    await until_async(has_resigned.is_set)
    await shell.go(client.close, grace=0)
    assert await shell.go(observer.leader) is not None
    assert "still runs" in caplog.text
    may_end.set()
    await working
    assert await shell.go((await shell.go(observer.enter)).wait_elected, TIMEOUT_S)
