"""`Rules`: what follows from a task's options, in the same form for singleton and limited tasks."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from coord_celery.definition.limit import is_number, returned_rate, starts_a_second
from coord_core.protocol.semaphores import PERMITS_MAX

#: The positional and keyword arguments of a call of a task.
type Call = tuple[Sequence[Any], Mapping[str, Any]]


@dataclass(frozen=True, kw_only=True, slots=True)
class Rules:
    #: The names of the arguments that make the key; None: all arguments.
    key_names: tuple[str, ...] | None
    #: Returns the path of the lock or semaphore, for a task's name and a key.
    gate_path: Callable[[str, str], str]
    #: Whether a run takes a lock or a permit of its own key.
    locks: bool
    #: What a task does at run if its lock or permit is not free: wait, join, skip or fail.
    conflict: str
    #: How many tasks may wait for one key; None: any number.
    waiting_max: int | None
    #: What a task does if one of its `limits` is reached: wait, skip or fail.
    when_limit_is_full: str
    #: How many tasks may wait for one of its `limits`; None: any number.
    waiting_at_limit_max: int | None
    #: Whether the tasks of one key run in the order in which they have reached a worker.
    keeps_order: bool
    #: Whether a task that is about to run fails if the cluster does not answer.
    fails_in_outage: bool

    # Only singleton tasks set these.

    #: Whether the key is reserved at publish.
    reserves: bool = False
    #: Whether one run can stand for another call with its key.  Otherwise each call is distinct work, and is not repeated.
    calls_are_duplicates: bool = False
    #: Whether one waiting task does the work of later ones, although the options do not say to skip any.
    merges_waiting: bool = False
    #: Whether a newer call takes the place of a queued task, as with `debounce` and `replace`.
    drops_older_calls: bool = False
    #: Whether a task can be queued while another one with its key runs.
    is_free_while_running: bool = True
    #: Whether the lock is released before the body runs.
    is_over_at_start: bool = False
    #: For how many seconds after a run no other starts.
    cooldown_s: float = 0
    #: Whether a call is sent without a reservation if the cluster does not answer, or is full.
    sends_in_outage: bool = True
    #: Whether a finished run can do the work of calls that were sent in an outage (`running/unchecked.py`).
    serves_unchecked_calls: bool = False

    # Only limited tasks set these.

    #: The options with these names.  `limit_of` and `rate_of` evaluate them.
    limit: int | Callable[..., int] | None = None
    rate_limit: str | float | Callable[..., str | float] | None = None
    #: How many runs of a key may start at the same time after a pause.
    starts_at_once: int = 1

    def limit_of(self, call: Call) -> int | None:
        """Return how many runs the key of this call can have at a time; None if it has no permits."""
        if not callable(self.limit):
            return self.limit
        args, kwargs = call
        limit = self.limit(*args, **kwargs)
        if not is_number(limit, PERMITS_MAX):
            raise ValueError(f"limit must be a number from 1 to {PERMITS_MAX}, not {limit!r}")
        return limit

    def rate_of(self, call: Call) -> float:
        """Return how many runs the key of this call may start in a second; 0: any number."""
        if not callable(self.rate_limit):
            return starts_a_second(self.rate_limit)
        args, kwargs = call
        return returned_rate(self.rate_limit(*args, **kwargs))
