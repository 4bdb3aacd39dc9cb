"""`@singleton_task` and `@limited_task`: `app.task(base=...)` with the options checked first."""

from __future__ import annotations  # public signatures have types that only type checkers import

import functools
from collections.abc import Callable, Sequence
from types import MethodType
from typing import TYPE_CHECKING, Any, Literal, cast

from celery import Celery, Task, current_app, shared_task

from coord_celery.brokers.rabbitmq.support import declared_names
from coord_celery.definition.call_key import KeyFunction
from coord_celery.definition.declaration import check_base, check_names, reject_unknown
from coord_celery.definition.lazy_bodies import check_body, has_lazy_body
from coord_celery.definition.limit import Limit, register_limits
from coord_celery.definition.options import GuardOptions, LimitedOptions, SingletonOptions
from coord_celery.definition.parameters import Parameters
from coord_celery.definition.stacked import refuse_second_decorator
from coord_celery.tasks.task import LimitedTask, SingletonTask
from coord_core.client.arguments import Seconds

if TYPE_CHECKING:
    from coord_celery.tasks.typed import Decorator


def singleton_task[Bind: (Literal[True], Literal[False], bool) = Literal[False]](
    app: Celery | None = None,
    *,
    key: str | KeyFunction | None = None,
    unique_on: tuple[str, ...] | list[str] | str | None = None,
    scope: str = "both",
    on_duplicate: str = "return",
    on_conflict: str = "wait",
    until: str = "finish",
    rerun_if_dirty: bool = False,
    max_waiting: int | None = None,
    wait_timeout: Seconds | None = None,
    queued_ttl: Seconds = 86400,
    cooldown: Seconds = 0,
    debounce: Seconds = 0,
    max_wait: Seconds | None = None,
    limits: Sequence[Limit] = (),
    on_lost: str | None = None,
    on_unavailable: tuple[str, str] | None = None,
    bind: Bind = False,  # type: ignore[assignment]
    **celery_task_options: Any,
) -> Decorator[Bind]:
    """Declare a task that is queued or running only once at a time for each key.

        @singleton_task(app, bind=True, unique_on=("user_id",))
        def sync_user(self, user_id, full=False):
            save(user_id, fencing_token=self.coord.token)

        sync_user.delay(7)

    `app`: without it the task is a shared task.  `SingletonOptions` describes the other options; all options that are not listed
    there go to `app.task`, such as `bind`, `acks_late` and `autoretry_for`.

    Raises `TypeError` for an unknown option and `ValueError` for an invalid value, when the module is imported.
    """
    _check_app(app, "singleton_task")
    options = SingletonOptions(
        key=key,
        unique_on=unique_on,
        scope=scope,
        on_duplicate=on_duplicate,
        on_conflict=on_conflict,
        until=until,
        rerun_if_dirty=rerun_if_dirty,
        max_waiting=max_waiting,
        wait_timeout=wait_timeout,
        queued_ttl=queued_ttl,
        cooldown=cooldown,
        debounce=debounce,
        max_wait=max_wait,
        limits=limits,
        on_lost=on_lost,
        on_unavailable=on_unavailable,
    )
    return _make_decorator(app, SingletonTask, {"singleton": options}, {"bind": bind, **celery_task_options})


