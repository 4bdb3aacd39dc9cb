"""`Submissions`: lets each submitted form act once, and keeps its `Receipt` for all consoles (ADR 165).

    <audit topic>/forms/<digest>    DistributedValue, JSON: the receipt
    <audit topic>/forms/<attempt>   DistributedValue: exists while a console follows that attempt

Rules:
- An action starts only after its attempt has *claimed* the form's value.  A repeated form finds the receipt there.
- A form whose attempt has changed nothing can be claimed again.
- A console remembers an attempt until the cluster has stored its outcome.  So it also works while the cluster stores nothing.
"""

import asyncio
import hashlib
import json
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from coord_core.client.for_plugins import AsyncClient
from coord_core.console.logouts import LOGIN_S
from coord_core.errors import CoordError, OutcomeUnknown, RetryableError

#: How long a console follows an action, and how long the cluster keeps a receipt: as long as a login lasts.
FOLLOW_S = LOGIN_S
#: Maximum time to wait for a receipt from the cluster.
READ_TIMEOUT_S = 1.5
#: Maximum number of attempts that a console remembers.
ATTEMPTS_MAX = 1_000
#: A form without an id, as a script sends it, counts as repeated only for this long after its action has ended.
REPEAT_WITHOUT_ID_S = 10.0
_HEARTBEAT_S, _HEARTBEAT_TTL_S = 5.0, 15.0
_POLL_INTERVAL_S = 0.1
_STORE_TRIES_MAX = 60

#: "refused": nothing was changed.  "unrecorded": nothing was changed, because the audit record was not stored.
type State = Literal["waiting", "done", "refused", "unrecorded", "unknown"]


class Receipt(msgspec.Struct, frozen=True):
    """What has become of a submitted form."""

    state: State
    #: Sentences for the visitor.
    text: str
    #: The page to which the visitor returns, without the root path.
    back: str
    #: The name of the action, such as "Break the lock".
    action: str
    attempt: str = msgspec.field(default_factory=lambda: secrets.token_hex(16))
    #: When the action has ended, in Unix time.
    ended: float = 0.0

    @property
    def has_changed_nothing(self) -> bool:
        return self.state in ("refused", "unrecorded")

    def ended_as(self, state: State, text: str) -> Receipt:
        return msgspec.structs.replace(self, state=state, text=text, ended=time.time())

    def given_up(self, why: str) -> Receipt:
        return self.ended_as("unknown", f"The outcome of “{self.action}” is not known: {why.rstrip('.')}.")


@dataclass(frozen=True, slots=True)
class Submission:
    """A submitted form."""

    #: The audit topic, and a digest of the form's address and fields.
    handle: str
    #: The name of the visitor's access token.  A handle finds nothing with another one.
    visitor: str
    #: Returns the visitor's client, without a namespace.
    client: Callable[[], Awaitable[AsyncClient]]
    has_id: bool = True

    @property
    def path(self) -> str:
        return self.path_of(_digest(self.visitor, self.handle))

    def path_of(self, name: str) -> str:
        return f"{self.handle.rpartition('/')[0]}/forms/{name}"

    def repeats(self, earlier: Receipt) -> bool:
        """Return whether this form gets the receipt of an earlier attempt, and does not act."""
        if earlier.has_changed_nothing:
            return False
        if self.has_id or earlier.state == "waiting":
            return True
        return time.time() - earlier.ended < REPEAT_WITHOUT_ID_S


def handle_of(topic: str, address: str, form: Mapping[str, str]) -> str:
    return f"{topic}/{_digest(address, sorted(form.items()))}"


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


@dataclass(slots=True)
class Attempt:
    """The run of a form's action at this console."""

    submission: Submission
    receipt: Receipt
    #: Set when the action has started, or will not start.
    prepared: asyncio.Event = field(default_factory=asyncio.Event)
    #: Set when the visitor can be told the outcome.
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    async def claim(self) -> bool:
        """Store the receipt.  Return False if another attempt has the form.  Raises `CoordError`."""
        if self.receipt.state == "waiting":
            await self.send_heartbeat()
        value = (await self.submission.client()).value(self.submission.path)
        while True:
            stored = await value.get()
            other = None if stored is None else _decode(stored.value)
            if other is not None and other.attempt != self.receipt.attempt and self.submission.repeats(other):
                return False
            if await value.compare_and_set(0 if stored is None else stored.version, msgspec.json.encode(self.receipt), FOLLOW_S):
                return True

    async def send_heartbeat(self) -> None:
        client = await self.submission.client()
        await client.value(self.submission.path_of(self.receipt.attempt)).set(b"", _HEARTBEAT_TTL_S)


