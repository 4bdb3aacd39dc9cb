"""`task.coord_internals`: how the plugin calculates a task's keys and costs.  It keeps these names out of users' task classes."""

import contextlib
import inspect
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from coord_celery.adapter.task import Arguments, as_sent
from coord_celery.definition import old_key
from coord_celery.definition.call_key import (
    PassedOn,
    TenantOf,
    call_key,
    headers_of_run,
    key_of_message,
    limit_cost,
    limit_key,
    stored_key,
    tenant_function,
)
from coord_celery.definition.hashed_keys import hashed
from coord_celery.definition.limit import Limit, amount_of
from coord_celery.definition.models import Models
from coord_celery.definition.parameters import Parameters
from coord_celery.running.run_state import Guarded
from coord_celery.tasks.hooks import TaskClass


class Internals:
    """`args` and `kwargs` are those of a call's message, unless they are marked as `PassedOn`."""

    def __init__(self, task: Guarded, guard: type, models: Models | None) -> None:
        """`guard`: the class whose `__call__` takes the lock.  `models`: for `pydantic=True` (`definition/models.py`)."""
        self._task = task
        self._models = models
        self._known_parameters: dict[bool, tuple[Any, Parameters]] = {}
        self.traits = TaskClass(task, guard)

    @cached_property
    def tenant_of(self) -> TenantOf:
        return tenant_function(self._task.app)

    def key_of_run(self, args: Any, kwargs: Any) -> str:
        """Return the key of the running call."""
        return stored_key(self._task, self._task.coord_key(args, kwargs))

    def key_by_options(self, args: Any, kwargs: Any) -> str:
        """Return the key that the options `key` and `unique_on` give a call, before it is hashed."""
        if old_key.replaces_key(self._task):
            return old_key.key_by_options(self._task, args, kwargs)
        options = self._task.coord_options
        parameters = partial(self.parameters, is_passed_on=isinstance(args, PassedOn))
        if options.key is not None:
            return self._apply(partial(call_key, parameters, key=options.key, unique_on=None), args, kwargs)

        args, kwargs = as_sent(self._task, args or (), kwargs or {})
        with_fields = None if self._models is None else partial(self._with_fields, self._models)
        return call_key(parameters, args, kwargs, key=None, unique_on=options.rules.key_names, with_fields=with_fields)

    def limit_key(self, limit: Limit, args: Any, kwargs: Any) -> str | None:
        """Return a call's key for one of the task's `limits`; None if that has none."""
        if limit.key is None:
            return None
        return hashed(self._task.app, self.unhashed_limit_key(limit, args, kwargs))

    def unhashed_limit_key(self, limit: Limit, args: Any, kwargs: Any) -> str:
        assert limit.key is not None
        parameters = partial(self.parameters, is_passed_on=isinstance(args, PassedOn))
        return self._apply(partial(limit_key, parameters, key=limit.key), args, kwargs)

    def limit_cost(self, limit: Limit, args: Any, kwargs: Any) -> int:
        """Return how much of one of the task's `limits` a call uses.  Raises `ValueError` if the cost is invalid or never fits."""
        if not callable(limit.cost):
            return amount_of(limit, limit.cost)
        parameters = partial(self.parameters, is_passed_on=isinstance(args, PassedOn))
        cost = self._apply(partial(limit_cost, parameters, cost=limit.cost), args, kwargs)
        return amount_of(limit, cost)

    def with_models[T](self, function: Callable[[Any, Any], T], args: Any, kwargs: Any) -> T:
        """Call `function(args, kwargs)`.  With `pydantic=True`, a dict that stands for a model gets the model's attributes."""
        if self._models is None:
            return function(args, kwargs)
        try:
            return function(*self._models.with_attributes(args, kwargs))
        except Exception:
            # Try again with the plain arguments, because the function may call a dict method that the model hides.
            with contextlib.suppress(Exception):
                return function(args, kwargs)
            raise

    def parameters(self, *, is_passed_on: bool) -> Parameters:
        """Return the parameters of a call.  They are kept until Celery's autoretry, or a test, replaces `run`.

        `is_passed_on`: the call has already passed the `__call__` of all subclasses.
        """
        task: Any = self._task
        function = vars(task).get("run", type(task).run)
        cached = self._known_parameters.get(is_passed_on)
        if cached is not None:
            cached_function, parameters = cached
            if cached_function is function:
                return parameters

        classes = type(task).__mro__
        if is_passed_on:
            classes = classes[classes.index(self.traits.guard) :]
        parameters = Parameters(self._body(), classes)
        self._known_parameters[is_passed_on] = function, parameters
        return parameters

    def _body(self) -> Any:
        """Return the method `run`.  If a test has replaced it with a mock, which has no parameters, return that of the class."""
        task: Any = self._task
        if inspect.isroutine(task.run) or hasattr(task.run, "__wrapped__"):
            return task.run
        method = inspect.getattr_static(type(task), "run")
        if not hasattr(method, "__get__"):
            return task.run
        return method.__get__(task, type(task))

    def _with_fields(self, models: Models, args: Any, kwargs: Any) -> Arguments:
        """Return the arguments with the fields of their models; as they are if no models can be made of them."""
        try:
            return models.with_fields(args, kwargs)
        except TypeError, ValueError:  # the task will fail with Celery's own error
            return args, kwargs
        except Exception:
            # A validator may work only in a worker.  There the key names the lock, so it must not depend on a brief error.
            if self._task.request.id is not None:
                raise
            return args, kwargs

    def _apply[T](self, function: Callable[[Any, Any], T], args: Any, kwargs: Any) -> T:
        """Call `function(args, kwargs)` with the arguments as the body gets them."""
        return self.with_models(function, *as_sent(self._task, args or (), kwargs or {}))


class SingletonInternals(Internals):
    """The key of a singleton task includes its tenant."""

    def key_of_run(self, args: Any, kwargs: Any) -> str:
        return key_of_message(self._task, args, kwargs, headers_of_run(self._task))
