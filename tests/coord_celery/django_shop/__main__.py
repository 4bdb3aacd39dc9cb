"""Publishes tasks as a view does, and prints their results: [name, state, result], in order of their end."""

import contextlib
import json

import django
from celery.result import AsyncResult

django.setup()

from django.core.management import call_command  # noqa: E402 - needs the setup
from django.db import transaction  # noqa: E402
from django_celery_results.models import TaskResult  # noqa: E402

from tests.coord_celery.django_shop import app  # noqa: E402
from tests.coord_celery.django_shop.tasks import GATE, deliver, send_invoice  # noqa: E402
from tests.support.waiting import until  # noqa: E402


def publish():
    with transaction.atomic():
        send_invoice.delay_on_commit(1)
        send_invoice.delay_on_commit(order=1, copy=True)  # this call is a duplicate of the previous one
    with contextlib.suppress(ZeroDivisionError), transaction.atomic():
        send_invoice.delay_on_commit(2)
        1 / 0  # noqa: B018 - rolls back, so nothing is sent
    # Like another program that does not check for duplicates: the second task waits for the first.
    sent = [app.send_task(deliver.name, (1,)) for _ in range(2)]
    until(lambda: "WAITING" in {result.state for result in sent}, "one waits")
    GATE.touch()
    until(lambda: TaskResult.objects.filter(status="SUCCESS").count() == 3, "all have run")
    return [AsyncResult(result.id, app=app).get(timeout=60) for result in sent]


call_command("migrate", verbosity=0)
publish()
rows = TaskResult.objects.order_by("date_done").values_list("status", "result")
print(json.dumps([[status, json.loads(result)] for status, result in rows]))
