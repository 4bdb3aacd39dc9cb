"""Checks arguments before anything is sent, so that the caller gets a clearer error than the cluster's, and earlier.

Unambiguous values from any library are accepted: numbers of NumPy and others with `__index__`, integral floats such as `1e6`,
`Decimal`, `Fraction`, `timedelta`, enums. Everything else raises `InvalidRequest`, which names the argument as the caller wrote it.
The module checks types first, then single arguments with their limits, then complete requests.
"""

import functools
import inspect
import math
import operator
import re
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from numbers import Number
from pathlib import PurePosixPath
from typing import Any, SupportsFloat, SupportsIndex
from urllib.parse import quote

import msgspec

from coord_core.errors import InvalidRequest, LimitExceeded
from coord_core.protocol.administration import Administration
from coord_core.protocol.base import LABEL_BYTES_MAX, PATH_BYTES_MAX, VALUE_BYTES_MAX
from coord_core.protocol.bus import ADDRESS_BYTES_MAX
from coord_core.protocol.commands import HOLD_MS_MAX
from coord_core.protocol.counters import COUNTER_MAX, COUNTER_MIN
from coord_core.protocol.locks import CLOSED_MS_MAX, ORDER_MAX
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX
from coord_core.protocol.parking import GRACE_MS_MAX, PIECE_ID_BYTES_MAX, PIECE_KEY_BYTES_MAX
from coord_core.protocol.streams import ANNOUNCE_WAIT_MS_MAX
from coord_core.protocol.topics import (
    HEADERS_BYTES_MAX,
    HEADERS_MAX,
    KEY_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    RETENTION_AGE_MS_MIN,
    Headers,
)
from coord_core.protocol.unions import Command, Operation, Query

#: A duration, such as a timeout.
type Seconds = SupportsFloat | timedelta

#: An integer of any type, also `5.0`.
type IntLike = SupportsIndex | float

#: The path of a resource.
type ResourcePath = str | PurePosixPath

#: A value or a message.
type Data = bytes | bytearray | memoryview

#: A sort key for waiters, such as the date of the data that they load.
type Order = SupportsFloat | date | str

#: The lower limit for a duration that must not be 0.
_SMALLEST_POSITIVE = math.ulp(0)
#: Ten years: the longest wait or TTL that the cluster accepts.
_DURATION_MS_MAX = 10 * 365 * 24 * 3600 * 1000

#: Maximum size of a request. It is below the frame size, because the session adds its own fields to each request, and a node closes
#: the connection if a message exceeds the frame size.
_REQUEST_BYTES_MAX = CLIENT_FRAME_BYTES_MAX - 65_536

#: The cluster refuses larger integers, except in counters.
SAFE_INT_MAX = 2**53 - 1

_encode = msgspec.msgpack.Encoder().encode
_decode_query = msgspec.msgpack.Decoder(Query).decode
_decode_administration = msgspec.msgpack.Decoder(Administration).decode


def check_int(field: str, given: object, least: int = 0, most: int = SAFE_INT_MAX) -> int:
    """Return an integer of any type as an `int`. Raises `InvalidRequest`."""
    number = given if type(given) is int else _to_int(given)
    if number is None or not least <= number <= most:
        end = "2**53 - 1" if most == SAFE_INT_MAX else most
        range_ = "" if least == -SAFE_INT_MAX else f" from {least} to {end}"
        raise InvalidRequest(f"{field} must be a whole number{range_}, not {short_repr(given)}", field=field)
    return number


def check_limit(field: str, given: object) -> int:
    """Return the maximum length of a list; a negative number counts as 0. Raises `InvalidRequest`."""
    return max(0, check_int(field, given, -SAFE_INT_MAX))


