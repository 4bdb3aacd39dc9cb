"""Locks, keys and events, as workers and publishers would make them."""

import json
import time
import uuid
from itertools import groupby

import msgspec
from coord_celery.cluster import revoked
from coord_celery.cluster.paths import app_path, lock_path, reservation_path
from coord_celery.config.project import Project
from coord_celery.events.details import SENT
from coord_celery.events.records import encode, in_batches
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.watching.reports.outcomes import Batch, Run, Runs, entry_key, kind_key
from coord_celery.watching.reports.queues import AppReport, QueueReport, report_path
from coord_celery.worker.membership import WORKING, WorkerInfo

from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.protocol.jobs import AcquireAll, Wait

LOCK, LOT, BEAT = lock_path("shop.sync", "7"), app_path("shop", "waiting"), "/celery/beat/shop"


class Stage:
    """Does in one namespace what workers would."""

    def __init__(self, client):
        self.client, self._kept = client, []

    def worker(self, id="w1", *, dispatches=True, **fields):
        """The worker that dispatches also reports the queues."""
        info = WorkerInfo(id, f"celery@{id}", "prefork", 2, "/celery/events", ("celery",), activity=WORKING).changed(**fields)
        self._kept.append(member := self.client.group(app_path("shop", "workers")).join(msgspec.json.encode(info)))
        if dispatches:
            self._kept.append(self.client.parking(LOT).consume().__enter__())
            self._kept[-1].start()
            self.report()
        return member

    def report(self, *queues, ago=0, **fields):
        """Store the report of an app whose workers have reported for a week."""
        now, queues = time.time(), queues or (QueueReport("celery", left_at=0),)
        report = AppReport(now - 7 * 86_400, now - ago, queues=queues, **fields)
        self.client.value(report_path("shop")).set(msgspec.json.encode(report))

    def outcomes(self, *outcomes, name="shop.sync", entry="", ago=60, task_id="t", **fields):
        """Store the outcomes of a kind of task, or of an entry of `BEAT`, a millisecond apart."""
        batch = Batch()
        for number, outcome in enumerate(outcomes):
            run = Run(outcome, time.time() - ago + number / 1000, f"{task_id}{number}", **fields)
            batch.add(*((entry_key(BEAT, entry), Runs.of_entry(run, name)) if entry else (kind_key(name), Runs.of_kind(run))))
        batch.store(self.client)

    def was_due(self, ago, every=86_400, name="nightly", **more):
        """Store that the beat published the entry `ago` seconds ago, and return that time."""
        due_ms = round(time.time() - ago) * 1000
        row = {"rule": f"every {every} since 0", "until_ms": due_ms, "last_ms": due_ms, "runs": 50, **more}
        self.client.value(f"{BEAT}/progress/3").set(json.dumps({name: row}).encode())
        return due_ms / 1000

    def hold(self, task_id, path=LOCK):
        self._kept.append(self.client.lock(path, label=task_id))
        self._kept[-1].acquire()

    def park(self, *ids, path=LOCK):
        self.client._client.gather(lambda each: [each.parking(LOT).park(path, id, b"", lock=path) for id in ids])

    def reserve(self, task_id, key="7", ago=0, project="", is_replaceable=False, **kind):
        """`is_replaceable`: as release 0.9 has reserved the key for such a call."""
        then = time.time() - ago
        queued = QueuedTask(task_id, Project.parse(project), then, then, then + 999, **kind)
        fields = json.loads(queued.encode()) | ({"replaceable": True} if is_replaceable else {})
        self.client.value(reservation_path("shop.sync", key)).set(json.dumps(fields).encode())

    def revoke(self, task_id):
        revoked.record(self.client, [task_id], terminate=False)

    def publish(self, *deliveries):
        for is_sent, own in groupby((event for events in deliveries for event in events), lambda event: event["type"] == SENT):
            for batch in in_batches(map(encode, own)):
                self.client.topic("/celery/events/sent" if is_sent else "/celery/events").publish_all(batch)


def delivery(task_id, *kinds, worker="w1", ago=60, retries=0, name="shop.sync", **last):
    """Return the events of one delivery, a millisecond apart.  The last one has more fields."""
    attempt, events = uuid.uuid4().hex, []
    for number, kind in enumerate(("received", *kinds)):
        kind = kind if "-" in kind else f"task-{kind}"
        own = {"type": kind, "uuid": task_id, "record_id": [task_id, kind, retries, attempt], "name": name, "pid": 1}
        events.append(own | {"hostname": f"celery@{worker}", "worker_id": worker, "timestamp": time.time() - ago + number / 1000})
    events[-1] |= last
    return events


def sent(*ids, ago=60, **fields):
    """Return the event of a publisher."""
    own = {"type": SENT, "uuids": ids, "name": "shop.sync", "queue": "celery", "is_declared": True, "hostname": "web"}
    return [own | {"timestamp": time.time() - ago} | fields]


def parked(task_id, **more):
    return delivery(task_id, "started", "coord-parked", coord={"not_run": True, "comes_again": True, "waits_for": LOCK}, **more)


def arrive(stage, need, *ids, claim_ms=60_000):
    """Let jobs take a need, or wait for it."""
    for id in ids:
        wait = Wait(b"", claim_ms=claim_ms, grace_ms=3_600_000)
        job = AcquireAll(LOT, f"{need.path} 0123456789ab", id, NO_OWNER, (need,), route="celery", wait=wait)
        Jobs(stage.client).acquire(job, id)
