"""Locks, limits and rates that tasks share by name.  The tasks run in the test's process."""

import logging
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from celery import Celery, Task, chain, states
from celery.concurrency import solo
from coord_celery import KeyArgumentError, Limit, LimitedTask, SingletonConflict, SingletonTask, limited_task, singleton_task
from coord_celery.bootsteps import CoordStep
from coord_celery.definition.limit import starts_a_second
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_next, send_pending, take, take_due
from tests.support.tiers import slow
from tests.support.waiting import until

REPOSITORY = Limit("repository", limit=1, key="{repo}")


@pytest.fixture
def client(app):
    return app.coord_link.client()


@pytest.fixture
def make(app, ran):
    """Declare a task that records its runs, and returns its fencing token."""

    def make(decorator, name, **options):
        @decorator(app, name=name, shared=False, bind=True, **options)
        def task(self, repo, text=""):
            self.coord.check()
            ran.append(f"{name} {repo} {text}".strip())
            return self.coord.token

        return task

    return make


def nothing(repo=None): ...


def resume(task):
    """Send the task whose turn it is, and run it."""
    return run_next(task.app.tasks[dispatch(task.app).headers["task"]])


# --- declaring -------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("crm", {}, "1 for a lock"),
        ("crm", {"limit": 0}, "limit must be a number"),
        ("crm", {"rate_limit": "5/w"}, '"500/d"'),
        ("crm", {"limit": 2, "burst": 3}, "burst needs a rate_limit"),
        ("crm", {"limit": 2, "key": "{}"}, "not a format string"),
        ("crm", {"limit": 2, "key": "team"}, 'write key="{team}"'),
        ("team-{team}", {"limit": 2}, 'key="{team}"'),
        ("a//b", {"limit": 2}, "the name must be"),
        (None, {"limit": 2}, "the name must be"),
        ("/celery/x", {"limit": 2}, "belong to the plugin"),
    ],
)
def test_invalid_limit_is_refused(name, options, message):
    with pytest.raises(ValueError, match=message):
        Limit(name, **options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"limits": ["crm"]}, "must be a list of Limit"),
        ({"limits": [REPOSITORY, Limit("/repository", limit=1, key="{text}")]}, "one name twice"),
        ({"limits": [Limit("team", limit=1, key="{team}")]}, "no argument named team"),
        ({"limits": [REPOSITORY], "key": "{repo}"}, "give the key to its Limit"),
    ],
)
def test_invalid_limits_of_a_task_are_refused(make, options, message):
    with pytest.raises(ValueError, match=message):
        make(limited_task, "pull", **options)


@pytest.mark.parametrize("other", [{"limit": 6}, {"limit": 5, "rate_limit": "1/s"}, {"limit": 5, "key": "{repo}"}])
def test_limit_declared_twice_with_different_numbers_is_refused_at_import(other):
    app = Celery("lazy", set_as_current=False)
    limited_task(app, name="pull", shared=False, limits=[Limit("crm", limit=5)])(nothing)
    with pytest.raises(ValueError, match=r"'/crm' is .* in push, but .*limit=5.* in pull"):
        limited_task(app, name="push", shared=False, limits=[Limit("/crm", **other)])(nothing)


def test_limits_can_be_an_attribute_of_the_task_class(app):
    task = app.task(name="pull", shared=False, base=SingletonTask, limits=[REPOSITORY])(nothing)
    assert task.singleton.limits == (REPOSITORY,)
    assert app.task(name="commit", shared=False, base=LimitedTask, limits=[REPOSITORY])(nothing).limited.limit is None
    with pytest.raises(ValueError, match="make one Limit"):
        app.task(name="push", shared=False, base=LimitedTask, lazy=False, limits=[Limit("repository", limit=2)])(nothing)


