"""The cluster applies a request, and its answer is lost.  Errors say what became of the task, and the call can be repeated."""

import itertools
import uuid

import pytest
from coord_celery import CoordUnavailable
from coord_celery.cluster.cleanup import cleanup
from coord_celery.publishing import many, publish
from coord_celery.running import admission

from coord_core import errors
from coord_core.client.pending import PendingCalls
from tests.coord_celery.queued import run_next, take_due


@pytest.fixture
def lose_answer(monkeypatch):
    """Return a function that lets the next write of a publisher succeed, and then fail.  Nothing is cleaned up afterwards."""

    def lose_answer():
        lost = [errors.OutcomeUnknown(f"{errors.UNANSWERED_TEXT} (last error: no room on disk)")]

        def single(write):
            def call(*args, **options):
                answer = write(*args, **options)
                if lost:
                    raise lost.pop()
                return answer

            return call

        def batch(*args, gather=many.gather):
            answers = gather(*args)
            return [lost.pop()] * len(answers) if lost else answers

        monkeypatch.setattr(publish, "reserve", single(publish.reserve))
        monkeypatch.setattr(PendingCalls, "put", single(PendingCalls.put))
        monkeypatch.setattr(many, "gather", batch)

    monkeypatch.setattr(cleanup, "put", lambda *_: None)
    return lose_answer


CALLS = {
    "delay": lambda task, text: task.delay(7, text),
    "delay_many": lambda task, text: task.delay_many([(7, text)])[0],
    "own id": lambda task, text: task.apply_async((7, text), task_id=str(uuid.uuid4())),
    "same id": lambda task, text: task.apply_async((7, text), task_id="same"),
    "own id in a batch": lambda task, text: task.delay_many([task.s(7, text).set(task_id=str(uuid.uuid4()))])[0],
}
OPTIONS = [
    {},
    {"on_duplicate": "raise"},
    {"on_duplicate": "ignore"},
    {"on_duplicate": "replace"},
    {"ignore_result": True},
]
DEBOUNCE = {"debounce": 0.001}


@pytest.mark.parametrize(
    ("how", "options"), [*itertools.product(CALLS, OPTIONS), ("delay", DEBOUNCE), ("delay_many", DEBOUNCE)], ids=str
)
@pytest.mark.usefixtures("_no_pauses")
def test_error_says_that_the_task_was_not_sent_and_the_next_call_is_sent(declare, lose_answer, options, how):
    sync = declare(on_unavailable=("raise", "retry"), **options)
    lose_answer()
    with pytest.raises(CoordUnavailable) as raised:
        CALLS[how](sync, "first")
    assert raised.value.reason == (
        "sync was not sent: the cluster did not answer in time (last error: no room on disk).  It is safe to call the task again"
    )
    assert isinstance(raised.value.__cause__, errors.OutcomeUnknown)

    result = CALLS[how](sync, "second")
    message = take_due(sync)
    assert (message.headers["id"], message.payload[0]) == (result.id, [7, "second"])


def test_task_that_is_sent_with_the_id_of_an_unsent_call_has_duplicates(declare, lose_answer):
    sync = declare(on_unavailable=("raise", "retry"))
    lose_answer()
    with pytest.raises(CoordUnavailable):
        sync.apply_async((7,), task_id="same")
    sync.apply_async((7,), task_id="same")
    assert sync.delay(7).id == "same"


def test_reason_of_a_task_that_did_not_start_does_not_say_that_it_may_have_been_applied(declare, ran, monkeypatch):
    def unanswered(*_):
        raise errors.OutcomeUnknown(errors.UNANSWERED_TEXT)

    sync = declare(on_unavailable=("raise", "fail"))
    result = sync.delay(7)
    monkeypatch.setattr(admission, "_find_outcome", unanswered)
    run_next(sync)
    assert (ran, result.result.reason) == ([], "the cluster did not answer in time")
