"""A Celery app with singleton tasks and a limited task.

    coord dev                                       start a cluster, and copy the line with COORD_URL
    celery -A examples.celery.shop worker -c 4      start one or more workers
    python -m examples.celery.publish               call the tasks

The broker is Redis on localhost. Set CELERY_BROKER_URL and CELERY_RESULT_BACKEND to use another one.
"""

import os
import time

from celery import Celery
from coord_celery import init_app, limited_task, singleton_task

app = init_app(Celery("shop", broker="redis://localhost", backend="redis://localhost"))
app.conf.coord_url = os.environ["COORD_URL"]


@singleton_task(app, bind=True, unique_on=("user_id",), on_conflict="skip", autoretry_for=(ConnectionError,), retry_backoff=True)
def sync_user(self, user_id, full=False):
    """At most one task for each user is queued or running. A retry counts as the same task."""
    time.sleep(1)
    return f"user {user_id} saved with fencing token {self.coord.token}"


@singleton_task(app, unique_on=(), on_duplicate="raise", time_limit=3600)
def rebuild_index():
    """Only one task is queued or running. A second call raises DuplicateTask."""
    time.sleep(2)


@singleton_task(app, key="warehouse-{warehouse}", scope="running")
def restock(warehouse, amount):
    """All calls run. Those for one warehouse run one at a time, not always in order, and occupy no worker while they wait."""
    time.sleep(1)


@limited_task(app, limit=3, key="{host}", rate_limit="100/m")
def download(host, path):
    """Over all workers: at most three downloads at a time from each host, and 100 a minute."""
    time.sleep(1)


@app.task
def report(results):
    return f"{sum(result is not None for result in results)} of {len(results)} tasks ran; the others were duplicates"
