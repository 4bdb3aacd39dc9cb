"""A lasting change in how a task runs is found, and the chance of a steady workload is not taken for one."""

import random

import pytest
from coord_celery.monitoring.behavior import differences_of
from coord_celery.monitoring.history import Delivery, SeenWorker, TaskRecord

START = 1e9


def run(at, arguments, *, took=0.2, waited=0.01, countdown=0, worker="w1", **fields):
    started = START + at
    sent = started - waited - countdown
    fields = {"end": "task-succeeded", "result": "{'sent': 1}", "queue": "celery", "size": 90} | fields
    times = {"sent": sent, "due": sent + countdown, "started": started, "runtime": took}
    delivery = Delivery("", 0, SeenWorker(worker, worker, 1), sent, started + took, 0, 0, **times, **fields)
    return TaskRecord("", "sync", arguments, deliveries=[delivery])


def runs(change, earlier=60, later=60, every=1):
    fields = ({"arguments": f"({n},)"} | (change(n) if n >= earlier else {}) for n in range(earlier + later))
    return [run(n * every, **own) for n, own in enumerate(fields)]


CHANGES = {
    "now returns `None` instead of `{'sent': 1}`": lambda n: {"result": "None"},
    "now returns `{'sent': 0}` instead": lambda n: {"result": "{'sent': 0}"},
    "now takes 3 s instead of 200 ms": lambda n: {"took": 3},
    "now takes 1 ms instead of 200 ms": lambda n: {"took": 0.001},
    "now waits 20 s for its start": lambda n: {"waited": 20},
    "now gets a `countdown` or `eta` of 50 s": lambda n: {"countdown": 50},
    "now goes to the queue `bulk` instead of `celery`": lambda n: {"queue": "bulk"},
    "now gets arguments like `('": lambda n: {"arguments": f"('{n}',)"},
    "now has messages of 500,000 bytes": lambda n: {"size": 500_000},
    "is now called again with the same arguments": lambda n: {"arguments": f"({n - n % 2},)"},
    "now takes 3 s instead of 200 ms, only on w2": lambda n: {"took": 3, "worker": "w2"} if n % 2 else {},
    "has errors only in process 7 of w1": lambda n: {"exception": "OSError()", "process": 7} if n % 2 else {},
}


@pytest.mark.parametrize("earlier", [30, 5_000])
@pytest.mark.parametrize("text", CHANGES)
def test_lasting_change_is_found_with_its_start(text, earlier):
    (found,) = differences_of(runs(CHANGES[text], earlier))
    assert found.text.startswith(text)
    assert 0 <= found.since - START - earlier <= 30


@pytest.mark.parametrize("text", CHANGES)
def test_what_has_always_been_so_or_is_brief_or_is_over_is_no_problem(text):
    change = CHANGES[text]
    for records in (runs(change, 0), runs(change, later=10), runs(lambda n: change(n) if n < 100 else {}, later=110)):
        assert [each for each in differences_of(records) if each.advice] == []


def test_periodic_task_that_begins_to_overlap_is_found():
    records = [run(10 * n, "", took=6 if n < 10 else 14) for n in range(20)]
    assert [each.text for each in differences_of(records)] == ["now starts while its previous run goes on"]


@pytest.mark.parametrize("entry", ["", "often"])
def test_single_overlap_counts_only_for_a_periodic_task(entry):
    records = [run(10 * n, "", took=14 if n == 8 else 6) for n in range(10)]
    for record in records:
        record.entry = entry
    assert len(list(differences_of(records))) == bool(entry)


@pytest.mark.parametrize("text", [text for text in CHANGES if "again" not in text and "only" not in text])
def test_what_comes_each_hour_is_no_problem(text):
    records = runs(lambda n: CHANGES[text](n) if n % 360 >= 350 else {}, 0, 12 * 360, every=10)
    assert [each for each in differences_of(records) if each.advice] == []


@pytest.mark.parametrize(
    ("field", "old", "new"),
    [
        ("result", "{'sent': 0}", "{'sent': 7}"),
        ("result", "datetime.datetime(2026, 1, 1, 23, 5)", "datetime.datetime(2026, 1, 2, 0, 5)"),
        ("result", "'Thu, 31 Dec'", "'Fri, 01 Jan'"),
        ("took", 3, 0.2),
    ],
)
def test_recovery_and_midnight_are_no_problem(field, old, new):
    assert not any(each.advice for each in differences_of(runs(lambda n: {field: old if n < 60 else new}, 0, 120)))


@pytest.mark.parametrize(("field", "text"), [("waited", "waits"), ("took", "takes"), ("countdown", "gets a `countdown`")])
@pytest.mark.parametrize("later", range(8, 60, 7))
def test_few_runs_are_enough_if_they_are_far_above_all_earlier_ones(field, text, later):
    """Behind a batch, waits grow and shrink again."""
    records = runs(lambda n: {field: max(0.1, 18 - 3 * ((n - 25) % 20))}, 25, later, every=3)
    assert [text in each.text for each in differences_of(records) if each.advice] == [True]


def test_few_runs_are_enough_for_another_queue():
    assert len(list(differences_of(runs(lambda n: {"queue": "bulk"}, 25, 3)))) == 1


@pytest.mark.parametrize("arguments", ["({}, {})", "{{'user': {}, 'version': {}}}"])
def test_runs_for_one_thing_that_begin_to_overlap_are_found(arguments):
    records = [run(n + copy / 10, arguments.format(n, copy)) for n in range(80) for copy in range(1 if n < 40 else 2)]
    assert ["with the same first argument" in each.text for each in differences_of(records)] == [True]


def test_argument_of_the_calls_that_fail_is_named():
    records = [run(n, f"('{'abc'[n % 3]}', {n})", exception="KeyError()" if n > 60 and n % 3 == 1 else "") for n in range(200)]
    assert [each.text for each in differences_of(records)] == ["has errors only with `'b'` in its arguments"]


@pytest.mark.parametrize("arguments", ["(1, [...])", "hidden"])
def test_calls_with_shortened_or_hidden_arguments_are_no_repeats(arguments):
    assert not any(each.advice for each in differences_of(runs(lambda n: {"arguments": arguments})))


def steady_workload(seed):
    chance, at = random.Random(seed), 0
    every, took, spread = 10 ** chance.uniform(-1.5, 2), 10 ** chance.uniform(-3, 1), chance.uniform(0, 2)
    users, empty, batch = chance.choice([3, 50, 10**9]), chance.random() ** 2, chance.choice([1, 1, 20])
    for n in range(int(10 ** chance.uniform(1, 3))):
        at += 0.01 if n % batch else chance.expovariate(1 / every / batch)
        user, result = chance.randrange(users), "None" if chance.random() < empty else str(n)
        yield run(at, f"({user},)", took=took * chance.lognormvariate(0, spread), result=result, worker=chance.choice("ab"))


def test_steady_workloads_rarely_look_changed():
    alarms = [(seed, each.text) for seed in range(1_000) for each in differences_of(list(steady_workload(seed))) if each.advice]
    assert len(alarms) <= 2, alarms
