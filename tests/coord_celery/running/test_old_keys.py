"""While a worker of release 0.9 is connected, a run also takes the lock that its key has there.

The tasks run in the test's process.  `test_old_keys_in_deploys.py` has real workers of both releases.
"""

import logging

import msgspec
import pytest
from coord_celery import Limit, LockLost, SingletonConflict, SingletonTask, limited_task, singleton_task
from coord_celery.cluster.paths import app_path, lock_path, permits_path
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.refused import RefusedTasks
from coord_celery.worker import old_workers
from coord_celery.worker.membership import WorkerInfo
from coord_celery.worker.old_workers import OldWorkerWatch

from coord_core import Client, errors
from tests.coord_celery.queued import dispatch, parked, run, run_all, run_next, take

PASSWORD = "hunter2"
OLD_KEY = 'user="anna",password="hunter2",full=false'
OLD_LOCK, OLD_PERMITS = lock_path("login", OLD_KEY), permits_path("login", OLD_KEY)


@pytest.fixture
def client(app):
    """The client of the other workers."""
    with Client(app.coord_link.settings.cluster) as client:
        yield client


def join(client, app_name="app", **fields):
    return client.group(app_path(app_name, "workers")).join(msgspec.json.encode(WorkerInfo("id", "name", **fields)), 0)


@pytest.fixture
def old_worker(client):
    return join(client)


def held(client):
    return [f"/celery/{row.path.partition('/celery/')[2]}" for row in client.list_locks("/celery/").rows if row.taken]


@pytest.fixture
def declare(app, client, ran):
    """Declare a task `login`.  Its runs call `during`, and record which paths of the old key are held."""

    def declare(decorator=singleton_task, during=lambda task: None, **options):
        @decorator(app, name="login", shared=False, bind=True, **options)
        def login(self, user, password, full=False):
            ran.append([path for path in held(client) if PASSWORD in path])
            return during(self)

        return login

    return declare


@pytest.fixture
def shown(caplog, monkeypatch):
    """Return a function that returns the logs, the details of events and the results, as one text."""
    caplog.set_level(logging.DEBUG, "coord")
    events, details = [], Run.details
    monkeypatch.setattr(Run, "details", lambda run: events.append(details(run)) or events[-1])
    return lambda *results: repr([caplog.text, events, [(each.info, each.traceback) for each in results]])


def call(task):
    result = task.delay("anna", PASSWORD)
    run_next(task)
    return result


# --- which locks a run takes ------------------------------------------------------------------------------------------------------


def test_run_takes_the_old_lock_only_while_an_old_worker_is_connected(declare, client, ran):
    login = declare()
    join(client, release="0.10.0")
    call(login)
    member = join(client, is_stopping=True)
    call(login)
    member.leave()
    call(login)
    assert (ran, held(client)) == ([[], [OLD_LOCK], []], [])


def test_old_worker_of_another_app_in_the_namespace_counts(declare, client, ran):
    join(client, "another")
    call(declare())
    assert ran == [[OLD_LOCK]]


class Prefixed(SingletonTask):
    def coord_key(self, args, kwargs):
        return "shop " + super().coord_key(args, kwargs)


@pytest.mark.parametrize(
    ("options", "paths"),
    [
        ({"unique_on": ("password", "full")}, [lock_path("login", 'password="hunter2",full=false')]),
        ({"key": "{user}:{password}"}, [lock_path("login", "anna:hunter2")]),
        ({"base": Prefixed}, [lock_path("login", f"shop {OLD_KEY}")]),
        ({"decorator": limited_task, "limit": 2, "unique_on": None}, [OLD_PERMITS]),
        ({"limits": [Limit("crm", limit=2)]}, [OLD_LOCK]),
        ({"debounce": 0.001}, [OLD_LOCK]),
        ({"on_duplicate": "replace"}, [OLD_LOCK]),
        ({"until": "start", "limits": [Limit("crm", limit=2)]}, []),
        ({"scope": "queued"}, []),
        ({"unique_on": ("user",)}, []),
    ],
    ids=lambda each: "-".join(each) if isinstance(each, dict) else "",
)
@pytest.mark.usefixtures("_no_pauses", "old_worker")
def test_body_runs_with_the_old_lock_of_its_options(declare, client, ran, options, paths):
    login = declare(**options)
    login.delay("anna", PASSWORD)
    run_all(login)
    assert (ran, held(client)) == ([paths], [])


