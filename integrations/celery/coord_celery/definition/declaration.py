"""Checks how a guarded task is declared, and reads the options that its class has as attributes.

Rule: an option that nothing would read raises an error.  Otherwise a task would run without the lock that its code asks for.
"""

import difflib
import inspect
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from celery import Task

from coord_celery.adapter.task import is_decorated
from coord_celery.definition.lazy_bodies import check_body
from coord_celery.definition.limit import Limit, register_limits
from coord_celery.definition.options import (
    GuardOptions,
    LimitedOptions,
    SingletonOptions,
    check_constant_key,
    check_key_names,
    names_in_key,
)
from coord_celery.definition.parameters import Parameters

#: The class attributes that hold a task's options, with the type of each.
_OPTIONS: dict[str, type[GuardOptions]] = {"singleton": SingletonOptions, "limited": LimitedOptions}

#: Used instead of `hasattr`, which would bind the class to an app.
_TASK_ATTRIBUTES = frozenset(dir(Task))

#: The attributes of a task class that set an option of ours.  Celery's tasks have a `rate_limit` of their own.
OPTION_ATTRIBUTES = frozenset({*SingletonOptions.__dataclass_fields__, *LimitedOptions.__dataclass_fields__} - _TASK_ATTRIBUTES)

#: Options of `app.task` and `autoretry` that are not attributes of the task class.
_CELERY_DECORATOR_OPTIONS = frozenset(
    {
        *("bind", "filter", "lazy", "shared"),
        *("autoretry_for", "dont_autoretry_for", "retry_backoff", "retry_backoff_max", "retry_jitter", "retry_kwargs"),
        *("pydantic", "pydantic_context", "pydantic_dump_kwargs", "pydantic_strict"),
        *("compression", "delivery_mode", "exchange", "exchange_type", "immediate", "mandatory", "queue", "routing_key"),
    }
)

#: Options of celery-singleton, celery-once and celery-heimdall.  `packages.md` says what to write instead.
_FOREIGN_OPTIONS = ("raise_on_duplicate", "lock_expiry", "once", "heimdall")

#: The options that mean the same in `@singleton_task` and in `@limited_task`.
_COUNTERPARTS = {"on_full": "on_conflict", "on_conflict": "on_full"}

#: One of these takes the place of the other.
_KEY_OPTIONS = frozenset({"key", "unique_on"})

#: Options with such common names that a mixin of a task class may use them for something else.
_COMMON_NAMES = ("debounce", "max_wait", "limits")

#: Minimum similarity at which a class attribute counts as a misspelt option.  It is high, because classes may have any attributes.
_ATTRIBUTE_CUTOFF = 0.88
#: Minimum similarity at which the error for an unknown argument of a decorator suggests an option.
_ARGUMENT_CUTOFF = 0.6


def complete(task_class: type, parameters: Callable[[], Parameters] | None) -> None:
    """Set the options of a task class, with those that it has as attributes.  `parameters`: None if it has no body.

    Raises `TypeError` for an unknown option, and `ValueError` for an invalid value.
    """
    names = [name for name in _OPTIONS if _has_options(task_class, name)]
    if not names:
        return
    if len(names) > 1:
        raise TypeError(f"{task_class.__name__} is a singleton task and a limited task: it can only be one of them")

    name = names[0]
    options, changes = _options_and_changes(task_class, name, _OPTIONS[name])
    if changes:
        options = replace(options, **changes)
    setattr(task_class, name, options)
    if parameters is not None:
        check_names(options, parameters)
        _check_with_app(task_class, options)

    if isinstance(options, SingletonOptions):
        _warn_of_repeats(task_class, options)
    if parameters is not None:
        _warn_of_rate_limit(task_class, options)


def _has_options(task_class: type, name: str) -> bool:
    return any(isinstance(vars(owner).get(name), GuardOptions) for owner in task_class.__mro__)


def check_names(options: GuardOptions, parameters: Callable[[], Parameters]) -> None:
    """Raise `ValueError` if the key names an argument that neither the body nor one of its wrappers has, or lacks its braces."""
    if isinstance(options.key, str) and "{" not in options.key:
        check_constant_key(options.key, parameters().accepted([options.key]))
    if names := names_in_key(options):
        check_key_names(options, parameters().accepted(names))


def check_plain(task: Task) -> None:
    """Raise `TypeError` if a plain Celery task has our options.  Celery accepts any option, and would run it without a lock."""
    for name, options_class in _OPTIONS.items():
        if isinstance(getattr(task, name, None), options_class):
            raise TypeError(
                f"the task {task.name} has {options_class.__name__}, which @app.task ignores: add base={name.title()}Task"
            )
    if _has_limit(getattr(task, "limits", None)):
        raise TypeError(f"the task {task.name} has limits, which @app.task ignores: declare it with @limited_task(app, limits=...)")