def test_worker_refuses_a_plain_task_with_limits(app):
    app.task(name="plain", shared=False, limits=[REPOSITORY])(nothing)
    worker = SimpleNamespace(app=app, use_eventloop=True, pool_cls=solo.TaskPool)
    with pytest.raises(TypeError, match="declare it with @limited_task"):
        CoordStep(worker)._prepare_tasks(worker, app.coord_link.settings)


def test_attributes_of_a_base_class_that_are_named_like_options_are_kept_apart(app):
    class Own(Task):
        limits = {"memory": 1}  # noqa: RUF012
        debounce, max_wait, max_wait_s = 5, 1, 2

    task = singleton_task(app, name="own", shared=False, base=Own, debounce=7)(nothing)
    assert (task.debounce, task.max_wait, task.limits) == (5, 1, {"memory": 1})
    assert (task.singleton.debounce, task.singleton.max_wait, task.singleton.limits) == (7, None, ())

    task = app.task(name="mixed", shared=False, base=type("Mixed", (Own, SingletonTask), {}))(nothing)
    assert (task.singleton.debounce, task.singleton.max_wait, task.singleton.limits) == (0, None, ())


def test_limit_has_a_plain_path_that_other_programs_can_lock():
    assert Limit("crm", limit=5).path() == Limit("/crm", limit=5).path() == "/crm"
    assert [REPOSITORY.path(key) for key in ("shop", 7, "acme/shop")] == [f"/repository/{key}" for key in ("shop", 7, "acme/shop")]
    odd = [REPOSITORY.path(key) for key in ("", "/", "https://host/", "x" * 500, "x" * 501, "\ud800")]
    assert len(set(odd)) == len(odd)
    assert all(path.count("/") == 2 and len(path.encode()) < 140 for path in odd)
    with pytest.raises(TypeError, match="needs a key"):
        REPOSITORY.path()


def test_rate_limit_can_be_given_per_day():
    assert starts_a_second("864/d") == pytest.approx(0.01, rel=1e-5)


# --- running ---------------------------------------------------------------------------------------------------------------------


@pytest.mark.quick(3)
@pytest.mark.parametrize(
    ("decorator", "options"),
    [
        (limited_task, {}),
        (limited_task, {"limit": 3}),
        (singleton_task, {}),
        (singleton_task, {"scope": "queued"}),
        (singleton_task, {"on_conflict": "skip"}),
        (singleton_task, {"on_conflict": "fail"}),
        (singleton_task, {"on_conflict": "join"}),
        (singleton_task, {"on_duplicate": "replace"}),
        (singleton_task, {"until": "start", "cooldown": 60}),
        (singleton_task, {"debounce": 0.01}),
    ],
)
def test_task_holds_no_lock_while_it_waits_for_a_limit_that_another_program_holds(make, client, ran, decorator, options):
    pull = make(decorator, "pull", limits=[REPOSITORY], **options)
    with client.lock("/repository/acme/shop") as grant:
        result = pull.delay("acme/shop")
        send_pending(pull.app)
        run_next(pull)
        assert (result.state, result.info["key"]) == ("WAITING", "/repository/acme/shop")
        assert [row.path.rpartition("/")[2] for row in client.list_locks("/").rows] == ["shop"]
        pull.delay("other")
        send_pending(pull.app)
        run_next(pull)
    resume(pull)
    assert ran == ["pull other", "pull acme/shop"]
    assert result.get(timeout=60) > grant.token
    assert not parked(pull.app)
    assert client.lock("/repository/acme/shop").holder() is None


@pytest.mark.parametrize("scope", ["both", "queued"])
def test_singleton_tasks_with_a_shared_limit_are_not_duplicates_of_each_other(make, client, ran, scope):
    pull, push = (make(singleton_task, name, limits=[REPOSITORY], scope=scope) for name in ("pull", "push"))
    with client.lock(REPOSITORY.path("shop")):
        pulled, pushed = pull.delay("shop"), push.delay("shop")
        run_next(pull)
        run_next(push)
        assert (pull.delay("shop").id, push.delay("shop").id) == (pulled.id, pushed.id)
    assert [resume(pull), resume(push)] == [pulled.id, pushed.id]
    assert ran == ["pull shop", "push shop"]
    assert pull.delay("shop").id != pulled.id


