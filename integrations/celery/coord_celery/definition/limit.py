"""`Limit`: a lock, a number of permits or a rate that several tasks share by its name.

Rule: a name has one set of numbers in an app.  The cluster uses those of the latest caller, so two sets would alternate.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email.utils import parsedate_to_datetime
from functools import lru_cache
from numbers import Real
from typing import Any, TypeGuard
from weakref import WeakKeyDictionary

from celery import Celery, current_app, current_task
from celery.exceptions import ImproperlyConfigured
from celery.utils.time import rate

from coord_celery.cluster.paths import NAME_BYTES_MAX, shared_path
from coord_celery.config.setting_names import misconfigured
from coord_celery.definition.call_key import KeyFunction
from coord_celery.definition.hashed_keys import hashed
from coord_celery.definition.key_text import template_fields
from coord_celery.errors import CoordUnavailable
from coord_core import errors
from coord_core.client import arguments
from coord_core.client.jobs import Jobs
from coord_core.protocol.limiters import BURST_MAX, RATE_PER_MS_MAX
from coord_core.protocol.semaphores import PERMITS_MAX
from coord_core.text import parse_duration

#: The periods of a `rate_limit` by their units.
_PERIODS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_RATE_FORMS = 'a number of starts a second, or text such as "100/m" or "500/d"'
#: Allowed delay between the rate limiter's permission and the start of the task, in seconds.
_START_JITTER_S = 0.05
#: The longest pause, and the longest time for which the cluster remembers its end, in seconds.
_PAUSE_S_MAX = 365 * 86400
_PAUSE_FORMS = 'a duration such as 30 or "5m", an HTTP date, or a datetime with a time zone'

#: The limits of each app's tasks, by the name of the task.
_limits_by_app: WeakKeyDictionary[Celery, dict[str, Sequence[Limit]]] = WeakKeyDictionary()


@dataclass(frozen=True)
class Limit:
    """A lock, a concurrency limit or a rate limit, shared by all tasks that have it in their `limits`.

        repository = Limit("repository", limit=1, key="{repo}")
        crm = Limit("crm", limit=5, rate_limit="100/m")

        @limited_task(app, limits=[repository, crm])
        def push(repo): ...

    Other programs take it by its `path`: as a lock if `limit` is 1, and otherwise as a semaphore.

    Immutable.  Raises one `ValueError` that lists all invalid values.
    """

    #: The limit's name, such as "crm" or "/jobs/crm".  A leading slash makes no difference.
    name: str
    _: KW_ONLY
    #: How many tasks run at a time.  None: any number.
    limit: int | None = None
    #: How often tasks may start, as in `LimitedOptions`, but not a function.
    rate_limit: str | float | None = None
    #: How many tasks may start at the same time after an idle time.  If you raise it, the new part fills up at the rate.
    burst: int = 1
    #: Format string over the task's arguments, or a function of them.  The limit applies to each key separately.  None: it applies
    #: to all calls together.
    key: str | KeyFunction | None = None
    #: How much of `limit` and of the rate a task uses: a number, or a function of the task's arguments.  It is rounded up, and at
    #: least 1.  Tasks that share a name may have different costs.
    cost: float | Callable[..., float] = 1

    def __post_init__(self) -> None:
        faults = [*_name_errors(self.name), *key_errors(self.key), *limit_errors(self.limit, self.rate_limit, self.burst)]
        if isinstance(self.key, str) and "{" not in self.key:
            faults.append(f'key {self.key!r} names no argument: write key="{{{self.key}}}"')
        if not faults and not callable(self.cost):
            faults += _cost_errors(self, self.cost)
        if faults:
            raise ValueError(f"Limit({self.name!r}): {'; '.join(faults)}")

    def path(self, key: object = None, app: Celery | None = None) -> str:
        """Return the path of the lock or semaphore, for other programs.  `key`: the value of `key`, if the limit has one.

            Limit("repository", limit=1, key="{repo}").path("shop") == "/repository/shop"

        With the setting `coord_hash_keys`, the path has the key's digest.  `app`: whose setting counts; by default the current app.
        """
        if self.key is None:
            if key is not None:
                raise TypeError(f"the limit {self.name!r} has no key")
            return root_of(self)

        if key is None:
            raise TypeError(f"the limit {self.name!r} needs a key")
        return shared_path(self.name, hashed(app or current_app, str(key)))

    def pause(self, duration: float | timedelta | datetime | str | bytes, key: object = None, app: Celery | None = None) -> float:
        """Start no task that has this limit for a while, on any worker.  Return for how many seconds it is paused now.

            if response.status_code == 429:
                crm.pause(response.headers.get("Retry-After", 30))

        Running tasks go on.  Of two pauses, the later end counts.  With `task_always_eager` it does nothing.

        `duration`: seconds, a `timedelta`, or text such as "30" or "5m"; or the end, as an HTTP date or a `datetime` with a time
        zone.  Zero, a negative duration or a past date pauses nothing, and ends no pause.
        `key`: pause only this key; by default all keys.
        `app`: by default the one whose tasks have this limit, or else the current app.

        Raises `ValueError` if the duration is invalid or above a year, and `CoordUnavailable` if the cluster does not answer.
        """
        seconds = _pause_seconds(duration)
        if not math.isfinite(seconds):
            raise errors.InvalidRequest(f"a pause must be {_PAUSE_FORMS}, not {duration!r}", field="duration")
        if seconds > _PAUSE_S_MAX:
            raise errors.InvalidRequest(f"a pause must be over within a year, and {duration!r} is not", field="duration")
        return self._set_pause(max(0, seconds), key, app)

    def resume(self, key: object = None, app: Celery | None = None) -> bool:
        """End the pause that `pause` has started with the same `key`; return False if there is none.  Raises as `pause` does."""
        return self._set_pause(seconds=None, key=key, app=app) > 0

    def _set_pause(self, seconds: float | None, key: object, app: Celery | None) -> float:
        if app is None:
            app = self._default_app()
        path = root_of(self) if key is None else self.path(key, app)
        if not _uses_cluster(app):
            return 0.0

        try:
            return Jobs(app.coord_link.client()).pause(path, seconds, keep_s=fill_s(self))
        except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
            raise CoordUnavailable(path, None, str(error)) from error

    def _default_app(self) -> Celery:
        """Return the app whose tasks have this limit.  If there is not exactly one, return the current app."""
        owners = [app for app in list(_limits_by_app) if root_of(self) in limits_of(app)]
        if len(owners) == 1:
            return owners[0]
        if current_task:
            return current_task.app
        return current_app


def root_of(limit: Limit) -> str:
    """Return the limit's name as a path."""
    return shared_path(limit.name, None)


