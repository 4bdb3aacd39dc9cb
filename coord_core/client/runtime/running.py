"""Runs functions that the application has registered for calls from other processes, and returns the outcome to the caller.

Arguments are sent as a msgpack array, results as msgpack. Coroutine functions run on the client's event loop, others on a
thread that the caller of `run` chooses.
"""

import asyncio
import contextlib
import logging
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from coord_core.client.runtime.nested_calls import Activity
from coord_core.errors import InvalidRequest, RemoteError

logger = logging.getLogger("coord.client")

_decode = msgspec.msgpack.decode

#: A function that submits a job to the thread of a plain function; None for a coroutine function.
type Submit = Callable[[Callable[[], object], Activity], None] | None
#: The result of a function, or its exception.
type _Outcome = tuple[Any, BaseException | None]


def _to_builtin_type(value: Any) -> Any:
    """Return a number or text of a library as Python's own type. Raises `TypeError` for anything else."""
    kind = type(value)
    if isinstance(value, str):
        return str.__str__(value)
    if getattr(value, "shape", None) == () and type(found := value.item()) is not kind:
        return found  # the value was a NumPy scalar, which `item` has converted
    if isinstance(value, float):
        return float(value)
    if hasattr(kind, "__index__"):
        return operator.index(value)
    raise TypeError(f"objects of type {kind.__name__} cannot be encoded")


_encode = msgspec.msgpack.Encoder(enc_hook=_to_builtin_type).encode


class CallOutcome(NamedTuple):
    """The outcome of a call: a result, or the exception's name and message."""

    result: bytes
    error: str = ""
    message: str = ""


#: The outcome of a coroutine whose task was cancelled.
CANCELLED = CallOutcome(b"", asyncio.CancelledError.__name__, "it was cancelled")


def encode_arguments(arguments: tuple[Any, ...], bytes_max: int, field: str = "args") -> bytes:
    """Return the arguments, encoded to be sent. Raises `InvalidRequest`."""
    try:
        data = _encode(arguments)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidRequest(f"the {field} cannot be sent: {error}", field=field) from error
    if len(data) > bytes_max:
        raise InvalidRequest(f"the {field} cannot be sent: {len(data)} bytes, at most {bytes_max} are allowed", field=field)
    return data


async def run(
    name: str, function: Callable[..., Any], arguments: bytes | msgspec.Raw, submit: Submit, bytes_max: int, activity: Activity
) -> CallOutcome:
    """Call a function and return its outcome.

    Raises only if this task is cancelled. The application may have done that itself, so the caller must be sent `CANCELLED`.
    """
    try:
        result = await _call_function(function, _decode(arguments), submit, activity)
        data = _encode(result)
        if len(data) > bytes_max:
            raise ValueError(f"the result of {name} has {len(data)} bytes, at most {bytes_max} are allowed")
    except BaseException as error:
        if _is_cancelled(error):
            raise
        logger.info("%s raised %s", name, type(error).__name__)
        return CallOutcome(b"", type(error).__name__, _error_text(error))
    return CallOutcome(data)


def result_of(name: str, outcome: CallOutcome) -> Any:
    """Return the result of a call in another process. Raises `RemoteError` if it raised, or if the result cannot be decoded."""
    if outcome.error:
        raise RemoteError(f"{name} raised {outcome.error}: {outcome.message}", type=outcome.error, message=outcome.message)
    try:
        return _decode(outcome.result)
    except msgspec.DecodeError as error:
        message = f"the result of {name} cannot be read: {error}"
        raise RemoteError(message, type=type(error).__name__, message=str(error)) from error


def cut(text: str, bytes_max: int) -> str:
    """Return the text, cut to `bytes_max` bytes of UTF-8."""
    return text.encode(errors="replace")[:bytes_max].decode(errors="ignore")


async def _call_function(function: Callable[..., Any], arguments: list[Any], submit: Submit, activity: Activity) -> Any:
    if submit is None:
        activity.task = asyncio.current_task()
        with activity:
            return await function(*arguments)
    loop = asyncio.get_running_loop()
    done: asyncio.Future[_Outcome] = loop.create_future()

    def job() -> None:
        try:
            outcome: _Outcome = (function(*arguments), None)
        except BaseException as error:  # noqa: BLE001 - told to the caller; the thread has others to call
            outcome = (None, error)
        with contextlib.suppress(RuntimeError):  # the event loop is closed, so no task waits
            loop.call_soon_threadsafe(_set_outcome, done, outcome)

    submit(job, activity)
    result, error = await done
    if error is not None:
        raise error
    return result


def _set_outcome(done: asyncio.Future[_Outcome], outcome: _Outcome) -> None:
    if not done.done():
        done.set_result(outcome)


def _is_cancelled(error: BaseException) -> bool:
    """Return whether this task itself is cancelled, and not only the function that it called."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # The loop is closed already.
        return True
    return isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling() > 0


def _error_text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the application's own fault, and no reason to leave a caller waiting
        return "it cannot be written"