def limited_task[Bind: (Literal[True], Literal[False], bool) = Literal[False]](
    app: Celery | None = None,
    *,
    limit: int | Callable[..., int] | None = None,
    rate_limit: str | float | Callable[..., str | float] | None = None,
    burst: int = 1,
    limits: Sequence[Limit] = (),
    key: str | KeyFunction | None = None,
    unique_on: tuple[str, ...] | list[str] | str | None = (),
    on_full: str = "wait",
    max_waiting: int | None = None,
    wait_timeout: Seconds | None = None,
    on_lost: str | None = None,
    on_unavailable: tuple[str, str] | None = None,
    bind: Bind = False,  # type: ignore[assignment]
    **celery_task_options: Any,
) -> Decorator[Bind]:
    """Declare a task that runs at most `limit` times at once, or starts at most as often as `rate_limit` allows, on all workers
    together.

        @limited_task(app, limit=3, key="{host}")
        def download(host, path): ...

        @limited_task(app, rate_limit="100/m")
        def geocode(address): ...

    The limits hold for each key.  Without `key` and `unique_on`, all calls of the task have the same key.  `limits` are shared with
    other tasks: see `Limit`.  `LimitedOptions` describes the options; all options that are not listed there go to `app.task`.

    Raises `TypeError` for an unknown option and `ValueError` for an invalid value, when the module is imported.
    """
    _check_app(app, "limited_task")
    options = LimitedOptions(
        limit=limit,
        rate_limit=rate_limit,
        burst=burst,
        limits=limits,
        key=key,
        unique_on=unique_on,
        on_full=on_full,
        max_waiting=max_waiting,
        wait_timeout=wait_timeout,
        on_lost=on_lost,
        on_unavailable=on_unavailable,
    )
    return _make_decorator(app, LimitedTask, {"limited": options}, {"bind": bind, **celery_task_options})


def _check_app(app: Any, name: str) -> None:
    if app is not None and not isinstance(app, Celery):
        raise TypeError(f"the first argument of @{name} must be a Celery app: write @{name}(app), or @{name}() for a shared task")


def _make_decorator(
    app: Celery | None, guard: type, declared: dict[str, GuardOptions], celery_task_options: dict[str, Any]
) -> Decorator[Any]:
    """Return the decorator: `app.task` with a base class that combines ours and the user's."""
    base = _with_guard(guard, celery_task_options.pop("base", None))
    ((attribute, options),) = declared.items()
    if app is not None:
        refuse_second_decorator(app)
    reject_unknown(celery_task_options, base, type(options))
    check_base(base, attribute, options)

    def declare(function: Callable[..., Any]) -> Any:
        if isinstance(function, Task):
            raise TypeError(f"{function.name} is a task already: use one decorator, or it runs without the lock of the other")

        body = function
        if celery_task_options.get("bind"):
            body = MethodType(function, object())  # `self` is no parameter of a call
        try:
            check_names(options, functools.partial(Parameters, body, base.__mro__))
        except ValueError:
            if base is not guard:
                raise
            # The argument may be a parameter of the app's task class.  Check that class only now, because accessing it imports it.
            app_task_class = (app or current_app).Task
            check_names(options, functools.partial(Parameters, body, app_task_class.__mro__))

        name = celery_task_options.get("name") or _default_name(app, function)
        if has_lazy_body(function):
            _check_lazy_body(app or current_app, name, function, guard, base)
        declared_names.add(name)
        if app is not None and options.limits:  # Register the limits now, because Celery may bind the task to the app much later.
            register_limits(app, name, options.limits)

        celery_decorator = shared_task if app is None else app.task
        return celery_decorator(base=base, **declared, **celery_task_options)(function)

    return cast("Decorator[Any]", declare)


def _check_lazy_body(app: Celery, name: str, function: Callable[..., Any], guard: type, base: type) -> None:
    """Raise now, and not only when Celery binds the task.  This loads the app's settings and its task class."""
    if app.conf.task_annotations:  # they can wrap the body, and apply only then
        return
    classes = base.__mro__
    if base is guard:
        classes += app.Task.__mro__
    check_body(name, function, classes)


def _default_name(app: Celery | None, function: Callable[..., Any]) -> str:
    if app is None:
        return f"{function.__module__}.{function.__name__}"
    return str(app.gen_task_name(function.__name__, function.__module__))


def _with_guard(guard: type, base: type | None) -> type:
    """Return a class that inherits from `guard`, which is `SingletonTask` or `LimitedTask`, and from the user's `base`."""
    if base is None:
        return guard
    if issubclass(base, guard):
        return base
    return type(f"{guard.__name__}Of{base.__name__}", (guard, base), {"abstract": True})
