"""Promises of the plugin's README, and their conditions.  The tasks run in the test's process."""

import pytest
from celery import signals
from coord_celery import Limit, limited_task, singleton_task

from coord_core import errors
from tests.coord_celery.publishing.queue_length import waiting
from tests.coord_celery.queued import run_next

GUARDS = {
    "singleton": (singleton_task, {}),
    "running": (singleton_task, {"scope": "running"}),
    "limit": (limited_task, {"limit": 2}),
    "rate": (limited_task, {"rate_limit": "1000/s", "burst": 10}),
    "shared": (limited_task, {"limits": [Limit("store", limit=1)]}),
}


@pytest.fixture
def seen():
    """The signals of tasks: the name of each, with the arguments, state and result that it has."""
    seen = []

    def record(signal, **fields):
        seen.append((signal.name, {name: repr(fields.get(name)) for name in ("state", "retval", "result", "exception", "kwargs")}))

    watched = (signals.task_prerun, signals.task_postrun, signals.task_success, signals.task_failure, signals.task_retry)
    for signal in watched:
        signal.connect(record)
    yield seen
    for signal in watched:
        signal.disconnect(record)


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize(("how", "state"), [("succeeds", "SUCCESS"), ("fails", "FAILURE"), ("retries", "SUCCESS")])
def test_task_without_a_conflict_has_the_arguments_signals_and_result_of_a_plain_task(app, seen, guard, how, state):
    def work(self, account, *, how):
        seen.append(("body", (account, how, self.request.retries)))
        if how == "fails":
            raise ValueError(account)
        if how == "retries" and not self.request.retries:
            raise self.retry(countdown=0)
        return account

    def observe(task):
        seen.clear()
        result = task.delay(7, how=how)
        for _ in range(2 if how == "retries" else 1):
            run_next(task)
        return result.state, repr(result.result), seen[:]

    decorator, options = GUARDS[guard]
    plain = observe(app.task(name="plain", shared=False, bind=True)(work))
    assert plain[0] == state
    assert {"task_prerun", "body", "task_postrun"} < {name for name, _ in plain[2]}
    assert observe(decorator(app, name="guarded", shared=False, bind=True, **options)(work)) == plain


@pytest.mark.parametrize("guard", GUARDS)
def test_call_is_sent_without_the_cluster(app, monkeypatch, guard):
    def fail(*_, **__):
        raise errors.Unavailable("no leader")

    def work(account): ...

    decorator, options = GUARDS[guard]
    task = decorator(app, name="guarded", shared=False, **options)(work)
    monkeypatch.setattr("coord_celery.cluster.link.ProducerConnection.client", fail)
    task.delay(7)
    assert waiting(app) == 1


def test_new_optional_parameter_changes_no_key(app):
    def key_of(name, body):
        return singleton_task(app, name=name, shared=False)(body).coord_key((7, "eu"), {})

    def before(user, region): ...

    def after(user, region, full=False): ...

    assert key_of("before", before) == key_of("after", after)