def test_shared_limit_is_held_during_the_body_even_with_until_start(app, client):
    @singleton_task(app, name="pull", shared=False, until="start", limits=[REPOSITORY])
    def pull(repo):
        return client.lock(REPOSITORY.path(repo)).holder().owner.label

    result = pull.delay("shop")
    run_next(pull)
    assert result.get(timeout=60) == result.id


def test_task_that_waits_for_one_limit_does_not_block_the_other(make, client, ran):
    wide = Limit("wide", limit=2)
    both, one = make(limited_task, "both", limits=[wide, REPOSITORY]), make(limited_task, "one", limits=[REPOSITORY])
    with client.semaphore("/wide", 2, permits=2):
        with client.lock(REPOSITORY.path("shop")):
            result = both.delay("shop")
            one.delay("shop")
            run_next(both)
            run_next(one)
        resume(one)
        assert result.state == "WAITING"
    resume(both)
    assert ran == ["one shop", "both shop"]
    assert not parked(both.app)


@pytest.mark.parametrize("options", [{"on_duplicate": "replace"}, {"debounce": 0.001}])
def test_task_that_can_be_replaced_keeps_its_place_among_other_tasks(app, make, client, options):
    pull = make(singleton_task, "pull", limits=[REPOSITORY], **options)
    with client.lock(REPOSITORY.path("shop")):
        pull.delay("shop")
        run(pull, take_due(pull))
        lot = client.parking(parking_path(app))
        assert [piece.expires_in for key in lot.info().keys for piece in lot.waiting(key.key)] == [None]


def test_new_task_does_not_overtake_those_that_wait(make, client, ran):
    pull = make(limited_task, "pull", limits=[REPOSITORY])
    with client.lock(REPOSITORY.path("shop")):
        pull.delay("shop", "first")
        run_next(pull)
    pull.delay("shop", "second")
    run_next(pull)
    resume(pull)
    resume(pull)
    assert ran == ["pull shop first", "pull shop second"]


@pytest.mark.parametrize(
    ("options", "outcomes"),
    [
        ({"on_full": "skip"}, [states.SUCCESS] * 2),
        ({"on_full": "fail"}, [states.FAILURE] * 2),
        ({"max_waiting": 1}, ["WAITING", states.SUCCESS]),
    ],
)
def test_options_of_a_limited_task_apply_to_its_limits(make, client, ran, options, outcomes):
    pull = make(limited_task, "pull", limits=[REPOSITORY], **options)
    with client.lock(REPOSITORY.path("shop")):
        assert [pull.AsyncResult(pull.delay("shop") and run_next(pull)).state for _ in outcomes] == outcomes
    assert not ran


def test_task_of_a_chain_is_not_skipped_because_its_predecessor_still_holds_the_limit(app, make, ran):
    push = make(limited_task, "push", limits=[REPOSITORY], on_full="skip")

    class RunsNextStep(Task):
        def after_return(self, *_):
            run_next(push)

    chain(make(limited_task, "pull", limits=[REPOSITORY], base=RunsNextStep).si("shop"), push.si("shop")).delay()
    run_next(app.tasks["pull"])
    resume(push)
    assert ran == ["pull shop", "push shop"]


@pytest.mark.parametrize(("how", "state"), [("fail", states.FAILURE), ("skip", states.SUCCESS)])
def test_on_full_applies_to_a_subtask_whose_running_parent_holds_the_same_limit(app, make, ran, how, state):
    inner = make(limited_task, "subtask", limits=[REPOSITORY], on_full=how)

    @limited_task(app, name="outer", shared=False, limits=[REPOSITORY])
    def outer(repo):
        result = inner.delay(repo)
        run_next(inner)
        return result.state

    result = outer.delay("shop")
    run_next(outer)
    assert (result.result, ran) == (state, [])


