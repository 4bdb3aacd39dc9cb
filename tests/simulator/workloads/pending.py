"""Publishers, dispatchers and workers of pending calls, as in the Celery plugin, and their broker.  `checkers.pending` checks them.

Each activity is a generator of `App`.  It yields a request and gets the answer, or yields a pause in milliseconds.  It can be
dropped at any `yield`, as if its process had died.  `PendingWorker` runs them in a simulated cluster, and
`tests/machine/pending/test_promises.py` on a single state machine.
"""

import dataclasses
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from coord_core.client.session.session import Outcome, SessionState
from coord_core.errors import CoordError
from coord_core.protocol.base import Owner, QueryStruct
from coord_core.protocol.jobs import LOCK, AcquireAll, AllGranted, Need
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.pending import (
    KEPT,
    SEND,
    SEND_AND_REGISTER,
    SENT_AGAIN,
    CallName,
    CallRefused,
    DeleteCall,
    KeepDuplicate,
    OutboxInfo,
    PendingCall,
    PutCall,
    ResendCalls,
    RevokeCalls,
    SettleCalls,
    TakeCalls,
)
from coord_core.protocol.values import ValueGet, ValueSet, ValueWritten
from tests.simulator.checkers.pending import COPY, OUTBOX, PendingChecks, done_path
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND

if TYPE_CHECKING:
    from tests.simulator.workloads.locks import SharedRecords

type Activity = Generator[Any, Any]

#: The kinds of keys.  The name of a key starts with its kind.
REPLACE, DEBOUNCE, SINGLETON = "replace", "debounce", "singleton"

DONE_MS = 3_600_000
#: The number of calls in a simulation.  All must be done soon after the faults are healed.
CALLS_MADE_MAX = 400


@dataclass(frozen=True)
class Settings:
    #: The options of the tasks, and how long they run at most.
    debounce_ms: int = 400
    max_wait_ms: int = 0
    run_ms: int = 200
    #: The time that each message spends in the broker, and the most that is added to it.
    backlog_ms: int = 0
    jitter_ms: int = 0
    #: After this time, the broker delivers a message again that is not acknowledged, and a dispatcher resends a call.
    visibility_ms: int = 3_000
    probe_ms: int = 30_000
    #: The share of the calls that are too large for the cluster, that expire, and that are revoked; of the runs that retry.
    large: float = 0.0
    expiring: float = 0.0
    revoked: float = 0.0
    retries: float = 0.0
    #: The share of the publishes that fail or are slow, and of the messages that the broker loses or delivers twice.
    faults: float = 0.0


def draw_settings(rng: random.Random) -> Settings:
    return Settings(
        max_wait_ms=rng.choice((0, 1_000)),
        run_ms=rng.choice((10, 300)),
        backlog_ms=rng.choice((0, 0, 500, 2_500)),
        jitter_ms=rng.choice((0, 1_000)),
        probe_ms=2_000,
        large=rng.choice((0.0, 0.2, 0.6)),
        expiring=rng.choice((0.0, 0.2)),
        revoked=rng.choice((0.0, 0.1)),
        retries=rng.choice((0.0, 0.2)),
        faults=rng.choice((0.0, 0.1, 0.2)),
    )


class Message(msgspec.Struct, frozen=True, array_like=True):
    id: str
    task_id: str
    key: str
    expires_ms: int = 0
    ticket: int = 0

    @property
    def path(self) -> str:
        return f"/pending/keys/{self.key}"

    @property
    def lock(self) -> str:
        return f"/pending/locks/{self.key}"

    def as_call(self, *, is_kept: bool) -> PendingCall:
        route, content = self.key.partition("/")[0], msgspec.msgpack.encode(self) if is_kept else b""
        return PendingCall(self.id, self.task_id, route, content, self.lock, done_path(self.id), expires=self.expires_ms)


