"""`task.coord_internals`: how the plugin calculates a task's keys and costs.  It keeps these names out of users' task classes."""

import contextlib
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from coord_celery.adapter.task import Arguments, as_sent
from coord_celery.definition import old_key
from coord_celery.definition.call_key import (
    KeyFunction,
    PassedOn,
    TenantOf,
    call_key,
    headers_of_run,
    key_of_message,
    limit_cost,
    limit_key,
    secrets_in_key,
    stored_key,
    tenant_function,
)
from coord_celery.definition.hashed_keys import hashed, warn_of_secret_names
from coord_celery.definition.limit import Limit, amount_of
from coord_celery.definition.parameters import Parameters
from coord_celery.running.run_state import Guarded
from coord_celery.tasks.hooks import TaskClass


class Internals:
    """`args` and `kwargs` are those of a call's message, unless they are marked as `PassedOn`."""

    def __init__(self, task: Guarded, guard: type, to_models: Callable[[Any, Any], Arguments] | None) -> None:
        """`guard`: the class whose `__call__` takes the lock.  `to_models`: for `pydantic=True` (`definition/models.py`)."""
        self._task = task
        self._to_models = to_models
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
        key_of = partial(call_key, key=options.key, unique_on=options.rules.key_names, task_name=self._task.name)
        return self._calculate_key(key_of, options.key, args, kwargs)

    def limit_key(self, limit: Limit, args: Any, kwargs: Any) -> str | None:
        """Return a call's key for one of the task's `limits`; None if that has none."""
        if limit.key is None:
            return None
        return hashed(self._task.app, self.unhashed_limit_key(limit, args, kwargs))

    def unhashed_limit_key(self, limit: Limit, args: Any, kwargs: Any) -> str:
        assert limit.key is not None
        return self._calculate_key(partial(limit_key, key=limit.key), limit.key, args, kwargs)

    def limit_cost(self, limit: Limit, args: Any, kwargs: Any) -> int:
        """Return how much of one of the task's `limits` a call uses.  Raises `ValueError` if the cost is invalid or never fits."""
        if not callable(limit.cost):
            return amount_of(limit, limit.cost)
        parameters = partial(self.parameters, is_passed_on=isinstance(args, PassedOn))
        cost = self._apply(partial(limit_cost, parameters, cost=limit.cost), args, kwargs)
        return amount_of(limit, cost)

    def with_models[T](self, function: Callable[[Any, Any], T], args: Any, kwargs: Any) -> T:
        """Call `function(args, kwargs)`.  With `pydantic=True`, a dict that stands for a model gets the model's attributes."""
        if self._to_models is None:
            return function(args, kwargs)
        try:
            return function(*self._to_models(args, kwargs))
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
        parameters = Parameters(task.run, classes)
        self._known_parameters[is_passed_on] = function, parameters
        return parameters

    def _calculate_key(self, calculate: Callable[..., str], option: str | KeyFunction | None, args: Any, kwargs: Any) -> str:
        parameters = partial(self.parameters, is_passed_on=isinstance(args, PassedOn))

        def key_of(args: Any, kwargs: Any) -> str:
            key = calculate(parameters, args, kwargs)
            warn_of_secret_names(self._task, secrets_in_key(key, option, parameters, args, kwargs))
            return key

        return self._apply(key_of, args, kwargs, with_models=option is not None)

    def _apply[T](self, function: Callable[[Any, Any], T], args: Any, kwargs: Any, *, with_models: bool = True) -> T:
        """Call `function(args, kwargs)` with the arguments as the body gets them."""
        args, kwargs = as_sent(self._task, args or (), kwargs or {})
        if not with_models:
            return function(args, kwargs)
        return self.with_models(function, args, kwargs)


class SingletonInternals(Internals):
    """The key of a singleton task includes its tenant."""

    def key_of_run(self, args: Any, kwargs: Any) -> str:
        return key_of_message(self._task, args, kwargs, headers_of_run(self._task))
