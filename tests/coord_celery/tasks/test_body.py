"""A guarded task holds its lock however it is written or patched, and its helper threads know which run they belong to.

The tasks run in this process, through the function that Celery's workers call for each message.
"""

import asyncio
import contextlib
import functools
import inspect
import itertools
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import wrapt
from celery import Celery, Task
from celery.app import trace
from celery.exceptions import ImproperlyConfigured
from coord_celery import LimitedTask, LockLost, SingletonOptions, SingletonTask, limited_task, singleton_task

import coord_core
from coord_core import InvalidRequest

_ids = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node that runs until the last test has ended.  While it starts, a task may go back to the broker."""
    url = f"coord+embedded://{tmp_path_factory.mktemp('coord')}"
    with coord_core.connect(url) as client:
        client.wait_connected(60)
        yield url


@pytest.fixture
def app(node, request):
    """An app as a worker has it, with a namespace of its own."""
    app = Celery("test", broker="memory://", backend="cache+memory://", set_as_current=False)
    app.conf.update(coord_url=f"{node}?ttl=3600s&timeout=60s", coord_namespace=f"t{next(_ids)}")
    trace.setup_worker_optimizations(app)
    yield app
    trace.reset_worker_optimizations(app)
    if hasattr(app, "coord_link"):
        app.coord_link.close()


def run(task, *args, **kwargs):
    """Run a task as a worker does; return what its body returns, or raise what it raises."""
    task_id = f"task-{next(_ids)}"
    tracer = trace.build_tracer(task.name, task, app=task.app)
    tracer(task_id, args, kwargs, {"id": task_id, "delivery_info": {}, "is_eager": False})
    return task.AsyncResult(task_id).get(timeout=60)


def annotate(app, **annotations):
    """Set `task_annotations`, which the finalized app has read already."""
    app.conf.task_annotations = annotations
    vars(app).pop("annotations", None)


def holder(self):
    """The body of the tasks: return whether its task has the lock."""
    found = self.coord.holder()
    return found is not None and found.token == self.coord.token and found.owner.label == self.request.id


class CallsRun(SingletonTask):
    """As Celery's documentation shows it."""

    abstract = True

    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


class CallsSuper(SingletonTask):
    abstract = True

    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class CallsCelery(SingletonTask):
    abstract = True

    def __call__(self, *args, **kwargs):
        return Task.__call__(self, *args, **kwargs)


class Timed:
    """A mixin that is not a task class."""

    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


class TimedTask(Timed, SingletonTask):
    abstract = True


class RunsAnEventLoop(SingletonTask):
    abstract = True

    def __call__(self, *args, **kwargs):
        return asyncio.run(self.run(*args, **kwargs)) if inspect.iscoroutinefunction(self.run) else "no coroutine"


@pytest.mark.parametrize("base", [SingletonTask, CallsRun, CallsSuper, CallsCelery, TimedTask], ids=lambda base: base.__name__)
@pytest.mark.parametrize("options", [{}, {"autoretry_for": (KeyError,)}], ids=["plain", "autoretry"])
def test_task_runs_under_its_lock_however_its_class_overrides_dunder_call(app, base, options):
    assert run(app.task(base=base, bind=True, shared=False, **options)(holder))
    assert run(singleton_task(app, base=base, bind=True, shared=False, name="decorated", **options)(holder))


def test_coroutine_runs_under_the_lock(app):
    @app.task(base=RunsAnEventLoop, bind=True, shared=False)
    async def work(self):
        return holder(self), await asyncio.to_thread(lambda: self.coord.token) == self.coord.token

    assert run(work) == [True, True]


def test_task_class_added_with_register_task_runs_under_its_lock(app):
    class HasRun:
        def run(self):
            return holder(self)

    class Parent(CallsRun):
        def run(self):
            return holder(self)

    class Child(Parent):
        autoretry_for = (KeyError,)

        def run(self):
            return super().run()

    for kind in (Parent, Child, type("Mixed", (HasRun, CallsRun), {})):
        assert run(app.register_task(kind()))


def test_task_class_with_dunder_call_and_no_run_method_is_refused(app):
    """coord could not take the lock before such a body."""

    class Work(SingletonTask):
        def __call__(self):
            return "worked"

    with pytest.raises(TypeError, match="Work has no method run: rename its __call__ to run"):
        app.register_task(Work())


class CallsElsewhere(SingletonTask):
    def __call__(self, *args, **kwargs):
        with ThreadPoolExecutor(1) as threads:
            return threads.submit(self.run, *args, **kwargs).result()


