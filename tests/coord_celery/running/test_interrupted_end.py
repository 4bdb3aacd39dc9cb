"""Celery raises a soft time limit from a signal handler, so it can strike at any moment after the body, too."""

import contextlib
import itertools
import sys

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery import singleton_task
from coord_celery.running.runner import own_run

from tests.coord_celery.workflows.bench import Bench
from tests.support.waiting import until


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Python ignores it while it closes a generator
def test_lock_is_released_whichever_call_of_the_plugin_is_interrupted(app):
    bench, grants, calls = Bench(app), [], []

    def interrupt(frame, event, _argument):
        if event == "call" and "coord_celery/running/run" in frame.f_code.co_filename:
            calls.append(frame.f_code.co_name)
            if len(calls) == position:
                raise SoftTimeLimitExceeded

    @singleton_task(app, bind=True, shared=False)
    def job(self, key):
        grants.append(own_run(self).grant)

    for position in itertools.count(1):
        job.after_return = lambda *_, **__: sys.settrace(interrupt)
        calls.clear()
        job.delay(position)
        try:
            with contextlib.suppress(SoftTimeLimitExceeded):
                bench.handle()
        finally:
            sys.settrace(None)
        assert len(grants) == position
        until(lambda: not app.coord_link.client().lock(grants[-1].path).locked(), f"the release after {calls}")
        if len(calls) < position:
            break
    assert position > 10