def seconds(given: object) -> float:
    """Return a duration in seconds; NaN if it is not a duration, so that every comparison with a limit fails."""
    kind = type(given)
    if kind is float or (kind is int and -SAFE_INT_MAX <= given <= SAFE_INT_MAX):  # type: ignore[operator]
        return given  # type: ignore[return-value]
    if isinstance(given, timedelta):
        return given.total_seconds()
    if given is True or isinstance(given, str | bytes) or not (hasattr(kind, "__float__") or hasattr(kind, "__index__")):
        return math.nan  # True is refused: `acquire(True)` means "block" in `threading`, but would be a 1 s timeout here.
    try:
        return float(given)  # type: ignore[arg-type]
    except TypeError, ValueError, ArithmeticError:
        return math.nan


def sort_key(given: object) -> float | None:
    """Return a waiter's sort key; for a date or a time, its Unix time. Raises `InvalidRequest`.

    A time without a time zone is in UTC, so that it means the same on all machines.
    """
    if given is None:
        return None
    number = _to_sort_key(given)
    if not -ORDER_MAX <= number <= ORDER_MAX:  # NaN fails this comparison, so it is refused too
        raise InvalidRequest(f"order must be a number, a date or a time, not {short_repr(given)}", field="order")
    return number


def fraction(given: object) -> Fraction:
    """Return a number as an exact fraction; 0 if it is not a finite number."""
    if not isinstance(given, int | float | Decimal | Fraction):
        given = math.nan if isinstance(given, timedelta) else seconds(given)
    with suppress(ValueError, ArithmeticError):
        return Fraction(0 if type(given) is bool else given)
    return Fraction(0)


def timeout_seconds(timeout: object, field: str = "timeout") -> float | None:
    """Return a timeout in seconds, or None for no limit. Raises `InvalidRequest`."""
    if timeout is None:
        return None
    left = seconds(timeout)
    if math.isnan(left):
        message_text = f"{field} must be a number of seconds, or None to wait without limit, not {short_repr(timeout)}"
        raise InvalidRequest(message_text, field=field)
    return None if left == math.inf else max(0, left)


def text(field: str, given: object) -> str:
    """Return text that can be sent, as a `str`. Raises `InvalidRequest`."""
    if isinstance(given, str):
        with suppress(UnicodeEncodeError):
            given.encode()
            return str.__str__(given)  # for an enum member, this returns its value
    raise InvalidRequest(f"{field} must be text, not {short_repr(given)}", field=field)


def path_prefix(given: object) -> str:
    """Return the prefix of the paths to list.  Raises `InvalidRequest` if no path could start with it."""
    prefix = text("prefix", given)
    if prefix and not prefix.startswith("/"):
        raise InvalidRequest(f"prefix must start with '/', as paths do, not {short_repr(given)}", field="prefix")
    return prefix


def texts(field: str, given: Iterable[str]) -> tuple[str, ...]:
    """Return a tuple of strings; a single string counts as a list of one. Raises `InvalidRequest`."""
    if isinstance(given, str) or not isinstance(given, Iterable):
        return (text(field, given),)
    return tuple(text(field, each) for each in given)


def data(field: str, given: object) -> bytes:
    """Return `bytes`. Raises `InvalidRequest`."""
    if type(given) is bytes:
        return given
    if not isinstance(given, bytes | bytearray | memoryview):
        hint = ": encode it" if isinstance(given, str) else ""
        raise InvalidRequest(f"{field} must be bytes, not {type(given).__name__}{hint}", field=field)
    return bytes(given)


def check_bool(field: str, given: object) -> bool:
    """Return True or False. Raises `InvalidRequest` for text, because "no" would be true."""
    if type(given) is bool:
        return given
    if not isinstance(given, str | bytes):
        with suppress(TypeError, ValueError):
            return bool(given)
    raise InvalidRequest(f"{field} must be True or False, not {short_repr(given)}", field=field)


def function(field: str, given: Any) -> Callable[..., Any]:
    """Return a function, or anything else that can be called. Raises `InvalidRequest`."""
    if not callable(given):
        raise InvalidRequest(f"{field} must be a function, not {short_repr(given)}", field=field)
    return given  # type: ignore[no-any-return]


