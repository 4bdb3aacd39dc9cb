"""A turn that comes too early for a rate sleeps in its process, well within the task's time limits."""

import time
from types import SimpleNamespace

import pytest
from coord_celery import limited_task
from coord_celery.pool import time_limits
from coord_celery.running import admission

from coord_core.client.jobs import Jobs
from coord_core.protocol.jobs import Blocked
from tests.coord_celery.queued import dispatch, run_next


@pytest.mark.parametrize(
    ("of_worker", "of_task", "of_call", "offers_ms"),
    [
        ({}, {}, {}, [1_000, 600, 200]),
        ({"time_limit": 5}, {}, {}, [500, 100]),
        ({"soft_time_limit": 2.5}, {"time_limit": 60}, {}, [250]),
        ({"time_limit": 1}, {"time_limit": 7}, {}, [700, 300]),
        ({}, {"soft_time_limit": 60}, {"soft_time_limit": 3}, [300]),
    ],
)
def test_process_sleeps_for_a_second_or_a_tenth_of_the_time_limit(
    app, monkeypatch, request, of_worker, of_task, of_call, offers_ms
):
    ran, offered, slept, acquire = [], [], [], Jobs.acquire

    @limited_task(app, name="mail", shared=False, limit=1, rate_limit="100/s", **of_task)
    def mail():
        ran.append(True)

    def be_too_early(jobs, job, *more):
        offered.append(job.sleep_ms_max)
        return Blocked("rate", sleep_ms=400) if job.sleep_ms_max >= 400 else acquire(jobs, job, *more)

    request.addfinalizer(time_limits.forget)
    time_limits.pass_on(SimpleNamespace(**{"time_limit": None, "soft_time_limit": None, **of_worker}))
    with app.coord_link.client().semaphore(mail.coord_options.rules.gate_path("mail", "*"), 1):
        mail.apply_async(**of_call)
        run_next(mail)
    dispatch(app)
    monkeypatch.setattr(Jobs, "acquire", be_too_early)
    monkeypatch.setattr(admission, "time", SimpleNamespace(sleep=slept.append, time=time.time, monotonic=time.monotonic))
    run_next(mail)
    assert (offered, slept, ran) == (offers_ms, [0.4] * (len(offers_ms) - 1), [True])