class CallsFunction(SingletonTask):
    def __call__(self, *args, **kwargs):
        return type(self).run(*args, **kwargs)


class CallsNothing(SingletonTask):
    def __call__(self, *args, **kwargs):
        return "worked"


@pytest.mark.parametrize("base", [CallsFunction, CallsNothing])
def test_task_whose_dunder_call_never_takes_the_lock_fails(app, base):
    @app.task(base=base, shared=False)
    def work():
        return "worked"

    with pytest.raises(ImproperlyConfigured, match="never took its lock: its __call__ must call"):
        run(work)


def test_body_that_dunder_call_moves_to_another_thread_fails_before_it_runs(app):
    ran = []

    @app.task(base=CallsElsewhere, shared=False)
    def work():
        ran.append(1)

    with pytest.raises(InvalidRequest, match="cannot take its lock"):
        run(work)
    assert ran == []


async def coroutine(self):
    return holder(self)


async def async_generator(self):
    yield


def generator(self):
    yield


def passed_on(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        try:
            result = function(*args, **kwargs)
        finally:
            logging.getLogger("shop").info("%s has ended", function.__name__)
        return result

    return wrapper


def opaque(function):
    return functools.wraps(function)(lambda self: [function(self)].pop())


def in_event_loop(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        result = function(*args, **kwargs)
        if inspect.iscoroutine(result):
            return asyncio.run(result)
        return result

    return wrapper


def in_event_loop_if_async(function):
    runner = in_event_loop(function) if inspect.iscoroutinefunction(function) else None

    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        if runner is not None:
            return runner(*args, **kwargs)
        return function(*args, **kwargs)

    return wrapper


@wrapt.decorator
def in_event_loop_with_wrapt(function, instance, args, kwargs):
    return asyncio.run(function(*args, **kwargs))


class InContext(Task):
    def __call__(self, *args, **kwargs):
        with contextlib.nullcontext():
            return self.run(*args, **kwargs)


class AwaitsResult(Task):
    def __call__(self, *args, **kwargs):
        return asyncio.run(super().__call__(*args, **kwargs))


@pytest.mark.parametrize("function", [coroutine, async_generator, generator])
@pytest.mark.parametrize("wrap", [lambda function: function, passed_on, lambda function: logged(passed_on(function))])
def test_body_that_would_never_run_is_refused(app, function, wrap):
    body = wrap(function)
    declarations = [
        lambda: singleton_task(bind=True)(body),  # Celery would make this task only later
        lambda: limited_task(app, limit=2, bind=True, base=InContext)(body),
        lambda: app.task(base=CallsSuper, bind=True, shared=False)(body),
        lambda: app.register_task(type("Work", (LimitedTask,), {"run": body})()),
    ]
    for declare in declarations:
        with pytest.raises(TypeError, match="so its body would never run: write a plain function"):
            declare()


@pytest.mark.parametrize("wrap", [in_event_loop, in_event_loop_if_async, in_event_loop_with_wrapt])
def test_coroutine_that_a_decorator_runs_has_the_lock(app, wrap):
    assert run(singleton_task(app, name="outermost", bind=True, shared=False)(wrap(coroutine))) is True
    assert run(singleton_task(app, bind=True, shared=False)(passed_on(wrap(coroutine)))) is True


def test_coroutine_that_a_task_class_or_an_annotation_runs_has_the_lock(app):
    annotate(app, annotated={"@run": in_event_loop})
    assert run(singleton_task(app, name="annotated", bind=True, shared=False)(coroutine)) is True
    assert run(singleton_task(app, name="base", bind=True, shared=False, base=AwaitsResult)(coroutine)) is True

    outside = type("Outside", (AwaitsResult, SingletonTask), {})
    assert run(app.task(name="subclass", bind=True, shared=False, base=outside)(coroutine)) is True

    app.Task = AwaitsResult
    assert run(singleton_task(app, name="of app", bind=True, shared=False)(coroutine)) is True


@pytest.mark.parametrize("function", [coroutine, async_generator, generator])
@pytest.mark.parametrize("base", [SingletonTask, CallsRun])
def test_task_that_returns_a_body_which_has_not_run_fails(app, base, function):
    work = app.task(base=base, name="work", bind=True, shared=False)(opaque(function))
    with pytest.raises(TypeError, match="has not run"):
        run(work)
    assert work.apply().state == "FAILURE"


def test_direct_call_with_a_lock_returns_no_coroutine_that_would_run_after_the_release(app):
    app.conf.coord_eager = True
    work = app.task(base=RunsAnEventLoop, bind=True, shared=False)(coroutine)
    with pytest.raises(TypeError, match="has not run"):
        work()


def _wrap_run(task):
    run = task.run
    task.run = functools.wraps(run)(lambda *args: run(*args))


def _wrap_call(task):
    call = type(task).__call__
    type(task).__call__ = functools.wraps(call)(lambda self, *args: call(self, *args))


@pytest.mark.parametrize("base", [SingletonTask, CallsRun])
@pytest.mark.parametrize("wrap", [_wrap_run, _wrap_call])
def test_task_wrapped_by_a_monitoring_tool_still_takes_its_lock(app, base, wrap):
    """Tools such as New Relic wrap `run` of the task or `__call__` of its class when the worker starts."""
    task = app.task(base=base, bind=True, shared=False)(holder)
    wrap(app.tasks[task.name])
    assert run(task)


@pytest.mark.parametrize("annotated", ["@run", "@__call__"])
def test_task_wrapped_by_an_annotation_still_takes_its_lock(app, annotated):
    """Celery's setting `task_annotations`."""
    calls = []
    annotate(app, **{"*": {annotated: lambda call: lambda *args: calls.append(annotated) or call(*args)}})
    assert run(app.task(base=CallsRun, bind=True, shared=False)(holder))
    assert calls == [annotated]


def test_overridden_on_bound_need_not_call_super(app):
    """Celery's own `on_bound` does nothing, so subclasses don't call it."""

    class Mine(SingletonTask):
        abstract = True

        @classmethod
        def on_bound(cls, app):
            cls.seen = app

    task = app.task(base=Mine, bind=True, shared=False)(holder)
    assert run(task)
    assert task.seen is app


def test_attributes_set_on_self_persist_between_runs(app):
    """Users keep connections in such attributes, from run to run."""

    class Counting(SingletonTask):
        abstract = True
        runs = 0

    @app.task(base=Counting, bind=True, shared=False)
    def work(self):
        self.runs += 1
        return self.runs

    assert [run(work), run(work), work.runs] == [1, 2, 2]


def seen_by(coord):
    coord.check()
    return coord.token


@pytest.mark.parametrize("base", [SingletonTask, CallsRun, LimitedTask])
def test_threads_of_a_run_have_its_fencing_token(app, base):
    """Also threads that an earlier run has started."""
    with ThreadPoolExecutor(1) as threads:

        @app.task(base=base, bind=True, shared=False, autoretry_for=(KeyError,))
        def work(self):
            own = seen_by(self.coord)
            elsewhere = threads.submit(lambda: seen_by(self.coord)).result()
            in_loop = asyncio.run(asyncio.to_thread(lambda: seen_by(self.coord)))
            return own, elsewhere, in_loop

        tokens = [run(work), run(work)]
    assert all(len(set(seen)) == 1 and seen[0] for seen in tokens)
    assert tokens[0][0] < tokens[1][0]


def test_runs_in_one_process_are_never_mixed_up(app):
    """As in a threads pool: each helper thread has the fencing token of the run that uses it."""
    both_run = threading.Barrier(2, timeout=60)
    with ThreadPoolExecutor(1) as shared:

        @singleton_task(app, bind=True, shared=False, unique_on="name")
        def work(self, name):
            both_run.wait()
            key, token = shared.submit(lambda: (self.coord.key, self.coord.token)).result()
            both_run.wait()
            return key == f'name="{name}"' and token == self.coord.token

        app.finalize()
        with ThreadPoolExecutor(2) as pool:
            assert list(pool.map(functools.partial(run, work), ["a", "b"])) == [True, True]


def test_thread_that_outlives_its_run_has_lost_the_lock(app):
    """It keeps its fencing token, so that stores refuse its writes; a later run's lock is not its own."""
    left = []

    @singleton_task(app, bind=True, shared=False)
    def work(self):
        left.append(lambda: self.coord)
        return self.coord.token

    token = run(work)
    assert left[0]().token == token
    assert run(work) > token
    assert left[0]().token == token
    with pytest.raises(LockLost, match="this run has ended"):
        left[0]().check()


def test_thread_that_reads_coord_through_the_tasks_global_name_gets_an_error(app):
    """Through the task's global name, a thread could be of any run."""

    @singleton_task(app, shared=False)
    def work():
        coord = work.coord
        with ThreadPoolExecutor(1) as threads:
            with pytest.raises(InvalidRequest, match="not known for which run"):
                threads.submit(lambda: work.coord).result()
            return threads.submit(lambda: seen_by(coord)).result() == work.coord.token

    assert run(work)
    assert work.coord.token is None


def test_direct_call_outside_of_a_worker_has_no_lock_in_any_thread(app):
    @singleton_task(app, bind=True, shared=False)
    def work(self):
        with ThreadPoolExecutor(1) as threads:
            return threads.submit(lambda: seen_by(self.coord)).result()

    assert work() is work.apply().get() is None


def test_eager_call_takes_its_lock_only_once(app):
    def token(self):
        return self.coord.token

    app.conf.coord_eager = True
    for base in (SingletonTask, CallsRun, CallsSuper):
        task = app.task(base=base, bind=True, shared=False, name=base.__name__)(token)
        assert task() < task.apply().get() < task()


def test_task_that_calls_itself_keeps_its_lock(app):
    """Otherwise it would wait for itself.  This also holds in a helper thread."""
    app.conf.coord_eager = True

    @singleton_task(app, bind=True, shared=False, unique_on=(), wait_timeout=60)
    def work(self, depth):
        if depth == 0:
            return [self.coord.token]
        with ThreadPoolExecutor(1) as threads:
            elsewhere = threads.submit(self, 0).result() + threads.submit(self.run, 0).result()
        return [*elsewhere, self.coord.token, *self(depth - 1)]

    assert len(set(work(2))) == len(set(run(work, 2))) == 1


def test_calls_through_map_and_starmap_take_the_lock(app):
    """`map` publishes one task, which calls the other for each item."""

    @singleton_task(app, bind=True, shared=False)
    def work(self, number):
        return self.coord.token is not None, number

    assert run(app.tasks["celery.map"], work.s(), [1, 2]) == [[True, 1], [True, 2]]
    assert run(app.tasks["celery.starmap"], work.s(), [[1], [2]]) == [[True, 1], [True, 2]]


def test_stacking_two_task_decorators_raises_type_error(app):
    """The task inside would be called directly, without its lock."""
    with pytest.raises(TypeError, match="work is a task already: use one decorator"):

        @singleton_task(app, shared=False)
        @limited_task(app, limit=3, shared=False)
        def work(): ...


def test_options_can_be_task_arguments_class_attributes_or_annotations(app):
    """Options can be written as for celery-singleton, as class attributes, or in the setting `task_annotations`."""
    annotate(app, **{f"{__name__}.work": {"on_conflict": "fail"}})

    @app.task(base=SingletonTask, unique_on=["account"], on_duplicate="raise", shared=False)
    def work(account, reason=None): ...

    class Work(SingletonTask):
        key = "account-{account}"
        singleton = SingletonOptions(on_conflict="skip")

        def run(self, account, reason=None): ...

    class Late(Work):
        cooldown = 3

    @app.task(base=LimitedTask, limit=3, shared=False)
    def download(): ...

    late = app.register_task(Late())
    assert work.coord_key((7,), {"reason": "signup"}) == work.coord_key((7,), {})
    assert (work.singleton.on_duplicate, work.singleton.on_conflict) == ("raise", "fail")
    assert late.coord_key((7,), {}) == "account-7"
    assert (late.singleton.on_conflict, late.singleton.cooldown) == ("skip", 3)
    assert download.limited.limit == 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"uniqe_on": "account"}, "unknown option 'uniqe_on'; did you mean 'unique_on'"),
        ({"raise_on_duplicate": True}, "unknown option 'raise_on_duplicate': it belongs to another library"),
        ({"lock_expiry": 60}, "unknown option 'lock_expiry': it belongs to another library"),
        ({"once": {"graceful": True}}, "unknown option 'once': it belongs to another library"),
        ({"heimdall": {"unique": True}}, "unknown option 'heimdall': it belongs to another library"),
        ({"on_conflict": "queue"}, "on_conflict must be one of"),
        ({"unique_on": "acount"}, "no argument named acount"),
        ({"singleton": {"unique_on": "account"}}, r"singleton must be SingletonOptions\(...\)"),
        ({"base": type("Both", (SingletonTask, LimitedTask), {})}, "is a singleton task and a limited task"),
    ],
    ids=str,
)
def test_options_that_nothing_would_read_fail_at_declaration(app, options, message):
    def work(account): ...

    with pytest.raises((TypeError, ValueError), match=message):
        app.task(**{"base": SingletonTask, "shared": False, "lazy": False, **options})(work)
    if message.startswith("unknown option"):
        with pytest.raises(TypeError, match=message):
            singleton_task(app, **options)(work)