class App:
    def __init__(self, checks: PendingChecks, settings: Settings, rng: random.Random, now_ms: Callable[[], int]) -> None:
        self.checks = checks
        self.settings = settings
        self._rng = rng
        self._now_ms = now_ms
        self._numbers = count(1)
        #: The messages in the broker by their delivery tags, each with the time from which a worker can get it.
        self.broker: dict[int, tuple[int, Message]] = {}
        #: The numbers of calls, and of messages that the broker has accepted.
        self.made = 0
        self.published = 0

    def _happens(self, share: float) -> bool:
        return self._rng.random() < share

    @property
    def is_drained(self) -> bool:
        return not (self.broker or self.checks.unfinished())

    def heal(self) -> None:
        self.settings = dataclasses.replace(self.settings, faults=0.0)

    # --- the broker --------------------------------------------------------------------------------------------------------------

    def _send(self, message: Message, delay_ms: int = 0) -> bool:
        """Return whether the broker has accepted the message."""
        settings = self.settings
        if self._happens(settings.faults):
            return False
        self.checks.sent.add(message.id)
        self.published += 1
        if self._happens(settings.faults):
            self.checks.lost.add(message.id)
            return True
        for _ in range(1 + self._happens(settings.faults)):
            wait_ms = max(delay_ms, settings.backlog_ms + self._rng.randint(0, settings.jitter_ms))
            self.broker[next(self._numbers)] = self._now_ms() + wait_ms, message
        return True

    def purge(self) -> None:
        self.checks.lost.update(message.id for _, message in self.broker.values())
        self.broker.clear()

    def _send_slowly(self, message: Message, delay_ms: int = 0) -> Activity:
        if self._happens(self.settings.faults):
            yield self._rng.randint(1, 1_500)
        is_sent = self._send(message, delay_ms)
        if self._happens(self.settings.faults):
            yield self._rng.randint(1, 1_500)
        return is_sent

    # --- publishers --------------------------------------------------------------------------------------------------------------

    def draw_key(self) -> str:
        """Each key is used for a few seconds, so that many calls are the last one of their key."""
        return f"{self._rng.choice((REPLACE, DEBOUNCE, SINGLETON))}/{self._now_ms() // 3_000}"

    def call(self, key: str) -> Activity:
        self.made += 1
        number = next(self._numbers)
        expires_ms = self._now_ms() + self._rng.randint(200, 4_000) if self._happens(self.settings.expiring) else 0
        message = Message(f"message {number}", f"task {number}", key, expires_ms)
        if key.startswith(SINGLETON):
            message = yield from self._reserve(message)
        else:
            message = yield from self._put(message)
        if self._happens(self.settings.revoked):
            yield self._rng.randint(1, 500)
            yield RevokeCalls(OUTBOX, (message.task_id,))

    def _put(self, message: Message) -> Activity:
        settings = self.settings
        is_kept = not self._happens(settings.large)
        put = PutCall(message.path, OUTBOX, message.as_call(is_kept=is_kept), ("app",))
        if message.key.startswith(DEBOUNCE):
            put = replace(put, delay_ms=settings.debounce_ms, window="", max_wait_ms=settings.max_wait_ms)
        own_task_id = message.task_id
        while isinstance(answer := (yield put), CallRefused):
            message = replace(message, task_id=answer.window or own_task_id)
            put = replace(put, call=message.as_call(is_kept=is_kept), window=answer.window)
        if answer.outcome == KEPT:
            return message

        is_sent = yield from self._send_slowly(replace(message, ticket=answer.ticket), answer.delay_ms)
        if answer.outcome == SEND and not is_sent:
            yield DeleteCall(message.path, message.id)
        if answer.outcome == SEND_AND_REGISTER and is_sent:
            registered = yield replace(put, call=message.as_call(is_kept=False), ticket=answer.ticket, delay_ms=answer.delay_ms)
            if isinstance(registered, CallRefused):  # its window has closed meanwhile
                number = next(self._numbers)
                return (yield from self._put(replace(message, id=f"message {number}", task_id=f"task {number}")))
        return message

    def _reserve(self, message: Message) -> Activity:
        """If the task expires, so does its reservation."""
        ttl_ms = message.expires_ms - self._now_ms() if message.expires_ms else None
        message = replace(message, expires_ms=0)
        answer = yield ValueSet(message.path, msgspec.msgpack.encode(message), ttl_ms, expected=0)
        if isinstance(answer, ValueWritten):
            yield from self._send_slowly(replace(message, ticket=answer.version))
            return message

        queued = msgspec.msgpack.decode(answer.value, type=Message)
        call = queued.as_call(is_kept=not self._happens(self.settings.large))
        kept = yield KeepDuplicate(message.path, answer.version, OUTBOX, call, outlives_value=True)
        if kept.outcome == SEND:
            yield from self._send_slowly(replace(queued, id=queued.id + COPY, ticket=kept.ticket))
        return queued

    # --- dispatchers -------------------------------------------------------------------------------------------------------------

    def dispatch(self) -> Activity:
        state = yield OutboxInfo(OUTBOX)
        for route in state.routes:
            before_ms = state.now_ms - self.settings.probe_ms
            if route.sent_ms is not None and route.sent_ms < before_ms:
                yield ResendCalls(OUTBOX, route.route, before_ms, self._rng.choice((1, 100)))
            if route.due_ms is not None and route.due_ms <= state.now_ms:
                yield from self._send_due(route.route)
            if route.ended_ms is not None and route.ended_ms <= state.now_ms:
                ended = yield TakeCalls(OUTBOX, route.route, ended=True)
                yield SettleCalls(OUTBOX, done=tuple(CallName(call.path, call.ticket) for call in ended.calls))

    def _send_due(self, route: str) -> Activity:
        returned = []
        for call in (yield TakeCalls(OUTBOX, route)).calls:
            message = msgspec.msgpack.decode(call.message, type=Message)
            message = replace(message, id=message.id + COPY * call.is_copy, ticket=call.ticket)
            if not self._send(message):
                returned.append(CallName(call.path, call.ticket))
        if returned:
            yield SettleCalls(OUTBOX, returned=tuple(returned))

    # --- workers -----------------------------------------------------------------------------------------------------------------

    def work(self) -> Activity:
        """Handle the next message, if there is one."""
        now_ms = self._now_ms()
        ready = [(ready_ms, tag) for tag, (ready_ms, _) in self.broker.items() if ready_ms <= now_ms]
        if not ready:
            return
        _, tag = min(ready)
        _, message = self.broker[tag]
        self.broker[tag] = now_ms + self.settings.visibility_ms, message

        if 0 < message.expires_ms <= now_ms:
            yield DeleteCall(message.path, message.id.removesuffix(COPY))
        elif not (yield from self._run(message)):
            self.broker[tag] = self._now_ms() + 200, message
            return
        self.broker.pop(tag, None)

    def _run(self, message: Message) -> Activity:
        """Return False if the message has to wait for its lock."""
        in_order = not message.key.startswith(SINGLETON)
        owner, needs = Owner("simulated", 1, message.task_id), (Need(LOCK, message.lock),)
        job = AcquireAll("/pending/lot", message.key, message.id, owner, needs, done=done_path(message.id), in_order=in_order)
        answer = yield replace(job, queued=(message.path, message.ticket))
        if not isinstance(answer, AllGranted):
            if answer.reason == "done" and (yield ValueGet(job.done)).value == SENT_AGAIN:
                return (yield from self._run(replace(message, id=message.id + COPY)))
            return answer.reason in ("done", "replaced")

        yield self._rng.randint(1, self.settings.run_ms)
        retry = replace(message, id=f"retry {next(self._numbers)}")
        is_retried = in_order and self._happens(self.settings.retries) and self._send(retry, 300)
        yield ReleaseFor(LockRelease(message.lock, answer.token), job.done, DONE_MS)
        if is_retried:
            yield PutCall(retry.path, OUTBOX, retry.as_call(is_kept=False), ("app",), 300, ticket=retry.ticket, is_retry=True)
        return True


