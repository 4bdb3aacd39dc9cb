"""Calls the event handlers: one thread for each group, which is a consumer group of the topic.

Promise: each handler gets each event, as it was recorded, at least once, or the event is on the group's dead-letter topic.  So a
group continues with the next event only when one of the two is true for all its handlers.  While it cannot continue, the log says
why.  If several processes run the same group, one of them works and the others stand by.

The position is committed when the group has caught up, and every `COMMIT_S` while it is busy.  If the process is killed, events
since the last commit are processed again.
"""

import logging
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from celery import Celery

import coord_core
from coord_celery.events.calling import run_to_end
from coord_celery.events.handlers import Handler, HandlerGroup, registered
from coord_celery.events.records import cut, decode
from coord_celery.events.settings import EventsSettings
from coord_core import Client, Subscription, TopicMessage, errors
from coord_core.client.for_plugins import From, commit_without_rewind, own_topic, parse_start

logger = logging.getLogger("coord.celery")

COMMIT_S = 0.1
#: Pause in seconds after the first failure, and the longest pause.
RETRY_S_MIN, RETRY_S_MAX = 0.5, 30.0
#: A handler that runs longer than `SLOW_S` is logged, and again each time that its duration has doubled, but at least once in
#: `_REMIND_S_MAX`.
SLOW_S, _REMIND_S_MAX = 30.0, 600.0
#: How long `start` waits until the cluster has stored where the groups start, and `stop` for running handlers.
START_TIMEOUT_S, STOP_TIMEOUT_S = 10.0, 30.0

#: Maximum length of a dead letter's header, and of a traceback in the log, in characters.
_HEADER_MAX, _TRACEBACK_MAX = 1_000, 50_000
#: Transient errors, after which a retry of a call to the cluster can succeed.
_TRANSIENT = (errors.RetryableError, errors.OutcomeUnknown, errors.SessionExpired)


class EventConsumers:
    """Runs the groups with these names, or all groups of the app.

    A group that fails for another reason than a handler's exception logs that, and lets other processes take over.  With `restart`,
    it starts again after a pause; otherwise `all_alive` turns false.
    """

    def __init__(self, app: Celery, names: tuple[str, ...] = (), *, restart: bool = False) -> None:
        topic = EventsSettings.demand(app).topic
        self._client = coord_core.connect(app.coord_link.settings.url, label="events")
        self._stopped = threading.Event()
        self._monitor = threading.Thread(target=self._report_slow_handlers, name="coord-events-monitor", daemon=True)
        groups = [group for group in registered() if group.name in names or not names]
        self.consumers = [_GroupConsumer(group, self._client, topic, restart=restart) for group in groups]

    def start(self) -> None:
        """Return when no group can miss an event any more, or after `START_TIMEOUT_S`."""
        self._monitor.start()
        for group in self.consumers:
            group.start()
        deadline_s = time.monotonic() + START_TIMEOUT_S
        for group in self.consumers:
            group.wait_started(deadline_s)

    @property
    def all_alive(self) -> bool:
        """Whether the thread of every group is still running."""
        return all(group.is_alive for group in self.consumers)

    def stop(self, timeout: float | None = None) -> bool:
        """Wait for running handlers, commit, and let other processes take over the groups.

        Return False if a handler still runs after `timeout` seconds (default: `STOP_TIMEOUT_S`).  It gets its event again.
        """
        deadline_s = time.monotonic() + (STOP_TIMEOUT_S if timeout is None else timeout)
        for group in self.consumers:
            group.stopping.set()
        # Stop idle consumer groups first, so that they need not wait for a slow one.
        finished = [group for group in sorted(self.consumers, key=lambda group: group.is_busy) if group.stop(deadline_s)]
        self._client.close()
        self._stopped.set()
        for group in finished:
            group.join()
        return len(finished) == len(self.consumers)

    def _report_slow_handlers(self) -> None:
        while not self._stopped.wait(SLOW_S / 10):
            for group in self.consumers:
                group.report_slow_handler()


@dataclass(slots=True)
class _HandlerCall:
    """A running call of a handler."""

    handler: str
    offset: int
    started_s: float
    #: The duration at which the call is next logged as slow.
    report_after_s: float


