"""All of a run is under its lock, and a message that does not run calls no hook and stores nothing over a real state.

The tasks run in the test's process, from the messages that their publishes have left with a broker in memory.
"""

import contextlib
import contextvars
import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partialmethod
from unittest import mock

import pytest
from celery import Task, chain, states
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name
from coord_celery import SingletonTask, callbacks, limited_task, singleton_task
from coord_celery.tasks.hooks import HOOKS

from coord_core import errors
from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_all, run_next, take
from tests.support.waiting import until

tenant = contextvars.ContextVar("tenant", default="nobody")


@pytest.fixture
def log():
    """For each hook and body: its name, the state of its task, and whether the task has the lock."""
    return []


@pytest.fixture
def record_call(log):
    def record_call(task, what):
        has_lock = not hasattr(task, "coord") or ((holder := task.coord.holder()) and holder.owner.label == task.request.id)
        log.append((what, task.backend.get_state(task.request.id), bool(has_lock)))

    return record_call


@pytest.fixture
def hooks(record_call):
    """The five hooks.  None calls `super()`."""
    return {name: lambda self, *_, name=name: record_call(self, name) for name in HOOKS}


def calls_run(self, *args, **kwargs):
    return self.run(*args, **kwargs)


#: Ways to give a task its hooks: each returns the options of the decorator.
WAYS = {
    "options": lambda hooks: hooks,
    "base": lambda hooks: {"base": type("Base", (Task,), hooks)},
    "base with __call__": lambda hooks: {"base": type("Base", (Task,), {**hooks, "__call__": calls_run})},
    "subclass": lambda hooks: {"base": type("Sub", (SingletonTask,), hooks)},
    "subclass with __call__": lambda hooks: {"base": type("Sub", (SingletonTask,), {**hooks, "__call__": calls_run})},
}
on_all_ways = pytest.mark.parametrize("way", WAYS)


@pytest.fixture
def declare(app, hooks, record_call):
    def work(self, account, how="succeeds"):
        record_call(self, "body")
        if how == "fails":
            raise ValueError(account)
        if how == "retries" and not self.request.retries:
            raise self.retry(countdown=0)
        return account

    def declare(way="options", *, plain=False, **options):
        common = {"shared": False, "bind": True, "track_started": True}
        if plain:
            return app.task(name="plain", **common, **hooks)(work)
        options = {"scope": "running", "unique_on": "account"} | options
        return singleton_task(app, name="guarded", **common, **WAYS[way](hooks), **options)(work)

    return declare


@pytest.mark.quick(15)
@on_all_ways
@pytest.mark.parametrize("how", ["succeeds", "fails", "retries"])
@pytest.mark.parametrize("key", [{}, {"key": lambda account, how=None: account, "unique_on": None}], ids=["names", "function"])
def test_hooks_are_called_as_for_a_plain_task_and_while_the_lock_is_held(declare, log, way, how, key):
    seen = []
    for task in (declare(plain=True), declare(way, **key)):
        task.delay(7, how)
        for _ in range(2 if how == "retries" else 1):
            run_next(task)
        seen.append(log[:])
        log.clear()
    assert seen[0][0] == ("before_start", states.STARTED, True)
    assert seen[1] == seen[0]


@on_all_ways
@pytest.mark.parametrize(("policy", "state"), [("wait", "WAITING"), ("join", "WAITING"), ("skip", "SUCCESS"), ("fail", "FAILURE")])
def test_message_that_does_not_get_the_lock_calls_no_hook(declare, log, way, policy, state):
    task = declare(way, on_conflict=policy)
    with lock_of(task, 7):
        result = task.delay(7)
        run_next(task)
    assert (log, result.state) == ([], state)


def test_hook_assigned_to_the_task_object_is_called_only_if_the_task_got_its_lock(declare):
    task = declare(on_conflict="fail")
    with mock.patch.object(task, "on_failure"):
        with lock_of(task, 7):
            task.delay(7)
            run_next(task)
        task.on_failure.assert_not_called()
        task.delay(7, "fails")
        run_next(task)
        task.on_failure.assert_called_once()