def check_base(base: type, name: str, options: GuardOptions) -> None:
    """Raise `ValueError` if the `base` of a decorator has an option that the decorator's default would replace."""
    options_class = type(options)
    inherited, changes = _options_and_changes(base, name, options_class)
    of_guard = next(vars(owner)[name] for owner in reversed(base.__mro__) if isinstance(vars(owner).get(name), options_class))
    given = {field for field in options_class.__dataclass_fields__ if getattr(options, field) != getattr(options_class, field)}
    if given & _KEY_OPTIONS:
        given |= _KEY_OPTIONS
    for field in options_class.__dataclass_fields__:
        defaults = getattr(of_guard, field), getattr(options_class, field)
        if field not in given and changes.get(field, getattr(inherited, field)) not in defaults:
            raise ValueError(
                f"the option {field} of {base.__name__} has no effect, because @{name}_task sets all options: give it to the"
                f" decorator, or write @app.task(base={base.__name__}, ...)"
            )


def _has_limit(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return any(isinstance(item, Limit) for item in value)
    return isinstance(value, Limit)


def _check_with_app(task_class: Any, options: GuardOptions) -> None:
    check_body(task_class.name or task_class.__name__, task_class.run, task_class.__mro__)
    if callable(task_class.rate_limit):  # Celery's worker would not start
        raise TypeError(
            f"the task {task_class.name} has a function as Celery's own rate_limit:"
            " give it to @limited_task(...) or LimitedOptions(...)"
        )
    register_limits(task_class.app, task_class.name, options.limits)

    is_debounced = isinstance(options, SingletonOptions) and bool(options.debounce)
    if is_debounced and task_class.expires is not None:
        raise ValueError(
            f"the task {task_class.name} cannot have debounce and expires: one old call would revoke all of its window"
        )


def _warn_of_rate_limit(task_class: Any, options: GuardOptions) -> None:
    """Warn about Celery's `rate_limit`, which looks like that of `@limited_task`.  The app's default gets no warning."""
    if not task_class.rate_limit or task_class.rate_limit == task_class.app.conf.task_default_rate_limit:
        return
    if isinstance(options, SingletonOptions):
        remedy = "use @limited_task(rate_limit=...), or a cooldown for each key"
    elif isinstance(options, LimitedOptions) and options.rate_limit is not None:
        return  # no warning is needed: the task also has coord's cluster-wide rate limit
    else:
        remedy = "give it to @limited_task(...) or LimitedOptions(...)"
    problem = f"the task {task_class.name} has Celery's rate_limit={task_class.rate_limit!r}, which counts for each worker"
    _warn_at_task_body(task_class, f"{problem}.  For a limit on all workers together, {remedy}")


def _warn_of_repeats(task_class: Any, options: SingletonOptions) -> None:
    """Warn if Celery may repeat a task whose cooldown starts with the run.  The cooldown only delays the second run."""
    if not options.cooldown or not options.rules.is_over_at_start:
        return

    remedies = {"acks_late": "set its acks_late=False", "autoretry_for": "remove its autoretry_for"}
    repeats = [name for name in remedies if getattr(task_class, name, None)]
    if not repeats:
        return
    message = (
        f"the task {task_class.name} has a cooldown and {' and '.join(repeats)}: if Celery retries or redelivers it, it waits until"
        f" the cooldown of {options.cooldown:g} s is over, and then runs once more.  To prevent that,"
        f" {' and '.join(remedies[name] for name in repeats)}"
    )
    _warn_at_task_body(task_class, message)


def _warn_at_task_body(task_class: Any, message: str) -> None:
    """Warn at the line of the task's body."""
    body = getattr(inspect.unwrap(task_class.run), "__code__", _warn_at_task_body.__code__)
    warnings.warn_explicit(message, UserWarning, body.co_filename, body.co_firstlineno)


def _options_and_changes(task_class: type, name: str, options_class: type[GuardOptions]) -> tuple[GuardOptions, dict[str, Any]]:
    """Return the options in the attribute `name`, and the attributes that change them.  The nearest class wins."""
    fields = [field for field in options_class.__dataclass_fields__ if field in OPTION_ATTRIBUTES]
    candidates: dict[str, Any] = {}
    for owner in task_class.__mro__:
        attributes = vars(owner)
        _reject_misspelt(attributes, fields)
        _reject_options_of_other_kind(owner, fields)
        candidates = {field: attributes[field] for field in fields if field in attributes} | candidates
        if name in attributes:
            break

    # From here on, `attributes` are those of the nearest class that has the options.
    changes = {field: value for field, value in candidates.items() if _is_option(task_class, field, candidates)}
    inherits_default_limit = name == "limited" and "coord_options" in attributes
    if inherits_default_limit and "limits" in changes:
        changes.setdefault("limit", None)  # the default limit of 1 is only for a `LimitedTask` without `limits`

    options = attributes[name]
    if not isinstance(options, options_class):
        raise TypeError(f"{name} must be {options_class.__name__}(...), not {options!r}")
    return options, changes


def _is_option(task_class: Any, name: str, attributes: Mapping[str, Any]) -> bool:
    """Return whether an attribute with the name of an option is meant as that option."""
    if name not in _COMMON_NAMES:
        return True

    value = attributes[name]
    if name == "limits":
        return _has_limit(value)
    if name == "max_wait":
        is_debounced = "debounce" in attributes or bool(task_class.singleton.debounce)
        if not is_debounced:
            return False
    if callable(value) or isinstance(value, bool | property):
        return False
    owners = [owner for owner in task_class.__mro__ if name in vars(owner)]
    return all("coord_options" in dir(owner) for owner in owners)  # a class that is no guarded task means something else


def _reject_misspelt(attributes: Mapping[str, Any], fields: list[str]) -> None:
    """Raise `TypeError` for a class attribute that is an option of another library, or looks like a misspelt option."""
    long_names = _long_names(fields)
    for attribute, value in attributes.items():
        if _is_option_of_other_library(attribute, value):
            raise _foreign_option_error(attribute)

        is_known = attribute in fields or attribute in _TASK_ATTRIBUTES
        if is_known or attribute.startswith("_"):
            continue
        if suggestion := _suggestion(attribute, long_names, _ATTRIBUTE_CUTOFF):
            raise TypeError(f"unknown option {attribute!r}{suggestion}")


def _reject_options_of_other_kind(owner: type, fields: list[str]) -> None:
    """Raise `TypeError` for a singleton task's option in a limited task, and the reverse.  A class may have its own `limit`."""
    for attribute, value in vars(owner).items():
        if attribute in fields or attribute not in OPTION_ATTRIBUTES:
            continue
        if is_decorated(owner):  # the attribute is an argument of `app.task`, or an annotation
            is_option = not any(attribute in vars(base) for base in owner.__mro__[1:])
        else:
            is_option = attribute in _long_names(OPTION_ATTRIBUTES) and not callable(value) and "coord_options" in dir(owner)
        if is_option:
            advice = _advice_for_other_decorator(attribute, value) or "did you mean 'limits'?"
            raise TypeError(f"unknown option {attribute!r}: {advice}")


def _long_names(fields: Iterable[str]) -> list[str]:
    """Return the names that a task class hardly uses for something else."""
    return [field for field in fields if "_" in field and field not in _COMMON_NAMES]


def _suggestion(name: str, known: Iterable[str], cutoff: float) -> str:
    """Return the end of an error message that suggests the most similar name; empty if none is similar."""
    matches = difflib.get_close_matches(name, known, n=1, cutoff=cutoff)
    return f"; did you mean {matches[0]!r}?" if matches else ""


def _foreign_option_error(name: str) -> TypeError:
    return TypeError(f"unknown option {name!r}: it belongs to another library")


def _is_option_of_other_library(attribute: str, value: Any) -> bool:
    if attribute in ("once", "heimdall"):
        return isinstance(value, dict)
    return attribute in _FOREIGN_OPTIONS and value is not None


def reject_unknown(options: Mapping[str, Any], base: type, options_class: type[GuardOptions]) -> None:
    """Raise `TypeError` for an option that neither we nor Celery have, and suggest the most similar name."""
    known = set(options_class.__dataclass_fields__) | _CELERY_DECORATOR_OPTIONS | set(dir(base))
    for option, value in options.items():
        is_decorator_option = option in _CELERY_DECORATOR_OPTIONS or option in ("base", "name")
        if is_decorator_option or hasattr(base, option):
            continue
        if option in _FOREIGN_OPTIONS:
            raise _foreign_option_error(option)
        if advice := _advice_for_other_decorator(option, value):
            raise TypeError(f"unknown option {option!r}: {advice}")
        raise TypeError(f"unknown option {option!r}{_suggestion(option, known, _ARGUMENT_CUTOFF)}")


def _advice_for_other_decorator(option: str, value: Any) -> str:
    """Return what to write for an unknown option that the other decorator has; empty if neither has it."""
    if _has_limit(value):  # `limits` is meant, which both have
        return ""
    shown = repr(value) if isinstance(value, int | float | str) else "..."
    if option == "limit":
        return f"a singleton task runs once at a time; use @limited_task(app, limit={shown})"
    if option in _COUNTERPARTS:
        return f"only the other of @singleton_task and @limited_task has it; did you mean {_COUNTERPARTS[option]!r}?"
    if option in LimitedOptions.__dataclass_fields__:
        return f"it is an option of @limited_task, as in @limited_task(app, ..., {option}={shown})"
    if option in SingletonOptions.__dataclass_fields__:
        return f"it is an option of @singleton_task, as in @singleton_task(app, {option}={shown})"
    return ""
