"""The data classes of a scenario.  The player and the workers each generate them from the seed."""

import math
from dataclasses import MISSING, dataclass, field, fields
from typing import Any

HOOKS = ("before_start", "on_success", "on_failure", "on_retry", "after_return")

#: Short durations in seconds, because a scenario really waits for them.
EXPIRES_S, COUNTDOWN_S, VISIBILITY_TIMEOUT_S = 0.6, 0.3, 1
#: The countdown of a call that is meant to be due only after a deploy.
DEPLOY_COUNTDOWN_S = 5
#: The countdown of a call that is not due before the scenario ends.
SCHEDULED_COUNTDOWN_S = 3600
#: How often a worker requeues a call whose key or limit function raises.
FUNCTION_REQUEUES_MAX = 8
#: A pause that ends by itself, and one that the scenario ends.
SHORT_PAUSE_S, LONG_PAUSE_S = 0.8, 3600


class CompactRepr:
    """Leaves the default values out of a dataclass's `repr`."""

    def __repr__(self) -> str:
        shown = [each.name for each in fields(self) if each.default is MISSING or getattr(self, each.name) != each.default]
        return f"{type(self).__name__}({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"


@dataclass(frozen=True, repr=False)
class Setup(CompactRepr):
    """What all scenarios that are played together have in common."""

    name: str
    pool: str = "prefork"
    workers: int = 1
    broker: str = "redis"
    backend: str = "redis"
    #: Whether Redis delivers messages again that a worker has not acknowledged in time.
    has_copies: bool = False
    #: "kill" (of the worker) or "outage" (of the cluster).  Timeouts are short then, so a slow machine can cause further, unplanned
    #: disasters.
    disaster: str | None = None
    #: Whether the workers get a warm shutdown, and new ones replace them.  Unlike a disaster, that excuses no violation.
    has_deploy: bool = False


@dataclass(frozen=True, repr=False)
class LimitSpec(CompactRepr):
    """One of a task's `limits`."""

    #: The limit "all" is shared by all scenarios, and any other belongs to one.
    name: str
    limit: int | None = None
    #: Starts a second.
    rate: float | None = None
    burst: int = 1
    #: What has its own permits: each "tenant", which has every second key, or each "call".  None: all calls share them.
    per: str | None = None
    is_weighted: bool = False

    def key_of(self, call: Call) -> str | None:
        return {None: None, "tenant": f"tenant{call.key % 2}", "call": f"call{call.number}"}[self.per]

    def cost_of(self, call: Call) -> int:
        return min(call.cost, self.limit or call.cost, self.burst if self.rate else call.cost) if self.is_weighted else 1


@dataclass(frozen=True, repr=False)
class TaskSpec(CompactRepr):
    """How the task is declared."""

    #: The kind of task: "singleton" or "limited".
    kind: str = "singleton"
    #: coord's options, except for the key.
    options: dict[str, Any] = field(default_factory=dict)
    celery_options: dict[str, Any] = field(default_factory=dict)
    #: "unique_on", "format", "function", "none" (one key for all calls) or "all" (all arguments, so each call has its own key).
    key_form: str = "unique_on"
    #: The type of the argument that makes the key.
    key_type: str = "str"
    has_limit_function: bool = False
    bind: bool = True
    has_autoretry: bool = False
    #: A decorator of the body that "adds" an argument, or "takes" one.
    decorator: str | None = None
    #: Where the class with the hooks comes from: the option "base", the "app", or a "subclass" of coord's class.
    inherits: str = "base"
    #: Whether that class has a `__call__` that enters a context, and then calls "run" or "super".
    context: str | None = None
    #: Whether that class defers calls in a transaction until the commit.
    sends_at_commit: bool = False
    limits: tuple[LimitSpec, ...] = ()
    #: Whether the option `limit` and the key are given to a `Limit` instead of the task.
    shares_own_limit: bool = False

    @property
    def scope(self) -> str:
        return self.options.get("scope", "both") if self.kind == "singleton" else "running"

    @property
    def on_duplicate(self) -> str | None:
        return None if self.scope == "running" else self.options.get("on_duplicate", "return")

    @property
    def on_conflict(self) -> str | None:
        return None if self.scope == "queued" else self.options.get("on_conflict", self.options.get("on_full", "wait"))

    @property
    def limit(self) -> float:
        """How many runs a key can have at a time."""
        return self.options.get("limit", 1 if self.kind == "singleton" else math.inf)

    @property
    def holds_lock(self) -> bool:
        return self.scope != "queued" and self.options.get("until") != "start"

    @property
    def needs_later_run(self) -> bool:
        """Whether a run that has started is no substitute for a new call."""
        return self.scope == "queued" or self.options.get("rerun_if_dirty", False)

    @property
    def merges_waiting(self) -> bool:
        """Whether one task waits for each key, and does the work of further calls."""
        is_limited = "max_waiting" in self.options or self.on_duplicate == "replace"
        return self.scope == "both" and self.on_conflict in ("wait", "join") and not is_limited

    @property
    def has_function(self) -> bool:
        return self.key_form == "function" or self.has_limit_function