def test_hooks_of_a_registered_parent_class_are_called_once(app, record_call, log):
    class Parent(SingletonTask):
        name, track_started = "parent", True

        def before_start(self, *args):
            record_call(self, "parent")

        def run(self): ...

    app.register_task(Parent())

    class Child(Parent):
        name = "child"

        def before_start(self, *args):
            super().before_start(*args)
            record_call(self, "child")

    child = app.register_task(Child())
    child.delay()
    run_next(child)
    assert log == [("parent", states.STARTED, True), ("child", states.STARTED, True)]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("broken", ["on_retry", "on_failure", "the result backend"])
def test_on_failure_runs_under_the_lock_after_a_hook_or_backend_error(app, monkeypatch, broken):
    tokens = []

    def hook(task, *_, name):
        tokens.append(task.coord.holder().token)
        if name == broken:
            raise OSError(name)

    @singleton_task(app, shared=False, bind=True, **{name: partialmethod(hook, name=name) for name in ("on_retry", "on_failure")})
    def work(self):
        tokens.append(self.coord.token)
        raise self.retry(countdown=600) if broken == "on_retry" else ValueError()

    if broken == "the result backend":
        monkeypatch.setattr(work.backend, "store_result", mock.Mock(side_effect=OSError(broken)))
    work.delay()
    with contextlib.suppress(OSError):
        run_next(work)
    assert tokens == tokens[:1] * (1 if broken == "the result backend" else 3)
    assert lock_of(work).holder() is None


def test_task_whose_before_start_fails_gives_up_its_key_and_is_not_retried(app):
    @singleton_task(app, shared=False, before_start=lambda *_: 1 / 0, autoretry_for=(Exception,))
    def work(): ...

    first = work.delay()
    run_next(work)
    assert isinstance(first.result, ZeroDivisionError)
    assert first.state == states.FAILURE
    assert work.delay().id != first.id