@pytest.mark.parametrize("options", [{"limit": 2}, {"limits": [Limit("crm", limit=2)]}])
@pytest.mark.parametrize("ended", ["first", "second"])
def test_task_is_not_skipped_because_of_a_holder_whose_result_is_known(app, make, client, options, ended):
    push = make(limited_task, "push", on_full="skip", **options)
    path = push.limited.rules.gate_path("push", "*") if "limit" in options else "/crm"
    with client.semaphore(path, 2, label="first"), client.semaphore(path, 2, label="second"):
        app.backend.forget("first"), app.backend.forget("second")
        app.backend.mark_as_done(ended, None)
        result = push.delay("shop")
        run_next(push)
        assert result.state == "WAITING"


def test_task_that_waits_for_the_result_of_another_task_does_not_block_the_limit(make, client, ran):
    pull = make(singleton_task, "pull", limits=[REPOSITORY], scope="running", on_conflict="join")
    push = make(limited_task, "push", limits=[REPOSITORY])
    with client.lock(REPOSITORY.path("shop")):
        for task in (pull, push):
            task.delay("shop")
            run_next(task)
    with lock_of(pull, "shop"):
        resume(pull)
        assert client.parking(parking_path(pull.app)).info().uncommitted
        resume(push)
    assert ran == ["push shop"]


def test_tasks_of_one_key_keep_their_order_while_they_wait_for_a_limit(app, make, client, ran):
    book = make(singleton_task, "book", limits=[Limit("crm", limit=3)], scope="running", unique_on=("repo",))
    with client.semaphore("/crm", 3, permits=3):
        for text in "abc":
            book.delay("shop", text)
            run_next(book)
    for _ in "abc":
        assert client.parking(parking_path(app)).info().uncommitted == 1
        resume(book)
    assert ran == [f"book shop {text}" for text in "abc"]


@pytest.mark.quick(1)
@pytest.mark.parametrize("width", [1, 3])
@pytest.mark.parametrize(
    ("decorator", "options"), [(singleton_task, {"scope": "running", "unique_on": ()}), (limited_task, {"limit": 1})]
)
def test_tasks_of_one_key_keep_their_order_although_their_other_limits_differ(make, client, ran, decorator, options, width):
    limit = Limit("account", limit=width, key="{repo}")
    book = make(decorator, "book", limits=[limit], **options)
    with client.lock(limit.path("a")) if width == 1 else client.semaphore(limit.path("a"), width, permits=width):
        book.delay("a"), book.delay("b")
        run_next(book), run_next(book)
        assert ran == []
    resume(book), resume(book)
    assert ran == ["book a", "book b"]


def test_task_that_calls_itself_for_another_key_takes_that_lock(app, client):
    app.conf.coord_eager = True

    @singleton_task(app, name="pull", shared=False, unique_on=(), limits=[REPOSITORY])
    def pull(repo):
        return pull("b") if repo == "a" else client.lock(REPOSITORY.path(repo)).holder()

    assert pull("a") is not None


def test_wait_timeout_counts_for_all_waits_together(make, client, monkeypatch):
    both = make(limited_task, "both", limits=[Limit("wide", limit=2), REPOSITORY], wait_timeout=600)
    with client.lock(REPOSITORY.path("shop")):
        result = both.delay("shop")
        run_next(both)
    with client.semaphore("/wide", 2, permits=2):  # another program is faster than the task's turn
        monkeypatch.setattr("coord_celery.running.admission.time", SimpleNamespace(time=lambda: 2**40, monotonic=lambda: 0))
        resume(both)
    assert isinstance(result.result, SingletonConflict)
    assert not parked(both.app)