class Submissions:
    def __init__(self) -> None:
        self._attempts: dict[str, Attempt] = {}

    def start(
        self, submission: Submission, waiting: Receipt, run: Callable[[Attempt], Awaitable[Receipt | None]]
    ) -> Coroutine[Any, Any, None] | None:
        """Return the work of a new attempt; None if this console has an attempt that the form repeats.

        `run` claims the attempt, acts, and returns the final receipt; or None if the claim was refused.
        """
        earlier = self._attempts.get(submission.path)
        if earlier is not None and submission.repeats(earlier.receipt):
            return None
        attempt = self._attempts[submission.path] = Attempt(submission, waiting)
        if len(self._attempts) > ATTEMPTS_MAX:
            del self._attempts[next(iter(self._attempts))]
        return self._follow(attempt, run)

    async def wait(self, submission: Submission, timeout_s: float) -> Receipt | None:
        """Return the receipt when the action has ended, or has run for `timeout_s`.  Otherwise as `find`."""
        attempt = self._attempts.get(submission.path)
        if attempt is not None:
            await attempt.prepared.wait()
            with suppress(TimeoutError):
                await asyncio.wait_for(attempt.ended.wait(), timeout_s)
            is_at_other_console = attempt.ended.is_set() and attempt.receipt.state == "waiting"
            if not is_at_other_console:
                return attempt.receipt
        deadline_s = time.monotonic() + timeout_s
        while (receipt := await self.find(submission)) is not None:
            if receipt.state != "waiting" or time.monotonic() >= deadline_s:
                break
            await asyncio.sleep(_POLL_INTERVAL_S)
        return receipt

    async def find(self, submission: Submission) -> Receipt | None:
        """Return a form's receipt; None if it has none.  Raises `CoordError` or `TimeoutError` if the cluster does not say."""
        if (attempt := self._attempts.get(submission.path)) is not None:
            return attempt.receipt
        async with asyncio.timeout(READ_TIMEOUT_S):
            client = await submission.client()
            receipt = await _read(client, submission.path)
            if receipt is None or receipt.state != "waiting":
                return receipt
            if await client.value(submission.path_of(receipt.attempt)).get() is None:
                return receipt.given_up("the console that has followed it does not run any more")
            return receipt

    async def _follow(self, attempt: Attempt, run: Callable[[Attempt], Awaitable[Receipt | None]]) -> None:
        heartbeats = asyncio.create_task(_send_heartbeats(attempt))
        outcome: Receipt | None = attempt.receipt.given_up("the console has failed, and its log says why")
        try:
            async with asyncio.timeout(FOLLOW_S):
                outcome = await run(attempt)
        except TimeoutError:
            outcome = attempt.receipt.given_up("it has not ended in time")
        finally:
            heartbeats.cancel()
            attempt.receipt = outcome or attempt.receipt
            attempt.prepared.set()
            attempt.ended.set()
        if outcome is not None and not await _store_outcome(attempt):
            return
        if self._attempts.get(attempt.submission.path) is attempt:
            del self._attempts[attempt.submission.path]


async def _send_heartbeats(attempt: Attempt) -> None:
    while True:
        await asyncio.sleep(_HEARTBEAT_S)
        with suppress(CoordError):
            await attempt.send_heartbeat()


async def _store_outcome(attempt: Attempt) -> bool:
    """Return False if the cluster has not taken it."""
    for _ in range(_STORE_TRIES_MAX):
        try:
            await attempt.claim()
        except RetryableError, OutcomeUnknown:
            await asyncio.sleep(_HEARTBEAT_S)
        except CoordError:
            return False
        else:
            return True
    return False


async def _read(client: AsyncClient, path: str) -> Receipt | None:
    stored = await client.value(path).get()
    return None if stored is None else _decode(stored.value)


def _decode(content: bytes) -> Receipt | None:
    try:
        return msgspec.json.decode(content, type=Receipt)
    except msgspec.MsgspecError, UnicodeError:
        return None
