"""The workload of one client: registers, locks, a barrier, a counter and a topic.  Each call and return is recorded.

Values and labels are unique, so that each effect can be identified.  Sometimes the connection is cut right after a call: the
response is lost, the client retries, and the call must not be applied twice.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from typing import Any

from coord_core import AsyncClient
from coord_core.client.session.session import SessionState
from coord_core.errors import CoordError, LostError, OutcomeUnknown
from coord_core.protocol.values import ValueConflict, ValueDelete, ValueSet, ValueWritten
from tests.torture.records import Believed, LivenessProved, Recorder, SessionStateChanged, now_ns

THINK_S_MAX = 0.15
HOLD_S_MAX = 0.05
#: How often a holder checks whether it still has the lock.
POLL_INTERVAL_S = 0.002
CUT_CHANCE = 0.08
BACKGROUND_READ_PAUSE_S_MAX = 1.0
#: Maximum number of concurrent background reads.
BACKGROUND_READS_MAX = 8
#: The fraction of acquires that are cancelled while they wait.
CANCEL_CHANCE = 0.1

REGISTERS = 6
LOCKS = 3
COUNTERS = ("/counters/a", "/counters/b")
#: This lock is used for the whole run.  The other keys change, so that their histories stay short enough to check.
ONE_LOCK = "/locks/one"
#: A read-write lock that is also used for the whole run, and the fraction of its acquires that only read.
SHARED = "/shared/one"
READ_CHANCE = 0.7
BARRIER = "/barriers/one"
#: The topic that `consumers` reads.
TOPIC = "/events"
PARTIES = 2
#: How long the same keys are used.
REGISTER_EPOCH_S = 20
LOCK_EPOCH_S = 30


class Actor:
    """`share`: how many calls this client may make on one key."""

    def __init__(self, client: AsyncClient, name: str, recorder: Recorder, rng: random.Random, began_ns: int, share: int) -> None:
        self._client = client
        self._name = name
        self._recorder = recorder
        self._rng = rng
        self._began_ns = began_ns
        self._share = share
        self._used: dict[str, int] = {}
        self._versions: dict[str, int] = {}
        self._names = 0
        self._background_reads = 0
        self._is_over = False
        client.session.on_state_change(self._on_session_state)

    async def act(self) -> None:
        """Do one operation, and pause."""
        things = (
            self._use_register,
            self._use_lock,
            self._use_read_write_lock,
            self._wait_at_barrier,
            self._increment_counter,
            self._publish,
        )
        await self._rng.choices(things, (40, 27, 10, 8, 15, 20))[0]()
        await asyncio.sleep(self._rng.uniform(0, THINK_S_MAX))

    async def read_in_background(self) -> None:
        """Read at random intervals, without waiting for earlier reads.

        A sequential client would just wait at a silent leader, and its late response is no older than its request.  Only a read
        that starts after another client's write can be stale.
        """
        async with asyncio.TaskGroup() as group:
            while not self._is_over:
                await asyncio.sleep(self._rng.uniform(0, BACKGROUND_READ_PAUSE_S_MAX))
                key = self._pick_key("/registers", REGISTERS, REGISTER_EPOCH_S)
                if self._background_reads < BACKGROUND_READS_MAX and self._may_use(key):
                    group.create_task(self._background_read(key))

    async def _background_read(self, key: str) -> None:
        self._background_reads += 1
        await self._get(key)
        self._background_reads -= 1

    async def prove_liveness(self) -> None:
        """Do each kind of work until it succeeds."""
        for work in (self._probe_with_write, self._probe_with_lock, self._increment_counter):
            while not await work():  # noqa: ASYNC110 - the next try is the event
                await asyncio.sleep(0.05)
        self._recorder.write(LivenessProved(now_ns(), self._name))
        self._is_over = True

    def _on_session_state(self, state: SessionState) -> None:
        self._recorder.write(SessionStateChanged(now_ns(), self._name, state.value))

    # --- registers ----------------------------------------------------------------------------------------------------------------

    async def _use_register(self) -> bool:
        key = self._pick_key("/registers", REGISTERS, REGISTER_EPOCH_S)
        if not self._may_use(key):
            return False
        match self._rng.choices(("get", "set", "cas", "delete"), (40, 25, 31, 4))[0]:
            case "get":
                return await self._get(key)
            case "set":
                return await self._set(key, None)
            case "cas":
                return await self._set(key, self._versions.get(key, 0))
            case _:
                return await self._delete(key, self._versions.get(key))

    async def _get(self, key: str) -> bool:
        number = self._recorder.call(self._name, key, "get")
        return await self._record_value_result(key, number, self._client.value(key).get())

    async def _set(self, key: str, expected: int | None) -> bool:
        value = self._unique_name()
        number = self._recorder.call(self._name, key, "set" if expected is None else "cas", value=value, expected=expected)
        return await self._record_value_result(key, number, self._write(key, value, expected))

    async def _delete(self, key: str, expected: int | None) -> bool:
        number = self._recorder.call(self._name, key, "delete", expected=expected)
        return await self._record_value_result(key, number, self._run_operation(key, ValueDelete(key, expected)))

    def _write(self, key: str, value: str, expected: int | None) -> Awaitable[ValueWritten | ValueConflict]:
        """Like `set` and `compare_and_set`, but a conflict returns the current value."""
        return self._run_operation(key, ValueSet(key, value.encode(), expected=expected))

    def _run_operation(self, key: str, operation: ValueSet | ValueDelete) -> Awaitable[Any]:
        return self._client._core.driver().run(operation, key, self._client.value(key))

    async def _record_value_result(self, key: str, number: int, answer: Awaitable[Any]) -> bool:
        result = await self._result_or_error(number, answer)
        match result:
            case ValueWritten(version=version):
                self._versions[key] = version
                self._recorder.returned(number, "written", version=version)
            case ValueConflict(version=version, value=value) | (version, value):
                self._versions[key] = version
                self._recorder.returned(number, "seen", version=version, value=value.decode())
            case None:
                self._versions[key] = 0
                self._recorder.returned(number, "seen")
            case CoordError():
                return False
            case _:
                self._versions[key] = 0
                self._recorder.returned(number, "deleted")
        return True

    # --- a counter ----------------------------------------------------------------------------------------------------------------

    async def _increment_counter(self) -> bool:
        """Increment the counter with compare-and-set.  It takes effect once, or not at all, or the outcome is unknown."""
        key = self._rng.choice(COUNTERS)
        try:
            found = await self._client.value(key).get()
        except CoordError:
            return False
        version, count = (0, 0) if found is None else (found.version, int(found.value))
        number = self._recorder.call(self._name, key, "add", value=str(count + 1), expected=version)
        result = await self._result_or_error(number, self._write(key, str(count + 1), version))
        match result:
            case ValueWritten(version=version):
                self._recorder.returned(number, "written", version=version)
                return True
            case ValueConflict(version=version, value=value):
                self._recorder.returned(number, "seen", version=version, value=value.decode())
        return not isinstance(result, CoordError)

    # --- locks --------------------------------------------------------------------------------------------------------------------

    async def _use_lock(self) -> bool:
        key = ONE_LOCK if self._rng.random() < 0.25 else self._pick_key("/locks", LOCKS, LOCK_EPOCH_S)
        if not self._may_use(key):
            return False
        if self._rng.random() < 0.15:
            return await self._query_holder(key)
        return await self._acquire(key, self._rng.choice((0, 0.2, 2.0, 5.0)), self._rng.uniform(0, HOLD_S_MAX))

    async def _use_read_write_lock(self) -> bool:
        return await self._acquire(SHARED, self._rng.choice((0, 0.2, 2.0)), self._rng.uniform(0, HOLD_S_MAX))

    async def _query_holder(self, key: str) -> bool:
        number = self._recorder.call(self._name, key, "look")
        holder = await self._result_or_error(number, self._client.lock(key).holder())
        if isinstance(holder, CoordError):
            return False
        self._recorder.returned(
            number, "held", token=0 if holder is None else holder.token, value="" if holder is None else holder.owner.label
        )
        return True

    async def _acquire(self, key: str, wait_s: float | None, hold_s: float) -> bool:
        label = self._unique_name()
        lock, reads = self._lock_handle(key, label)
        number = self._recorder.call(self._name, key, "acquire", value=label)
        timeout_s = self._rng.uniform(0, wait_s or 1) if self._rng.random() < CANCEL_CHANCE else None
        try:
            # If the session is lost during the wait, the lock may have been granted, but the client never learned of it and holds
            # nothing.
            grant = await self._result_or_error(number, asyncio.wait_for(lock.acquire(wait_s), timeout_s), lost="nothing")
        except TimeoutError:
            grant = None
        if grant is None:
            self._recorder.returned(number, "nothing")
        if grant is None or isinstance(grant, CoordError):
            return False
        self._recorder.returned(number, "holds", token=grant.token)
        await self._hold(key, int(grant.token), grant.is_held_locally, hold_s, reads=reads)
        return await self._release(key, lock, int(grant.token))

    def _lock_handle(self, key: str, label: str) -> tuple[Any, bool]:
        """Return a handle for one holder, and whether it only reads."""
        if key != SHARED:
            return self._client.lock(key, label=label), False
        lock, reads = self._client.read_write_lock(key, label=label), self._rng.random() < READ_CHANCE
        return lock.read() if reads else lock.write(), reads

    async def _hold(self, key: str, token: int, is_held: Callable[[], bool], hold_s: float, *, reads: bool) -> None:
        """Record the interval in which this client considered itself the holder.

        The clock is read *before* each check, so that a stop between the two does not count as holding time.
        """
        began = until = looked = now_ns()
        first = True
        while is_held():
            until = looked
            if first:
                self._recorder.write(Believed(looked, self._name, key, token, began, until, reads))
                first = False
            if until - began >= hold_s * 1e9:
                break
            await asyncio.sleep(POLL_INTERVAL_S)
            looked = now_ns()
        self._recorder.write(Believed(now_ns(), self._name, key, token, began, until, reads))

    async def _release(self, key: str, lock: Any, token: int) -> bool:
        number = self._recorder.call(self._name, key, "release", token=token)
        try:
            await self._maybe_cut_connection(lock.release())
        except OutcomeUnknown:
            self._recorder.returned(number, "unknown")
            return False
        except CoordError:
            # The lock was lost before or during the release, so the outcome is unknown.
            self._recorder.returned(number, "lost")
            return False
        self._recorder.returned(number, "released")
        return True

    # --- a barrier ----------------------------------------------------------------------------------------------------------------

    async def _wait_at_barrier(self) -> bool:
        number = self._recorder.call(self._name, BARRIER, "meet")
        wait = self._client.barrier(BARRIER, PARTIES).wait(self._rng.choice((0, 1.0, 3.0)))
        meeting = await self._result_or_error(number, wait)
        if meeting is None:
            self._recorder.returned(number, "nothing")
        if meeting is None or isinstance(meeting, CoordError):
            return False
        self._recorder.returned(number, "met", version=meeting.generation, token=meeting.place)
        return True

    # --- a topic ------------------------------------------------------------------------------------------------------------------

    async def _publish(self) -> bool:
        value = self._unique_name()
        number = self._recorder.call(self._name, TOPIC, "publish", value=value)
        published = await self._result_or_error(number, self._client.topic(TOPIC).publish(value.encode()))
        if isinstance(published, CoordError):
            return False
        self._recorder.returned(number, "published", version=published.revision, token=published.offset)
        return True

    # --- liveness checks ----------------------------------------------------------------------------------------------------------

    async def _probe_with_write(self) -> bool:
        return await self._set(f"/proofs/{self._name}", None)

    async def _probe_with_lock(self) -> bool:
        """Acquire `ONE_LOCK`.  Dead clients may still hold it, until their sessions expire."""
        return await self._acquire(ONE_LOCK, None, 0.0)

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    async def _result_or_error(self, number: int, answer: Awaitable[Any], lost: str = "denied") -> Any:
        """Return the result or the error.  An error is recorded by what it implies for the operation's effect."""
        try:
            return await self._maybe_cut_connection(answer)
        except OutcomeUnknown as error:
            self._recorder.returned(number, "unknown")
            return error
        except LostError as error:
            self._recorder.returned(number, lost, value=error.code)
            return error
        except CoordError as error:
            self._recorder.returned(number, "denied", value=error.code)
            return error

    async def _maybe_cut_connection(self, answer: Awaitable[Any]) -> Any:
        if self._rng.random() >= CUT_CHANCE:
            return await answer
        task = asyncio.ensure_future(answer)
        await asyncio.sleep(self._rng.choice((0, 0, 0.001, 0.005)))
        with contextlib.suppress(CoordError):
            connection = self._client._core.driver().connector.connection
            if connection is not None and connection.transport is not None:
                connection.transport.abort()
        return await task

    def _pick_key(self, prefix: str, count: int, epoch_s: int) -> str:
        epoch = (now_ns() - self._began_ns) // (epoch_s * 1_000_000_000)
        return f"{prefix}/{epoch}/{self._rng.randrange(count)}"

    def _may_use(self, key: str) -> bool:
        """Keep histories short enough to check: each client has a quota of operations per key."""
        if key == ONE_LOCK:
            return True
        used = self._used.get(key, 0)
        self._used[key] = used + 1
        return used < self._share

    def _unique_name(self) -> str:
        self._names += 1
        return f"{self._name}/{self._names}"
