"""The options of guarded tasks, checked when a task is declared.

Rule: a misspelt option, an invalid value, or an option that has no effect beside the others fails at import, with a hint.  It is
never passed on to Celery, which would set it as an attribute that nothing reads.

The plugin's other modules mostly read `options.rules` (`rules.py`), which are calculated only once.
"""

import inspect
import math
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from coord_celery.cluster.paths import lock_path, permits_path
from coord_celery.definition.call_key import KeyFunction
from coord_celery.definition.key_text import template_fields
from coord_celery.definition.limit import Limit, is_number, key_errors, rate_errors, root_of
from coord_celery.definition.rules import Rules
from coord_core.client import arguments
from coord_core.protocol.locks import CLOSED_MS_MAX
from coord_core.protocol.parking import WAITING_MAX
from coord_core.protocol.semaphores import PERMITS_MAX

#: The maximum length of `limits`.  Each can be two of the needs of a job, and the task has some of its own.
LIMITS_MAX = 60

SCOPES = ("queued", "running", "both")
ON_DUPLICATE = ("return", "raise", "ignore", "replace")
ON_CONFLICT = ("wait", "join", "skip", "fail")
UNTIL = ("finish", "start")
ON_FULL = ("wait", "skip", "fail")
ON_LOST = ("abort", "raise", "ignore")
UNAVAILABLE_AT_PUBLISH = ("raise", "send")
UNAVAILABLE_AT_RUN = ("retry", "fail")

#: A duration, which may be given in any form, such as a `timedelta`, and is stored in seconds.
_Duration = float | Any


@dataclass(frozen=True, kw_only=True)
class GuardOptions:
    """The options that singleton and limited tasks have in common.  Immutable; raises one `ValueError` that lists all errors."""

    #: Format string over the arguments (`"user-{user_id}"`), or a function of the task's arguments that returns a str, an int
    #: or a UUID.  None: see `unique_on`.
    key: str | KeyFunction | None = None
    #: Names of the arguments that make the key.  None: all arguments.  (): one key for all calls of the task.
    unique_on: tuple[str, ...] | list[str] | str | None = None
    #: How many tasks may wait for one key; more are skipped.  None: any number.
    max_waiting: int | None = None
    #: Seconds after which a waiting task fails with SingletonConflict.  None: it waits for as long as it takes.
    wait_timeout: _Duration | None = None
    #: What to do if the worker cannot renew its session.  "abort": stop the task before the lock expires, and send it again if its
    #: calls are duplicates.  "raise": raise LockLost in the task.  "ignore": let the task continue.
    #: None: "abort", but a task that holds only permits of limits above 1 goes on, and takes them again.
    on_lost: str | None = None
    #: What to do if coord does not answer: (at publish "raise" or "send", at run "retry" or "fail").  None: ("send", "retry"),
    #: but ("raise", "retry") with `debounce`, and with on_duplicate="raise" or "replace", whose promises need coord.
    on_unavailable: tuple[str, str] | None = None
    #: Locks, limits and rates that the task shares with other tasks.  It runs when it has all of them.
    limits: Sequence[Limit] = ()

    def __post_init__(self) -> None:
        if isinstance(self.limits, Limit | list):
            limits = [self.limits] if isinstance(self.limits, Limit) else self.limits
            object.__setattr__(self, "limits", tuple(limits))
        if self.on_unavailable is not None and not isinstance(self.on_unavailable, str):
            object.__setattr__(self, "on_unavailable", tuple(self.on_unavailable))
        for name in ("wait_timeout", "cooldown", "queued_ttl", "debounce", "max_wait"):
            seconds = arguments.seconds(getattr(self, name, None))
            if not math.isnan(seconds):  # `_faults` reports a value that is not a duration
                object.__setattr__(self, name, seconds)

        faults = [*_key_option_errors(self), *self._faults()]
        if not faults:
            faults = list(self._options_without_effect())
        if faults:
            raise ValueError("; ".join(faults))

    @property
    def rules(self) -> Rules:
        """For the plugin's own code: what follows from the options."""
        raise NotImplementedError

    def _faults(self) -> Iterable[str]:
        """Yield a message for each invalid value."""
        if self.on_lost is not None:
            yield from _choice_errors("on_lost", self.on_lost, ON_LOST)
        if self.on_unavailable is not None:
            yield from _on_unavailable_errors(self.on_unavailable)
        yield from _limits_errors(self.limits)
        if self.wait_timeout is not None:
            yield from _duration_errors("wait_timeout", self.wait_timeout)
        if self.max_waiting is not None and not is_number(self.max_waiting, WAITING_MAX):
            yield f"max_waiting must be a number from 1 to {WAITING_MAX}, or None, not {self.max_waiting!r}"

    def _options_without_effect(self) -> Iterable[str]:
        """Yield a message for each option that the others turn off.  All values are valid."""
        raise NotImplementedError

    def _no_effect(self, names: Sequence[str], reason: str, remedy: str) -> Iterable[str]:
        """Yield a message for each of these options that does not have its default."""
        for name in names:
            if getattr(self, name) != getattr(type(self), name):
                yield f"{name} has no effect {reason}: remove it, or {remedy}"

    @cached_property
    def holds_until_end(self) -> bool:
        """For the plugin's own code: whether a run holds a lock or a permit while its body runs."""
        if not self.rules.locks:
            return bool(self.limits)  # then it has the lock of its message
        return not self.rules.is_over_at_start or self._holds_shared_limit

    @property
    def _holds_shared_limit(self) -> bool:
        """Whether one of the `limits` is a lock or has permits.  A rate is never full, and a run cannot lose it."""
        return any(each.limit is not None for each in self.limits)


