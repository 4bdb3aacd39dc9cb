"""Endpoints for values, counters and rate limiters.

They hold nothing, so they have no lease.  A change with an `Idempotency-Key` is applied once, and its result is kept for
IDEMPOTENCY_TTL_S.
"""

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Annotated

import msgspec
from msgspec import Meta

from coord_core.client.for_plugins import core_of
from coord_core.console.api.contents import Content, text_or_base64
from coord_core.console.api.endpoints import Body, Call, Endpoint, Options, Resource
from coord_core.console.api.holding import Wait
from coord_core.console.api.leases import REQUEST_TIMEOUT_S, Claim, Leases, clock
from coord_core.console.api.problems import Changed, HungUp, RateLimited
from coord_core.errors import Busy, LimitExceeded, NotFound
from coord_core.protocol.counters import COUNTER_MAX, COUNTER_MIN, Counted, CounterAdd, CounterSet
from coord_core.protocol.limiters import BURST_MAX
from coord_core.protocol.unions import Operation, Result
from coord_core.protocol.values import ValueConflict, ValueDelete, ValueGet, ValueSet, ValueWritten

IDEMPOTENCY_TTL_S = 120

_PRECONDITION_STATUSES = (HTTPStatus.PRECONDITION_FAILED,)


async def _make_write_sender[OptionsT: Options](
    call: Call[OptionsT], operation: Operation
) -> Callable[[Operation], Awaitable[Result]]:
    """Return a function that applies a request's change.  If the request has a key, see `Leases.once`."""
    if not call.key:
        return lambda attempt: core_of(call.client).driver().run(attempt, call.path)
    # Keep this encoding: during an upgrade from 0.9.0, a retry can reach a console of the other release, and must be deduplicated.
    content = msgspec.msgpack.encode((operation, call.conditions) if any(call.conditions) else operation)
    claim = Claim(
        type(operation).__name__, call.path, lambda _: operation, call.owner(), IDEMPOTENCY_TTL_S * 1000, 0, call.key, content
    )
    return await Leases(call.client).once(claim)


async def apply[OptionsT: Options](call: Call[OptionsT], operation: Operation) -> Result:
    """Apply a change.  If the request has a key, it is applied once."""
    return await (await _make_write_sender(call, operation))(operation)


# --- values ----------------------------------------------------------------------------------------------------------------------

#: The greatest version that the cluster accepts.  No value ever has it.
_VERSION_MAX = 2**53 - 1

Expected = (
    Annotated[int, Meta(ge=0, le=_VERSION_MAX, description="Only if the value has this version now.  0: only if there is none.")]
    | None
)


class WriteOptions(Options, frozen=True):
    ttl: Annotated[float, Meta(ge=0.001, le=10 * 365 * 86400, description="Delete it after so many seconds.")] | None = None
    version: Expected = None


class DeleteOptions(Options, frozen=True):
    version: Expected = None


class Version(msgspec.Struct, frozen=True):
    version: Annotated[int, Meta(ge=1, description="Rises with every write.")]


class Value(Content, frozen=True, kw_only=True):
    version: Annotated[int, Meta(ge=1, description="Rises with every write.")]


async def read_value(call: Call[Options]) -> Value:
    found = await call.client.value(call.name).get()
    if found is None:
        raise NotFound(f"there is no value {call.name}")
    text, base64 = text_or_base64(found.value)
    return Value(version=found.version, text=text, base64=base64)


async def write_value(call: Call[WriteOptions]) -> Version:
    ttl_ms = None if call.options.ttl is None else round(call.options.ttl * 1000)
    result = await _apply_conditionally(call, ValueSet(call.path, call.body, ttl_ms, call.options.version))
    assert isinstance(result, ValueWritten)
    return Version(result.version)


async def delete_value(call: Call[DeleteOptions]) -> None:
    await _apply_conditionally(call, ValueDelete(call.path, call.options.version))


async def _apply_conditionally[OptionsT: Options](call: Call[OptionsT], operation: ValueSet | ValueDelete) -> Result:
    """Apply a change if all conditions of the request are true.  Raises `Changed`.

    The cluster compares with one version only.  So evaluate the headers for the current version, and change only that version.
    """
    conditions, until_s = call.conditions, clock() + REQUEST_TIMEOUT_S

    def is_allowed(version: int) -> bool:
        return (
            operation.expected in (None, version) and conditions.is_match_true(version) and conditions.is_none_match_true(version)
        )

    attempt, expected = await _make_write_sender(call, operation), operation.expected
    if any(conditions):
        version = (await core_of(call.client).driver().ask(ValueGet(call.path))).version
        # Send the write even if a condition is false now. This request may be the retry of a write that has already changed the
        # value, and must then get that write's response.
        expected = version if is_allowed(version) else _VERSION_MAX
    while isinstance(result := await attempt(msgspec.structs.replace(operation, expected=expected)), ValueConflict):
        if not is_allowed(expected := result.version):
            raise _version_conflict_error(call.name, result)
        if clock() > until_s:
            raise Busy(f"other programs have changed the value {call.name} before each attempt to check the conditions")
    return result


