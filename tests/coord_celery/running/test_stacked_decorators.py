"""Celery's task decorator above `@singleton_task` or `@limited_task`."""

import functools

import pytest
from celery import Celery, _state, shared_task
from coord_celery import SingletonConflict, limited_task, singleton_task

from tests.coord_celery.queued import run_next

GUARDS = {"singleton": singleton_task, "limited": functools.partial(limited_task, limit=2)}
ADVICE = "inner has @app.task or @shared_task above .* remove the upper decorator"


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


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("is_finalized", [False, True])
@pytest.mark.parametrize("options", [None, {}, {"name": "outer"}, {"name": "inner"}, {"lazy": False}], ids=str)
def test_app_task_directly_above_raises_at_the_declaration(app, guard, is_finalized, options):
    if is_finalized:
        app.finalize()
    upper = app.task if options is None else app.task(**options)
    with pytest.raises(TypeError, match=ADVICE):
        upper(GUARDS[guard](app, name="inner", shared=False, bind=True)(token_of_run))


def test_shared_task_directly_above_raises_when_an_app_without_init_app_binds_it(monkeypatch):
    monkeypatch.setattr(_state, "_on_app_finalizers", set())
    monkeypatch.setattr(_state, "_get_active_apps", set)
    app = Celery(set_as_current=False)
    shared_task(name="outer")(singleton_task(app, name="inner", shared=False, bind=True)(token_of_run))
    with pytest.raises(TypeError, match=ADVICE):
        app.finalize()


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("options", [{}, {"autoretry_for": (OSError,)}, {"pydantic": True}], ids=str)
def test_app_task_above_a_wrapper_takes_the_lock(app, guard, options):
    inner = GUARDS[guard](app, name="inner", shared=False, bind=True)(token_of_run)
    outer = app.task(name="outer", shared=False, **options)(logged(inner))
    assert isinstance(result_in_worker(outer), int)


def test_app_task_above_a_wrapper_times_out_at_a_rate(app):
    inner = limited_task(app, name="inner", shared=False, bind=True, rate_limit="1/d", wait_timeout=0.01)(token_of_run)
    outer = app.task(name="outer", shared=False)(logged(inner))
    assert result_in_worker(outer) is None
    assert isinstance(result_in_worker(outer), SingletonConflict)