@dataclass(frozen=True, kw_only=True)
class SingletonOptions(GuardOptions):
    """The options of a singleton task.

        singleton_task(app, unique_on=("user_id",), on_duplicate="raise")
        app.task(base=SingletonTask, singleton=SingletonOptions(unique_on=("user_id",), on_duplicate="raise"))

    Immutable.  Raises one `ValueError` that lists all invalid values.
    """

    #: "both": one task queued or running.  "queued": one queued, and no lock at run.  "running": any number queued, one running.
    scope: str = "both"
    #: What to do when a duplicate is published.  "return": return the AsyncResult of the task that is queued or running.  "raise":
    #: raise DuplicateTask.  "ignore": drop the call, and return a result in state IGNORED.  "replace": it runs in place of the
    #: task that is queued; a call during a run runs afterwards.
    on_duplicate: str = "return"
    #: What to do when a duplicate is about to run.  "wait": it waits for its turn, without taking up a worker.  "join": it returns
    #: what the running task returns.  "skip": it succeeds at once with None.  "fail": it fails with SingletonConflict.
    on_conflict: str = "wait"
    #: When the lock is released.  "finish": after the body, so no two run at once.  "start": before the body; use it with
    #: `cooldown`.
    until: str = "finish"
    #: Seconds after the end of a run in which no other starts; with until="start", after its start.  At most a day.
    cooldown: _Duration = 0
    #: A call during a run is sent and runs afterwards; further calls until then are duplicates of that one.
    rerun_if_dirty: bool = False
    #: Seconds after its ETA, or after now, for which a queued task blocks its key if no worker ever sees it.
    queued_ttl: _Duration = 86400
    #: Seconds after the last call at which the task runs, with that call's arguments.  All calls until then share this run.
    debounce: _Duration = 0
    #: With `debounce`: seconds after the first call at which the task runs, even if calls keep arriving.  None: no limit.
    max_wait: _Duration | None = None

    @cached_property
    def rules(self) -> Rules:
        reserves = self.scope != "running"
        locks = self.scope != "queued"
        is_replaceable = self.on_duplicate == "replace"
        is_over_at_start = self.until == "start"
        drops_older_calls = is_replaceable or bool(self.debounce)

        # If the key is reserved at publish, one waiting task does the work of all that are published meanwhile.
        has_one_waiter = self.max_waiting is None and reserves and not drops_older_calls
        merges_waiting = has_one_waiter and self.on_conflict in ("wait", "join")
        runs_each_call = not merges_waiting and not drops_older_calls

        if self.on_unavailable is not None:
            sends_in_outage = self.on_unavailable[0] == "send"
        else:
            sends_in_outage = self.on_duplicate != "raise" and not drops_older_calls

        # Only the release of a lock that has covered the body shows that a run has finished.
        release_shows_end = self.scope == "both" and not is_over_at_start
        return Rules(
            key_names=_key_names(self),
            gate_path=lock_path,
            locks=locks,
            conflict=self.on_conflict,
            waiting_max=1 if has_one_waiter else self.max_waiting,
            # The task that holds a shared limit is not a duplicate, so it does not do this task's work.
            when_limit_is_full="wait",
            waiting_at_limit_max=None,
            keeps_order=runs_each_call and self.on_conflict == "wait" and locks,
            fails_in_outage=_fails_in_outage(self),
            reserves=reserves,
            calls_are_duplicates=reserves or self.on_conflict in ("join", "skip"),
            merges_waiting=merges_waiting,
            drops_older_calls=drops_older_calls,
            is_free_while_running=self.scope != "both" or self.rerun_if_dirty or is_replaceable,
            is_over_at_start=is_over_at_start,
            cooldown_s=self.cooldown,
            sends_in_outage=sends_in_outage,
            serves_unchecked_calls=release_shows_end and not drops_older_calls,
        )

    def _faults(self) -> Iterable[str]:
        yield from _choice_errors("scope", self.scope, SCOPES)
        yield from _choice_errors("on_duplicate", self.on_duplicate, ON_DUPLICATE)
        yield from _choice_errors("on_conflict", self.on_conflict, ON_CONFLICT)
        yield from _choice_errors("until", self.until, UNTIL)
        yield from super()._faults()
        yield from _duration_errors("queued_ttl", self.queued_ttl)
        if self.cooldown != 0:
            yield from _duration_errors("cooldown", self.cooldown, maximum=CLOSED_MS_MAX / 1000)

        if self.on_duplicate == "replace":
            always_waits = self.on_conflict == "wait" and self.max_waiting is None
            if self.scope == "running" or not always_waits:
                yield 'on_duplicate="replace" needs scope="both" or "queued", on_conflict="wait" and no max_waiting'
        if self.rerun_if_dirty and (self.scope, self.on_conflict) != ("both", "wait"):
            yield 'rerun_if_dirty needs scope="both" and on_conflict="wait": the second run is a task that waits'
        yield from self._debounce_errors()

    def _debounce_errors(self) -> Iterable[str]:
        if self.debounce == 0:
            if self.max_wait is not None:
                yield "max_wait needs debounce; to limit the wait for the lock, use wait_timeout"
            return

        yield from _duration_errors("debounce", self.debounce)
        if self.max_wait is not None and not arguments.seconds(self.max_wait) > arguments.seconds(self.debounce):
            yield f"max_wait must be a number of seconds above debounce, not {self.max_wait!r}"

        must_be_default = ("scope", "on_duplicate", "on_conflict", "max_waiting", "rerun_if_dirty")
        changed = [name for name in must_be_default if getattr(self, name) != getattr(SingletonOptions, name)]
        if changed:
            yield f"debounce decides what a second call does: remove {' and '.join(changed)}"

    def _options_without_effect(self) -> Iterable[str]:
        if self.scope == "running":
            reason = 'with scope="running", which sends each call without a check'
            yield from self._no_effect(["on_duplicate", "queued_ttl"], reason, 'use scope="both"')
            if self.on_unavailable == ("raise", "retry"):  # with "fail", the pair has an effect whatever its first value is
                yield from self._no_effect(["on_unavailable"], reason, 'use scope="both"')

        if self.scope == "queued":
            yield from self._lock_options_without_lock()
        else:
            yield from self._lock_options_without_effect()

    def _lock_options_without_lock(self) -> Iterable[str]:
        names = ["cooldown", "until", "on_conflict", "max_waiting"]
        if not self.limits:
            names.append("wait_timeout")
        if not self._holds_shared_limit:
            names.append("on_lost")
        yield from self._no_effect(names, 'with scope="queued", whose runs take no lock', 'use scope="both"')

    def _lock_options_without_effect(self) -> Iterable[str]:
        reason = f'with on_conflict="{self.on_conflict}", with which no duplicate waits for its turn'
        if self.on_conflict != "wait":
            yield from self._no_effect(["max_waiting"], reason, 'use on_conflict="wait"')
        if self.on_conflict in ("skip", "fail") and not self.limits:
            yield from self._no_effect(["wait_timeout"], reason, 'use on_conflict="wait"')

        if self.until == "start":
            names = ["rerun_if_dirty"]
            if not self._holds_shared_limit:
                names.append("on_lost")
            yield from self._no_effect(names, 'with until="start", whose body runs without the lock', 'use until="finish"')
        elif self.on_duplicate == "replace":
            reason = 'with on_duplicate="replace", which also runs a call that comes during a run'
            yield from self._no_effect(["rerun_if_dirty"], reason, 'use on_duplicate="return"')


