"""Celery raises a soft time limit from a signal handler, so it can strike at any moment before and after a step's body, too."""

import itertools
import re
import sys

import pytest
from celery import signals
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery.workflows import holding

from tests.coord_celery.queued import run, worker_request
from tests.coord_celery.workflows.examples import nightly
from tests.support.tiers import slow
from tests.support.waiting import until

#: The code that takes and releases what a step holds.  The test interrupts the calls of it, and those that it makes.
_HOLDS = re.compile(r"coord_celery/workflows/(holding|starter)\.py")


@pytest.mark.parametrize("handled", [slow(0), 1], ids=["starter", "step"])
def test_lock_is_released_whichever_call_is_interrupted(app, bench, monkeypatch, handled):
    client, calls, fences = app.coord_link.client(), [], []
    monkeypatch.setattr(
        app.coord_link.connection(), "watch_lease", lambda loss_policy, of: fences.extend([loss_policy] * (of.key == "/nightly"))
    )
    monkeypatch.setattr(app.coord_link.connection(), "unwatch_lease", lambda *_: fences.clear())

    @app.task(shared=False)
    def step():
        """A step without work."""

    def interrupt(frame, event, _argument):
        if event == "call" and any(_HOLDS.search(each.f_code.co_filename) for each in (frame, frame.f_back)):
            calls.append(frame.f_code.co_name)
            if len(calls) == position:
                raise SoftTimeLimitExceeded

    for position in itertools.count(1):
        calls.clear()
        nightly(step.s(), hold=3600).delay()
        for _ in range(handled):
            bench.handle()
        request = worker_request(app.tasks[bench.fetch()[0].headers["task"]], bench.messages.pop())
        signals.task_received.send(sender=None, request=request)
        sys.settrace(interrupt)
        try:
            run(request.task, request.message)
        except SoftTimeLimitExceeded as error:  # the worker's main process reports an exception that has left the tracer
            with monkeypatch.context() as patch:
                patch.setattr(app.coord_link, "has_pool_processes", True)
                signals.task_failure.send(sender=request.task, task_id=request.id, exception=error)
        finally:
            sys.settrace(None)
        bench.work()
        until(lambda: not client.list_locks("/").rows, f"the release after {calls}")
        assert (fences, holding.current.holding) == ([], None), calls
        if len(calls) < position:
            break
    assert position > 10
