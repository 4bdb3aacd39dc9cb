"""A thread of a worker's main process that sends the pending calls of its project when they are due.

Every worker has one.  A lock lets one of them work for each app; the others stand by.  It goes through the routes of the outbox in
turns, and then waits until the next call is due or the outbox changes.

    a queue takes no message     its route pauses, and its calls stay in the cluster.  Other routes go on
    the broker does not answer   the dispatcher gives up the lock, because another worker may reach it
    a call can never be sent     it is refused, like a parked task (`waiting/refused.py`)
    the dispatcher dies          the calls that it has taken count as sent, and a probe finds that they are lost (`probes.py`)
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from celery import Celery, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster import revoked
from coord_celery.cluster.paths import outbox_lock_path
from coord_celery.config.project import Project
from coord_celery.messages.copies import SENT_AGAIN_S, record_path_of_app
from coord_celery.messages.headers import MESSAGE_ID_HEADER, OUTBOX_HEADER, Ticket, original_id, resent_id
from coord_celery.messages.signing import KeysUnusable
from coord_celery.messages.task_message import TaskMessage
from coord_celery.pending import duplicate, stored
from coord_celery.pending.probes import LOST_S, Probes, header_of_probe
from coord_celery.pending.stored import Route
from coord_celery.throttled_log import ThrottledLog
from coord_celery.waiting.parking import TaskRefused
from coord_celery.waiting.refused import RefusedTasks
from coord_celery.waiting.sender import BrokerDown, QueueDown, Sender
from coord_celery.waiting.task_dispatcher import STOP_S
from coord_core import Client, errors
from coord_core.protocol.pending import EXPIRED, REPLACED, REVOKED, SENT_AGAIN, OutboxState, RouteState, TakenCall

logger = logging.getLogger("coord.celery")

#: How often a dispatcher looks for late messages, in seconds.
POLL_INTERVAL_S = 5.0
#: The pause after an error of the cluster or the broker, and the shortest one of a route, in seconds.
PAUSE_S = 1.0
#: A route pauses for this many times as long as its failed attempt has taken, which leaves most of the time to other routes.
_PAUSE_FACTOR = 5
#: If a route has failed for this many seconds, another worker gets to try: only this one may lack the permission.
GIVE_WAY_S = 60.0


class PendingDispatcher:
    """Sends pending calls while the worker has a session."""

    def __init__(self, app: Celery, get_client: Callable[[], Client]) -> None:
        self._app = app
        self._get_client = get_client
        self._log = ThrottledLog()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="coord-pending", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to end.  Then close the session, which interrupts its calls, and call `join`."""
        self._stopping.set()

    def join(self) -> None:
        if self._thread.ident is not None:
            self._thread.join(STOP_S)

    def _run(self) -> None:
        sender = Sender(self._app, subject="debounced and replaced calls", is_stopping=self._stopping.is_set)
        while not self._stopping.is_set():
            try:
                self._stand_by(self._get_client(), sender)
            except errors.UnsupportedVersion:
                self._stopping.wait(POLL_INTERVAL_S)
            except (BrokerDown, KeysUnusable, errors.PermissionDenied) as error:
                self._log.warning("pending calls cannot be sent to the broker, trying again: %s", error)
            except errors.CoordError as error:
                logger.debug("the dispatcher of pending calls starts again: %r", error)
            except Exception:  # noqa: BLE001 - if this thread ended, calls would wait for ever
                self._log.exception("pending calls cannot be sent to the broker, trying again")
            self._stopping.wait(PAUSE_S)
        sender.close()

    def _stand_by(self, client: Client, sender: Sender) -> None:
        calls = stored.pending_calls(client)
        calls.routes()  # raises if the cluster is too old, before anything is written
        lock = client.lock(outbox_lock_path(self._app.main, self._app.coord_link.settings.project.name))
        lock.acquire()
        # No `with lock`: closing the client would then keep the lock for a blocked dispatcher (`GreenletWatch`).
        try:
            outbox = Outbox(self._app, client, sender)
            with calls.watch() as changes:
                while lock.is_held_locally() and not self._stopping.is_set():
                    pause_s = outbox.serve()
                    if outbox.has_failed_for_long() and lock.waiters(1):
                        return
                    changes.wait(pause_s)
        finally:
            with suppress(errors.CoordError):  # a lost lock must not hide the dispatcher's own error
                lock.release()