def pause_paths(limit: Limit, key: str | None) -> tuple[str, ...]:
    """Return the paths whose pause holds up a call.  `key`: as the cluster gets it."""
    if key is None:
        return (root_of(limit),)
    return (root_of(limit), shared_path(limit.name, key))


def fill_s(limit: Limit) -> float:
    """Return how many seconds the rate limiter takes to refill its whole burst."""
    per_s = starts_a_second(limit.rate_limit)
    if not per_s:
        return 0
    return min(limit.burst / per_s, _PAUSE_S_MAX)


def amount_of(limit: Limit, cost: Any) -> int:
    """Return a call's cost as a number of permits.  Raises `ValueError` if it is invalid, or can never fit."""
    for fault in _cost_errors(limit, cost):
        raise ValueError(f"Limit({limit.name!r}): {fault}")
    amount: int = math.ceil(cost)
    return max(1, amount)


def _cost_errors(limit: Limit, cost: Any) -> Iterable[str]:
    is_valid_type = isinstance(cost, Real | Decimal) and not isinstance(cost, bool)
    if not is_valid_type:
        yield f"the cost must be a number, not {type(cost).__name__}"
    elif cost != cost or cost < 0:  # only NaN differs from itself
        yield f"the cost must be a number from 0, not {cost}"
    elif limit.limit is not None and cost > limit.limit:
        yield f"a cost of {cost} never fits into limit={limit.limit}"
    elif limit.rate_limit is not None and cost > limit.burst:
        yield f"a cost of {cost} never fits into burst={limit.burst}, which is the most that can start at once"


def register_limits(app: Celery, task_name: str, limits: Sequence[Limit]) -> None:
    """Register the limits of a task.  Raises `ValueError` if another task of the app has one of these names with other numbers."""
    if not limits:
        return

    limits_by_task = _limits_by_app.setdefault(app, {})
    own_limits = {root_of(limit): limit for limit in limits}
    for name, other_limits in limits_by_task.items():
        if name == task_name:
            continue
        for other in other_limits:
            limit = own_limits.get(root_of(other))
            if limit is not None and _describe_limit(limit) != _describe_limit(other):
                raise ValueError(
                    f"the limit {limit.name!r} is {_describe_limit(limit)} in {task_name}, but {_describe_limit(other)} in {name}:"
                    " make one Limit, and give it to both tasks"
                )
    limits_by_task[task_name] = limits


def limits_of(app: Celery) -> dict[str, Limit]:
    """Return the limits of an app's tasks, by their names as paths."""
    limits_by_root = {}
    for limits in list(_limits_by_app.get(app, {}).values()):
        for limit in limits:
            limits_by_root[root_of(limit)] = limit
    return limits_by_root


def _pause_seconds(duration: object) -> float:
    """Return the seconds until a pause ends: negative if its end is in the past, and NaN if the value is invalid."""
    if isinstance(duration, bytes):
        duration = duration.decode("ascii", errors="replace")
    if isinstance(duration, str):
        return _parse_pause(duration.strip())
    if not isinstance(duration, datetime):
        return arguments.seconds(duration)
    if duration.utcoffset() is None:  # it could be local time or UTC
        return math.nan
    return duration.timestamp() - time.time()


def _parse_pause(text: str) -> float:
    """Like `_pause_seconds`, for a duration as text or an HTTP date."""
    with contextlib.suppress(ValueError):
        if text.startswith("-"):
            return -parse_duration(text[1:])
        return parse_duration(text)

    try:
        end = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return math.nan
    if end.tzinfo is None:  # HTTP's asctime format names no time zone, and is in UTC
        end = end.replace(tzinfo=UTC)
    return end.timestamp() - time.time()


