"""Publishes a call that replaces the older ones of its key: a debounced call, or one with `on_duplicate="replace"`.

Celery builds the message as usual, and `_Publisher._hand_over` gets it in place of the broker.  The cluster answers:

    kept                the caller is done
    send                nothing is pending or running, so the caller sends the message
    send and register   the cluster cannot keep the message.  The caller sends it, and only then does it replace older calls
    refused             the key has another window or project than the caller has assumed.  The caller starts again
"""

import functools
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from kombu.utils.uuid import uuid
from msgspec.structs import replace

from coord_celery.adapter.sending import Outgoing, intercepted
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.paths import lock_path, pending_path, project_path
from coord_celery.config.project import Project
from coord_celery.errors import no_room, not_sent
from coord_celery.messages.headers import (
    DUE_HEADER,
    ENTRY_HEADER,
    GIVEN_ID_HEADER,
    MESSAGE_ID_HEADER,
    MONITORED_HEADER,
    OUTBOX_HEADER,
    Ticket,
    random_id,
)
from coord_celery.messages.task_message import TaskMessage
from coord_celery.messages.task_message import delay_s as rounded_delay_s
from coord_celery.pending import stored
from coord_celery.reservations import replies
from coord_celery.throttled_log import ThrottledLog
from coord_core import errors
from coord_core.protocol.pending import KEPT, SEND, CallPut, CallRefused, PendingCall, PendingKey

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

#: A call with one of these options has a time or an id of its own, which it cannot share with other calls.
_NOT_DEBOUNCED_OPTIONS = ("countdown", "eta", "expires", "task_id")
#: Options with which a call that is replaced still has other tasks follow it.
_FOLLOWER_OPTIONS = ("link", "stamped_headers")

#: How often a call starts again because the cluster has refused it.  Each time, another call has opened or closed a window.
_ATTEMPTS_MAX = 100
#: Maximum number of keys in `_open_windows`.  A full cache is cleared.
_KEYS_MAX = 4_096

_UNAVAILABLE_ERRORS = (errors.RetryableError, errors.OutcomeUnknown, errors.LostError, errors.UnsupportedVersion)

#: The windows that this process has joined, by namespace and key: the task id, and when it is due on the clock `time.monotonic`.
#: This only saves a read, because the cluster refuses a wrong id.
_open_windows: dict[tuple[str, str], tuple[str, float]] = {}


def is_debounced(task: Any, options: dict[str, Any]) -> bool:
    """Return whether this call of a task with `debounce` joins a window."""
    own_options = [name for name in _NOT_DEBOUNCED_OPTIONS if options.get(name) is not None]
    if not own_options:
        return True

    headers = options.get("headers") or {}
    is_from_beat = ENTRY_HEADER in headers
    if not is_from_beat:
        _warn_not_debounced(task.name, own_options[0])
    return False


@functools.lru_cache(maxsize=1024)
def _warn_not_debounced(task_name: str, option: str) -> None:
    logger.warning("Task %s: calls with %s are not debounced: each of them runs", task_name, option)


def find_key(task: Any, key: str) -> PendingKey:
    """Return the pending calls of a key.  If another project uses its path, this project has its own."""
    link = task.app.coord_link
    project = link.settings.project
    calls = stored.pending_calls(link.client())
    found = calls.key(pending_path(task.name, key))
    if project.is_other(Project.parse(found.project)):
        return calls.key(project_path(found.path, project.name))
    return found


def publish(task: Any, key: str, headers: dict[str, Any], options: dict[str, Any], delay_s: float, send: Callable[..., Any]) -> Any:
    """Publish a call that is due in `delay_s` seconds, and return its result.

    `send` lets Celery publish the call with these `options`; its keyword arguments replace them.
    """
    if DUE_HEADER in headers and options.get("task_id"):
        # The next beat may publish it again, and Redis cannot refuse a call that the cluster keeps.  So the two are copies.
        headers = {**headers, MESSAGE_ID_HEADER: str(options["task_id"])}
    publisher = _Publisher(task, key, headers, options, delay_s, send)
    try:
        return publisher.publish()
    except errors.LimitExceeded as error:
        if not task.singleton.rules.sends_in_outage:
            raise no_room(task.name, error) from error
        _throttled_log.warning("%s is sent at once, and replaces no other call: %s", task.name, error)
    except _UNAVAILABLE_ERRORS as error:
        if not task.singleton.rules.sends_in_outage:
            if isinstance(error, errors.OutcomeUnknown):
                publisher.withdraw_later()
            raise not_sent(task.name, key, error) from error
    return publisher.send_unordered()


