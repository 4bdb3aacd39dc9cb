"""The Celery app of the generated tests, with one task for each scenario.  Its hooks and Celery's signals write the log."""

import contextlib
import fcntl
import functools
import json
import os
import threading
import uuid
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from celery import Celery, signals
from celery.backends.redis import RedisBackend
from celery.result import EagerResult
from coord_celery import CoordUnavailable, Limit, LimitedTask, LockLost, SingletonTask, init_app, limited_task, singleton_task
from coord_celery.messages.headers import MESSAGE_ID_HEADER, WHILE_QUEUED_HEADER, is_resent_id
from coord_celery.running import finish

from tests.coord_celery.generated.calls import Subject, context, number_in, transaction
from tests.coord_celery.generated.generator import generate
from tests.coord_celery.generated.history import first
from tests.coord_celery.generated.scenario import VISIBILITY_TIMEOUT_S, Call, LimitSpec, Scenario, value_of
from tests.support.dev_cluster import is_running
from tests.support.waiting import until

#: The environment variable with the arguments of `make_app`, as JSON.  It is set only in workers.
VARIABLE = "GENERATED_APP"


class Failure(Exception):
    """What a body, a hook or a key function raises if the scenario says so."""


class Flaky(Exception):
    """What a body raises to be retried by `autoretry_for`."""


@dataclass
class _Delivery:
    """The message or eager call that a thread works on."""

    subject: Subject
    call: Call
    task_id: str
    retries: int
    outer: _Delivery | None
    name: str = field(default_factory=lambda: uuid.uuid4().hex[:6])
    has_ended: bool = False
    has_raised: bool = False

    def log(self, event: str, **facts: Any) -> None:
        facts = {"task_id": self.task_id, "retries": self.retries, "delivery": self.name, **facts}
        self.subject.log.write(event, self.call.number, **facts)


class _Thread(threading.local):
    #: Kept after `task_postrun`, because Celery calls `on_failure` after that signal if another hook has raised.
    delivery: _Delivery | None = None


_thread = _Thread()


class RecordingBackend(RedisBackend):
    """Logs the states that tasks store, also those that Redis' backend would refuse and a database would accept."""

    def store_result(self, task_id, result, state, *args, **kwargs):
        stored = super().store_result(task_id, result, state, *args, **kwargs)
        if _thread.delivery is not None and _thread.delivery.task_id == task_id:
            _thread.delivery.log("stored", detail=state)
        return stored

    # Do not subscribe to results: the test polls for them.  Subscriptions would cost time, and are not thread-safe.
    def on_task_call(self, producer, task_id):
        pass

    def add_pending_result(self, result, *args, **kwargs):
        return result

    def remove_pending_result(self, result):
        return result


def make_app(seeds: list[int], directory: str, broker: str, results: str, coord_url: str) -> Celery:
    """Return the app for seeds of one setup.  `app.subjects` has its tasks by name."""
    scenarios = [generate(seed) for seed in seeds]
    setup, name = scenarios[0].setup, Path(directory).name
    app = init_app(Celery("generated", set_as_current=VARIABLE in os.environ))
    redis_options = {"unacked_key": f"{name}-unacked", "unacked_index_key": f"{name}-index", "unacked_mutex_key": f"{name}-mutex"}
    redis_options["visibility_timeout"] = VISIBILITY_TIMEOUT_S if setup.has_copies else 3600
    app.conf.update(
        broker_url=broker,
        broker_transport_options=redis_options if setup.broker == "redis" else {"confirm_publish": True},
        broker_pool_limit=100,
        result_backend="rpc://" if setup.backend == "rpc" else f"{__name__}:RecordingBackend+{results.removeprefix('redis+')}",
        result_backend_thread_safe=setup.backend != "rpc",
        task_default_queue=name,
        control_exchange=name,
        worker_lost_wait=0.2,
        coord_url=f"{coord_url.rstrip('/')}/{name}?timeout={'1s' if setup.disaster == 'outage' else '60s'}",
        coord_session_ttl={None: 120, "outage": 15, "kill": 4}[setup.disaster],
        coord_lease_margin=1,
        coord_eager=VARIABLE not in os.environ,
        coord_redeliver_after=False if setup.has_copies else None,  # the lease would restart the visibility timeout
    )
    app.subjects = {}
    for scenario in scenarios:
        for kind in ("guarded", "plain") if scenario.is_compared else ("guarded",):
            subject = app.subjects[f"{kind}{scenario.seed}"] = Subject(scenario, f"{kind}{scenario.seed}", Path(directory))
            subject.task = _declare(app, subject, is_plain=kind == "plain")
    app.task(name="blocker", shared=False, ignore_result=True)(_blocking_task)
    app.task(name="caller", shared=False, ignore_result=True, bind=True)(_calling_task)
    return app