def _uses_cluster(app: Celery) -> bool:
    """Return False in a test whose tasks take no limits: they are eager, or are called directly in an app without a cluster."""
    if app.conf.task_always_eager and not app.conf.get("coord_eager"):
        return False
    if not hasattr(app, "coord_link"):
        app.finalize(auto=True)  # binds the tasks, which adds the plugin
    try:
        if not hasattr(app, "coord_link"):
            raise misconfigured(f"the app {app.main} has no task with a limit: call init_app(app), and pass that app", app.conf)
        return bool(app.coord_link.settings)
    except ImproperlyConfigured:
        if current_task and current_task.app == app:  # a worker does not start without the settings
            return False
        raise


def _describe_limit(limit: Limit) -> str:
    """Describe what all tasks must agree on.  Their `key` options may differ, because their arguments may have other names."""
    key = "without a key" if limit.key is None else "with a key"
    return f"(limit={limit.limit}, rate_limit={limit.rate_limit!r}, burst={limit.burst}, {key})"


@lru_cache(maxsize=1024, typed=True)
def starts_a_second(rate_limit: str | float | None) -> float:
    """Return the rate.  It is a little lower than the user's, so that no period has one start too many if starts are delayed."""
    starts = rate_limit
    unit = ""
    if isinstance(rate_limit, str):
        starts, _, unit = rate_limit.partition("/")
    period_s = _PERIODS_S[unit or "s"]
    per_s = float(rate(starts)) / period_s
    if not per_s > 0:  # also NaN
        return per_s

    longest_s = max(period_s, 1 / per_s)
    return per_s * longest_s / (longest_s + _START_JITTER_S)


def returned_rate(value: Any) -> float:
    """Like `starts_a_second`, for what a function as `rate_limit` has returned.  Raises `ValueError` if that sets no limit."""
    is_valid = not isinstance(value, bool) and _is_rate(value)
    if not is_valid or math.isinf(starts_a_second(value)):
        raise ValueError(f"the function for rate_limit must return {_RATE_FORMS}, not {value!r}")
    return starts_a_second(value)


def rate_text(rate_limit: Any) -> str:
    """Return the option for display.  The text of a function has an address, and that of a `partial` may have secrets."""
    if callable(rate_limit):
        return "variable rate"
    return str(rate_limit or "")


def _is_rate(value: Any) -> bool:
    try:
        return starts_a_second(value) * RATE_PER_MS_MAX >= 1000
    except ValueError, KeyError, TypeError, OverflowError:
        return False


def is_number(value: Any, maximum: int) -> TypeGuard[int]:
    """Return whether the value is an integer from 1 to `maximum`, of whatever type."""
    try:
        return bool(arguments.check_int("", value, 1, maximum))
    except errors.InvalidRequest:
        return False


def key_errors(key: Any) -> Iterable[str]:
    """Yield what is wrong with the option `key`."""
    if isinstance(key, str):
        try:
            template_fields(key)
        except ValueError as error:
            yield f"key {key!r} is not a format string over the arguments: {error}"
    elif key is not None and not callable(key):
        yield f"key must be a format string or a callable, not {key!r}"


def limit_errors(limit: Any, rate_limit: Any, burst: Any) -> Iterable[str]:
    """Yield what is wrong with these options."""
    if limit is None and rate_limit is None:
        yield "give a limit (1 for a lock), a rate_limit, or both"
    if limit is not None and not is_number(limit, PERMITS_MAX):
        yield f"limit must be a number from 1 to {PERMITS_MAX}, not {limit!r}"
    if callable(rate_limit):
        yield "rate_limit of a Limit cannot be a function; only a task's own can: @limited_task(app, rate_limit=..., key=...)"
    yield from rate_errors(rate_limit, burst)


def rate_errors(rate_limit: Any, burst: Any) -> Iterable[str]:
    """Yield what is wrong with these options.  `returned_rate` checks what a function returns."""
    is_fixed = rate_limit is not None and not callable(rate_limit)
    if is_fixed and not _is_rate(rate_limit):
        yield f"rate_limit must be {_RATE_FORMS}, not {rate_limit!r}"
    if not is_number(burst, BURST_MAX):
        yield f"burst must be a number from 1 to {BURST_MAX}, not {burst!r}"
    elif burst > 1 and rate_limit is None:
        yield "burst needs a rate_limit"


def _name_errors(name: Any) -> Iterable[str]:
    parts = name.removeprefix("/").split("/") if isinstance(name, str) else [""]
    has_empty_part = "" in parts
    if has_empty_part or not arguments.is_text(name, NAME_BYTES_MAX):
        yield f'the name must be text such as "crm" or "/jobs/crm", of at most {NAME_BYTES_MAX} bytes'
    elif "{" in name:
        yield 'the name is no format string: write Limit("team", key="{team}", ...)'
    elif parts[0] == "celery":
        yield "names under /celery belong to the plugin"
