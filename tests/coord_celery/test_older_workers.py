"""Today's workers run the tasks that workers of released versions have parked or put back."""

import json
from base64 import b64decode

import pytest
from coord_celery import singleton_task
from coord_celery.messages.task_message import publish_again
from coord_celery.waiting.parking import decode_message
from kombu import Message

from tests.coord_celery.queued import run, run_next
from tests.released import releases


@pytest.mark.parametrize("release", releases.RELEASES, ids=lambda release: release.name)
@pytest.mark.parametrize("how", ["parked", "put_back"])
def test_task_that_a_worker_of_an_earlier_release_has_resent_runs(app, release, how):
    app.conf.task_default_queue = "shop"
    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge("shop")
    ran = []

    @singleton_task(app, name="shop.pay", shared=False, bind=True, scope="running")
    def pay(self, amount, currency):
        ran.append((self.request.id, self.request.retries, amount, currency[:3]))

    messages = json.loads((release / releases.TASKS).read_text())[how]
    for message in messages.values():
        if how == "parked":
            publish_again(app, decode_message(b64decode(message)).with_turn(expired=False))
            run_next(pay)
        else:
            run(pay, Message(**{**message, "body": b64decode(message["body"])}))
    assert ran == [("plain", 0, 7, "USD"), ("options", 1, 7, "USD"), ("large", 0, 7, "xxx")][: len(messages)]
