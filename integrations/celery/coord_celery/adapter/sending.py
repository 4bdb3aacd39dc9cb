"""Wraps `app.send_task`, which every call of a task reaches last, and the producer with which Celery then publishes its message."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import Celery

from coord_celery.adapter.wrapping import method_of_class

#: A function with the arguments of `send_task`.
Send = Callable[..., Any]


class _SendTask:
    def __init__(self, app: Celery, send_task: Callable[..., Any]) -> None:
        self._app = app
        self._send_task = send_task
        #: The function with which the program or another tool had replaced the app's method; usually None.
        self._patched = vars(app).get("send_task")

    def __call__(self, *call: Any, **options: Any) -> Any:
        send = self._patched or method_of_class(self._app, "send_task")
        return self._send_task(self._app, send, *call, **options)


def wrap_send_task(app: Celery, send_task: Callable[..., Any]) -> None:
    """Make the app call `send_task(app, send, ...)` instead of its own method, which is `send`."""
    app.send_task = _SendTask(app, send_task)


def is_outermost(app: Celery) -> bool:
    """Return whether nothing has wrapped or replaced the plugin's `send_task`."""
    return type(app.send_task) is _SendTask


@dataclass(slots=True)
class Outgoing:
    """The message of a task, as Celery passes it to its producer."""

    producer: Any
    body: Any
    options: dict[str, Any]
    is_sent: bool = False

    def send(self, **overrides: Any) -> None:
        self.producer.publish(self.body, **self.options | overrides)
        self.is_sent = True


#: The name of a task, and the function that gets its next message in place of the broker.
_interception = ContextVar[tuple[str, Callable[[Outgoing], None]] | None]("interception", default=None)


@contextmanager
def intercepted(task_name: str, hand_over: Callable[[Outgoing], None]) -> Iterator[None]:
    """Give the first message of this task that the block publishes to `hand_over`, after the signal `before_task_publish`."""
    token = _interception.set((task_name, hand_over))
    try:
        yield
    finally:
        _interception.reset(token)


class _InterceptingProducer:
    """Stands in for a producer.  The event `task-sent` follows only a message that was sent."""

    def __init__(self, producer: Any, hand_over: Callable[[Outgoing], None]) -> None:
        self._producer = producer
        self._hand_over = hand_over
        self._outgoing: Outgoing | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def publish(self, body: Any, **options: Any) -> None:
        if self._outgoing is None:
            outgoing = Outgoing(self._producer, body, options)
            self._hand_over(outgoing)
            self._outgoing = outgoing  # not after an error, because Celery may try again
        elif self._outgoing.is_sent:
            self._producer.publish(body, **options)


def wrap_producers(app: Celery, wrap: Callable[[Celery, Any, str, Any], Any]) -> None:
    """Publish each task with the producer `wrap(app, producer, name, headers)`, or intercept it.  This reads the app's settings."""
    amqp = app.amqp
    if getattr(amqp.send_task_message, "func", None) is not _send_task_message:
        amqp.send_task_message = partial(_send_task_message, amqp.send_task_message, partial(wrap, app))


def _send_task_message(send: Send, wrap: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any) -> Any:
    producer = wrap(producer, name, message[0])
    interception = _interception.get()
    if interception is not None and interception[0] == name:
        _interception.set(None)  # handlers of the signals may publish, too
        producer = _InterceptingProducer(producer, interception[1])
    return send(producer, name, message, **options)
