"""The state of one run of a guarded task: what its message has in the cluster, what it needs, and what it holds."""

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, ClassVar, Protocol, Self

from celery.app.task import Context

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster.link import AppLink, ProcessConnection, ProducerConnection
from coord_celery.cluster.paths import DIRECT_PREFIX, KEY_BYTES_MAX, is_lock_of, parked_id
from coord_celery.config.project import host_with_task
from coord_celery.definition.call_key import Keyed, KeyInternals, PassedOn, arguments_for_key, as_received, key_of_call
from coord_celery.definition.limit import Limit
from coord_celery.definition.needs import Demand, Use, demand_of
from coord_celery.definition.old_key import old_key_of
from coord_celery.definition.options import GuardOptions
from coord_celery.definition.rules import Call
from coord_celery.errors import CoordUnavailable, LockLost
from coord_celery.events.details import Details
from coord_celery.messages.copies import can_have_copies, may_have_lost_connection, message_id_to_run, message_lock_path
from coord_celery.messages.headers import (
    ATTEMPT_HEADER,
    FUNCTION_ERRORS_HEADER,
    ParkedHeader,
    Reservation,
    Ticket,
    message_id_of,
    random_id,
    repeats_of,
)
from coord_celery.messages.stamps import WorkflowExecution, stamp_in
from coord_celery.messages.task_message import queue_of
from coord_celery.pending.unticketed import UnticketedCall, ticket_of
from coord_celery.pool.shared_state import LossPolicy, Slot, StopCause
from coord_celery.pool.stoppable import Stoppable
from coord_celery.reservations.call_time import CallTime
from coord_celery.reservations.result_kind import ResultKind
from coord_celery.running.decide import RUN, Action, Outcome
from coord_celery.worker import old_workers
from coord_core import Grant, SessionView, errors
from coord_core.client.jobs import NO_OWNER, Jobs, Part
from coord_core.protocol.base import Moment, Owner
from coord_core.protocol.jobs import PERMITS, RATE, Need
from coord_core.protocol.locks import LockBroken
from coord_core.protocol.lost_runs import Will

logger = logging.getLogger("coord.celery")

_LOSS_POLICIES = {"abort": LossPolicy.ABORT, "raise": LossPolicy.RAISE, "ignore": LossPolicy.NONE}
_UNKNOWN = Demand(needs=(), waiting_queue="", ordered=False, grace_ms=0)


class ClassTraits(Protocol):
    """The parts of a task's class that decide when the lock is taken.  `tasks.hooks.TaskClass` implements and explains them."""

    @property
    def has_functions(self) -> bool: ...
    @property
    def starts_before_call(self) -> bool: ...
    @property
    def has_inner_call(self) -> bool: ...
    @property
    def has_other_call(self) -> bool: ...
    @property
    def inner_call_is_of_app(self) -> bool: ...


class TaskInternals(KeyInternals, Protocol):
    """What runs use of `tasks.internals.Internals`."""

    @property
    def traits(self) -> ClassTraits: ...
    def limit_key(self, limit: Limit, args: Any, kwargs: Any) -> str | None: ...
    def limit_cost(self, limit: Limit, args: Any, kwargs: Any) -> int: ...
    def with_models[T](self, function: Callable[[Any, Any], T], args: Any, kwargs: Any) -> T: ...


class LinkedApp(Protocol):
    """A Celery app that has the plugin."""

    coord_link: AppLink

    def __getattr__(self, name: str) -> Any: ...


class Guarded(Keyed, Protocol):
    """The type of `GuardedTask` for the modules that it imports."""

    @property
    def app(self) -> LinkedApp: ...
    @property
    def coord_options(self) -> GuardOptions: ...
    @property
    def coord_internals(self) -> TaskInternals: ...
    @property
    def tracks_started(self) -> bool: ...


class Phase(Enum):
    NEW = auto()
    #: The run has its outcome.  If the outcome is RUN, its body runs.
    DECIDED = auto()
    #: The body has ended without requesting a retry, or the outcome was returned in its place.
    RETURNED = auto()
    #: Like RETURNED, for a run that other tasks follow (`ending.py`).
    ENDING = auto()