def test_waiting_task_is_cleaned_up_if_its_key_function_fails(app, declare, log):
    divisor = [1]
    task = declare(scope="both", rerun_if_dirty=True, unique_on=None, key=lambda account: account // divisor[0])
    with lock_of(task, 7):
        first = task.delay(7)
        run_next(task)
    dispatch(app)
    divisor[0] = 0
    run_all(task)
    divisor[0] = 1
    assert (first.state, parked(app), log) == (states.FAILURE, 0, [])
    assert task.delay(7).id != first.id


@pytest.mark.parametrize("in_the_way", ["nothing", "a lock", "an outage"])
@pytest.mark.parametrize("on_unavailable", ["retry", "fail"])
def test_redelivered_message_does_not_change_the_stored_result(app, declare, log, monkeypatch, in_the_way, on_unavailable):
    task = declare(on_unavailable=("send", on_unavailable))
    result = task.delay(7, "fails")
    message = take(task)
    run(task, message, redelivered=True)
    log.clear()
    if in_the_way == "a lock":
        lock_of(task, 7).acquire()
    if in_the_way == "an outage":
        monkeypatch.setattr("coord_celery.running.admission._ask", mock.Mock(side_effect=errors.Unavailable("no leader")))
    run(task, message, redelivered=True)
    assert (log, result.state, type(result.result)) == ([], states.FAILURE, ValueError)


def test_task_fails_under_a_tracer_that_runs_it_in_another_thread(app, declare, log):
    """Pools for asyncio do that.  The other thread has no request, so the body would look like a direct call."""
    task = app.tasks[declare().name]

    def tracer(task_id, args, kwargs, request):
        with ThreadPoolExecutor(1) as other:
            other.submit(task.before_start, task_id, args, kwargs).result()
            other.submit(task, *args, **kwargs).result()

    with pytest.raises(ImproperlyConfigured, match=r"coord cannot protect .* has a tracer that runs tasks in another thread"):
        callbacks.trace(task, tracer, "id", (7, "returns"), {}, {})
    assert log == []


def test_expired_copy_does_not_change_the_result(app, declare):
    task = declare()
    callbacks.prepare(app.tasks[task.name], defers_ack=False)
    result = task.apply_async((7, "fails"), expires=-1)
    message = take(task)
    run(task, message)  # only the main process checks the expiry
    assert symbol_by_name(task.Request)(message, app=app, task=task).revoked()
    assert app.backend.get_state(result.id) == states.FAILURE


# --- key and limit in the context of the task's class ----------------------------------------------------------------------------


def entering(entered, *, in_thread=False):
    """Return a task class whose `__call__` sets the tenant."""

    class InContext(Task):
        def __call__(self, *args, **kwargs):
            def call():
                tenant.set("north")
                entered.append(True)
                return self.run(*args, **kwargs)

            if not in_thread:
                return contextvars.copy_context().run(call)
            with ThreadPoolExecutor(1) as threads:
                return threads.submit(call).result()

    return InContext


@pytest.mark.parametrize(("autoretry", "in_thread"), [(False, False), (True, False), (False, True)])
def test_key_function_runs_in_the_context_of_the_apps_class(app, autoretry, in_thread):
    entered, seen = [], []
    app.Task = entering(entered, in_thread=in_thread)
    options = {"scope": "running", "on_conflict": "fail", "autoretry_for": (Exception,) if autoretry else ()}

    @singleton_task(
        app, shared=False, bind=True, key=tenant.get, before_start=lambda task, *_: seen.append(task.coord.key), **options
    )
    def work(self):
        return self.coord.key, self.coord.token is not None

    first = work.delay()
    run_next(work)
    assert (first.get(timeout=60), seen, entered) == (["north", True], ["north"], [True])
    with app.coord_link.client().lock(work.coord_options.rules.gate_path(work.name, "north"), label="another"):
        second = work.delay()
        run_next(work)
    assert (second.state, seen) == (states.FAILURE, ["north"])


@pytest.mark.parametrize("in_context", [False, True])
def test_body_gets_the_keyword_arguments_that_before_start_has_changed(app, in_context):
    def before_start(task, task_id, args, kwargs):
        kwargs["user"] = kwargs.pop("name").title()

    if in_context:
        app.Task = entering([])

    @singleton_task(app, shared=False, key=lambda **_: "one", before_start=before_start)
    def work(**kwargs):
        return kwargs

    result = work.delay(name="ada", page=2)
    run_next(work)
    assert result.get(timeout=60) == {"user": "Ada", "page": 2}


@pytest.mark.parametrize("call", [lambda *_: 1 / 0, lambda *_: "cached"], ids=["raises", "returns"])
def test_no_hook_is_called_if_the_base_class_exits_before_locking(app, hooks, log, call):
    app.Task = type("Context", (Task,), {"__call__": call})

    @singleton_task(app, shared=False, key=tenant.get, **hooks)
    def work(): ...

    first = work.delay()
    run_next(work)
    assert (first.ready(), log) == (True, [])
    assert work.delay().id != first.id


def test_body_is_refused_in_a_thread_that_cannot_find_its_run(app):
    """Celery's wrapper for `autoretry_for` calls the registered task, and not the `self` of the run."""
    app.Task = entering([], in_thread=True)
    ran = []

    @singleton_task(app, shared=False, scope="running", key=tenant.get, autoretry_for=(KeyError,))
    def work():
        ran.append(True)

    result = work.delay()
    run_next(work)
    assert (result.state, ran) == (states.FAILURE, [])
    assert "cannot take its lock" in str(result.result)


@pytest.mark.parametrize("needs_it", [False, True])
def test_base_class_runs_before_locking_only_if_the_limit_function_needs_it(app, needs_it):
    """Such a class may rely on the lock, for example to make a work folder."""
    entered = []
    limit = (lambda: {"north": 1}[tenant.get()]) if needs_it else (lambda: 1)

    @limited_task(app, shared=False, base=entering(entered), limit=limit, on_full="skip")
    def work():
        return "ran"

    with app.coord_link.client().semaphore(work.coord_options.rules.gate_path(work.name, "*"), 1, label="another"):
        skipped = work.delay()
        run_next(work)
    assert (skipped.get(timeout=60), len(entered)) == (None, needs_it)
    result = work.delay()
    run_next(work)
    assert result.get(timeout=60) == "ran"


# --- tasks that follow a run -----------------------------------------------------------------------------------------------------

#: Tasks that do not wait for their lock, or not long, as a decorator and its options.
NON_WAITING = {
    **{
        policy: (singleton_task, {"scope": "running", "unique_on": (), "on_conflict": policy})
        for policy in ("skip", "fail", "join")
    },
    "limited": (limited_task, {"limit": 1, "on_full": "skip"}),
    "timeout": (limited_task, {"limit": 1, "wait_timeout": 0.001}),
}


@pytest.mark.quick(5)
@pytest.mark.parametrize("policy", NON_WAITING)
@pytest.mark.parametrize("follows", ["chain", "link", "result"])
def test_next_task_waits_for_the_hooks_of_the_previous_run_instead_of_conflicting(app, policy, follows):
    """Another process gets the next task while `on_success` of the first one still runs."""
    decorator, options = NON_WAITING[policy]
    ran = []

    def on_success(task, result, *_):
        if result == 1:
            with ThreadPoolExecutor(1) as other:
                if follows == "result":
                    other.submit(work.delay, 2).result()
                other.submit(run_next, work).result()

    @decorator(app, shared=False, on_success=on_success, ignore_result=follows != "result", **options)
    def work(step):
        ran.append(step)
        return step

    first = work.si(1)
    if follows == "link":
        first.link(work.si(2))
    (chain(first, work.si(2)) if follows == "chain" else first).delay()
    run_next(work)
    assert (ran, parked(app)) == ([1], 1)
    dispatch(app)
    run_next(work)
    assert ran == [1, 2]


def test_eager_call_waits_for_the_hooks_of_a_task_that_has_its_result(app):
    app.conf.coord_eager = True

    @singleton_task(app, shared=False, on_conflict="skip")
    def work():
        return "ran"

    work.backend.store_result("ending", None, states.SUCCESS)
    lock = lock_of(work, label="ending")
    with ThreadPoolExecutor(1) as caller:
        with lock:
            called = caller.submit(work.apply)
            until(lambda: lock.waiters() or called.done(), "it waits")
        assert called.result().result == "ran"


def test_only_one_task_waits_for_the_lock_of_a_finished_task(app):
    @singleton_task(app, shared=False, scope="running", on_conflict="skip")
    def work(): ...

    work.backend.store_result("ending", None, states.SUCCESS)
    with lock_of(work, label="ending"):
        results = [work.delay() for _ in range(3)]
        [run_next(work) for _ in results]
    assert [result.state for result in results] == ["WAITING", states.SUCCESS, states.SUCCESS]


def test_task_is_skipped_during_the_cooldown_of_a_finished_task(app):
    @singleton_task(app, shared=False, on_conflict="skip", cooldown=600)
    def work():
        return "ran"

    results = []
    for _ in range(2):
        results.append(work.delay())
        run_next(work)
    assert [result.get(timeout=60) for result in results] == ["ran", None]


@pytest.mark.parametrize("policy", ["rerun_if_dirty", "running", "limited"])
@pytest.mark.parametrize("through_another", [False, True])
def test_eager_call_uses_the_lock_of_its_caller(app, policy, through_another):
    app.conf.update(task_always_eager=True, coord_eager=True, task_eager_propagates=True)
    options = {"rerun_if_dirty": {"rerun_if_dirty": True}, "running": {"scope": "running"}, "limited": {"limit": 1}}[policy]
    tokens = []

    @app.task(shared=False)
    def another(page):
        read.delay(page)

    @(limited_task if policy == "limited" else singleton_task)(app, shared=False, unique_on=(), wait_timeout=60, **options)
    def read(page):
        if page < 3:
            (another if through_another else read).delay(page + 1)
        read.coord.check()
        tokens.append(read.coord.token)

    read.delay(1)
    read.delay(3)
    assert [len(list(same)) for _, same in itertools.groupby(tokens)] == [3, 1]
    until(lambda: not app.coord_link.client().list_locks("/celery").rows, "all is released")