def is_coroutine_function(given: Callable[..., Any]) -> bool:
    """Return whether a call returns a coroutine, also for an object with `async def __call__`, and for a `partial` of one."""
    while isinstance(given, functools.partial):
        given = given.func
    return inspect.iscoroutinefunction(given) or inspect.iscoroutinefunction(getattr(given, "__call__", None))  # noqa: B004


def coroutine_function(field: str, given: Any) -> None:
    """Raise `InvalidRequest` unless `given` is a coroutine function."""
    if not is_coroutine_function(function(field, given)):
        message = f"{field} must be a coroutine function (async def), because {short_repr(given)} would stop the event loop"
        raise InvalidRequest(message, field=field)


def plain_function(field: str, given: Any) -> None:
    """Raise `InvalidRequest` unless `given` is a plain function."""
    if is_coroutine_function(function(field, given)):
        message = f"{field} must be a plain function, not the coroutine function {short_repr(given)}: the async client takes those"
        raise InvalidRequest(message, field=field)


def no_generator_function(field: str, given: Any) -> None:
    """Raise `InvalidRequest` for a generator function: its body runs after the call."""
    if inspect.isgeneratorfunction(given) or inspect.isasyncgenfunction(given):
        message = f"{field} must not be a generator function, because the body of {short_repr(given)} runs later"
        raise InvalidRequest(message, field=field)


def check_not_deferred[T](given: Callable[..., Any], result: T) -> T:
    """Return the result of a call.  Raise `InvalidRequest` if its work runs later, because a decorator hides what it is."""
    inner = inspect.unwrap(given)
    is_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
    is_lazy = is_generator and isinstance(result, Generator | AsyncGenerator | AbstractContextManager | AbstractAsyncContextManager)
    if inspect.iscoroutine(result):
        result.close()
    elif not is_lazy:
        return result
    raise InvalidRequest(
        f"{short_repr(given)} has returned {short_repr(result)}, whose work would run later and unprotected: take the lock or the "
        "leadership inside the function, or use the async client with an `async def` function",
        field="function",
    )


def short_repr(given: object) -> str:
    """Return a short `repr` of any argument, for an error message."""
    try:
        return f"{given!r:.80}"
    except Exception:  # noqa: BLE001 - an object of the application, or a number with thousands of digits
        return f"this {type(given).__name__}"


# --- each argument, with its limits -----------------------------------------------------------------------------------------------


def full_path(namespace: str, path: ResourcePath, field: str = "path") -> str:
    """Return the path with the namespace. Raises `InvalidRequest`.

    Paths are compared byte by byte. So `/jobs//lock`, made from an empty variable, and `/jobs/nightly/` would be locks of their
    own, and are refused.
    """
    if type(path) is not str:
        path = text(field, str(path) if isinstance(path, PurePosixPath) else path)
    what = "a path" if field == "path" else f"{field} is a path, which"
    if not path.startswith("/") or path == "/":
        name = quote(path, safe="", errors="replace") if "://" in path else path
        example = repr(f"/{name}") if path.strip("/") else "/jobs/nightly"
        raise InvalidRequest(f"{what} must start with '/' and have a name, such as {example}, not {path!r}", field=field)
    if path.endswith("/") or "//" in path:
        advice = 'is a value empty?  For a URL or a file name, use urllib.parse.quote(name, safe="")'
        raise InvalidRequest(f"{what} must not end with '/' or have an empty part: {path!r}; {advice}", field=field)
    full = namespace + path
    if not is_text(full, PATH_BYTES_MAX):
        raise InvalidRequest(
            f"{what} must be UTF-8 text of at most {PATH_BYTES_MAX} bytes, with its namespace: {full[:60]!r}...", field=field
        )
    return full


def check_path_and_int(field: str, given: tuple[ResourcePath, IntLike]) -> tuple[ResourcePath, int]:
    """Return a path and the number that comes with it, such as a lock's fencing token. Raises `InvalidRequest`."""
    if not isinstance(given, str | bytes):
        with suppress(TypeError, ValueError, InvalidRequest):
            path, number = given
            return path, check_int(field, number)
    raise InvalidRequest(
        f"{field} must be a path and a whole number, such as ('/jobs/nightly', 4711), not {short_repr(given)}", field=field
    )


