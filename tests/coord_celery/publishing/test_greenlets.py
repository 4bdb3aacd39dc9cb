"""Publishing tasks in processes that gevent or eventlet has patched."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fake_cluster import FakeCluster

ROOT = Path(__file__).parents[3]

PATCH = {
    "gevent": "from gevent import Timeout, monkey, sleep, spawn; monkey.patch_all()\n",
    "eventlet": "from eventlet import Timeout, monkey_patch, sleep, spawn; monkey_patch()\n",
}
APP = """
from celery import Celery
from coord_celery import singleton_task

app = Celery("web", broker="memory://")
app.conf.coord_url = URL

@singleton_task(app, on_duplicate="raise")
def bill(customer): ...
"""
PUBLISH = """
from coord_celery import DuplicateTask
from coord_celery.cluster.cleanup import cleanup

def publish(customer):
    try:
        sent.append(bill.delay(customer).id)
    except DuplicateTask:
        refused.append(customer)

sent, refused, cleaned = [], [], []
for customer in (1, 2, 3, 3):
    spawn(publish, customer)
with Timeout(60):
    while len(sent) + len(refused) < 4:
        sleep(0.005)
    cleanup.put("job", lambda: cleaned.append(bill.app.coord_link.client().value("/v").get()))
    while not cleaned:
        sleep(0.005)
print(len(sent), refused, cleaned)
"""


@pytest.mark.more
@pytest.mark.parametrize("library", PATCH)
@pytest.mark.parametrize("is_patched_first", [True, False])
async def test_greenlets_publish_singleton_tasks(library, is_patched_first):
    """The app can be imported before the patch, as by `gunicorn --preload -k gevent`."""
    parts = (PATCH[library], APP, PUBLISH) if is_patched_first else (APP, PATCH[library], PUBLISH)
    cluster = await FakeCluster().start()
    program = f"URL = 'coord://{cluster.addresses[0]}/web'\n" + "".join(parts)
    path = os.pathsep.join([str(ROOT), str(ROOT / "integrations/celery")])
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONWARNINGS": "ignore"}
    options = {"env": environment, "capture_output": True, "text": True, "timeout": 180}
    ended = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], **options)
    await cluster.stop()
    assert (ended.stdout, ended.stderr) == ("3 [3] [None]\n", "")
