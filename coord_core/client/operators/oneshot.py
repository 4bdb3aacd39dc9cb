"""Sends a change of the cluster itself, such as its members, to the leader, without a session."""

import asyncio
from collections.abc import Sequence

from coord_core.client.runtime.direct_request import send_direct_request
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.token import Token
from coord_core.errors import CoordError, ProtocolError, RetryableError, Unavailable, Unconfirmed, error_from_wire
from coord_core.protocol.administration import Administration
from coord_core.protocol.messages import (
    Administer,
    Redirect,
    Reply,
)
from coord_core.protocol.results import Done, Failed

#: Pause between two rounds while no node leads.
_RETRY_DELAY_S = 0.1
#: A node that has not completed the handshake within this time is skipped: its machine may be off, and others can be tried.
_WELCOME_TIMEOUT_S = 2.0


async def administer(
    addresses: Sequence[str], tokens: Sequence[Token], tls: NodeTls | None, request: Administration, timeout_s: float
) -> None:
    """Send the request until it is applied, following the leader. The request may be sent several times and is applied once.

    Raises `Unsafe` or `InvalidRequest` if it is refused. If it is not confirmed in time, raises `Unconfirmed` if a node has got it,
    and `Unavailable` otherwise. A redirect proves nothing: a leader that steps down also sends one for a change that is in its log.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_s
    to_ask, last_error = list(addresses), CoordError("no node was asked")
    in_doubt = 0  # how many copies of the request may have been applied

    def sent() -> None:
        nonlocal in_doubt
        in_doubt += 1

    while (left_s := deadline - clock()) > 0:
        if not to_ask:
            await asyncio.sleep(min(_RETRY_DELAY_S, left_s))
            to_ask = list(addresses)
        address = to_ask.pop(0)
        try:
            answer = await send_direct_request(address, tokens, tls, Administer(1, request), left_s, _WELCOME_TIMEOUT_S, sent)
        except Unavailable as error:
            # An attempt that the deadline has cut short says less than the one before it.
            if clock() < deadline or not isinstance(last_error, Unavailable):
                last_error = error
            continue
        if isinstance(answer, Redirect):
            last_error = Unavailable(f"{address} does not lead")
            to_ask = [answer.leader, *(other for other in to_ask if other != answer.leader)]
            continue
        outcome = _error_of_response(address, answer)
        if outcome is None:
            return
        if isinstance(outcome, RetryableError):
            in_doubt -= 1
        if not isinstance(outcome, RetryableError if in_doubt else Unavailable):
            raise outcome
        last_error = outcome
    kind, what = (Unconfirmed, "it may or may not have been made") if in_doubt else (Unavailable, "nothing was changed")
    message = f"the change was not confirmed within {timeout_s:g} s; {what}; repeat the request (last error: {last_error.message})"
    raise kind(message, **last_error.details)


def _error_of_response(address: str, answer: object) -> CoordError | None:
    """Return why the request was not applied; None if it was."""
    if isinstance(answer, Reply):
        if isinstance(answer.result, Done):
            return None
        if isinstance(answer.result, Failed):
            return error_from_wire(answer.result.code, answer.result.message, answer.result.details)
    return ProtocolError(f"{address} sent {type(answer).__name__} instead of Reply")