def is_text(given: str, bytes_max: int) -> bool:
    """Return whether the text can be sent: it must be UTF-8 (without lone surrogates) of at most `bytes_max` bytes."""
    try:
        return len(given.encode()) <= bytes_max
    except UnicodeEncodeError:
        return False


def label(given: str) -> str:
    """Return the label, truncated to its size limit: it is only for display. Raises `InvalidRequest`."""
    if not isinstance(given, str):
        raise InvalidRequest(f"label must be text, not {short_repr(given)}", field="label")
    return given.encode(errors="replace")[:LABEL_BYTES_MAX].decode(errors="ignore")


def acquire_wait_ms(timeout: Seconds | None, *, blocking: bool = True) -> int | None:
    """Return the timeout of an acquire in milliseconds, or None for no limit. Raises `InvalidRequest`.

    As with locks of `threading`, True, -1 and timeouts of over ten years mean no limit, and False does not wait.
    """
    if blocking is not True and not check_bool("blocking", blocking):
        if timeout and seconds(timeout) != -1:
            raise InvalidRequest("pass a timeout or blocking=False, not both", field="blocking")
        return 0
    if timeout is None or timeout is True:
        return None
    limit_ms = seconds(timeout) * 1000
    if 0 <= limit_ms <= _DURATION_MS_MAX:
        return math.ceil(limit_ms)
    if limit_ms == -1000 or limit_ms > _DURATION_MS_MAX:
        return None
    raise _invalid_duration_error("timeout", timeout, "from 0, or None to wait without limit")


def announce_ms(timeout: Seconds) -> int:
    """Return the milliseconds for which an announcement may wait. Raises `InvalidRequest`."""
    return _duration_ms("timeout", timeout, "from 0", ANNOUNCE_WAIT_MS_MAX)


def closed_ms(field: str, duration: Seconds) -> int:
    """Return for how many milliseconds a lock stays closed. Raises `InvalidRequest`."""
    return 0 if type(duration) is int and not duration else _duration_ms(field, duration, "from 0", CLOSED_MS_MAX)


def delay_ms(delay: Seconds) -> int:
    """Return the milliseconds until a call is due. Raises `InvalidRequest`."""
    return _duration_ms("delay", delay, "from 0")


def ttl_ms(ttl: Seconds | None, field: str = "ttl") -> int | None:
    """Return a TTL in milliseconds, or None for no expiry. Raises `InvalidRequest`."""
    return None if ttl is None else _duration_ms(field, ttl, "above 0, or None", least_ms=_SMALLEST_POSITIVE)


def period_ms(period: Seconds) -> int:
    """Return the milliseconds in which work runs once. Raises `InvalidRequest`."""
    return _duration_ms("period", period, "above 0", least_ms=_SMALLEST_POSITIVE)


def age_ms(age: Seconds | None) -> int | None:
    """Return the milliseconds for which a topic keeps messages, or None for no limit. Raises `InvalidRequest`."""
    return None if age is None else _duration_ms("max_age", age, "from 1, or None", least_ms=RETENTION_AGE_MS_MIN)


def piece_timeout_ms(timeout: Seconds | None) -> int | None:
    """Return the milliseconds after which a parked piece expires, or None for never. Raises `InvalidRequest`."""
    return None if timeout is None or seconds(timeout) == math.inf else ttl_ms(timeout, "timeout")


def grace_ms(grace: Seconds) -> int:
    """Return the milliseconds that a delivered piece has to take its lock. Raises `InvalidRequest`."""
    return _duration_ms("grace", grace, "above 0", GRACE_MS_MAX, least_ms=_SMALLEST_POSITIVE)


def hold_ms(hold: Seconds) -> int:
    """Return the milliseconds for which a session waits for its next process. Raises `InvalidRequest`."""
    return _duration_ms("hold", hold, "above 0", HOLD_MS_MAX, least_ms=_SMALLEST_POSITIVE)