@dataclass(frozen=True, kw_only=True)
class LimitedOptions(GuardOptions):
    """The options of a limited task.

        limited_task(app, limit=3, key="{host}")
        app.task(base=LimitedTask, limited=LimitedOptions(limit=3, key="{host}"))

    Immutable.  Raises one `ValueError` that lists all invalid values.
    """

    #: As for singleton tasks, but the default is one key for all calls of the task.
    unique_on: tuple[str, ...] | list[str] | str | None = ()
    #: How many run at a time: a number, or a function of the task's arguments that is called before each run.  None: any number.
    limit: int | Callable[..., int] | None = None
    #: What to do when `limit` tasks are running.  "wait": the task waits for its turn, without taking up a worker.  "skip": it
    #: succeeds at once with None.  "fail": it fails with SingletonConflict.
    on_full: str = "wait"
    #: How often runs may start, such as "100/m", "500/d" or a number a second, on all workers together.  The starts are evenly
    #: spaced, so the rate is not exceeded in any minute.  Celery's own option of this name counts for each worker.
    #: It can also be a function of the task's arguments that returns a rate, and is called before each run.
    rate_limit: str | float | Callable[..., str | float] | None = None
    #: How many runs may start at the same time after a pause.  With "5/s" and a burst of 10, up to 14 start within a second.
    burst: int = 1

    @cached_property
    def rules(self) -> Rules:
        # With `limits`, the task's own permits are treated as one of them.
        locks = self.limit is not None and not self.limits
        can_be_full = locks or bool(self.limits)
        return Rules(
            key_names=_key_names(self),
            gate_path=permits_path,
            locks=locks,
            conflict=self.on_full,
            waiting_max=self.max_waiting,
            when_limit_is_full=self.on_full,
            waiting_at_limit_max=self.max_waiting,
            keeps_order=self.on_full == "wait" and can_be_full,
            fails_in_outage=_fails_in_outage(self),
            limit=self.limit,
            rate_limit=self.rate_limit,
            starts_at_once=self.burst,
        )

    def _faults(self) -> Iterable[str]:
        yield from _choice_errors("on_full", self.on_full, ON_FULL)
        yield from super()._faults()

        if self.limit is None and self.rate_limit is None:
            if not self.limits:
                yield "give a limit, a rate_limit, or both, or limits that it shares with other tasks"
            elif self.key is not None or _has_unique_on(self):
                yield "key and unique_on belong to the task's own limit and rate_limit: give the key to its Limit"

        has_fixed_limit = self.limit is not None and not callable(self.limit)
        if has_fixed_limit and not is_number(self.limit, PERMITS_MAX):
            yield f"limit must be a number from 1 to {PERMITS_MAX} or a callable, not {self.limit!r}"
        yield from rate_errors(self.rate_limit, self.burst)

    def _options_without_effect(self) -> Iterable[str]:
        if self.limit is None and not self._holds_shared_limit:
            reason = "with only a rate, for which a task always waits, and which it cannot lose"
            yield from self._no_effect(["on_full", "max_waiting", "on_lost"], reason, "add a limit")
        elif self.on_full != "wait":
            names = ["max_waiting"]
            if self.rate_limit is None and not self.limits:  # otherwise it can wait for a rate or a pause
                names.append("wait_timeout")
            reason = f'with on_full="{self.on_full}", with which no task waits for a full limit'
            yield from self._no_effect(names, reason, 'use on_full="wait"')


