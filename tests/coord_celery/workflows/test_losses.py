"""What a workflow does about a step that is lost with its worker.  `lost/test_real_workers.py` kills real workers."""

import pytest
from celery import chord
from celery.exceptions import WorkerLostError
from coord_celery import limited_task, singleton_task
from coord_celery.running.runner import own_run
from coord_celery.workflows import holding, starter

from tests.coord_celery.workflows.examples import nightly


def test_only_the_same_member_of_a_later_execution_ends_the_report_of_a_step(bench):
    @bench.app.task(name="other", shared=False)
    def other(*_):
        pass

    subjects = []
    bench.during_step = lambda: subjects.append(holding.current.holding.will.subject)
    step = bench.step
    for argument in range(2):
        nightly(chord([step("a"), step("b"), step("c") | other.s(), step("d") | other.s()], other.s())).delay(argument)
        bench.work()
    assert len(set(subjects)) == 4
    assert subjects[:4] == subjects[4:]


@pytest.mark.parametrize(
    ("decorator", "options"),
    [(limited_task, {"rate_limit": "100/s"}), (singleton_task, {"scope": "queued"}), (singleton_task, {"until": "start"})],
)
def test_guarded_step_that_holds_nothing_has_the_will_of_a_plain_step(bench, decorator, options):
    @decorator(bench.app, name="loose", shared=False, bind=True, **options)
    def loose(task):
        return [own_run(task).will is None, holding.current.holding.will is None]

    result = nightly(loose.s()).delay()
    bench.work()
    assert result.get(timeout=60) == [True, False]


def test_one_call_is_not_skipped_for_a_call_that_has_failed(bench, monkeypatch):
    monkeypatch.setattr(starter, "SKIP_S", 0)
    workflow = nightly(bench.step("a"), on_conflict="skip")
    failed = workflow.delay()
    bench.handle()
    bench.fetch().clear()
    bench.app.backend.mark_as_failure(failed.id, WorkerLostError())
    first, second = workflow.delay(), workflow.delay()
    bench.work()
    bench.lock.break_(bench.token(), "the hold is over", force=True)
    bench.work()
    assert (first.get(timeout=60), second.get(timeout=60)) == ("a", None)
