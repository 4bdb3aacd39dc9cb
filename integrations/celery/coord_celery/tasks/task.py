"""The base classes of guarded tasks, and `self.coord`.

`SingletonTask` checks for duplicates when it is published, and takes a lock before it runs.  `LimitedTask` takes a permit before it
runs.

The body of a task never runs without the lock.  Celery calls a task's `__call__`, and `GuardedTask.__call__` takes the lock.  But a
subclass, a mixin or a monkey patch may have a `__call__` that calls `self.run` instead of `super().__call__`, as Celery's
documentation shows.  So the method `run` is wrapped, too (`Body`): it takes the lock unless this run already has it.  The
hooks are wrapped in the same way (`hooks.py`).  If such a `__call__` returns without having called either, the task fails.

The body gets a `self` of its own for each run, so that `self.coord` refers to that run in all threads that use this `self`.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

from celery import Celery, Task
from celery.exceptions import Ignore

from coord_celery.adapter.task import inherit_from_class_of_app, is_decorated
from coord_celery.cluster.link import AppLink
from coord_celery.definition.declaration import complete
from coord_celery.definition.lazy_bodies import LAZY_TYPES, is_proxy
from coord_celery.definition.models import Models, converter_of
from coord_celery.definition.options import GuardOptions, LimitedOptions, SingletonOptions
from coord_celery.definition.parameters import Parameters
from coord_celery.messages.headers import MONITORED_HEADER, TENANT_HEADER, TICKET_HEADER
from coord_celery.messages.task_message import queue_of
from coord_celery.publishing.many import publish_many
from coord_celery.publishing.monitored import is_monitored
from coord_celery.publishing.publish import GUARDED_OPTION
from coord_celery.publishing.status import StatusQuery, TaskStatus
from coord_celery.running import ending, runner
from coord_celery.running.run_state import Guarded, Run
from coord_celery.running.runner import own_run, self_of_run
from coord_celery.tasks import hooks
from coord_celery.tasks.internals import Internals, SingletonInternals
from coord_core.protocol.locks import LockParty

_UNKNOWN: Any = object()

#: Called with the app when Celery binds a guarded task.  `coord_celery.app` imports this module, and adds `init_app`.
bind_callbacks: list[Callable[[Celery], object]] = []


class Coord:
    """`self.coord` in a running task: its key, its fencing token and its lock.

        @singleton_task(app, bind=True, unique_on=("user_id",))
        def sync_user(self, user_id):
            for row in rows_of(user_id):
                self.coord.check()
                write(row, fencing_token=self.coord.token)

    Threads that the body starts can use it, too.  After the end of the run, `token` stays as it was and `check` raises `LockLost`.
    """

    __slots__ = ("_run", "_task")

    def __init__(self, task: GuardedTask, hold: Run | None) -> None:
        """`hold`: the run; None outside of a run."""
        self._task = task
        self._run = hold

    @property
    def key(self) -> str | None:
        """The key of this run; None outside of a run."""
        if self._run is None:
            return None
        return self._run.key

    @property
    def token(self) -> int | None:
        """The fencing token: later runs with this key have greater ones.

        That also holds for all tasks and programs that share a lock of its `limits`.  None if the run has no lock: outside of
        a worker, with `scope="queued"` and with `until="start"`.
        """
        if self._run is None:
            return None
        return self._run.token

    def check(self) -> None:
        """Ask the cluster whether this run still has its lock.

        Raises `LockLost` if it has not: stop working.  Raises `CoordUnavailable` if the cluster does not answer: the run has its
        lock at most until the lease ends.  A run that goes on in an outage, because it holds only permits, gets no error for that.
        """
        if self._run is not None:
            self._run.check()

    def holder(self) -> LockParty | None:
        """Ask the cluster who holds the lock of this key; return None if nobody does, and for limited tasks.

        `.owner.label` is the task id, `.token` the fencing token, `.since_ms` how many milliseconds ago it was granted.
        """
        if self._run is None:
            return None
        lock = self._run.lock
        if lock is None or not lock.is_lock:
            return None
        if not self._task.coord_options.rules.locks:
            return None
        link: AppLink = self._task.app.coord_link
        return link.client().lock(lock.grant.path).holder()


class Body:
    """Descriptor: the method `run` of a guarded task.

    Not a data descriptor, so that Celery's autoretry and tests can replace `task.run`.
    """

    def __init__(self, function: Any) -> None:
        #: The method as the class has it: a function or a static method.
        self._function = function
        self._is_async: bool | None = None

    @classmethod
    def wrap(cls, task_class: type) -> None:
        """Wrap the method `run` of a task class, unless it is wrapped already."""
        function = inspect.getattr_static(task_class, "run")
        if not isinstance(function, cls) and function is not vars(Task)["run"]:
            task_class.run = cls(function)  # type: ignore[attr-defined]

    def parameters(self, task_class: type) -> Parameters:
        """Return the parameters of a call of this task class."""
        return Parameters(self._function.__get__(object(), object), task_class.__mro__)

    def converter(self) -> Models | None:
        return converter_of(self._function)

    def _is_called_by_override(self, task: GuardedTask) -> bool:
        """Whether the body of a subclass calls this one, as in `super().run()`.  That is no new call of the task."""
        run = own_run(task)
        if run is None or not run.is_in_own_code:
            return False
        return inspect.getattr_static(type(task), "run") is not self

    def __get__(self, task: GuardedTask | None, task_class: type | None = None) -> Callable[..., Any]:
        body: Callable[..., Any] = self._function.__get__(task, task_class)
        if task is None:
            return body

        def run(*args: Any, **kwargs: Any) -> Any:
            """Call the body with the `self` of this run.  Take the lock before, if `__call__` has not done that."""

            def call_body(task: Guarded) -> Any:
                own_self = self_of_run(task, own_run(task))
                return self._function.__get__(own_self, task_class)(*args, **kwargs)

            if self._is_called_by_override(task):
                return call_body(task)
            return runner.call(task, args, kwargs, call_body, is_body=True)

        async def run_async(*args: Any, **kwargs: Any) -> Any:
            result = run(*args, **kwargs)
            if inspect.isawaitable(result):  # not that of a skipped call
                return await result
            return result

        if self._is_async is None:
            self._is_async = inspect.iscoroutinefunction(body)
        if not self._is_async:
            return functools.wraps(body)(run)
        # Some task classes check whether the body is a coroutine function, and run an event loop for it.
        if is_proxy(body):
            return inspect.markcoroutinefunction(functools.wraps(body)(run))
        return functools.wraps(body)(run_async)


class GuardedTask(Task):  # type: ignore[misc]
    """Common base class of singleton and limited tasks: both take a lock or a permit before the body runs."""

    abstract = True

    # The current `Run`, set only in the copy of the task that the body gets as `self`.  It is a slot, because that copy shares
    # its `__dict__` with the registered task.
    __slots__ = ("coord_run",)

    #: What the plugin's other modules need of the task.
    coord_internals: Internals
    _coord_internals_class = Internals

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a decorated task also inherit from the app's own task class, as it would without a `base`.

        Flask's task class enters the app context, and Django's has `delay_on_commit`.  A task with a `base` of the user's own does
        not inherit from the app's class, as in Celery.
        """
        super().__init_subclass__(**options)
        if is_decorated(cls) and cls.__bases__ in ((SingletonTask,), (LimitedTask,)):
            inherit_from_class_of_app(cls)
        Body.wrap(cls)

    def __new__(cls, *_: Any, **__: Any) -> Any:
        """Raises `TypeError` if a task class has its body in `__call__`, where it would run without the lock."""
        overrides_call = cls.__call__ is not GuardedTask.__call__
        body = inspect.getattr_static(cls, "run")
        if overrides_call and not isinstance(body, Body):
            raise TypeError(f"{cls.__name__} has no method run: rename its __call__ to run, so that it runs under its lock")
        task = super().__new__(cls)
        converter = body.converter() if isinstance(body, Body) else None
        task.coord_internals = cls._coord_internals_class(task, GuardedTask, converter)
        return task

    @classmethod
    def bind(cls, app: Celery) -> Any:
        """Celery calls this for each task that an app can publish or run.  The setting `task_annotations` is applied here."""
        GuardedTask.on_bound(app)  # a subclass may have an `on_bound` that does not call ours
        super().bind(app)
        hooks.install(cls)
        Body.wrap(cls)

        body = inspect.getattr_static(cls, "run")
        if isinstance(body, Body):
            complete(cls, functools.partial(body.parameters, cls))
        else:  # the class has no `run` of its own
            complete(cls, None)
        _wrap_own_call(cls)
        return app

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        for callback in bind_callbacks:
            callback(app)

    @property
    def coord_options(self) -> GuardOptions:
        """The options of the task."""
        raise NotImplementedError

    @property
    def coord(self) -> Coord:
        """Key, fencing token and lock of the run.

        In a body, `self.coord` belongs to its run in every thread.  Elsewhere it belongs to the run in this thread; raises
        `InvalidRequest` in a thread of which it is not known whether it works for a run.
        """
        run = getattr(self, "coord_run", _UNKNOWN)
        if run is _UNKNOWN:
            run = runner.current_or_fail(self)
        return Coord(self, run)

    @property
    def tracks_started(self) -> bool:
        """The option `track_started`.  Celery finds that attribute false, because the plugin stores the state under the lock."""
        return bool(hooks.declared(self, "track_started"))

    def coord_key(self, args: Any, kwargs: Any) -> str:
        """Return the key of a call whose message has these arguments, before it is hashed.  A subclass may override this."""
        return self.coord_internals.key_by_options(args, kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, task_id: str | None = None, *more: Any, **options: Any) -> Any:
        """Publish the task.  If a singleton task with its key is already queued or running, `on_duplicate` decides.

            result = sync_user.apply_async((7,), countdown=60)

        Takes the arguments of Celery's `apply_async`, and raises its exceptions.  A singleton task also raises `DuplicateTask` with
        `on_duplicate="raise"`, and `CoordUnavailable` in an outage if `on_unavailable` says so.  In both cases nothing was sent.
        """
        positional_names = ("producer", "link", "link_error", "shadow")
        options.update(zip(positional_names, more, strict=False))
        headers = options.get("headers") or {}
        if is_monitored(self, headers):
            options["headers"] = {**headers, MONITORED_HEADER: True}

        # Celery passes the call to `app.send_task`, where `publishing.publish.send_call` checks for duplicates.
        result = super().apply_async(args, kwargs, task_id=task_id, **{GUARDED_OPTION: True, **options})
        if options.get("retries"):
            runner.on_successor_sent(self, task_id)
        return result

    def delay_many(self, calls: Iterable[Any]) -> list[Any]:
        """Publish many calls in their order, and return a result for each.  Their reservations share commits.

            results = sync_user.delay_many((user.id,) for user in users)
            results = sync_user.delay_many([sync_user.s(7, full=True).set(countdown=60)])

        A call is a tuple of positional arguments, or a signature of this task.  Each has the outcome that `apply_async` would give
        it.  With `on_duplicate="raise"`, the result of a duplicate is its `DuplicateTask`, which is not raised.

        Any other error stops the publishing, and is raised.  Its attribute `coord_results` has the results of the calls before the
        one that has failed.  The later ones were not sent, and keep no key reserved.
        """
        return publish_many(self, calls, GuardedTask)

    def retry(self, *args: Any, **options: Any) -> Any:
        """Retry the task as Celery does.  But the text of `MaxRetriesExceededError` has no arguments, which can be secrets."""
        try:
            return super().retry(*args, **options)
        except self.MaxRetriesExceededError as error:
            is_given = any(error is value for value in (*args, *options.values()))
            if not is_given:
                error.args = (f"Can't retry {self.name}[{self.request.id}]",)
            raise

    def signature_from_request(
        self, request: Any = None, args: Any = None, kwargs: Any = None, queue: Any = None, **options: Any
    ) -> Any:
        """Return the call of a retry, for the queue of its task: with quorum queues, Celery would send it to the default queue."""
        if request is None:
            request = self.request

        run_headers = request.headers or {}
        inherited = {name: value for name, value in run_headers.items() if name in (TENANT_HEADER, TICKET_HEADER)}
        if "headers" in options and inherited:  # the caller's headers replace those of the run, so add ours again
            caller_headers = options["headers"] or {}
            options["headers"] = {**caller_headers, **inherited}

        queue = queue or queue_of(self.app, request.delivery_info)
        return super().signature_from_request(request, args, kwargs, queue, **options)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the body under its lock or permits.  Usually `before_start` has taken them; otherwise this method does."""
        result = runner.call(self, args, kwargs, lambda task: super().__call__(*args, **kwargs), is_body=False)
        if isinstance(result, LAZY_TYPES) and type(self).__call__ is GuardedTask.__call__:  # a subclass may still run it
            runner.check_end(self, result)
        return result

    def replace(self, sig: Any) -> Any:
        """Replace the task as Celery does.  Its successors do not conflict with it."""
        run = own_run(self)
        if run is not None:
            ending.mark(run)
        try:
            return super().replace(sig)
        except Ignore:
            runner.on_successor_sent(self, self.request.id)
            raise


def _wrap_own_call(task_class: type[GuardedTask]) -> None:
    """If a bound class has a `__call__` that comes before the guard's, check what that has done when it returns."""
    own_call = vars(task_class).get("__call__")
    if task_class.__call__ is GuardedTask.__call__ or getattr(own_call, "coord_class", None) is task_class:
        return

    def checked_call(self: GuardedTask, /, *args: Any, **kwargs: Any) -> Any:
        if own_call is None:
            call = super(task_class, self).__call__
        else:
            call = own_call.__get__(self, task_class)
        if type(self) is not task_class:  # a subclass has called it
            return call(*args, **kwargs)
        with runner.in_own_call(self):
            result = call(*args, **kwargs)
        runner.check_end(self, result)
        return result

    if own_call is not None:
        functools.update_wrapper(checked_call, own_call)
    vars(checked_call)["coord_class"] = task_class
    task_class.__call__ = checked_call  # type: ignore[assignment, method-assign]