def names_in_key(options: GuardOptions) -> frozenset[str]:
    """Return the names of the arguments that `key` or `unique_on` use, and the keys of `limits`."""
    if isinstance(options.key, str):
        names = template_fields(options.key)
    else:
        names = frozenset(options.rules.key_names or ())

    for limit in options.limits:
        if isinstance(limit.key, str):
            names |= template_fields(limit.key)
    return names


def check_key_names(options: GuardOptions, parameters: dict[str, inspect.Parameter]) -> None:
    """Raise `ValueError` if `key` or `unique_on` name an argument that the task does not have."""
    if any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in parameters.values()):
        return
    unknown = sorted(names_in_key(options) - set(parameters))
    if unknown:
        raise ValueError(f"the task has no argument named {', '.join(unknown)}; its arguments are ({', '.join(parameters)})")


def check_constant_key(key: str, parameters: dict[str, inspect.Parameter]) -> None:
    """Raise `ValueError` if a key without braces is a list of the task's arguments, such as "user_id" or "shop, user.id"."""
    if re.search(r"%(\(\w+\))?[sdr](?![A-Za-z0-9])", key):
        raise ValueError(f'key={key!r} is not formatted with %, so all calls would have this one key: write it like "user-{{id}}"')
    fields = [field.strip() for field in key.split(",")]
    if all(re.split(r"[.\[]", field)[0] in parameters for field in fields):
        template = ",".join(f"{{{field}}}" for field in fields)
        raise ValueError(f'key={key!r} has no braces, so all calls would have this one key: write key="{template}"')


