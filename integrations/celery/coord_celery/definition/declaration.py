"""Checks how a guarded task is declared, and reads the options that its class has as attributes.

Rule: an unknown option raises an error that suggests the right spelling.  Otherwise a task would run without the lock that its code
asks for.
"""

import difflib
import inspect
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from celery import Task

from coord_celery.definition.limit import Limit, register_limits
from coord_celery.definition.options import GuardOptions, LimitedOptions, SingletonOptions, names_in_key
from coord_celery.definition.parameters import Parameters

#: The class attributes that hold a task's options, with the type of each.
_OPTIONS: dict[str, type[GuardOptions]] = {"singleton": SingletonOptions, "limited": LimitedOptions}

#: Used instead of `hasattr`, which would bind the class to an app.
_TASK_ATTRIBUTES = frozenset(dir(Task))

#: Options of `app.task` and `autoretry` that are not attributes of the task class.
_CELERY_DECORATOR_OPTIONS = frozenset(
    {
        *("bind", "filter", "lazy", "shared"),
        *("autoretry_for", "dont_autoretry_for", "retry_backoff", "retry_backoff_max", "retry_jitter", "retry_kwargs"),
        *("pydantic", "pydantic_context", "pydantic_dump_kwargs", "pydantic_strict"),
        *("compression", "delivery_mode", "exchange", "exchange_type", "immediate", "mandatory", "queue", "routing_key"),
    }
)

#: Options of celery-singleton, celery-once and celery-heimdall, and what to write instead.
_MIGRATION_HINTS = {
    "raise_on_duplicate": 'write on_duplicate="raise"',
    "lock_expiry": "remove it: the lock lasts as long as the task runs, and is released when its process dies",
    "once": 'write unique_on=("a",) for keys=["a"], and on_duplicate="ignore" for graceful=True',
    "heimdall": 'write key=... for its "key", on_duplicate="raise" for "unique_raises", and use @limited_task for its rates',
}

#: Options that were added after release 0.3.0.  A user's task class may already use such a name for something else.
_NEWER_OPTIONS = ("debounce", "max_wait", "limits")

#: Minimum similarity at which a class attribute counts as a misspelt option.  It is high, because classes may have any attributes.
_MISSPELLING_CUTOFF = 0.88


def complete(kind: type, parameters: Callable[[], Parameters] | None) -> None:
    """Set the options of a task class, with those that it has as attributes.  `parameters`: None if it has no body.

    Raises `TypeError` for an option that has another name here, and `ValueError` for an invalid value.
    """
    names = [name for name in _OPTIONS if any(isinstance(vars(owner).get(name), GuardOptions) for owner in kind.__mro__)]
    if len(names) > 1:
        raise TypeError(f"{kind.__name__} is a singleton task and a limited task: it can only be one of them")
    for name in names:
        options = _declared_options(kind, name, _OPTIONS[name])
        setattr(kind, name, options)
        if parameters is not None:
            check_names(options, parameters)
            _check_with_app(kind, options)
        if isinstance(options, SingletonOptions) and options.cooldown and options._is_over_at_start:
            _warn_of_repeats(kind, options.cooldown)
        if parameters is not None:
            _warn_of_rate_limit(kind, options)
            _warn_of_constant_key(kind, options.key, parameters)


def check_names(options: GuardOptions, parameters: Callable[[], Parameters]) -> None:
    """Raise `ValueError` if the key names an argument that neither the body nor one of its wrappers has."""
    if names := names_in_key(options):
        options._check_against(parameters().accepted(names))


def taken_by_base(kind: type, name: str, value: Any) -> bool:
    """Whether a newer option's name belongs to a class of the program that does not inherit from ours."""
    return not _has_limit(value) and any(name in vars(owner) and "coord_options" not in dir(owner) for owner in kind.__mro__)


def check_plain(task: Task) -> None:
    """Raise `TypeError` if a task that is not ours has `limits`.  Celery accepts any option, and would run it without them."""
    if _has_limit(getattr(task, "limits", None)):
        raise TypeError(f"the task {task.name} has limits, which @app.task ignores: declare it with @limited_task(app, limits=...)")


def _has_limit(value: Any) -> bool:
    return any(isinstance(each, Limit) for each in (value if isinstance(value, list | tuple) else [value]))


def _check_with_app(kind: Any, options: GuardOptions) -> None:
    if callable(kind.rate_limit):  # Celery's worker would not start
        raise TypeError(
            f"the task {kind.name} has a function as Celery's own rate_limit: give it to @limited_task(...) or LimitedOptions(...)"
        )
    register_limits(kind.app, kind.name, options.limits)
    if isinstance(options, SingletonOptions) and options.debounce and kind.expires is not None:
        raise ValueError(f"the task {kind.name} cannot have debounce and expires: one old call would revoke all of its window")


def _warn_of_constant_key(kind: Any, key: object, parameters: Callable[[], Parameters]) -> None:
    """Warn if the key is the name of an argument, without braces."""
    if isinstance(key, str) and key.isidentifier() and key in parameters().declared.parameters:
        what = f"all calls of the task {kind.name} have the one key {key!r}"
        _warn_at_task_body(kind, f'{what}.  For a key for each value of that argument, write key="{{{key}}}"')