class SingletonTask(GuardedTask):
    """Base class of singleton tasks, for use without `@singleton_task`.

        @app.task(base=SingletonTask, singleton=SingletonOptions(unique_on=("user_id",)))
        def sync_user(user_id, full=False): ...

    It also has all methods and options of a Celery task.
    """

    abstract = True
    singleton = SingletonOptions()
    _coord_internals_class = SingletonInternals

    @property
    def coord_options(self) -> SingletonOptions:
        return self.singleton

    def coord_status(self, /, *args: Any, **kwargs: Any) -> TaskStatus | None:
        """Return the task that runs for the key of these arguments, or else the next one; None if there is none.

            if status := sync_user.coord_status(7):
                print(status.state, "since", status.since)

        Publishes nothing.  Raises `CoordUnavailable` if the cluster does not answer.
        """
        return StatusQuery(self, args, kwargs).ask()

    async def coord_status_async(self, /, *args: Any, **kwargs: Any) -> TaskStatus | None:
        """As `coord_status`, without blocking the event loop."""
        return await asyncio.to_thread(StatusQuery(self, args, kwargs).ask)


class LimitedTask(GuardedTask):
    """Base class of limited tasks, for use without `@limited_task`.

        @app.task(base=LimitedTask, limited=LimitedOptions(limit=3, key="{host}"))
        def download(host, path): ...

    It also has all methods and options of a Celery task.
    """

    abstract = True
    limited = LimitedOptions(limit=1)

    @property
    def coord_options(self) -> LimitedOptions:
        return self.limited