def _has_unique_on(options: GuardOptions) -> bool:
    """Whether `unique_on` differs from its default."""
    unique_on = tuple(options.unique_on) if isinstance(options.unique_on, list) else options.unique_on
    return unique_on != type(options).unique_on


def _key_names(options: GuardOptions) -> tuple[str, ...] | None:
    if options.unique_on is None:
        return None
    if isinstance(options.unique_on, str):
        return (options.unique_on,)
    return tuple(options.unique_on)


def _fails_in_outage(options: GuardOptions) -> bool:
    return options.on_unavailable is not None and options.on_unavailable[1] == "fail"


def _duration_errors(name: str, value: Any, maximum: float = math.inf) -> Iterable[str]:
    if not 0 < arguments.seconds(value) <= maximum:
        limit = "" if maximum == math.inf else f" and at most {maximum:g}"
        yield f"{name} must be a number of seconds above 0{limit}, not {value!r}"


def _choice_errors(name: str, value: Any, choices: tuple[str, ...]) -> Iterable[str]:
    if value not in choices:
        yield f"{name} must be one of {', '.join(choices)}, not {value!r}"


def _on_unavailable_errors(value: tuple[Any, ...]) -> Iterable[str]:
    if len(value) != 2:
        yield f'on_unavailable must be a pair (at publish, at run) such as ("send", "retry"), not {value!r}'
        return
    yield from _choice_errors("on_unavailable at publish", value[0], UNAVAILABLE_AT_PUBLISH)
    yield from _choice_errors("on_unavailable at run", value[1], UNAVAILABLE_AT_RUN)


def _key_option_errors(options: GuardOptions) -> Iterable[str]:
    unique_on: Any = options.unique_on
    if not isinstance(unique_on, str | tuple | list | None):
        yield f'unique_on must be a tuple of names such as ("user_id",), not {unique_on!r}'
    if options.key is not None and _has_unique_on(options):
        yield "give key or unique_on, not both"
    yield from key_errors(options.key)


def _limits_errors(limits: Any) -> Iterable[str]:
    if not isinstance(limits, tuple) or not all(isinstance(each, Limit) for each in limits):
        advice = f" (for {limits} at a time, use @limited_task(app, limit={limits}))" if type(limits) is int else ""
        yield f'limits must be a list of Limit, such as [Limit("crm", limit=5)], not {limits!r}{advice}'
    elif len({root_of(limit) for limit in limits}) < len(limits):
        yield "limits has one name twice"
    elif len(limits) > LIMITS_MAX:
        yield f"a task can have at most {LIMITS_MAX} limits, not {len(limits)}"