def lease_ms(lease: Seconds, argument: str = "lease") -> int:
    """Return the milliseconds for which a process wants to rely on a detached session. Raises `InvalidRequest`."""
    return _duration_ms(argument, lease, "from 0", HOLD_MS_MAX)


def piece_key(key: str) -> str:
    """Return the key under which a piece is parked. Raises `InvalidRequest`."""
    return _check_bounded_text("key", key, PIECE_KEY_BYTES_MAX)


def piece_id(id: str) -> str:
    """Return the id of a piece. Raises `InvalidRequest`."""
    return _check_bounded_text("id", id, PIECE_ID_BYTES_MAX)


def bus_address(address: str) -> str:
    """Return the address of a bus's consumers. Raises `InvalidRequest`."""
    return _check_bounded_text("address", address, ADDRESS_BYTES_MAX, of="a consumer")


def number(field: str, given: object) -> int:
    """Return a number for a counter. Raises `InvalidRequest`."""
    return check_int(field, given, COUNTER_MIN, COUNTER_MAX)


def value(given: Data) -> bytes:
    """Return the value. Raises `InvalidRequest`, `LimitExceeded`."""
    return _check_bounded_bytes("value", "a value", given, VALUE_BYTES_MAX)


def payload(given: Data, field: str = "message") -> bytes:
    """Return the message. Raises `InvalidRequest`, `LimitExceeded`."""
    return _check_bounded_bytes(field, "a message", given, PAYLOAD_BYTES_MAX)


def key(given: str | Data | None) -> bytes | None:
    """Return a message's key. Raises `InvalidRequest`, `LimitExceeded`."""
    return None if given is None else _check_bounded_bytes("key", "a key", _encode_text("key", given), KEY_BYTES_MAX)


def headers(given: Mapping[str, str | Data] | None) -> Headers:
    """Return a message's headers.  Raises `InvalidRequest`, `LimitExceeded`."""
    if not given:
        return ()
    if not hasattr(given, "items"):
        raise InvalidRequest(f"headers must be a dictionary, not {short_repr(given)}", field="headers")
    if len(given) > HEADERS_MAX:
        raise LimitExceeded(
            f"a message can have at most {HEADERS_MAX} headers, not {len(given)}", limit=HEADERS_MAX, value=len(given)
        )
    found = tuple((text("headers", name), _check_header(content)) for name, content in given.items())
    size = sum(len(name.encode()) + len(content) for name, content in found)
    if size > HEADERS_BYTES_MAX:
        raise LimitExceeded(
            f"a message's headers can have at most {HEADERS_BYTES_MAX} bytes, not {size}", limit=HEADERS_BYTES_MAX, value=size
        )
    return found


# --- complete requests ------------------------------------------------------------------------------------------------------------


# A request that cannot be encoded must not reach the session's queue. The session sends all queued requests in one batch, and
# resends that batch after a lost connection, so one such request would block all others. The argument checks find almost all errors
# earlier. The checks below find the rest, and their errors name fields of protocol records, not arguments.


def check_command(body: Operation | Command) -> None:
    """Raise `InvalidRequest` if the command cannot be encoded, and `LimitExceeded` if it is larger than a message can be.

    A field of a wrong type that can be encoded affects no other request: the node refuses that one command. The bytes are not kept:
    encoding the command again when it is sent costs as much as keeping them, and a large value would be in memory twice.
    """
    try:
        size = len(_encode(body))
    except Exception as error:  # an object of the application can raise anything
        raise _encoding_error(body, error) from error
    if size > _REQUEST_BYTES_MAX:
        raise _too_large_error(body, size)


def check_query(query: Query) -> None:
    """As `check_command`, and raise `InvalidRequest` if no node could read the query: a node closes the connection then."""
    _check_decodable(query, _decode_query)


def check_administration(request: Administration) -> None:
    """As `check_query`."""
    if not isinstance(request, Administration):
        raise InvalidRequest("request must be one of `coord_core.protocol.administration`", field="request")
    _check_decodable(request, _decode_administration)


