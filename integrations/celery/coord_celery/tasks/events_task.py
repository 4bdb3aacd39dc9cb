"""The task that publishes the events that another worker has handed to the broker (`events/handover.py`)."""

import logging

from celery import Celery

from coord_celery.adapter.app import has_task
from coord_celery.cluster.paths import EVENTS_TASK
from coord_celery.config.setting_names import real_name
from coord_celery.errors import CoordUnavailable
from coord_celery.events.handover import unpack
from coord_celery.events.records import in_batches
from coord_celery.running import finish
from coord_celery.running.admission import OUTAGE_ERRORS
from coord_celery.running.decide import requeue
from coord_celery.running.runner import own_run
from coord_celery.tasks.own import OwnTask
from coord_core import errors
from coord_core.client.for_plugins import own_topic

logger = logging.getLogger("coord.celery")


def register(app: Celery) -> None:
    if not has_task(app, EVENTS_TASK):
        app.task(name=EVENTS_TASK, base=OwnTask, bind=True, shared=False, ignore_result=True, send_events=False)(store_events)


def store_events(self: OwnTask, packed: str) -> None:
    """Publish the events.  If the cluster cannot take them now, the call goes back to the broker."""
    link, run = self.app.coord_link, own_run(self)
    assert run is not None
    records = unpack(packed)
    if not link.settings.events_topic:
        setting = real_name(self.app.conf, "coord_events_topic")
        logger.error("%d events of another worker are dropped, because this worker has no %s", len(records), setting)
        return
    try:
        topic = own_topic(link.client().topic(link.settings.events_topic))
        for batch in in_batches(records):
            topic.publish_all(batch)
    except (*OUTAGE_ERRORS, errors.LimitExceeded) as error:
        finish.pass_on(run, requeue(run.options, CoordUnavailable(run.key, reason=errors.failure_reason(error))))