@pytest.mark.usefixtures("old_worker")
def test_direct_call_takes_the_old_lock_and_conflicts_at_it(app, declare, client, ran, shown):
    app.conf.coord_eager = True
    login = declare(on_conflict="skip")
    login("anna", PASSWORD)
    with client.lock(OLD_LOCK, label="old run"):
        login("anna", PASSWORD)
    assert (ran, held(client)) == ([[OLD_LOCK]], [])
    assert "old run" in shown()
    assert PASSWORD not in shown()


# --- conflicts --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"until": "start"}, {"decorator": limited_task, "limit": 1, "unique_on": None}])
@pytest.mark.usefixtures("old_worker")
def test_call_waits_for_the_run_of_an_old_worker(app, declare, client, ran, shown, options):
    login = declare(**options)
    with client.semaphore(OLD_PERMITS, 1, label="old run"), client.lock(OLD_LOCK, label="old run"):
        result = call(login)
        assert (ran, result.state, result.info["holder_task_id"]) == ([], "WAITING", "old run")
        assert PASSWORD not in shown(result)
    dispatch(app)
    run_next(login)
    assert (len(ran), result.state, parked(app)) == (1, "SUCCESS", 0)


@pytest.mark.parametrize(("on_conflict", "state"), [("skip", "SUCCESS"), ("fail", "FAILURE")])
@pytest.mark.usefixtures("old_worker")
def test_run_of_an_old_worker_is_a_conflict(app, declare, client, ran, shown, on_conflict, state):
    login = declare(on_conflict=on_conflict)
    with client.lock(OLD_LOCK, label="old run"):
        result = call(login)
    assert (ran, result.state, parked(app)) == ([], state, 0)
    assert result.result is None or isinstance(result.result, SingletonConflict)
    assert PASSWORD not in shown(result)


@pytest.mark.usefixtures("old_worker")
def test_call_joins_the_run_of_an_old_worker(app, declare, client, ran, shown):
    login = declare(on_conflict="join")
    with client.lock(OLD_LOCK, label="old run"):
        result = call(login)
        assert PASSWORD not in shown(result)
        assert not client.parking(parking_path(app)).info(0).uncommitted
        app.backend.store_result("old run", "its result", "SUCCESS")
    dispatch(app)
    run_next(login)
    assert (ran, result.result) == ([], "its result")


@pytest.mark.usefixtures("old_worker")
def test_duplicate_waits_in_the_cluster_for_a_task_that_an_old_worker_has_started(app, declare, client, ran, shown):
    login = declare()
    first = login.delay("anna", PASSWORD)
    duplicate = login.apply_async(("anna", PASSWORD), task_id="its own id")
    take(login)
    with client.lock(OLD_LOCK, label=first.id):
        run_next(login)
        assert (ran, parked(app), client.parking(parking_path(app)).info(0).uncommitted) == ([], 1, 0)
    assert PASSWORD not in shown(duplicate)


@pytest.mark.usefixtures("old_worker")
def test_old_run_that_has_finished_its_work_is_no_conflict(declare, client):
    login = declare(on_conflict="fail")
    with client.lock(OLD_LOCK, label="old run"):
        client.value(f"{OLD_LOCK}/ending").set(b"old run")
        assert call(login).state == "WAITING"


def test_waiting_call_runs_without_the_old_lock_after_the_last_old_worker(app, declare, client, ran, old_worker, shown):
    login = declare(scope="running")
    with client.lock(OLD_LOCK, label="old run"):
        results = [call(login)]
        old_worker.leave()
        results.append(call(login))  # the cluster says that it waits for the old lock
        assert PASSWORD not in shown(*results)
    for _ in results:
        dispatch(app)
        run_next(login)
    assert (ran, parked(app)) == ([[], []], 0)


