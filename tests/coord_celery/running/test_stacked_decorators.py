"""`@app.task` above `@singleton_task` or `@limited_task` makes a plain task whose body is the guarded one."""

import functools

import pytest
from coord_celery import SingletonConflict, callbacks, limited_task, singleton_task

from tests.coord_celery.queued import run_next

GUARDS = {"singleton": singleton_task, "limited": functools.partial(limited_task, limit=2)}


def token_of_run(self, account):
    return self.coord.token


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def result_in_worker(task):
    result = task.delay(7)
    run_next(task)
    return result.result


@pytest.mark.filterwarnings("ignore:Task name")
@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("between", [lambda task: task, logged], ids=["directly", "with a decorator between"])
@pytest.mark.parametrize(
    "options", [{}, {"name": "outer"}, {"name": "inner"}, {"autoretry_for": (OSError,)}, {"pydantic": True}], ids=str
)
def test_stacked_task_has_its_lock_and_the_worker_logs_an_error(app, caplog, guard, between, options):
    inner = GUARDS[guard](app, name="inner", shared=False, bind=True)(token_of_run)
    outer = app.task(shared=False, **options)(between(inner))
    is_stacked = not hasattr(outer, "coord_options")  # Celery ignores a second task with the name of a registered one
    for task in app.tasks.values():
        callbacks.prepare(task, defers_ack=False)
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert ["inner" in text and "one decorator" in text for text in errors] == [True] * is_stacked
    assert isinstance(result_in_worker(outer), int)


def test_stacked_task_times_out_at_a_rate(app):
    inner = limited_task(app, name="inner", shared=False, bind=True, rate_limit="1/d", wait_timeout=0.01)(token_of_run)
    outer = app.task(name="outer", shared=False)(inner)
    assert result_in_worker(outer) is None
    assert isinstance(result_in_worker(outer), SingletonConflict)


def test_other_direct_calls_take_no_lock(app):
    other = singleton_task(app, name="other", shared=False, bind=True)(token_of_run)

    @app.task(name="outer", shared=False)
    @singleton_task(app, name="inner", shared=False, bind=True)
    def stacked(self, account):
        return [self.coord.token is not None, other(account) is not None]

    @app.task(name="caller", shared=False)
    def caller(account):
        return stacked(account)

    assert result_in_worker(stacked) == [True, False]
    assert result_in_worker(caller) == [False, False]
    assert stacked(7) == stacked.apply((7,)).get() == [False, False]
