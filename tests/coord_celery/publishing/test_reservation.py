"""Reservations of tasks that replace each other, with a cluster that is a dictionary."""

import time
from types import SimpleNamespace

import pytest
from coord_celery import SingletonOptions
from coord_celery.config.project import Project
from coord_celery.messages.copies import run_record_path
from coord_celery.messages.headers import CONDITION_HEADER, Condition, Reservation
from coord_celery.reservations import reservation
from coord_celery.reservations.reservation import (
    ANY_TASK,
    CLOCKS_S,
    QueuedTask,
    reserve,
    withdraw_task_later,
)
from coord_celery.running import replacing
from coord_celery.running.decide import Action
from coord_celery.running.run_state import Run

PATH = "/sync/queued"
NOW = 1000.0


class Values:
    """Client and values: path -> (version, value, ttl)."""

    def __init__(self):
        self.stored = {}
        self.last = 0

    def value(self, path):
        return Value(self, path)


class Value:
    def __init__(self, values, path):
        self.values, self.path = values, path

    def get(self):
        found = self.values.stored.get(self.path)
        return found and SimpleNamespace(version=found[0], value=found[1])

    def compare_and_set(self, expected, value, *, ttl, unless_held=None):
        if self.values.stored.get(self.path, (0,))[0] != expected:
            return None
        self.values.last += 1
        self.values.stored[self.path] = self.values.last, value, ttl
        return self.values.last

    def delete(self, expected):
        if self.values.stored.get(self.path, (0,))[0] == expected:
            del self.values.stored[self.path]


@pytest.fixture
def values(monkeypatch):
    monkeypatch.setattr(reservation, "time", SimpleNamespace(time=lambda: NOW))
    monkeypatch.setattr(reservation, "cleanup", SimpleNamespace(put=lambda name, act: act()))
    return Values()


def queued(task_id, seconds):
    return QueuedTask(task_id, Project(), since=NOW, due=NOW, until=NOW + seconds, is_replaceable=True)


def withdraw(values, task_id):
    link = SimpleNamespace(client=lambda: values, settings=SimpleNamespace(project=Project()))
    withdraw_task_later(link, PATH, queued(task_id, 10))


def test_older_reservation_is_restored_if_the_newer_one_is_withdrawn(values):
    """The caller got an error for the newer task.  So the older one must run."""
    reserve(values, PATH, queued("old", 600))
    reserve(values, PATH, queued("new", 10))
    withdraw(values, "new")
    _, value, ttl = values.stored[PATH]
    assert (QueuedTask.decode(value).task_id, ttl) == ("old", 600 + CLOCKS_S)
    withdraw(values, "old")
    assert QueuedTask.decode(values.stored[PATH][1]).is_abandoned, "a retry that has found the key reserved must run"


def test_new_reservation_lasts_at_least_as_long_as_the_one_it_replaces(values):
    """The publisher may be killed before it sends the newer one, which expires early."""
    reserve(values, PATH, queued("old", 600))
    reserve(values, PATH, queued("new", 10))
    _, value, ttl = values.stored[PATH]
    assert (QueuedTask.decode(value).instead_of, ttl) == (("old", ANY_TASK), 600 + CLOCKS_S)


def test_second_message_of_a_parked_task_does_not_overwrite_the_result_of_the_first(values, monkeypatch):
    """The dispatcher may send a task twice.  Its reservation is deleted, as if a newer call had replaced it."""
    monkeypatch.setattr(replacing, "_holder_task_id", lambda _: None)
    headers = {CONDITION_HEADER: Condition(time.time() + 600).header()}
    link = SimpleNamespace(client=lambda: values, connection=lambda: link)
    request = SimpleNamespace(headers=headers, delivery_info={})
    task = SimpleNamespace(name="sync", request=request, app=SimpleNamespace(main="shop", coord_link=link))
    task.coord_options = SingletonOptions(on_duplicate="replace")

    def run():
        return Run(task, "old", ((), {}), reservation=Reservation(PATH, 1), id_of_copies="7")

    assert replacing.check(run()).action is Action.RETURN
    values.value(run_record_path(task, "7")).compare_and_set(0, b"", ttl=600)
    assert replacing.check(run()).action is Action.DROP