def test_task_waits_while_the_semaphore_of_its_old_limit_is_held(make, client, ran):
    """A deploy has lowered the limit to 1."""
    pull = make(limited_task, "pull", limits=[REPOSITORY])
    with client.semaphore(REPOSITORY.path("shop"), 2):
        result = pull.delay("shop")
        run_next(pull)
        assert (result.state, ran) == ("WAITING", [])
    resume(pull)
    assert ran == ["pull shop"]


def test_task_fails_if_the_argument_of_a_key_is_missing(app, ran):
    @limited_task(app, name="pull", shared=False, limits=[REPOSITORY])
    def pull(**given):
        ran.append(given)

    with pytest.raises(KeyArgumentError, match="needs the argument repo"):
        pull.delay(project="shop")
    result = app.send_task("pull", kwargs={"project": "shop"})
    run_next(pull)
    assert (type(result.result), ran) == (KeyArgumentError, [])


def test_tasks_share_a_rate_and_one_key_does_not_use_up_the_rate_of_all(make, ran):
    limits = [Limit("all", rate_limit="1/h", burst=3), Limit("team", rate_limit="1/d", key="{repo}")]
    pull, push = make(limited_task, "pull", limits=limits), make(singleton_task, "push", limits=limits)
    calls = [(pull, "a"), (push, "a"), (pull, "a"), (pull, "a"), (push, "b"), (pull, "c"), (pull, "d")]
    results = [task.delay(team) for task, team in calls]
    for task, _ in calls:
        run_next(task)
    assert ran == ["pull a", "push b", "pull c"]
    assert Counter(result.state for result in results) == {states.SUCCESS: 3, "WAITING": 4}
    assert push.delay("a").id == results[1].id


def test_eager_call_waits_for_a_limit_unless_its_caller_holds_it(app, make, client, ran):
    app.conf.coord_eager = True
    push = make(limited_task, "push", limits=[REPOSITORY])

    @limited_task(app, name="pull", shared=False, bind=True, limits=[REPOSITORY])
    def pull(self, repo):
        return self.coord.token, push(repo)

    lock = client.lock(REPOSITORY.path("shop"))
    with ThreadPoolExecutor(1) as thread:
        with lock:
            calling = thread.submit(pull, "shop")
            until(lock.waiters, "the call waits")
        outer, inner = calling.result(60)
    assert outer == inner
    assert (ran, lock.holder()) == (["push shop"], None)


def test_calling_a_task_with_the_same_limit_from_a_running_task_logs_a_warning(app, make, caplog):
    inner = make(limited_task, "inner", limits=[REPOSITORY])

    @limited_task(app, name="outer", shared=False, limits=[REPOSITORY])
    def outer(repo):
        inner.delay(repo)

    chain(outer.si("shop"), make(limited_task, "next", limits=[REPOSITORY]).si("shop")).delay()
    with caplog.at_level(logging.WARNING, "coord.celery"):
        run_next(outer)
    assert [record.args[:3] for record in caplog.records if "both have" in record.msg] == [("outer", "inner", "/repository")]


# --- generated -------------------------------------------------------------------------------------------------------------------