def _calling_task(self: Any, name: str, number: int) -> None:
    subject = self.app.subjects[name]
    call = subject.scenario.calls[number]
    with context.set(True):
        subject.make([call], lambda: _call_directly(subject, call) if call.in_worker == "direct" else subject.send(call))


def _call_directly(subject: Subject, call: Call) -> EagerResult:
    """A direct call has no signals, so this logs its start and its end."""
    delivery = _thread.delivery = _Delivery(subject, call, f"direct{call.number}", retries=0, outer=None)
    args, kwargs = subject.arguments(call)
    delivery.log("prerun")
    try:
        result = EagerResult(delivery.task_id, subject.task(*args, **kwargs), "SUCCESS")
    except Exception as error:  # noqa: BLE001 - the checkers judge it
        result = EagerResult(delivery.task_id, error, "FAILURE")
    delivery.log("postrun", detail=result.state)
    return result


def _blocking_task(gate: str) -> None:
    _wait_for_file_lock(Path(gate))


def _wait_for_file_lock(gate: Path) -> None:
    """A gate is closed while the player has locked its file."""
    with gate.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_SH)


def _declare(app: Celery, subject: Subject, *, is_plain: bool) -> Any:
    spec, app_class = subject.scenario.task, app.Task
    options = {"name": subject.name, "shared": False, "lazy": False, "bind": spec.bind, "default_retry_delay": 0}
    options |= spec.celery_options | ({"autoretry_for": (Flaky,)} if spec.has_autoretry else {})
    guard = {} if is_plain else _guard_options(subject)
    is_subclass = spec.inherits == "subclass" and not is_plain
    base = _task_class(subject, {"singleton": SingletonTask, "limited": LimitedTask}[spec.kind] if is_subclass else app_class)
    if spec.inherits == "app":
        app.Task = base
    else:
        options["base"] = base
    declare = app.task if is_plain else functools.partial({"singleton": singleton_task, "limited": limited_task}[spec.kind], app)
    try:
        return declare(**options, **guard)(_body(subject))
    finally:
        app.Task = app_class


def _guard_options(subject: Subject) -> dict[str, Any]:
    scenario, spec = subject.scenario, subject.scenario.task

    def check(number: int) -> None:
        if spec.context:
            context.get()
        if VARIABLE in os.environ and _has_broken_function(subject, scenario.calls[number]):
            subject.log.write("function_error", number)
            raise Failure("function")

    def key(account, number, **_):
        check(number)
        # JSON turns a tuple into a list.
        return str(list(account) if isinstance(account, tuple) else account)

    def limit(account, number, **_):
        check(number)
        return spec.limit

    keys = {"unique_on": {"unique_on": ("account",)}, "format": {"key": "account-{account}"}, "function": {"key": key}}
    keys |= {"none": {"unique_on": ()}, "all": {"unique_on": None}}
    options = spec.options | keys[spec.key_form] | ({"limit": limit} if spec.has_limit_function else {})
    if spec.shares_own_limit:
        options["limits"] = [Limit(f"own{scenario.seed}", limit=options.pop("limit"), key=options.pop("key"))]
    elif spec.limits:
        options["limits"] = [limit_of(scenario, each) for each in spec.limits]
    return options


def _has_broken_function(subject: Subject, call: Call) -> bool:
    if call.function_errors:
        return sum(line.event == "function_error" for line in subject.history().of(call)) < call.function_errors
    return call.broken == "function"