def register_retry(task: Any, ticket: Ticket, task_id: str, message_id: str, delay_s: float) -> None:
    """Let the retry of a call without a window count as queued.  It keeps its ticket, so any later call replaces it."""
    link = task.app.coord_link
    route = stored.Route(link.settings.project.text, task.name, queue="", exchange="", routing_key="", priority=0)
    call = PendingCall(message_id, task_id, route.text)
    with suppress(errors.CoordError):
        calls = stored.pending_calls(link.client())
        calls.put(ticket.path, call, [route.project], delay_ms=_ms(delay_s), ticket=ticket.number, is_retry=True)


@dataclass(slots=True)
class _Publisher:
    """One call, and what its publisher assumes about its key."""

    task: Any
    key: str
    headers: dict[str, Any]
    options: dict[str, Any]
    delay_s: float
    send: Callable[..., Any]
    path: str = ""
    #: The key's project, as another process of this project has spelled it.
    project: str = ""
    #: For a debounced call: the task id of the open window; "" if none is open.
    window: str | None = None
    task_id: str = ""
    #: The outcome of the last `PutCall`.
    answer: CallPut | CallRefused | errors.CoordError | None = None

    def publish(self) -> Any:
        self.path = pending_path(self.task.name, self.key)
        has_lost_session = False
        for _ in range(_ATTEMPTS_MAX):
            try:
                result = self._attempt()
            except errors.SessionExpired:  # the process was suspended, and nothing was applied
                if has_lost_session:
                    raise
                has_lost_session = True
                continue
            if not isinstance(self.answer, CallRefused):
                return replies.shared_result(self.task, result, is_new=self.window is None)
            self._learn(self.answer)
        raise errors.Busy("the window of its key keeps changing")

    def send_unordered(self) -> Any:
        """Send the call without a ticket.  If the cluster has kept it after all, the two messages are copies.

        Those of a debounced call both run: each may be the only one with the task id that a caller waits for.
        """
        if self.task.singleton.debounce:
            return self.send(task_id=uuid(), headers={**self.headers, MESSAGE_ID_HEADER: random_id()})
        return self.send(task_id=self.task_id, headers={**self.headers, OUTBOX_HEADER: stored.SENT})

    def _attempt(self) -> Any:
        overrides: dict[str, Any] = {"task_id": str(self.options.get("task_id") or self.task_id or uuid())}
        headers = dict(self.headers)
        if self.task.singleton.debounce:
            overrides["task_id"] = self._join_window() or uuid()
            if not self._subscribe(overrides["task_id"]):
                self.answer = None
                return self.send(task_id=uuid(), headers=headers, countdown=rounded_delay_s(self.task.app, self.delay_s))
            overrides["ignore_result"] = self.task.ignore_result  # other callers share this run, and may want its result
            headers[GIVEN_ID_HEADER] = True
        elif self.delay_s:
            # The cluster keeps the call until its ETA.  With quorum queues, Celery's option would let RabbitMQ delay it again.
            overrides.update(countdown=None, eta=None)
            headers["eta"] = (datetime.now(UTC) + timedelta(seconds=self.delay_s)).isoformat()

        self.task_id = overrides["task_id"]
        self.answer = None
        with intercepted(self.task.name, self._hand_over):
            result = self.send(headers=headers | self._ticket(0).headers(), **overrides)
        if isinstance(self.answer, errors.CoordError):
            raise self.answer
        return result

    def _learn(self, refused: CallRefused) -> None:
        own_project = self.task.app.coord_link.settings.project
        if own_project.is_other(Project.parse(refused.project)):
            self.path = project_path(self.path, own_project.name)
            self.window = None
            return
        self.project = refused.project
        if self.window is not None:
            self.window = refused.window

    # --- windows -----------------------------------------------------------------------------------------------------------------

    def _join_window(self) -> str:
        if self.window is None:
            self.window, due_s = _open_windows.get(self._cache_key, ("", 0.0))
            if due_s <= time.monotonic():
                found = find_key(self.task, self.key)
                self.path, self.project, self.window = found.path, found.project, found.window
        return self.window

    def _remember_window(self, delay_ms: int) -> None:
        if len(_open_windows) >= _KEYS_MAX:
            _open_windows.clear()
        _open_windows[self._cache_key] = self.task_id, time.monotonic() + delay_ms / 1000

    @property
    def _cache_key(self) -> tuple[str, str]:
        return self.task.app.coord_link.settings.namespace, self.path

    def _subscribe(self, task_id: str) -> bool:
        """With `rpc://`, subscribe to the result of the window's run.  Return False if that result has too many subscribers."""
        if self.task.ignore_result or not replies.are_forwarded(self.task):
            return True
        return replies.subscribe(self.task, task_id)

    # --- the message -------------------------------------------------------------------------------------------------------------

    def _hand_over(self, outgoing: Outgoing) -> None:
        """Give the message to the cluster, and send it if that says so.  Raises only the broker's errors, which Celery expects."""
        message = stored.message_of(outgoing)
        call = stored.describe(
            self.task, self.path, message, message_id=self._message_id, task_id=self.task_id, can_wait=self._can_wait
        )
        call = replace(call, lock=self._awaited_lock, reports_end=self._reports_end)
        try:
            answer = self.answer = self._put(call, self.delay_s)
        except errors.CoordError as error:
            self.answer = error
            return
        except BaseException:  # a soft time limit or Ctrl-C
            self.withdraw_later()
            raise
        if isinstance(answer, CallRefused):
            return
        if self.window is not None:
            self._remember_window(answer.delay_ms)
        if answer.outcome == KEPT:
            return

        message = message.with_headers(self._ticket(answer.ticket).headers())
        if answer.delay_ms:
            message = message.delayed(self.task.app, rounded_delay_s(self.task.app, answer.delay_ms / 1000))
        if answer.outcome == SEND:
            self._send_registered(outgoing, message)
        else:
            outgoing.send(**message.as_overrides())
            self._register(replace(call, message=b""), answer)

    def _send_registered(self, outgoing: Outgoing, message: TaskMessage) -> None:
        try:
            outgoing.send(**message.as_overrides())
        except BaseException:
            self.withdraw_later()
            raise

    def _register(self, call: PendingCall, answer: CallPut) -> None:
        try:
            self.answer = self._put(call, answer.delay_ms / 1000, ticket=answer.ticket)
        except errors.CoordError as error:
            logger.warning("%s[%s] is sent, but may not replace the call before it: %s", self.task.name, self.task_id, error)

    def _put(self, call: PendingCall, delay_s: float, ticket: int = 0) -> CallPut | CallRefused:
        link = self.task.app.coord_link
        projects = link.settings.project.text, self.project
        max_wait_ms = _ms(self.task.singleton.max_wait or 0)
        calls = stored.pending_calls(link.client())
        return calls.put(
            self.path, call, projects, delay_ms=_ms(delay_s), window=self.window, max_wait_ms=max_wait_ms, ticket=ticket
        )

    def withdraw_later(self) -> None:
        """Delete a call that its caller takes for unsent.  Not a debounced one: it may have replaced the calls of its window."""
        if self.window is None:
            link, path, message_id = self.task.app.coord_link, self.path, self._message_id
            cleanup.put(f"the pending call {path}", lambda: stored.pending_calls(link.client()).delete(path, message_id))

    def _ticket(self, number: int) -> Ticket:
        return Ticket(self.path, number, has_window=self.window is not None)

    @property
    def _message_id(self) -> str:
        return str(self.headers[MESSAGE_ID_HEADER])

    @property
    def _can_wait(self) -> bool:
        """Whether the cluster may keep the message.  A worker has to end it if other tasks or a cron monitor wait for that."""
        return MONITORED_HEADER not in self.headers and not any(self.options.get(name) for name in _FOLLOWER_OPTIONS)

    @property
    def _awaited_lock(self) -> str:
        """With `wait_timeout`, a call waits as a parked task, whose wait can end."""
        options = self.task.singleton
        if options.rules.locks and options.wait_timeout is None:
            return lock_path(self.task.name, self.key)
        return ""

    @property
    def _reports_end(self) -> bool:
        if self.window is not None:
            return not self.task.ignore_result
        return not self.options.get("ignore_result", self.task.ignore_result)


def _ms(seconds: float) -> int:
    return math.ceil(1000 * seconds)