@dataclass(slots=True, eq=False)
class Run:
    """One message of a guarded task in this thread, or one direct call, from its arrival to its end."""

    task: Guarded
    #: The id as text.  Celery's request keeps the type that the caller gave, such as `UUID`: its results are matched by that.
    task_id: str
    #: Arguments of the run.
    call: Call
    #: Celery's request of this run.
    request: Any = field(init=False)
    #: The label of its grants.  It is the task's id, unless no other call may wait for this one's result.
    label: str = field(init=False)
    #: Whether it is an inline call whose wait has a bound, and whose caller gets `LockLost` at a loss (`direct_calls.py`).
    spares_caller: bool = False
    #: Whether `map`, `starmap` or `chunks` has called it.
    is_item_of_map: bool = False
    #: Whether its thread is in the task's body or in a hook.
    is_in_own_code: bool = False
    key: str = ""
    demand: Demand = _UNKNOWN
    #: The ticket of a debounced or replaceable call, until it starts or ends, or a resent message takes it over.
    ticket: Ticket | None = None
    #: Set for as long if release 0.9 has queued that call.
    unticketed: UnticketedCall | None = None
    #: The publisher's reservation of the task's key, until it is deleted or a resent message takes it over.
    reservation: Reservation | None = None
    #: Set if the task has waited in the cluster.  Reset as soon as the message is sent again or no copy of it can run.
    parked_header: ParkedHeader | None = None
    #: The id that the message shares with its copies (`messages/copies.py`).  Set only if a copy may have run already.  Reset if
    #: the cluster has recorded the id before the end of this run.
    id_of_copies: str | None = None
    #: Set if the call was sent without a check for duplicates, and may be given up for another run (`unchecked.py`).
    call_time: CallTime | None = None
    #: If this run finishes, it has served such calls until this moment.
    served: Moment | None = None
    #: What the cluster keeps of the run if it is lost with its worker (`lost/`).
    will: Will | None = None
    #: Whether it has started, and has ended with success.  Its release then ends the report of lost runs with its key.
    has_succeeded: bool = False
    #: The locks and permits that the run holds.
    held: list[Part] = field(default_factory=list)
    #: The locks and permits of other runs in this thread that an eager call uses.
    borrowed: list[Part] = field(default_factory=list)
    #: Set once the run may have changed something in the cluster.
    connection: ProcessConnection | None = None
    #: How this run is stopped when the lease ends, as written to the shared state.  None: it neither holds nor requests a lock.
    loss_policy: LossPolicy | None = None
    #: The object through which the pools without processes stop this run.  It stays when the loss policy is removed.
    stoppable: Stoppable | None = None
    #: The task's hook, with its arguments.
    before_start: Callable[[], object] | None = None
    phase: Phase = Phase.NEW
    outcome: Outcome = RUN
    #: Whether the run was admitted.  Its outcome can change after that, for example if `before_start` fails.
    has_started: bool = False
    #: The slot of the pool process, while this run marks its programs (`interruptions.py`).
    marked_slot: Slot | None = None
    #: Whether the body was ended by a time limit, a lost lock or the exit of its process.
    was_interrupted: bool = False
    #: Whether `Stopped` has ended the body.
    was_stopped: bool = False
    #: How many calls of `__call__` and of the body have not returned.
    depth: int = 0
    #: The fencing token that the run had when it ended.  Threads that outlive the run keep using this token, so that external
    #: stores can refuse their writes.
    ended_with: int | None = None
    #: The fencing token at the start of a run that may take its permits again.  Its new grants have other tokens.
    started_with: int | None = None
    #: Call it before the release: afterwards, no other thread replaces `held` (`retaking.py`).
    end_retaking: Callable[[], None] | None = None
    #: Why `stop` was called.
    stop_reason: str = ""
    #: The arguments from which `identify` has calculated the key.
    _key_call: Call = field(init=False)
    #: Stops the run at once, on any thread.  None: it has no loss policy, or its pool cannot do that.
    _enforce: Callable[..., None] | None = field(default=None, init=False)
    #: Unregisters the callback `_on_lock_broken`.
    _stop_listening: Callable[[], None] | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.task_id = str(self.task_id)
        self.label = self.task_id
        self.request = self.task.request  # cached, because `task.request` is a lookup each time

    @classmethod
    def of_request(cls, task: Guarded, task_id: str) -> Self:
        """Return the run of the task's current request, with all that its message has in the cluster."""
        run = cls(task, task_id, call=((), {}))
        if run.is_inline:
            return run

        run.unticketed = UnticketedCall.from_headers(run.headers)
        run.ticket = ticket_of(run.headers)
        if run.ticket is None:
            run.reservation = Reservation.from_headers(run.headers)
        run.parked_header = ParkedHeader.from_headers(run.headers)
        # A message that may have run before always takes a lock.  A connection that may be lost is too common for that, so it
        # counts only if the task takes a lock anyway.
        may_have_unnoticed_copy = run.takes_lock and may_have_lost_connection(task)
        if may_have_unnoticed_copy or can_have_copies(task):
            run.id_of_copies = message_id_of(run.request)
        return run

    @classmethod
    def of_direct_call(cls, task: Guarded) -> Self:
        run = cls(task, DIRECT_PREFIX + random_id(), call=((), {}))
        if not run.request.called_directly:  # the task calls itself
            run.request = Context()
        return run

    def is_run_of(self, request: Any) -> bool:
        """Whether the run belongs to this request of its task.  A direct call has none of its own."""
        return bool(self.request.called_directly) or self.task_id == str(request.id)

    def identify(self) -> None:
        """Calculate the key and the needs, once.  Raises what the task's functions raise."""
        if self.demand is not _UNKNOWN:
            return

        task = self.task
        options = self.options
        delivery_info = self.request.delivery_info or {}
        self._key_call = arguments_for_key(task, *self.call, self.request)
        self.key = self._calculate_key()

        uses = [self._use_of(each) for each in options.limits]
        route = queue_of(task.app, delivery_info) or delivery_info.get("routing_key")
        limit = self._value_of("limit", options.rules.limit_of)
        rate = self._value_of("rate_limit", options.rules.rate_of)
        self.demand = demand_of(options, task.name, self.key, limit, uses, str(route), rate=rate)

    def _calculate_key(self) -> str:
        if self.is_inline:
            return key_of_call(self.task, *self._key_call)
        return self.task.coord_internals.key_of_run(*self._key_call)

    def add_old_key(self) -> None:
        """After `identify`: while a worker of release 0.9 is connected, also need the lock or permit that it takes for this call.

        Raises what `identify` raises, and the errors of the cluster.
        """
        link = self.task.app.coord_link
        if self.demand.old_path or not self.options.rules.locks:
            return
        if not old_workers.may_be_connected(link):
            return
        old_key = old_key_of(self._calculate_key)
        if old_key is None:
            return
        path = self.options.rules.gate_path(self.task.name, old_key)
        if path != self.lock_path and old_workers.is_any_connected(link):
            self.demand = self.demand.with_old_path(path)

    def _value_of[T](self, option: str, evaluate: Callable[[Call], T]) -> T:
        """Return the value of an option for this call.  Only a function needs the models, whose validation takes time."""
        if not callable(getattr(self.options, option, None)):
            return evaluate(self.call)
        return self.task.coord_internals.with_models(lambda args, kwargs: evaluate((args, kwargs)), *self.call)

    def _use_of(self, limit: Limit) -> Use:
        key = self._apply(self.task.coord_internals.limit_key, limit)
        cost = self._apply(self.task.coord_internals.limit_cost, limit)
        return Use(limit, key, cost)

    def _apply[T](self, function: Callable[[Limit, Any, Any], T], limit: Limit) -> T:
        """Call `function` with the message's arguments.  If that fails, use those that a subclass's `__call__` has passed on."""
        args, kwargs = self.call
        passed_on = PassedOn(args), kwargs
        sent = passed_on if self.request.called_directly else (self.request.args, self.request.kwargs)
        try:
            if self.is_inline and limit.key:
                return function(limit, *as_received(self.task, *sent))
            return function(limit, *sent)
        except Exception:  # noqa: BLE001 - of the user's function: it is raised again if these arguments are no better
            return function(limit, *passed_on)

    @property
    def headers(self) -> dict[str, Any]:
        return self.request.headers or {}

    @property
    def function_errors(self) -> int:
        """How often the message was requeued for an error in a key or limit function."""
        return int(self.headers.get(FUNCTION_ERRORS_HEADER, 0))

    @property
    def other_requeues(self) -> int:
        """How often the message was requeued for other reasons.  Only then may it have requested its lock."""
        return max(0, int(self.headers.get(ATTEMPT_HEADER, 0)) - self.function_errors)

    @property
    def is_repeat(self) -> bool:
        """Whether coord has stopped an earlier run of the message (`repeats.py`)."""
        return repeats_of(self.headers) > 0

    @property
    def is_stopping(self) -> bool:
        return self.stoppable is not None and self.stoppable.is_stopping

    @property
    def is_inline(self) -> bool:
        """Whether this is a direct or eager call: its caller waits for the result, and no broker has a message."""
        return bool(self.request.called_directly or self.request.is_eager)

    @property
    def options(self) -> GuardOptions:
        """The options of the task."""
        return self.task.coord_options

    @property
    def calls_hooks(self) -> bool:
        """Whether Celery's hooks after the body are called.  Arguments that do not fit the signature fail as in a plain task."""
        if self.has_started:
            return True
        if self.outcome.action is not Action.FAIL:
            return False
        has_no_key = self.demand is _UNKNOWN and self.connection is None
        return has_no_key and not self.task.coord_internals.traits.has_functions

    @property
    def has_returned(self) -> bool:
        return self.phase in (Phase.RETURNED, Phase.ENDING)

    @property
    def lock(self) -> Part | None:
        """The lock or the permit of the run's own key, or the lock of its message."""
        if not self.takes_lock:
            return None
        path = self.lock_path
        for part in (*self.held, *self.borrowed):
            if part.grant.path == path:
                return part
        return None

    @property
    def grant(self) -> Grant | None:
        lock = self.lock
        if lock is None:
            return None
        return lock.grant

    @property
    def grants(self) -> list[Grant]:
        """All that the run holds: the lock of its key, and its limits."""
        return [part.grant for part in (*self.held, *self.borrowed)]

    @property
    def may_have_run_before(self) -> bool:
        """Whether a copy of the message may have run already."""
        return self.id_of_copies is not None

    @property
    def id_to_check(self) -> str | None:
        """The message must not run if the cluster has recorded a run with this id.  None: the message needs no check."""
        if self.id_of_copies:
            return self.id_of_copies
        if self.reservation is not None or may_have_lost_connection(self.task):
            return message_id_of(self.request)
        return None

    @property
    def takes_lock(self) -> bool:
        """Whether this run takes a lock or a permit.  If its task has none, a lock of the message keeps copies apart."""
        if self.options.rules.locks or self.may_have_run_before:
            return True
        return bool(self.options.limits) and not self.is_inline

    @property
    def owner(self) -> Owner:
        """The owner of its locks.  It tells duplicates if they cannot expect the usual result, and operators the task's name."""
        rules = self.options.rules
        project = self.task.app.coord_link.settings.project
        kind = None
        if rules.reserves:
            kind = ResultKind.of_call(self.task, self.request.id, ignores_result=ignores_result(self.task, self.request))
        if kind is None and rules.locks:
            return NO_OWNER

        host = project.machine if kind is None else kind.host_of_holder(project)
        if not rules.locks:
            host = host_with_task(host, self.task.name)
        return Owner(host, pid=0)

    @property
    def lock_path(self) -> str:
        if self.options.rules.locks and self.demand.needs:
            return self.demand.needs[0].path
        if self.options.rules.locks or not self.takes_lock:
            return self.options.rules.gate_path(self.task.name, self.key)
        message_id = self.id_of_copies or message_id_of(self.request)
        if not message_id:
            message_id = parked_id(self.task_id, retries=0, replacements=0)
        return message_lock_path(self.task, message_id)

    @property
    def lock_paths(self) -> tuple[str, ...]:
        """`lock_path`, and the path of the old key if the run needs that, too."""
        if self.demand.old_path:
            return self.lock_path, self.demand.old_path
        return (self.lock_path,)

    @property
    def token(self) -> int | None:
        """The greatest fencing token.  Each later holder of one of the run's locks has a greater one."""
        return self.started_with or max((grant.token for grant in self.grants), default=self.ended_with)

    def is_own(self, need: Need) -> bool:
        """Whether the need is the lock or the permit of the run's own key, and not a shared limit."""
        return self.options.rules.locks and need.path in self.lock_paths

    def find_lock_in_use(self) -> str:
        """Return the path at which to look for another run of the key.  A run in an old worker has only the old key's lock."""
        if self.demand.old_path and self.task.app.coord_link.client().lock(self.lock_path).holder() is None:
            return self.demand.old_path
        return self.lock_path

    def shown_path(self, path: str) -> str:
        """Return the path that logs and events name for one that is in the way.  That is never an old key's, which shows secrets.

        Even a run without an old key can wait behind a task that has one.
        """
        is_of_key = self.options.rules.locks and is_lock_of(self.task.name, path) and not path.endswith("/rate")
        return self.lock_path if is_of_key else path

    def shown_text(self, text: object) -> str:
        """Return the text of an error that may name the path of the old key, with that of the run's key instead."""
        if not self.demand.old_path:
            return str(text)
        return str(text).replace(self.demand.old_path, self.lock_path)

    def name_of(self, path: str) -> str:
        """Return what people call the lock or limit at a path: the run's key if it is the task's own."""
        if not path:
            return self.key
        if path == self.lock_path or is_lock_of(self.task.name, path):
            return self.key
        return path

    def details(self) -> Details:
        """Return the details that the last event of this message adds to Celery's fields."""
        # `has_started` is not enough: the task that starts a workflow may be skipped or have to wait in its body.
        outcome = self.outcome
        was_held_back = bool(outcome.path or outcome.reason)
        return Details(
            key=self.key[:KEY_BYTES_MAX],
            not_run=not self.has_started or was_held_back,
            comes_again=outcome.comes_again,
            waits_for=outcome.path,
            other=outcome.other or "",
            reason=outcome.reason,
        )

    def check_copies(self) -> Outcome | None:
        """Return the outcome if a copy of the message has run.  If the task was sent again, go on with the resent id."""
        checked_id = self.id_to_check
        if checked_id is None:
            return None

        message_id = message_id_to_run(self.task, self.task.app.coord_link.client(), checked_id)
        if message_id is None:
            self.id_of_copies = None  # the copy that ran has already recorded the message as done
            return Outcome(Action.DROP, reason="a copy of its message has run")
        if message_id != checked_id:
            self.id_of_copies = message_id
        return None

    def check(self) -> None:
        """Check with the cluster.  Raises `LockLost` if the lock is not held, and `CoordUnavailable` if there is no response."""
        grants = self.grants
        if self.ended_with is not None:
            raise LockLost(self.key, reason="this run has ended")
        try:
            for grant in grants:
                self._check_grant(grant)
            if stamp := stamp_in(vars(self.request)):
                WorkflowExecution.parse(stamp).check(self.task.app.coord_link.client())
        except LockLost, CoordUnavailable:
            raise
        except errors.RetryableError as error:
            raise CoordUnavailable(self.key, reason=self.shown_text(error)) from self._as_cause(error)
        except errors.CoordError as error:
            raise LockLost(self.key, reason=self.shown_text(error)) from self._as_cause(error)

    def _as_cause(self, error: Exception) -> Exception | None:
        """A traceback would show the text of the cause."""
        return None if self.demand.old_path else error

    def _check_grant(self, grant: Grant) -> None:
        """For a run that goes on in an outage, only an operator's action is an error."""
        if self.loss_policy is not LossPolicy.RETAKE:
            grant.check()
            return
        if self.stop_reason:
            raise LockLost(self.key, reason=self.stop_reason)
        try:
            grant.check()
        except errors.RetryableError:
            pass
        except errors.CoordError:
            if grant.is_held_locally() or grant.broken() is not None:
                raise

    def watch_lease(self) -> None:
        """Have this run stopped when the lease ends, as `on_lost` says, unless it needs only rates.  Call it before the request."""
        if self.loss_policy or all(need.kind == RATE for need in self.demand.needs):
            return

        self.connection = self.task.app.coord_link.connection()
        jobs = Jobs(self.task.app.coord_link.client())  # a loss policy applies to the session that the process is attached to
        self._set_loss_policy(self._loss_policy_for(self.demand.needs, jobs), jobs)

    def choose_loss_policy(self) -> None:
        """Before the body: change the loss policy if the run has released its own lock, or has learned more about the cluster."""
        parts = self.held or self.borrowed
        if not parts:
            return
        jobs = Jobs.of(parts[0])
        paths = {grant.path for grant in self.grants}
        loss_policy = self._loss_policy_for([need for need in self.demand.needs if need.path in paths], jobs)
        if loss_policy is not self.loss_policy:
            self.unwatch_lease()
            self._set_loss_policy(loss_policy, jobs)

    def _loss_policy_for(self, needs: Sequence[Need], jobs: Jobs) -> LossPolicy:
        """By default, a run goes on if each of its needs leaves room for other runs.  The lock of its message is no need."""
        if self.spares_caller and self.options.on_lost != "ignore":
            return LossPolicy.RAISE
        if self.options.on_lost is not None:
            return _LOSS_POLICIES[self.options.on_lost]
        held = [need for need in needs if need.kind != RATE]
        if not held or not all(need.kind == PERMITS and need.amount < need.limit for need in held):
            return LossPolicy.ABORT
        if isinstance(self.connection, ProducerConnection) or not jobs.can_retake:
            return LossPolicy.ABORT
        return LossPolicy.RETAKE

    def _set_loss_policy(self, loss_policy: LossPolicy, jobs: Jobs) -> None:
        assert self.connection is not None
        self.loss_policy = loss_policy
        policy_of_body = loss_policy
        if self.spares_caller and self.options.on_lost in (None, "abort"):  # only the caller may catch `LockLost`
            policy_of_body = LossPolicy.ABORT
        self.stoppable = Stoppable(
            self.task,
            self.task_id,
            self.key,
            policy_of_body,
            needs_session=loss_policy.stops_at_lease_end,
            spares_caller=self.spares_caller,
        )
        self._enforce = self.connection.watch_lease(loss_policy, self.stoppable)
        self.listen_for_breaks(jobs.session)

    def listen_for_breaks(self, session: SessionView) -> None:
        """Stop the run if an operator breaks a lock that it holds under this session."""
        if self._stop_listening is not None:
            self._stop_listening()
        if self._enforce is not None:
            self._stop_listening = session.on_lock_broken(self._on_lock_broken)

    def _on_lock_broken(self, broken: LockBroken) -> None:
        """Treat a break of this run's lock like the end of its lease."""
        if any(grant.broken() == broken for grant in self.grants):
            self.stop(self.shown_text(broken.describe()))

    def stop(self, reason: str, cause: StopCause = StopCause.LOCK_TAKEN) -> None:
        """Stop the run as its loss policy says.  Any thread may call it."""
        self.stop_reason = reason
        if self.loss_policy and self._enforce is not None:
            logger.error("Task %s[%s] is stopped: %s", self.task.name, self.task_id, reason)
            self._enforce(cause=cause)

    def unwatch_lease(self) -> None:
        """Let this run continue when the lease ends."""
        loss_policy, self.loss_policy = self.loss_policy, None
        if self._stop_listening is not None:
            self._stop_listening()
        if self.connection is not None and self.stoppable is not None and loss_policy is not None:
            self.connection.unwatch_lease(loss_policy, self.stoppable)


class RunStack(threading.local):
    """The runs in this thread, the innermost last."""

    #: Names of the tasks that have run in this process.
    started: ClassVar[set[str]] = set()

    def __init__(self) -> None:
        self.stack: list[Run] = []
        #: Names of the tasks that have run in this thread.
        self.names: set[str] = set()
        #: Callbacks to run when the worker's tracer has returned; None outside of a tracer.
        self.late_ends: ExitStack | None = None
        #: Whether the plugin has raised `Ignore` for the message that the tracer handles.
        self.is_ignored = False
        #: The event details of the message that the tracer has ended, if events are recorded.
        self.details: Details | None = None

    def push(self, run: Run) -> None:
        self.stack.append(run)
        self.names.add(run.task.name)
        self.started.add(run.task.name)