def limit_of(scenario: Scenario, spec: LimitSpec) -> Limit:
    def key(account, number, **_):
        return spec.key_of(scenario.calls[number])

    def cost(account, number, **_):
        return spec.cost_of(scenario.calls[number])

    name = spec.name if spec.name == "all" else f"{spec.name}-{scenario.seed}"
    functions = ({"key": key} if spec.per else {}) | ({"cost": cost} if spec.is_weighted else {})
    return Limit(name, limit=spec.limit, rate_limit=spec.rate, burst=spec.burst, **functions)


def _task_class(subject: Subject, base: type) -> type:
    spec = subject.scenario.task

    class WithHooks(base):
        def before_start(self, task_id, args, kwargs):
            _wait_for_first_attempt(_thread.delivery)
            _run_hook(self, "before_start", f"{args} {kwargs}")

        def on_success(self, retval, task_id, args, kwargs):
            _run_hook(self, "on_success", retval)

        def on_failure(self, exc, task_id, args, kwargs, einfo):
            _run_hook(self, "on_failure", type(exc).__name__)

        def on_retry(self, exc, task_id, args, kwargs, einfo):
            _run_hook(self, "on_retry", type(exc).__name__)

        def after_return(self, status, retval, task_id, args, kwargs, einfo):
            _run_hook(self, "after_return", status)

        if spec.context:

            def __call__(self, *args, **kwargs):
                token = context.set(True)
                try:
                    return self.run(*args, **kwargs) if spec.context == "run" else super().__call__(*args, **kwargs)
                finally:
                    context.reset(token)

        if spec.sends_at_commit:

            def apply_async(self, *args, **options):
                send = functools.partial(super().apply_async, *args, **options)
                return send() if transaction.get() is None else transaction.get().append(send)

    return WithHooks


def _body(subject: Subject) -> Any:
    spec = subject.scenario.task

    def with_self(self, account, number):
        return _run_body(self, account)

    def without_self(account, number):
        return _run_body(subject.task, account)

    def with_self_and_session(self, account, number, session):
        return _run_body(self, account)

    def with_session(account, number, session):
        return _run_body(subject.task, account)

    if spec.decorator == "adds":
        inner = with_self_and_session if spec.bind else with_session
        return functools.wraps(inner)(lambda *args, **kwargs: inner(*args, session="session", **kwargs))
    inner = with_self if spec.bind else without_self
    if spec.decorator == "takes":
        return functools.wraps(inner)(lambda *args, tenant, **kwargs: inner(*args, **kwargs))
    return inner


def _run_body(task: Any, account: Any) -> str:
    delivery = _thread.delivery
    subject, call = delivery.subject, delivery.call
    _log_and_maybe_block(task, delivery, "body", f"{account!r} in context: {context.get(False)}")
    if call.inner is not None and not first(subject.history().of(subject.scenario.calls[call.inner]), "made"):
        inner = subject.scenario.calls[call.inner]
        subject.make([inner], lambda: subject.send(inner))
        _thread.delivery = delivery
    outcome = "returns" if delivery.retries else call.body
    delivery.log("left", detail=f"body {outcome}", is_locked=_has_token(task))
    if outcome == "raises":
        raise Failure("body")
    if outcome == "retries":
        raise Flaky if subject.scenario.task.has_autoretry else task.retry(countdown=0)
    return value_of(call.number)


def _run_hook(task: Any, name: str, detail: str) -> None:
    delivery = _thread.delivery
    _log_and_maybe_block(task, delivery, name, detail)
    raises = delivery.call.broken == name and not delivery.has_raised
    is_locked = _is_locked(task) if name in ("after_return", "on_retry") else _has_token(task)
    delivery.log("left", detail=f"{name} {'raises' if raises else 'returns'}", is_locked=is_locked)
    if raises:
        delivery.has_raised = True
        raise Failure(name)


def _log_and_maybe_block(task: Any, delivery: _Delivery, part: str, detail: str) -> None:
    delivery.log(part, detail=detail, is_locked=_has_token(task))
    if delivery.call.hold == part:
        delivery.log("held", detail=part)
        _wait_for_file_lock(delivery.subject.gate(delivery.call.number))


def _has_token(task: Any) -> bool:
    return isinstance(task, SingletonTask | LimitedTask) and task.coord.token is not None


def _is_locked(task: Any) -> bool | None:
    """Query the cluster whether the run holds its lock.  Only the last hook of a run does so."""
    if not _has_token(task):
        return False
    try:
        task.coord.check()
    except LockLost:
        return False
    except CoordUnavailable:
        return None
    return True