def _version_conflict_error(name: str, conflict: ValueConflict) -> Changed:
    now = f"has version {conflict.version} now" if conflict.version else "does not exist now"
    return Changed(f"the value {name} {now}, so nothing was changed.  Read it again, and decide anew")


# --- counters --------------------------------------------------------------------------------------------------------------------

Number = Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX)]


class CounterAddOptions(Options, frozen=True):
    add: Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX, description="Can be negative.")] = 1


class CounterSetOptions(Options, frozen=True):
    value: Number
    expected: (
        Annotated[int, Meta(ge=COUNTER_MIN, le=COUNTER_MAX, description="Only if the counter has this number now.")] | None
    ) = None


class Count(msgspec.Struct, frozen=True):
    value: Annotated[int, Meta(description="A signed number of 64 bits.")]


async def read_counter(call: Call[Options]) -> Count:
    return Count(await call.client.counter(call.name).get())


async def add_to_counter(call: Call[CounterAddOptions]) -> Count:
    result = await apply(call, CounterAdd(call.path, call.options.add))
    assert isinstance(result, Counted)
    return Count(result.value)


async def set_counter(call: Call[CounterSetOptions]) -> Count:
    options = call.options
    result = await apply(call, CounterSet(call.path, options.value, options.expected))
    assert isinstance(result, Counted)
    if options.expected not in (None, result.before):
        raise Changed(f"the counter {call.name} is {result.before} now, so nothing was changed.  Read it again, and decide anew")
    return Count(result.value)


# --- rate limiters ---------------------------------------------------------------------------------------------------------------


class RateLimitOptions(Options, frozen=True):
    rate: Annotated[float, Meta(ge=1e-6, le=1e6, description="How many permits there are a second, over all programs.")]
    burst: (
        Annotated[int, Meta(ge=1, le=BURST_MAX, description="How many can be taken at once.  Default: those of a second.")] | None
    ) = None
    permits: Annotated[int, Meta(ge=1, le=BURST_MAX, description="How many to take.")] = 1
    wait: Wait = 0.0


async def limit_rate(call: Call[RateLimitOptions]) -> None:
    options = call.options
    limiter = call.client.rate_limiter(call.name, options.rate, options.burst)
    if options.permits > limiter.burst:
        raise LimitExceeded(
            f"at most {limiter.burst} permits can be taken at once, so nobody can take {options.permits}: raise `burst`"
        )
    if options.wait:
        async with call.hang_up(options.wait) as hang_up:
            taking = asyncio.ensure_future(limiter.acquire(options.permits, options.wait))
            try:
                await asyncio.wait({taking, hang_up}, return_when=asyncio.FIRST_COMPLETED)
                if not taking.done():
                    raise HungUp
                if taking.result():
                    return
            finally:
                taking.cancel()
    decision = await limiter.try_acquire(options.permits)
    if not decision:
        text = (
            f"the rate limiter {call.name} has not enough permits, so nothing was taken.  Try again in {decision.retry_after:g} s"
        )
        raise RateLimited(text, retry_after=decision.retry_after)


RESOURCES = {
    "/values/{path}": Resource(
        Endpoint(
            "readValue",
            "GET",
            "Read a value",
            read_value,
            answer=Value,
            problems=(HTTPStatus.NOT_FOUND, *_PRECONDITION_STATUSES),
            takes_conditions=True,
        ),
        Endpoint(
            "writeValue",
            "PUT",
            "Write a value",
            write_value,
            WriteOptions,
            Version,
            Body("The value: any bytes."),
            problems=_PRECONDITION_STATUSES,
            takes_key=True,
            takes_conditions=True,
            description="The type of the content does not matter, and is not stored.",
        ),
        Endpoint(
            "deleteValue",
            "DELETE",
            "Delete a value",
            delete_value,
            DeleteOptions,
            problems=_PRECONDITION_STATUSES,
            takes_key=True,
            takes_conditions=True,
        ),
    ),
    "/counters/{path}": Resource(
        Endpoint("readCounter", "GET", "Read a counter", read_counter, answer=Count),
        Endpoint(
            "addToCounter",
            "POST",
            "Add to a counter",
            add_to_counter,
            CounterAddOptions,
            Count,
            takes_key=True,
        ),
        Endpoint(
            "setCounter",
            "PUT",
            "Set a counter",
            set_counter,
            CounterSetOptions,
            Count,
            problems=_PRECONDITION_STATUSES,
            takes_key=True,
        ),
    ),
    "/rate-limiters/{path}": Resource(
        Endpoint(
            "limitRate",
            "POST",
            "Take permits of a rate limiter, or wait for them",
            limit_rate,
            RateLimitOptions,
            problems=(HTTPStatus.TOO_MANY_REQUESTS,),
            description="The last rate and burst that the cluster has received apply to all programs.",
        )
    ),
}