# --- copies -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("old_worker")
def test_copy_of_an_old_run_waits_where_that_run_removes_it(app, declare, client, ran, shown):
    login = declare(on_conflict="skip", acks_late=True)
    result = login.delay("anna", PASSWORD)
    with client.lock(OLD_LOCK, label=result.id):
        run(login, take(login), redelivered=True)
        assert (parked(app), result.state) == (1, "PENDING")
        client.parking(parking_path(app)).unpark(OLD_LOCK, result.id)
    assert (ran, parked(app)) == ([], 0)
    assert PASSWORD not in shown()


@pytest.mark.usefixtures("old_worker")
def test_run_removes_the_copy_that_an_old_worker_has_parked(app, declare, client):
    lot = client.parking(parking_path(app))
    result = call(declare(acks_late=True, during=lambda task: bool(lot.park(OLD_LOCK, task.request.id, b"copy", lock=OLD_LOCK))))
    assert (result.result, parked(app)) == (True, 0)


@pytest.mark.usefixtures("old_worker")
def test_copy_of_an_old_run_does_not_take_a_free_permit(declare, client, ran):
    login = declare(limited_task, limit=3, unique_on=None, acks_late=True)
    result = login.delay("anna", PASSWORD)
    with client.semaphore(OLD_PERMITS, 3, label=result.id):
        run(login, take(login), redelivered=True)
    assert ran == []


@pytest.mark.usefixtures("old_worker")
def test_loss_of_the_old_lock_is_reported_without_its_key(declare, client, shown):
    def lose(task):
        client.lock(OLD_LOCK).break_(task.coord.token, "test", force=True)
        task.coord.check()

    result = call(declare(during=lose))
    assert isinstance(result.result, LockLost)
    assert PASSWORD not in shown(result)


def test_refusal_of_a_task_that_has_waited_for_an_old_key_is_logged_without_it(app, client, shown):
    lot = client.parking(parking_path(app))
    lot.park(f"{OLD_LOCK} next", "id", b"damaged", lock=OLD_LOCK)
    with lot.consume() as pieces:
        RefusedTasks(app, client).add(next(pieces), "it cannot be read")
    assert "task id, which waited for /celery/singleton/login/..., is refused" in shown()
    assert PASSWORD not in shown()


# --- the worker's answer ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def watch(app):
    return OldWorkerWatch(app.coord_link, app.coord_link.client)


def answer_after_check(app, watch):
    watch.check()
    return old_workers.is_any_connected(app.coord_link)


def test_worker_notices_old_workers_that_come_and_go(app, client, watch):
    join(client, release="0.10.0")
    answers = [answer_after_check(app, watch)]
    member = join(client)
    answers.append(answer_after_check(app, watch))
    member.leave()
    replaced = join(client, release="0.10.0")
    answers.append(answer_after_check(app, watch))
    assert answers == [False, True, False]

    replaced.leave()
    join(client)
    assert [answer_after_check(app, watch) for _ in range(old_workers.CHECKS_PER_READ)][-1]


def test_old_workers_count_for_a_while_after_an_outage(app, old_worker, watch, monkeypatch):
    assert answer_after_check(app, watch)
    old_worker.leave()
    app.coord_link.close()
    assert answer_after_check(app, watch)

    monkeypatch.setattr(old_workers, "REJOIN_S", 0)
    app.coord_link.close()
    assert not answer_after_check(app, watch)


def test_run_asks_nothing_once_the_worker_knows_and_does_not_start_in_doubt(declare, watch, ran, monkeypatch):
    def fail(*_, **__):
        raise errors.Unavailable("no answer")

    login = declare(scope="running", during=lambda task: "done")
    list_locks = Client.list_locks
    monkeypatch.setattr(Client, "list_locks", fail)
    assert call(login).state == "WAITING"

    monkeypatch.setattr(Client, "list_locks", list_locks)
    watch.check()
    monkeypatch.setattr(old_workers, "_group_sizes", fail)
    run_next(login)
    assert ran == [[]]