def _wait_for_first_attempt(delivery: _Delivery) -> None:
    """Celery stores RETRY after it has sent the retry.  Without a lock, that could overwrite the retry's result."""
    subject, call = delivery.subject, delivery.call

    def has_ended() -> bool:
        run = next(run for run in subject.history().runs_of(call) if run.outcome == "retries")
        last = "on_failure" if call.broken == "on_retry" else "on_retry"
        return first(run.lines, last) is not None or not is_running(run.lines[0].pid)

    if delivery.retries and call.how != "eager":
        until(has_ended, "the first attempt has stored its state")


def _subject_of(task: Any) -> Subject | None:
    return getattr(getattr(task, "app", None), "subjects", {}).get(getattr(task, "name", None))


@signals.worker_ready.connect
def _on_ready(sender, **_):
    if VARIABLE in os.environ:
        Path(json.loads(os.environ[VARIABLE])["directory"], f"{sender.hostname.partition('@')[0]}.ready").touch()


@signals.task_prerun.connect
def _on_prerun(task, task_id, args, kwargs, **_):
    if subject := _subject_of(task):
        outer = _thread.delivery if task.request.is_eager else None
        while outer is not None and outer.has_ended:
            outer = outer.outer
        call = subject.scenario.calls[number_in(args, kwargs)]
        _thread.delivery = _Delivery(subject, call, task_id, task.request.retries, outer)
        _thread.delivery.log("prerun", detail=outer and outer.name)
    else:
        _thread.delivery = None


@signals.task_postrun.connect
def _on_postrun(task, state, **_):
    if _subject_of(task):
        delivery = _thread.delivery
        delivery.log("postrun", detail=state)
        delivery.has_ended = True
        _thread.delivery = delivery.outer or delivery


@signals.task_success.connect
def _on_success(sender, result, **_):
    if _subject_of(sender):
        _thread.delivery.log("success", detail=result)


@signals.task_retry.connect
def _on_retry(sender, **_):
    if _subject_of(sender) and _thread.delivery is not None:
        _thread.delivery.log("retry")


@signals.task_failure.connect
def _on_failure(sender, task_id, exception, args, kwargs, **_):
    subject, detail = _subject_of(sender), type(exception).__name__
    if subject and _thread.delivery is not None:
        _thread.delivery.log("failure", detail=detail)
    elif subject:
        subject.log.write("failure", number_in(args, kwargs), task_id=task_id, detail=detail)


@signals.task_received.connect
def _on_received(request, **_):
    if subject := _subject_of(request.task):
        facts = {"task_id": request.id, "retries": request.request_dict["retries"], "detail": request.message.delivery_tag}
        for event in ("received", "delayed") if request.eta else ("received",):
            subject.log.write(event, number_in(request.args, request.kwargs), **facts)


@signals.task_revoked.connect
def _on_revoked(sender, request, terminated, expired, **_):
    if subject := _subject_of(sender):
        detail = "terminated" if terminated else "expired" if expired else "revoked"
        facts = {"task_id": request.id, "retries": request.retries, "detail": detail}
        subject.log.write("revoked", number_in(request.args, request.kwargs), **facts)


@contextlib.contextmanager
def logging_publishes(app: Celery) -> Any:
    """Log the messages that this process sends.  The signal does not name the app, so this is connected for each one."""

    def log(sender, body, headers, **_):
        is_kept_duplicate = is_resent_id(headers.get(MESSAGE_ID_HEADER)) or WHILE_QUEUED_HEADER in headers
        if not is_kept_duplicate and (subject := app.subjects.get(sender)):
            subject.log.write("sent", number_in(*body[:2]), task_id=headers["id"], retries=headers["retries"])

    signals.before_task_publish.connect(log)
    try:
        yield
    finally:
        signals.before_task_publish.disconnect(log)


if VARIABLE in os.environ:
    app = make_app(**json.loads(os.environ[VARIABLE]))
    finish.REQUEUE_S_MAX = finish.REQUEUE_S_MIN  # so eight requeues take ten seconds, and not three minutes
    _process_lifetime = contextlib.ExitStack()
    _process_lifetime.enter_context(logging_publishes(app))
