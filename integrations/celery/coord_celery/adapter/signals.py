"""The plugin's handlers of Celery's signals.  They find out what has happened to which message, and call the plugin."""

from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakValueDictionary

from celery import Celery, Task, _state, signals
from celery.exceptions import TimeLimitExceeded


class Callbacks(Protocol):
    """What the plugin does when Celery sends a signal.  `request` is Celery's `Request`, and `context` its `Context`."""

    def on_pool_process(self, app: Celery) -> None:
        """This process is about to run the app's tasks.  The solo pool reports that, too."""

    def on_pool_process_end(self) -> None:
        """This pool process is about to exit, without Python's exit handlers."""

    def on_beat(self) -> None:
        """This thread is about to run a beat, with any scheduler."""

    def on_ended(self, task: Task, task_id: str, state: str | None, result: Any) -> None:
        """A task has ended in this thread."""

    def on_received(self, request: Any) -> bool:
        """Main process: a message has arrived.  Return whether to call `on_failed` for it."""

    def on_failed(self, request: Any, error: BaseException | None, *, comes_again: bool) -> None:
        """Main process: a task has failed in it, or a signal or a time limit has ended the task's pool process."""

    def on_revoked(self, task: Task, context: Any, *, expired: bool) -> None:
        """Main process: a task is revoked or has expired."""

    def on_discarded(self, app: Celery, message: Any, error: BaseException | None, *, unknown_task: str | None) -> None:
        """Main process: the worker has discarded a message, because it does not know the task or cannot read the call."""


def connect(callbacks: Callbacks) -> None:
    """Connect the handlers.  A second call changes nothing."""
    # Celery reports a failure without the request.  An entry disappears with its request.
    requests: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def process_init(**_: Any) -> None:
        # Not the current app: an earlier handler may have created another one.
        if _state.default_app is not None:
            callbacks.on_pool_process(_state.default_app)

    def process_shutdown(**_: Any) -> None:
        callbacks.on_pool_process_end()

    def beat_init(**_: Any) -> None:
        callbacks.on_beat()

    def postrun(task: Any = None, task_id: str = "", state: str | None = None, retval: Any = None, **_: Any) -> None:
        callbacks.on_ended(task, task_id, state, retval)

    def received(request: Any = None, **_: Any) -> None:
        if callbacks.on_received(request):
            requests[request.id] = request

    def failure(task_id: str = "", exception: BaseException | None = None, **_: Any) -> None:
        if (request := requests.get(task_id)) is not None:
            callbacks.on_failed(request, exception, comes_again=_is_given_back(request.task, exception))

    def revoked(sender: Any = None, request: Any = None, expired: bool = False, **_: Any) -> None:
        callbacks.on_revoked(sender, request, expired=expired)

    def discarded(sender: Any = None, message: Any = None, name: str | None = None, exc: Any = None, **_: Any) -> None:
        if hasattr(sender, "app") and isinstance(getattr(message, "headers", None), dict):
            callbacks.on_discarded(sender.app, message, exc, unknown_task=name)

    for signal, handler in (
        (signals.worker_process_init, process_init),
        (signals.worker_process_shutdown, process_shutdown),
        (signals.beat_init, beat_init),
        (signals.task_postrun, postrun),
        (signals.task_received, received),
        (signals.task_failure, failure),
        (signals.task_revoked, revoked),
        (signals.task_unknown, discarded),
        (signals.task_rejected, discarded),
    ):
        signal.connect(handler, weak=False, dispatch_uid=f"coord_celery.{signal.name}")
    # The program's own handlers may call a task directly, so the process has to know its role before them.
    with signals.worker_process_init.lock:
        signals.worker_process_init.receivers.sort(key=lambda each: getattr(each[1], "__module__", None) != __name__)


def connect_embedded_beat(handler: Callable[..., None]) -> None:
    """Call `handler(sender=service)` in the process of `worker --beat`.  A beat needs no `init_app`, so this is separate."""
    signals.beat_embedded_init.connect(handler, dispatch_uid="coord_celery.beat_embedded_init")


def is_success_handled(task: Task) -> bool:
    """Return whether the program, or a tool that it uses, has a handler of `task_success` for this task."""
    return bool(signals.task_success.has_listeners(task))


def _is_given_back(task: Task, error: BaseException | None) -> bool:
    """Return whether this is a time limit after which Celery reports a failure, and then gives the message back."""
    return isinstance(error, TimeLimitExceeded) and task.acks_late and not task.acks_on_timeout
