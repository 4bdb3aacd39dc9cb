"""No attribute of the plugin's classes hides a method that Celery, kombu or Python calls."""

import coord_celery
import pytest
from celery.bootsteps import StartStopStep
from celery.contrib.abortable import AbortableTask
from celery.contrib.django.task import DjangoTask
from celery.worker.request import Request
from coord_celery.adapter.request import CoordRequest
from coord_celery.brokers.redis.adapter.writing import _Channel
from coord_celery.tasks.task import GuardedTask, LimitedTask, SingletonTask
from kombu.transport.redis import SentinelChannel

from tests.support.hidden_methods import classes_of, hidden_methods, is_mixin

#: The classes that get further bases at run time.
COMBINED_WITH = {
    CoordRequest: [Request],
    _Channel: [SentinelChannel],
    **{kind: [AbortableTask, DjangoTask] for kind in (GuardedTask, SingletonTask, LimitedTask)},
}


@pytest.mark.more
def test_no_attribute_hides_a_method():
    classes = classes_of(coord_celery)
    assert [line for kind in classes for line in hidden_methods(kind, *COMBINED_WITH.get(kind, []))] == []
    assert set(filter(is_mixin, classes)) == {CoordRequest, _Channel}, "add a new mixin to COMBINED_WITH"


class HidingStep(StartStopStep):
    close = True
    label = "not a method in the base class"

    @property
    def create(self): ...

    def start(self, worker):
        self.info, self.obj = worker, None

    stop = start


class HidingMixin:
    def __init__(self):
        super().__init__()
        self.execute: bool = True


def test_check_finds_each_kind_of_attribute():
    assert hidden_methods(HidingStep) == [
        "HidingStep.close hides the method of StartStopStep",
        "HidingStep.create hides the method of Step",
        "HidingStep.info hides the method of Step",
    ]
    assert is_mixin(HidingMixin)
    assert hidden_methods(HidingMixin, Request) == ["HidingMixin.execute hides the method of Request"]
