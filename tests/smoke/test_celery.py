"""A real Celery worker runs singleton tasks, and an event hook gets their failures."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from celery import Celery

import coord_core
from tests.coord_celery.processes import with_our_path
from tests.smoke.shop import make_app
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.dev_cluster import Dev, read_json_lines
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.smoke


@dataclass
class Shop:
    directory: Path
    url: str
    app: Celery

    @contextlib.contextmanager
    def celery(self, *words: str) -> Iterator[None]:
        """Run a command of `celery` until the end of the block."""
        command = [sys.executable, "-m", "celery", "-A", "tests.smoke.shop", *words]
        environment = with_our_path(SMOKE_DIRECTORY=str(self.directory), SMOKE_URL=self.url)
        with (self.directory / f"{words[0]}.log").open("w") as log:
            process = subprocess.Popen(tied_to_parent(command), env=environment, stdout=log, stderr=log)
        try:
            yield
        finally:
            process.kill()
            process.wait()

    def journal(self, name: str) -> list:
        return read_json_lines(self.directory / name)


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, shared_cluster: Dev) -> Iterator[Shop]:
    """An app with one worker of two processes."""
    directory = tmp_path_factory.mktemp("smoke")
    url = f"{shared_cluster.within(directory.name).url}?ttl=5m&timeout=60s"
    with make_app(directory, url) as app:
        # Create the broker's tables now.  Otherwise the worker and this process would both try to.
        with app.connection_for_write() as connection:
            app.amqp.queues["celery"](connection.default_channel).declare()
        shop = Shop(directory, url, app)
        with shop.celery("worker", "--concurrency", "2", "--without-mingle", "--without-gossip"):
            yield shop
        app.coord_link.close()


def test_singleton_task_runs_once_for_duplicate_calls_and_beside_other_keys(shop: Shop):
    rebuild = shop.app.tasks["rebuild"]
    first = rebuild.delay("anna")
    until(lambda: shop.journal("runs") == ["anna"], "the first task runs")
    duplicate = rebuild.delay("anna")
    other = rebuild.delay("bob")
    until(lambda: "bob" in shop.journal("runs"), "the task with another key runs meanwhile")

    (shop.directory / "anna").touch()
    (shop.directory / "bob").touch()
    assert duplicate.id == first.id
    assert (duplicate.get(TIMEOUT_S), other.get(TIMEOUT_S)) == ("rebuilt anna", "rebuilt bob")
    assert shop.journal("runs") == ["anna", "bob"]


def test_event_hook_gets_a_failure_that_happened_before_its_process_started(shop: Shop):
    payment = shop.app.tasks["pay"].delay()
    with coord_core.connect(shop.url) as client:
        events = client.topic("/celery/events")
        until(lambda: any(b"task-failed" in message.payload for message in events.read()), "the worker records the failure")
    with shop.celery("coord", "events"):
        alarms = until(lambda: shop.journal("alarms"), "the hook is called")
    assert alarms == [[payment.id, "ValueError('no money')"]]