class Simulation:
    """Simulates workers for tasks with random limits.  A seed decides which message is next, and which run ends."""

    def __init__(self, app, rng, options=None):
        """`options`: of all tasks, instead of random ones."""
        self.app, self.rng, self.options, self.deliveries = app, rng, options, 0
        self.limits = [Limit(f"l{n}", limit=rng.choice((1, 1, 2, 3)), key=rng.choice((None, "{team}"))) for n in range(3)]
        self.tasks = [self.declare(f"t{number}") for number in range(3)]
        #: `needs` maps a call to the paths and sizes of the limits that it needs.  `running` maps a running call to the event that
        #: ends it, and to its thread.
        self.needs, self.running, self.ended = {}, {}, []
        self.messages, self.changed = [], threading.Semaphore(0)
        self.queue = app.connection_for_read().SimpleQueue(app.conf.task_default_queue)

    def declare(self, name):
        def body(team, call):
            self.running[call] = (ending := threading.Event()), threading.current_thread()
            self.changed.release()
            ending.wait(120)

        kinds = [{}, {"scope": "both"}, {"scope": "queued"}, {"scope": "running", "key": "{team}"}, {"limit": 2, "key": "{team}"}]
        options = self.options or {"limits": self.rng.sample(self.limits, self.rng.randint(1, 3)), **self.rng.choice(kinds)}
        return (singleton_task if "scope" in options else limited_task)(self.app, name=name, shared=False, **options)(body)

    def call(self, task=None, team=None):
        task, team, call = task or self.rng.choice(self.tasks), team or self.rng.choice("aab"), len(self.needs)
        self.needs[call] = {each.path(each.key and team): each.limit for each in task.coord_options.limits}
        if task.coord_options.key:
            self.needs[call][task.name, team] = getattr(task.coord_options, "limit", 1)
        task.delay(team, call)

    def deliver(self):
        def work():
            run(self.app.tasks[message.headers["task"]], message)
            if not any(thread is threading.current_thread() for _, thread in self.running.values()):
                self.changed.release()

        message = self.messages.pop(self.rng.randrange(len(self.messages)))
        self.deliveries += 1
        threading.Thread(target=work, daemon=True).start()
        assert self.changed.acquire(timeout=60)

    def end(self):
        call = self.rng.choice(sorted(self.running))
        ending, thread = self.running[call]
        ending.set()
        thread.join(60)
        del self.running[call]
        self.ended.append(call)

    def step(self, calls, *, is_slow=False):
        """Take one step, and return False if there is none.  `is_slow`: runs end only when workers have nothing else to do."""
        lot = self.app.coord_link.client().parking(parking_path(self.app))
        while (status := lot.info(0)) and status.uncommitted:
            dispatch(self.app)
        while self.queue.qsize():
            self.messages.append(take(self.tasks[0]))
        self.check()
        steps = [self.call] * (len(self.needs) < calls) * 2 + [self.deliver] * bool(self.messages) * 3
        steps += [self.end] * bool(self.running and not (is_slow and self.messages))
        return bool(steps) and not self.rng.choice(steps)()

    def check(self):
        taken = Counter(path for call in self.running for path in self.needs[call])
        assert all(taken[path] <= limit for call in self.running for path, limit in self.needs[call].items()), "over the limit"
        waiting = () if self.messages else self.needs.keys() - {*self.running, *self.ended}
        blocked = [call for call in waiting if any(taken[path] == limit for path, limit in self.needs[call].items())]
        assert blocked or not waiting, "all calls wait for nothing"
        for call in set(waiting) - set(blocked):  # a call with several limits may collect them, or be first in an ordered queue
            others = [self.needs[other] for other in waiting if other != call and len(self.needs[other]) > 1]
            assert any(needs.keys() & self.needs[call].keys() for needs in others), f"call {call} waits for nothing"


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(60))
def test_random_workload_respects_limits_and_runs_each_task_once(app, seed):
    simulation = Simulation(app, random.Random(seed))
    while simulation.step(calls=12):
        pass
    assert sorted(simulation.ended) == list(range(12))
    assert not parked(app)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"limits": [Limit("all", limit=3), Limit("team", limit=2, key="{team}")]}, marks=pytest.mark.more),
        slow({"limits": [Limit("all", limit=3)], "limit": 2, "key": "{team}"}),
        slow({"limits": [Limit("all", limit=2)], "scope": "running", "key": "{team}"}),
    ],
)
def test_backlog_does_not_bounce_between_two_limits(app, options):
    simulation = Simulation(app, random.Random(0), options)
    for team in "a" * 20 + "b" * 20 + "c" * 20:
        simulation.call(simulation.tasks[0], team)
    while simulation.step(calls=60, is_slow=True):
        pass
    assert len(simulation.ended) == 60
    assert simulation.deliveries <= 2 * 60