def _check_decodable(body: Query | Administration, decode: Callable[[bytes], object]) -> None:
    try:
        data = _encode(body)
        decode(data)
    except Exception as error:  # an object of the application can raise anything
        raise _encoding_error(body, error) from error
    if len(data) > _REQUEST_BYTES_MAX:
        raise _too_large_error(body, len(data))


def _too_large_error(body: Any, size: int) -> LimitExceeded:
    text = f"{type(body).__name__} has {size} bytes, and a request can have at most {_REQUEST_BYTES_MAX}"
    return LimitExceeded(text, limit=_REQUEST_BYTES_MAX, value=size)


def _encoding_error(body: Any, error: Exception) -> InvalidRequest:
    field = _find_invalid_field(body, error)
    return InvalidRequest(f"{field} of {type(body).__name__} cannot be sent: {error}", field=field)


def _find_invalid_field(body: Any, error: Exception) -> str:
    """Return the name of the field that cannot be sent."""
    fields = type(body).__struct_fields__
    # The decoder's error has the position of the invalid field. Position 0 is the record's tag, so subtract 1.
    if found := re.search(r"`\$\[(\d+)\]", str(error)):
        return str(fields[int(found[1]) - 1])
    for name in fields:
        try:
            _encode(getattr(body, name))
        except Exception:  # noqa: BLE001 - as above
            return str(name)
    return "a field"


# --- helpers ----------------------------------------------------------------------------------------------------------------------


def _to_sort_key(given: object) -> float:
    """Return NaN for a value that is not a valid sort key."""
    if isinstance(given, str):
        with suppress(ValueError):
            return float(given)
        with suppress(ValueError):
            given = datetime.fromisoformat(given)
    if isinstance(given, date):
        moment = given if isinstance(given, datetime) else datetime.combine(given, time.min)
        return (moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)).timestamp()
    return math.nan if isinstance(given, timedelta) else seconds(given)


def _to_int(given: object) -> int | None:
    if type(given) is bool:
        return None
    with suppress(TypeError):
        return operator.index(given)  # type: ignore[arg-type]
    if isinstance(given, Number):
        with suppress(TypeError, ValueError, ArithmeticError):
            number = int(given)  # type: ignore[call-overload]
            return number if number == given else None
    return None


def _duration_ms(field: str, given: Seconds, allowed: str, most_ms: int = _DURATION_MS_MAX, *, least_ms: float = 0) -> int:
    """Return the milliseconds of a duration, rounded up."""
    ms = seconds(given) * 1000
    if least_ms <= ms <= most_ms:
        return math.ceil(ms)
    raise _invalid_duration_error(field, given, allowed, most_ms)


def _invalid_duration_error(field: str, given: object, allowed: str, most_ms: int = _DURATION_MS_MAX) -> InvalidRequest:
    message = f"{field} must be a number of seconds {allowed}, at most {most_ms // 1000}, not {short_repr(given)}"
    return InvalidRequest(message, field=field)


def _check_bounded_text(field: str, given: object, most: int, of: str = "a piece") -> str:
    if isinstance(given, str) and given and is_text(given, most):
        return text(field, given)
    raise InvalidRequest(f"the {field} of {of} must be text of 1 to {most} bytes, not {short_repr(given)}", field=field)


def _check_header(content: str | Data) -> bytes:
    return _check_bounded_bytes("headers", "a header", _encode_text("headers", content), HEADERS_BYTES_MAX)


def _encode_text(field: str, given: str | Data) -> Data:
    if isinstance(given, bytes | bytearray | memoryview):
        return given
    if isinstance(given, str):
        with suppress(UnicodeEncodeError):
            return given.encode(errors="surrogateescape")
    raise InvalidRequest(f"{field} must be text or bytes, not {short_repr(given)}", field=field)


def _check_bounded_bytes(field: str, what: str, given: Data, most: int) -> bytes:
    found = given if type(given) is bytes else data(field, given)
    if len(found) > most:
        raise LimitExceeded(f"{what} can have at most {most} bytes, not {len(found)}", limit=most, value=len(found))
    return found