class _GroupConsumer:
    """One group's thread."""

    def __init__(self, group: HandlerGroup, client: Client, topic: str, *, restart: bool) -> None:
        parse_start(group.start, "start")  # raises if `start` is invalid
        self.name = group.name
        self.stopping = threading.Event()
        self._group = group
        self._start = group.start
        self._restart = restart
        self._topic = client.topic(topic)
        self._dead_letters = own_topic(client.topic(dead_letters_of(topic, group.name)))
        #: The id that the topic had when this consumer group last started; 0 if there was no topic.  A recreated topic has a new
        #: id.  See `_subscribe`.
        self._last_topic = client.value(f"{topic}/start/{group.name}")
        #: Held while an event is processed, and to replace `_subscription`.
        self._processing = threading.Lock()
        self._subscription: Subscription[TopicMessage] | None = None
        self._started = threading.Event()
        self._running: _HandlerCall | None = None
        self._committed_at = 0.0
        self._thread = threading.Thread(target=self._run, name=f"coord-events-{group.name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wait_started(self, deadline_s: float) -> None:
        if not self._started.wait(max(0, deadline_s - time.monotonic())):
            logger.warning("event handlers of group %s: not started yet, still trying", self.name)
            # Start from now instead, because workers may record events before this process reaches the cluster.
            if self._start == "latest":
                self._start = datetime.now(UTC)

    def stop(self, deadline_s: float) -> bool:
        """Close the subscription, after `stopping` was set.  Return False if an event is still being processed at the deadline."""
        is_idle = self._processing.acquire(timeout=max(0, deadline_s - time.monotonic()))
        try:
            if not is_idle:
                logger.error("event handlers of group %s: stopped in the middle of an event, which will come again", self.name)
            self._unsubscribe()
        finally:
            if is_idle:
                self._processing.release()
        return is_idle

    def join(self) -> None:
        if self.is_alive:
            self._thread.join()

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def is_busy(self) -> bool:
        return self._processing.locked()

    def report_slow_handler(self) -> None:
        call = self._running
        if call is not None and (duration_s := time.monotonic() - call.started_s) >= call.report_after_s:
            call.report_after_s = duration_s + min(duration_s, _REMIND_S_MAX)
            text = "event handler %s has been running for %d s with the event at offset %d; later events of group %s wait for it"
            logger.warning(text, call.handler, duration_s, call.offset, self.name)

    def _run(self) -> None:
        for pause_s in _backoff_pauses():
            try:
                self._consume()
            except BaseException as error:  # noqa: BLE001 - nothing may end a group unnoticed
                if self.stopping.is_set():
                    return
                if isinstance(error, _TRANSIENT):
                    logger.warning("event handlers of group %s: trying again in %g s: %s", self.name, pause_s, error)
                else:
                    outcome = f"starting again in {pause_s:g} s" if self._restart else "stopped"
                    _log_failure(error, f"event handlers of group {self.name}: {outcome}: {_describe(error)}")
                    self._started.set()  # do not keep `wait_started` waiting for a group that has failed
                    if not self._restart:
                        return
            finally:
                self._unsubscribe()
            if self.stopping.wait(pause_s):
                return

    def _consume(self) -> None:
        """Process events until this process stops."""
        subscription = self._subscribe()
        self._started.set()
        for message in subscription:
            with self._processing:
                if self.stopping.is_set() or not self._process(message):
                    return  # reading the next event would commit this one
                if time.monotonic() - self._committed_at > COMMIT_S:
                    self._log_errors(lambda: commit_without_rewind(subscription))
                    self._committed_at = time.monotonic()
                else:
                    subscription.worked_off()
        raise errors.SessionClosed("the subscription to the topic has ended")

    def _subscribe(self) -> Subscription[TopicMessage]:
        """Return the subscription, once the cluster has stored where the group starts.

        The topic stores the position of a group, so there is none before the topic exists, or after it was deleted.  The group must
        not count as new then: all events of a later topic have come after its first start.  `_last_topic` tells the cases apart.
        """
        status = self._topic.info()
        number = str(status.number if status else 0).encode()
        last = self._last_topic.get()
        has_position = status is not None and any(each.name == self.name and each.committed is not None for each in status.groups)
        start: From = "earliest"
        if status is not None and not has_position and (last is None or last.value == number):
            start = status.end if self._start == "latest" else self._start
        with self._processing:
            self._subscription = self._topic.subscribe(start, group=self.name)
            if self.stopping.is_set():
                raise errors.SessionClosed("this process stops")
        self._subscription.start()
        if self._group.start != "earliest" and (last is None or last.value != number):
            self._last_topic.set(number)
        return self._subscription

    def _unsubscribe(self) -> None:
        """Commit what was processed, and let another process take over."""
        if self._subscription is not None:
            self._log_errors(self._subscription.close)

    def _process(self, message: TopicMessage) -> bool:
        """Pass the event to each handler that wants it; return False if this process stops first."""
        try:
            event_type = decode(message)["type"]
        except ValueError as error:
            logger.error("event handlers of group %s: %s; it goes to the dead-letter topic", self.name, error)
            return self._dead_letter(message, "", error)
        wanted = [(handler, attempts) for handler in self._group.handlers if (attempts := handler.attempts_for(event_type))]
        return all(self._deliver(handler, attempts, message, event_type) for handler, attempts in wanted)

    def _deliver(self, handler: Handler, attempts: int, message: TopicMessage, event_type: str) -> bool:
        """Call the handler until it succeeds or has used up its attempts; return False if this process stops first."""
        attempt, pauses = 1, _backoff_pauses()
        while (error := self._call_handler(handler, message)) is not None:
            _log_failure(error, f"event handler {handler.name} failed for {event_type[:100]}, attempt {attempt} of {attempts}")
            if attempt == attempts:
                logger.error("event handler %s has no attempt left; the event goes to %s", handler.name, self._dead_letters.path)
                return self._dead_letter(message, handler.name, error)
            if self.stopping.wait(next(pauses)):
                return False
            attempt += 1
        return True

    def _call_handler(self, handler: Handler, message: TopicMessage) -> BaseException | None:
        """Call the handler with an event of its own; return its exception."""
        self._running = _HandlerCall(handler.name, message.offset, time.monotonic(), SLOW_S)
        try:
            run_to_end(handler.function(decode(message)))
        except BaseException as error:  # noqa: BLE001 - even KeyboardInterrupt is the handler's: signals go to the main thread
            return error
        finally:
            self._running = None
        return None

    def _dead_letter(self, message: TopicMessage, handler: str, failure: BaseException) -> bool:
        """Publish the event on the dead-letter topic, trying until that works; return False if this process stops first."""
        facts = {"handler": handler, "offset": str(message.offset), "error": _describe(failure)}
        why = {name: text[:_HEADER_MAX].encode(errors="backslashreplace") for name, text in facts.items()}
        headers, pauses = {**message.headers, **why}, _backoff_pauses()
        while True:
            try:
                self._dead_letters.publish(message.payload, headers, message.key)
                return True
            except errors.CoordError as error:
                if isinstance(error, errors.RequestError) and headers != why:
                    # Retry without the original headers: a message from another publisher may already have the maximum number of
                    # headers.
                    headers = why
                    continue
                text = "event handlers of group %s: later events wait, because the event at offset %d cannot be published on %s: %s"
                logger.error(text, self.name, message.offset, self._dead_letters.path, error)
            if self.stopping.wait(next(pauses)):
                return False
            headers = {**message.headers, **why}

    def _log_errors(self, call: Callable[[], object]) -> None:
        try:
            call()
        except errors.CoordError as error:
            logger.warning("event handlers of group %s: %s", self.name, error)


def dead_letters_of(topic: str, group: str) -> str:
    """Return the path of the dead-letter topic, for events that a group cannot process."""
    return f"{topic}/dead/{group}"


def _backoff_pauses() -> Iterator[float]:
    """Yield the pauses of an exponential backoff, in seconds."""
    pause_s = RETRY_S_MIN
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, RETRY_S_MAX)


def _describe(error: BaseException) -> str:
    """Return the start of an exception's repr, or its class if that fails."""
    try:
        return repr(error)[:_HEADER_MAX]
    except BaseException:  # noqa: BLE001 - it is the application's code
        return type(error).__name__


def _log_failure(error: BaseException, text: str) -> None:
    """Log an error with the traceback.  If that is huge or cannot be formatted, the log's handlers get only a part, as text."""
    try:
        trace = "".join(traceback.format_exception(error))
    except BaseException:  # noqa: BLE001 - as in `_describe`
        logger.error("%s: %s", text, _describe(error))
        return
    if len(trace) > _TRACEBACK_MAX:
        logger.error("%s: %s", text, cut(trace, _TRACEBACK_MAX))
    else:
        logger.error("%s", text, exc_info=error)