class PendingWorker:
    """One thread of a process.  It drops its activity at any error of the cluster."""

    def __init__(self, process: ClientProcess, shared_records: SharedRecords, rng: random.Random) -> None:
        self._process = process
        self._shared_records = shared_records
        self._app = shared_records.app
        self._rng = rng
        self._doing = ""

    @property
    def doing(self) -> str:
        """A description of what this thread does; empty if it is idle."""
        if self._shared_records.is_finishing and not self._app.is_drained:
            return "; ".join(self._app.checks.unfinished()[:3]) or f"drain {len(self._app.broker)} messages"
        return self._doing

    def start(self) -> None:
        self._schedule_next_action()

    def finish_work(self) -> None:
        """The thread continues until all calls are done, and there are no new ones."""
        self._app.heal()

    def _schedule_next_action(self) -> None:
        self._doing = ""
        self._process.later(self._rng.randint(1, 150) * MILLISECOND, self._start_action)

    def _start_action(self) -> None:
        if self._process.session.state is SessionState.CLOSED:
            return
        app, choice = self._app, self._rng.random()
        makes_calls = not self._shared_records.is_finishing and app.made < CALLS_MADE_MAX
        if makes_calls and choice < 0.001:
            app.purge()
        if makes_calls and choice < 0.2:
            self._step(app.call(app.draw_key()), None)
        elif choice < 0.8:
            self._step(app.work(), None)
        elif not (self._shared_records.is_finishing and app.is_drained):
            self._step(app.dispatch(), None)
        else:
            self._schedule_next_action()

    def _step(self, activity: Activity, answer: Outcome | None) -> None:
        def then(outcome: Outcome) -> None:
            if isinstance(outcome, CoordError):
                self._app.checks.seen[f"error: {type(outcome).__name__}"] += 1
                self._schedule_next_action()
            else:  # later, because the session must not be called from its own callback
                self._process.later(MILLISECOND, self._step, activity, outcome)

        request = _next_request(activity, answer)
        self._doing = f"{request}"
        try:
            if request is None:
                self._schedule_next_action()
            elif isinstance(request, int):
                self._process.later(request * MILLISECOND, self._step, activity, None)
            elif isinstance(request, QueryStruct):
                self._process.ask(request, then)
            else:
                self._process.call(request, then)
        except CoordError as error:
            then(error)


def _next_request(activity: Activity, answer: Outcome | None) -> Any:
    try:
        return activity.send(answer)
    except StopIteration:
        return None