def _warn_of_rate_limit(kind: Any, options: GuardOptions) -> None:
    """Warn about Celery's `rate_limit`, which looks like that of `@limited_task`.  The app's default gets no warning."""
    if not kind.rate_limit or kind.rate_limit == kind.app.conf.task_default_rate_limit:
        return
    if isinstance(options, SingletonOptions):
        remedy = "use @limited_task(rate_limit=...), or a cooldown for each key"
    elif isinstance(options, LimitedOptions) and options.rate_limit is not None:
        return  # no warning is needed: the task also has coord's cluster-wide rate limit
    else:
        remedy = "give it to @limited_task(...) or LimitedOptions(...)"
    what = f"the task {kind.name} has Celery's rate_limit={kind.rate_limit!r}, which counts for each worker"
    _warn_at_task_body(kind, f"{what}.  For a limit on all workers together, {remedy}")


def _warn_of_repeats(kind: Any, cooldown: float) -> None:
    """Warn about a cooldown that starts with the run, if Celery may run the task again: it would delay that, and not prevent it."""
    remedies = {"acks_late": "set its acks_late=False", "autoretry_for": "remove its autoretry_for"}
    repeats = [name for name in remedies if getattr(kind, name, None)]
    if not repeats:
        return
    message = (
        f"the task {kind.name} has a cooldown and {' and '.join(repeats)}: if Celery retries or redelivers it, it waits until the"
        f" cooldown of {cooldown:g} s is over, and then runs once more.  To prevent that,"
        f" {' and '.join(remedies[name] for name in repeats)}"
    )
    _warn_at_task_body(kind, message)


def _warn_at_task_body(kind: Any, message: str) -> None:
    """Warn at the line of the task's body."""
    body = getattr(inspect.unwrap(kind.run), "__code__", _warn_at_task_body.__code__)
    warnings.warn_explicit(message, UserWarning, body.co_filename, body.co_firstlineno)


def _declared_options(kind: type, name: str, ours: type[GuardOptions]) -> GuardOptions:
    """Return the options in the attribute `name`, changed by attributes that are named like options.  The nearest class wins."""
    # Skip the attributes that Celery's tasks already have, such as `rate_limit`.
    fields = [field for field in ours.__dataclass_fields__ if field not in _TASK_ATTRIBUTES]
    changes: dict[str, Any] = {}
    for owner in kind.__mro__:
        attributes = vars(owner)
        _reject_misspelt(attributes, fields)
        changes = {field: attributes[field] for field in fields if field in attributes} | changes
        if name in attributes:
            break
    changes = {field: value for field, value in changes.items() if field not in _NEWER_OPTIONS or _is_option(kind, field, changes)}
    if name == "limited" and "limits" in changes and "coord_options" in attributes:
        changes.setdefault("limit", None)  # the default limit of 1 is only for a `LimitedTask` without `limits`
    options = attributes[name]
    if not isinstance(options, ours):
        raise TypeError(f"{name} must be {ours.__name__}(...), not {options!r}")
    return replace(options, **changes) if changes else options


def _is_option(kind: Any, name: str, attributes: Mapping[str, Any]) -> bool:
    """Whether an attribute with the name of a newer option is meant as that option."""
    value = attributes[name]
    if name == "limits":
        return _has_limit(value)
    if name == "max_wait" and not ("debounce" in attributes or kind.singleton.debounce):
        return False
    return not (callable(value) or isinstance(value, bool | property) or taken_by_base(kind, name, value))


def _reject_misspelt(attributes: Mapping[str, Any], fields: list[str]) -> None:
    long_names = [field for field in fields if "_" in field and field not in _NEWER_OPTIONS]
    for attribute, value in attributes.items():
        if (
            attribute in _MIGRATION_HINTS
            and value is not None
            and (attribute not in ("once", "heimdall") or isinstance(value, dict))
        ):
            raise TypeError(f"unknown option {attribute!r}: {_MIGRATION_HINTS[attribute]}")
        if attribute.startswith("_") or attribute in fields or attribute in _TASK_ATTRIBUTES:
            continue
        near = difflib.get_close_matches(attribute, long_names, n=1, cutoff=_MISSPELLING_CUTOFF)
        if near:
            raise TypeError(f"unknown option {attribute!r}; did you mean {near[0]!r}?")


def reject_unknown(options: Iterable[str], base: type, ours: type[GuardOptions]) -> None:
    """Raise `TypeError` for an option that neither we nor Celery have, and suggest the most similar name."""
    known = set(ours.__dataclass_fields__) | _CELERY_DECORATOR_OPTIONS | set(dir(base))
    for option in options:
        if option in _CELERY_DECORATOR_OPTIONS or option in ("base", "name") or hasattr(base, option):
            continue
        if option in _MIGRATION_HINTS:
            raise TypeError(f"unknown option {option!r}: {_MIGRATION_HINTS[option]}")
        near = difflib.get_close_matches(option, known, n=1)
        hint = f"; did you mean {near[0]!r}?" if near else ""
        raise TypeError(f"unknown option {option!r}{hint}")
