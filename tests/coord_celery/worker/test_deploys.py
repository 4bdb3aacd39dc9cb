"""After a deploy, waiting tasks get the limits of the new code."""

import msgspec
import pytest
from celery import Celery
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.cluster.paths import app_path
from coord_celery.worker.deploys import DeployWatch
from coord_celery.worker.membership import Membership, WorkerInfo, definitions_of

from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.protocol.jobs import LOCK, AcquireAll, Need, Wait
from tests.support.waiting import until


def fetch(host): ...


def digest_of(decorator=limited_task, name="fetch", **options):
    app = Celery("shop", set_as_current=False)
    decorator(app, name=name, shared=False, **options)(fetch)
    return definitions_of(app)


def digests():
    return [
        digest_of(limit=2),
        digest_of(limit=3),
        digest_of(limit=2, name="load"),
        digest_of(limit=2, key="{host}"),
        digest_of(limit=lambda host: 2),
        digest_of(rate_limit="1/h"),
        digest_of(rate_limit=lambda host: "1/h"),
        digest_of(rate_limit="1/h", burst=2),
        digest_of(limits=[Limit("crm", limit=2)]),
        digest_of(limits=[Limit("crm", limit=2, cost=2)]),
        digest_of(limits=[Limit("crm", limit=2, cost=len)]),
        digest_of(limits=[Limit("crm", limit=2, key=lambda host: host)]),
        digest_of(singleton_task),
        digest_of(singleton_task, scope="queued"),
        digest_of(Celery.task),
    ]


def test_digest_changes_with_the_limits_and_with_nothing_else():
    first = digests()
    assert len(set(first)) == len(first)
    assert digests() == first


@pytest.fixture
def client(app):
    return app.coord_link.client()


def join(client, definitions):
    return client.group(app_path("app", "workers")).join(msgspec.json.encode(WorkerInfo("id", "name", definitions=definitions)))


def test_only_a_change_of_the_set_of_definitions_causes_a_recheck(app, client, monkeypatch):
    rechecks = []
    monkeypatch.setattr("coord_celery.worker.deploys.LAST_POLL_S", 0)
    monkeypatch.setattr(Jobs, "recheck", lambda *_: rechecks.append(1) or "")

    def is_rechecked(watch):
        rechecks.clear()
        watch.check()
        return bool(rechecks)

    watch = DeployWatch("app", client)
    assert not is_rechecked(watch)
    old = join(client, "")
    assert (is_rechecked(watch), is_rechecked(watch)) == (True, False)
    new = [join(client, "new")]
    assert is_rechecked(watch)
    new.append(join(client, "new"))
    assert (is_rechecked(watch), is_rechecked(DeployWatch("app", client))) == (False, False)
    for member, definitions, is_change in ((new[0], "new", False), (old, "", True)):
        member.update(msgspec.json.encode(WorkerInfo("id", "name", definitions=definitions, is_stopping=True)))
        assert is_rechecked(watch) == is_change
    old.leave()
    assert is_rechecked(DeployWatch("app", client))


def test_worker_announces_its_shutdown(client):
    membership, group = Membership("app", WorkerInfo("id", "name")), client.group(app_path("app", "workers"))
    membership.join_later(client)
    until(group.members, "it has joined")
    membership.announce_shutdown()
    until(lambda: WorkerInfo.decode(group.members()[0].metadata).is_stopping, "the others can see it")


def test_recheck_of_many_queues_keeps_pace_with_the_dispatcher(client, background, monkeypatch):
    monkeypatch.setattr("coord_celery.worker.deploys.UNSENT_MAX", 1)
    lot, member = client.parking(app_path("app", "waiting")), join(client, "new")
    with client.lock("/busy"):
        for number in range(120):
            job = AcquireAll(lot.path, f"key {number}", "id", NO_OWNER, (Need(LOCK, "/busy"),), wait=Wait(b""))
            Jobs(client).acquire(job, "")
        checking = background(DeployWatch("app", client).check)
        assert until(lambda: lot.info(0).uncommitted, "the first page is rechecked") <= 100
        with lot.consume() as pieces:
            for _ in range(120):
                next(pieces)
                pieces.commit()
        checking.result(60)
    member.leave()