class Outbox:
    """The work of a dispatcher that has the lock.  Its methods raise `BrokerDown`, `KeysUnusable` and `CoordError`."""

    def __init__(self, app: Celery, client: Client, sender: Sender) -> None:
        self._app = app
        self._client = client
        self._calls = stored.pending_calls(client)
        self._sender = sender
        self._probes = Probes(app)
        self._log = ThrottledLog()
        #: For the routes whose queue is down: since when, and until when they pause, on the clock `time.monotonic`.
        self._down: dict[str, tuple[float, float]] = {}

    def serve(self) -> float:
        """Send one batch of each route.  Return in how many seconds there is more to do, unless the outbox changes."""
        state = self._calls.routes()
        read_s = time.monotonic()
        own = {each: route for each in state.routes if (route := self._own_route(each.route))}
        self._probes.keep_only({each.route for each in own})
        self._down = {each.route: self._down[each.route] for each in own if each.route in self._down}

        next_s = read_s + POLL_INTERVAL_S
        for each, route in own.items():
            _, paused_until_s = self._down.get(each.route, (0.0, 0.0))
            if paused_until_s <= read_s:
                self._serve_route(each, route, state)
            for time_ms in (each.due_ms, each.ended_ms):
                if time_ms is not None:
                    next_s = min(next_s, max(paused_until_s, read_s + (time_ms - state.now_ms) / 1000))
        return max(0.0, next_s - time.monotonic())

    def has_failed_for_long(self) -> bool:
        return any(since_s + GIVE_WAY_S <= time.monotonic() for since_s, _ in self._down.values())

    def _own_route(self, text: str) -> Route | None:
        """A publisher may give its app another name than the workers, so a known task is enough."""
        route = Route.parse(text)
        if route is None:
            return None
        own = self._app.coord_link.settings.project
        project = Project.parse(route.project)
        if own.differs_from(project):
            return None
        return route if project.app == own.app or route.task in self._app.tasks else None

    def _serve_route(self, each: RouteState, route: Route, state: OutboxState) -> None:
        started_s = time.monotonic()
        before_ms = state.now_ms - round(1000 * LOST_S)
        probes: tuple[int, ...] = ()
        if each.sent_ms is not None and each.sent_ms < before_ms and self._probes.take_turn(each.route, route.queue):
            probes = self._calls.resend(each.route, before_ms, calls_max=1).tickets

        try:
            if probes or (each.due_ms is not None and each.due_ms <= state.now_ms):
                self._send_due(each.route, route, dict.fromkeys(probes, header_of_probe(each.route, before_ms)))
            if each.ended_ms is not None and each.ended_ms <= state.now_ms:
                self._finish_ended(each.route, route)
        except (QueueDown, errors.LimitExceeded) as error:
            queue = route.queue or route.routing_key
            self._log.warning("calls of %s cannot be sent to the queue %s, trying again: %s", route.task, queue, error)
            now_s = time.monotonic()
            since_s, _ = self._down.get(each.route, (now_s, 0.0))
            self._down[each.route] = since_s, now_s + max(PAUSE_S, _PAUSE_FACTOR * (now_s - started_s))
        else:
            self._down.pop(each.route, None)

    # --- pending calls -----------------------------------------------------------------------------------------------------------

    def _send_due(self, text: str, route: Route, headers_by_ticket: dict[int, dict[str, str]]) -> None:
        unsent = self._calls.take(text, calls_max=1) if text in self._down else self._calls.take(text)
        try:
            while unsent:
                self._send(unsent[0], route, headers_by_ticket.get(unsent[0].ticket, {}))
                del unsent[0]
        finally:
            self._calls.settle(returned=unsent)

    def _send(self, call: TakenCall, route: Route, headers: dict[str, str]) -> None:
        try:
            message = self._message_of(call).with_headers(headers)
            if call.is_copy and not self._mark_for_workers(call, route, message):
                return
            if call.is_copy and Ticket.from_headers(message.headers):  # a duplicate's copy has this id already
                message = message.with_headers({MESSAGE_ID_HEADER: resent_id(str(message.headers.get(MESSAGE_ID_HEADER)))})
            self._sender.send(message, goes_first=call.has_waited)
        except TaskRefused as error:
            self._refuse(call, error)

    def _mark_for_workers(self, call: TakenCall, route: Route, message: TaskMessage) -> bool:
        """Record that a call is sent again, and return False if it has started meanwhile.

        The cluster has done that under the publisher's name for the app, but workers look under their own.
        """
        if Project.parse(route.project).app == self._app.coord_link.settings.project.app:
            return True
        marker = record_path_of_app(self._app.main, original_id(str(message.headers.get(MESSAGE_ID_HEADER))))
        self._client.value(marker).compare_and_set(0, SENT_AGAIN, ttl=SENT_AGAIN_S)
        return any(listed.ticket == call.ticket for listed in self._calls.key(call.path).calls)

    def _message_of(self, call: TakenCall) -> TaskMessage:
        message = stored.decode(self._app, call.path, call.message)
        ticket = Ticket.from_headers(message.headers)
        if ticket is None:
            return message
        return message.with_headers(Ticket(call.path, call.ticket, ticket.has_window).headers())

    def _refuse(self, call: TakenCall, error: TaskRefused) -> None:
        for listed in self._calls.key(call.path).calls:
            if listed.ticket != call.ticket:
                continue
            if listed.state == "duplicate":  # the queued task is probably only late
                self._log.warning("task %s is not sent again: %s", listed.task_id, error)
            else:
                RefusedTasks(self._app, self._client).add_pending(call, listed.task_id, str(error))
            self._calls.delete(call.path, listed.id)

    # --- ended calls -------------------------------------------------------------------------------------------------------------

    def _finish_ended(self, text: str, route: Route) -> None:
        done = []
        try:
            for call in self._calls.take(text, ended=True):
                try:
                    self._finish(call, route)
                except TaskRefused as error:
                    self._log.error("a call of %s that will not run gets no result: %s", route.task, error)
                done.append(call)
        finally:
            self._calls.settle(done=done)

    def _finish(self, call: TakenCall, route: Route) -> None:
        message = self._message_of(call)
        ticket = Ticket.from_headers(message.headers)
        if call.end == EXPIRED:
            self._store_expiry(route, message)
            message = duplicate.as_own_call(message)
        if call.end == REVOKED:  # the console keeps no record, and that of `revoke` may have expired
            task_id = str(message.headers.get("id") or message.options.get("correlation_id"))
            with suppress(errors.LimitExceeded):  # its ticket still keeps it from running
                revoked.record(self._client, [task_id], terminate=False)
        is_skipped = call.end == REPLACED and ticket is not None and not ticket.has_window
        if not (is_skipped and self._store_none(route, message)):
            self._sender.send(message.with_headers({OUTBOX_HEADER: stored.ENDED}), goes_first=False)

    def _store_none(self, route: Route, message: TaskMessage) -> bool:
        """Store the result of a replaced call.  Return False if a worker has to do that."""
        task = self._app.tasks.get(route.task)
        if task is None or "id" not in message.headers:  # with `task_protocol = 1`, only the body has the id
            return False
        request = _request_of(message)
        backend = task.backend
        try:
            if not (_is_readable(backend) and backend.get_state(request.id) in states.READY_STATES):
                backend.mark_as_done(request.id, None, request=request)
        except Exception as error:  # noqa: BLE001 - each result backend has its own
            self._log.warning(
                "a worker stores the results of replaced calls, because the dispatcher cannot: %s", type(error).__name__
            )
            return False
        return True

    def _store_expiry(self, route: Route, copy: TaskMessage) -> None:
        """End the result that an expired task shares with its duplicates.  RabbitMQ gives no worker an expired message."""
        task = self._app.tasks.get(route.task)
        if task is None or not duplicate.has_task_expired(copy):
            return
        request = _request_of(copy)
        if ignores_result(task, request) and not task.store_errors_even_if_ignored:
            return
        backend = task.backend
        try:
            if not _is_readable(backend) or backend.get_state(request.id) in (states.PENDING, states.RETRY):
                backend.mark_as_revoked(request.id, "expired", request=request)
        except Exception as error:  # noqa: BLE001 - each result backend has its own
            self._log.warning("task %s has expired, but its result cannot be stored: %s", request.id, type(error).__name__)


def _request_of(message: TaskMessage) -> Context:
    """Return as much of a worker's request as a result backend needs."""
    delivery_info = {name: message.options.get(name) for name in ("exchange", "routing_key")}
    fields = {name: message.options.get(name) for name in ("reply_to", "correlation_id")}
    return Context(message.headers, delivery_info=delivery_info, **fields)


def _is_readable(backend: object) -> bool:
    return not isinstance(backend, DisabledBackend | RPCBackend)