@dataclass(frozen=True, repr=False)
class Call(CompactRepr):
    """One call, and what its run does.  The number is an argument of the task."""

    number: int
    key: int = 0
    #: "apply_async", "send_task", "eager", or "canvas".
    how: str = "apply_async"
    #: For an eager call that a plain task makes in a worker: "apply", or "direct" for a call of the task as a function.
    in_worker: str | None = None
    by_keyword: bool = False
    #: Which of two threads makes the call.
    caller: int = 0
    countdown: float | None = None
    expires: float | None = None
    #: Calls with the same label are given the same task id.
    id_label: str | None = None
    ignores_result: bool = False
    in_transaction: bool = False
    #: In a canvas: the calls that must succeed before Celery sends this one.
    after: tuple[int, ...] = ()
    #: The first attempt "returns", "raises" or "retries".  The second one returns.
    body: str = "returns"
    #: The hook that raises, or "function" for the key and limit functions in a worker.
    broken: str | None = None
    #: How often these functions raise in a worker before they work.
    function_errors: int = 0
    #: The hook, or "body", in which the run blocks until the scenario lets it continue.
    hold: str | None = None
    #: The number of another call, which this call's task function makes while it runs.
    inner: int | None = None
    #: Its weight, for the limits that have weights.
    cost: int = 1

    @property
    def is_scheduled(self) -> bool:
        return self.countdown == SCHEDULED_COUNTDOWN_S


@dataclass(frozen=True)
class Step:
    """A method of `Player`, the numbers of the calls that it is about, and its further arguments."""

    action: str
    calls: tuple[int, ...] = ()
    arguments: tuple[Any, ...] = ()

    def __str__(self) -> str:
        return " ".join((self.action, *map(str, (*self.calls, *self.arguments))))


@dataclass(frozen=True)
class Scenario:
    seed: int
    setup: Setup
    task: TaskSpec
    calls: tuple[Call, ...]
    steps: tuple[Step, ...] = ()
    #: Whether the scenario has no conflicts, and is also played on a plain task for comparison.
    is_compared: bool = False

    def key_of(self, number: int) -> int:
        """Return a value that is equal for the calls that have the same key."""
        return {"none": 0, "all": number}.get(self.task.key_form, self.calls[number].key)

    def wants_result(self, call: Call) -> bool:
        """Whether the caller of a duplicate can wait for its result."""
        if call.ignores_result:
            return False
        return self.task.on_duplicate == "return" or (self.task.on_duplicate == "ignore" and call.id_label is not None)

    def outer_of(self, call: Call) -> Call | None:
        """Return the call whose body makes this one."""
        return next((each for each in self.calls if each.inner == call.number), None)

    def __str__(self) -> str:
        return "\n".join(map(str, (self.setup, self.task, *self.calls, f"steps: {', '.join(map(str, self.steps))}")))


def value_of(number: int) -> str:
    """Return what the body returns for a call."""
    return f"value {number}"
